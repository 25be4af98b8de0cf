"""From the decision to expire a lease until the end of its command, no renewal succeeds. Afterward, they do."""

import pytest

from pyraft import NotAppliedError
from pyraft.raft import RaftInternals
from pyraft.testing.sim_kv import encode_command
from tests.support.lease_scripts import TTL, LeaseScript
from tests.support.simulated import check_outcome
from tests.support.simulated_restores import hold


def until_appended(cluster):
    """Run until the first leader has appended another entry."""
    last = cluster.first.raft.last_index
    cluster.run_until(lambda: cluster.first.raft.last_index > last)


def until_replaced(cluster):
    cluster.run_until(lambda: cluster.current_leader() in cluster.others)
    return cluster.leader()


def test_a_renewal_between_the_decision_and_the_command_is_refused(cluster):
    release = cluster.stall_after_decision()
    cluster.join("b")
    results = [cluster.holds(cluster.others[0], name) for name in "ab"]
    release()
    cluster.until_expired()

    assert results == [False, True]
    check_outcome(cluster)


def test_a_renewal_is_refused_until_the_command_is_applied(cluster):
    for server in cluster.others:
        cluster.slow_disk(server, 0.2)
    until_appended(cluster)
    is_held = cluster.holds(cluster.first)
    assert not cluster.promises.expiries["a"]
    cluster.until_expired()

    assert not is_held


def test_a_decision_of_an_earlier_leadership_does_not_enter_the_log(cluster):
    release = cluster.stall_after_decision()
    cluster.move_to(cluster.others[0])
    assert cluster.holds(cluster.others[0])
    cluster.move_to(cluster.first)
    release()
    cluster.run(0.1)

    assert cluster.holds(cluster.first)
    assert not cluster.problems(cluster.first)
    cluster.until_expired()


@pytest.mark.parametrize("is_frozen", [True, False], ids=["it thinks that it leads", "it knows no leader"])
def test_a_deposed_leader_confirms_no_renewal(cluster, is_frozen):
    """The new leader serves the read, but never hears of the renewal."""
    cluster.partition([cluster.first])
    if is_frozen:
        cluster.freeze(cluster.first)
    until_replaced(cluster)
    cluster.run(TTL / 2)
    if is_frozen:
        hold(cluster, cluster.first, "-main")
        cluster.thaw(cluster.first)
    renewal = cluster.renew_lease(cluster.first, "a")
    cluster.run(0.01)
    cluster.scheduler.unhold("-main")
    cluster.heal()
    cluster.until_expired()

    assert isinstance(renewal.exception(0), NotAppliedError)


def test_a_renewal_that_overlaps_the_end_of_the_leadership_is_refused(cluster):
    """The leadership ends while the renewal runs. The expiry's future fails, but the next leader commits it."""
    for server in cluster.others:
        cluster.slow_disk(server, 0.2, lasting=1.5 * TTL)
    until_appended(cluster)
    gate, entered = RaftInternals(cluster.first.raft).runtime.signal(), []
    cluster.before_holders = lambda: (entered.append(True), gate.wait())
    renewal = cluster.renew_lease(cluster.first, "a")
    cluster.run_until(lambda: entered)
    cluster.before_holders = lambda: None
    cluster.partition([cluster.first])
    cluster.run_until(lambda: cluster.current_leader() is not cluster.first)
    cluster.run(0.05)
    gate.set()
    cluster.until_expired()

    assert renewal.result(0) is False


def test_a_lease_whose_expiry_was_lost_with_the_leadership_goes_on(cluster):
    release = cluster.stall_after_decision()
    cluster.partition([cluster.first])
    release()
    until_appended(cluster)
    assert cluster.holds(until_replaced(cluster))
    cluster.heal()
    cluster.join("b")
    cluster.move_to(cluster.first)

    assert cluster.holds(cluster.first)
    assert not cluster.problems(cluster.first)
    cluster.until_expired()


def test_a_lease_whose_expiry_a_restore_has_aborted_goes_on(cluster):
    for server in cluster.others:
        cluster.slow_disk(server, 0.2, lasting=1.3 * TTL)
    until_appended(cluster)
    cluster.restore_holders(["a"])

    assert not cluster.promises.expiries["a"]
    assert cluster.holds(cluster.first)
    cluster.until_expired()


def test_a_token_that_a_server_has_twice_does_not_join_two_leaderships():
    """The first entry of a term is lost, and the server's next term starts at the same index.

    A renewal starts in the first term, gets its read index from the leader in between, and runs in the second term.
    It then sees a state without that leader's expiry.
    """
    with LeaseScript(ttl=6.0) as cluster:
        first, internals = cluster.first, RaftInternals(cluster.first.raft)
        cluster.run(0.2)
        for server in cluster.others:
            cluster.crash(server)
        for _ in range(2):
            first.raft.apply(encode_command("k", ("put", "lost")))
        cluster.run_until(lambda: not internals.token)
        cluster.scheduler.hold("entries", lambda task: task.group is first.group and "-repl-" in task.name)
        cluster.restart(cluster.others[0])
        cluster.run_until(lambda: internals.token)
        token = internals.token
        cluster.partition([first])
        cluster.freeze(first)
        cluster.restart(cluster.others[1])
        between = until_replaced(cluster)
        release = cluster.stall_after_decision()

        for thread in ("-main", "-fsm"):
            hold(cluster, first, thread)
        cluster.thaw(first)
        renewal = cluster.renew_lease(first, "a")
        cluster.run(0.01)
        for key in ("-main", "entries"):
            cluster.scheduler.unhold(key)
        cluster.heal()
        cluster.run_until(lambda: first.raft.commit_index == between.raft.last_index)
        cluster.run(0.1)
        cluster.partition([first, between])  # The third server lacks the expiry, and so cannot be elected.
        release()
        cluster.until_expired()
        cluster.crash(between)
        cluster.heal()
        cluster.run_until(lambda: internals.token)
        assert internals.token == token
        cluster.scheduler.unhold("-fsm")
        cluster.run(0.1)

        assert isinstance(renewal.exception(0), NotAppliedError)


@pytest.mark.parametrize("moves", [False, True], ids=["at once", "after another leader"])
def test_a_holder_that_registers_again_can_renew(cluster, moves):
    cluster.until_expired()
    if moves:
        cluster.move_to(cluster.others[0])
    cluster.join("a")
    if moves:
        cluster.move_to(cluster.first)

    assert cluster.holds(cluster.first)
    cluster.until_expired()


def test_a_search_that_ends_after_its_timeout_refuses_no_renewal(cluster):
    """The search finds the lease overdue, but nobody waits for its result, so no command follows."""
    cluster.run(0.2 * TTL)
    assert cluster.holds(cluster.first)
    cluster.run(TTL)
    cluster.before_holders = lambda: cluster.scheduler.sleep(1.01 * TTL)
    cluster.run(0.11 * TTL)
    cluster.before_holders = lambda: None
    cluster.partition([cluster.first])
    assert cluster.holds(until_replaced(cluster))
    cluster.run(0.6 * TTL)
    cluster.heal()
    assert cluster.holds(cluster.leader())
    cluster.join("b")
    cluster.move_to(cluster.first)

    assert cluster.holds(cluster.first)


def test_more_overdue_leases_than_one_search_takes_expire_without_a_pause(cluster):
    names = [f"w{number}" for number in range(600)]
    cluster.restore_holders(names)
    release = cluster.stall_after_decision()
    results = [cluster.holds(cluster.first, name) for name in names[255:257]]
    release()
    cluster.run(TTL / 15)  # This is less than the pause between two searches.

    assert results == [False, True]
    assert cluster.listed() == [names[256]]
    assert len(cluster.decided) == 599


def test_a_command_that_removes_nothing_is_repeated_once_in_each_ttl(cluster):
    commands = []
    cluster.leases[cluster.first.id]._expire = lambda name: (
        commands.append(name) or encode_command("k", ("get",))
    )
    cluster.run(2.9 * TTL)

    assert commands == ["a", "a"]
