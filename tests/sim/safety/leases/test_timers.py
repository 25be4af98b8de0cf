"""A silent holder loses its lease, but only after a whole TTL in which it could have renewed it."""

from io import BytesIO

import pytest

from pyraft import RaftError
from pyraft.testing.faults.recovering import recover
from pyraft.testing.sim_kv import encode_command
from tests.fuzz.leases.cluster import PREFIX
from tests.support.lease_scripts import TTL, LeaseScript
from tests.support.simulated import check_outcome
from tests.support.simulated_restores import hold

WORK = encode_command("k", ("put", "work"))


def assert_has_a_new_ttl(cluster):
    cluster.run(0.7 * TTL)
    assert cluster.listed() == ["a"]
    cluster.until_expired()


def test_only_the_silent_holder_expires_and_renewals_stay_out_of_the_log(cluster):
    cluster.join("silent")
    before = cluster.first.raft.last_index

    for server in [*cluster.servers.values()] * 2:
        assert cluster.holds(server)
        cluster.run(TTL / 4)

    assert cluster.listed() == ["a"]
    assert cluster.first.raft.last_index == before + 1
    assert [cluster.holds(cluster.others[0], name) for name in ("silent", "unknown")] == [False, False]
    check_outcome(cluster)


def test_a_returning_leader_forgets_its_timers(cluster):
    """The leadership is away for less than a third of the TTL, so only the token shows that it was."""
    assert cluster.holds(cluster.first)
    cluster.run(0.8 * TTL)
    cluster.move_to(cluster.others[0])
    assert cluster.holds(cluster.others[0])
    cluster.move_to(cluster.first)

    assert_has_a_new_ttl(cluster)


def test_the_successor_of_a_crashed_leader_gives_a_whole_ttl(cluster):
    cluster.run(0.8 * TTL)
    assert cluster.holds(cluster.first)
    cluster.crash(cluster.first)
    cluster.leader()

    assert_has_a_new_ttl(cluster)


def test_a_pause_without_an_election_restarts_the_timers():
    with LeaseScript(servers=1) as cluster:
        assert cluster.holds(cluster.first)
        cluster.run(0.6 * TTL)
        term = cluster.first.raft.term
        cluster.freeze(cluster.first)
        cluster.run(0.5 * TTL)
        cluster.thaw(cluster.first)

        assert_has_a_new_ttl(cluster)
        assert cluster.first.raft.term == term


def test_a_command_that_holds_up_the_renewals_restarts_the_timers(cluster):
    cluster.run(0.5 * TTL)
    cluster.first.fsm_delay = 0.7 * TTL
    work = cluster.first.raft.apply(WORK)
    cluster.run(0.1)
    cluster.first.fsm_delay = 0.0
    assert isinstance(cluster.renew_lease(cluster.others[0], "a").exception(TTL), RaftError)
    work.result(TTL)

    assert_has_a_new_ttl(cluster)


@pytest.mark.parametrize("on_leader", [True, False], ids=["on the leader", "on a follower"])
def test_a_renewal_outlasts_a_backlog_that_does_not_restart_the_timers(cluster, on_leader):
    """Each read waits for a fifth of the TTL, so the searches keep their timers."""
    cluster.first.fsm_delay = TTL / 50
    server, end = cluster.first if on_leader else cluster.others[0], cluster.now + 1.6 * TTL

    def work():
        while cluster.now < end:
            cluster.first.raft.apply(WORK).result()

    for _ in range(10):
        cluster.scheduler.spawn("user", work, cluster.first.group)
    while cluster.now < end:
        cluster.renew_lease(server, "a").exception(TTL)

    assert cluster.listed() == ["a"]
    assert len(cluster.promises.renewals["a"]) >= 3


def test_an_outage_of_all_members_ends_no_lease(cluster):
    assert cluster.holds(cluster.first)
    for server in cluster.servers.values():
        cluster.crash(server, power_loss=True)
    cluster.run(3 * TTL)
    cluster.revive_all()
    cluster.leader()

    assert_has_a_new_ttl(cluster)


@pytest.mark.parametrize("advance", [None, 1000], ids=["without a gap", "with a gap"])
def test_a_restore_restarts_the_timers(cluster, advance):
    cluster.first.raft.backup(backup := BytesIO()).result(5)
    cluster.run(0.8 * TTL)  # The operator stops the workers for the restore.
    cluster.first.raft.restore(BytesIO(backup.getvalue()), advance=advance).result(5)

    assert_has_a_new_ttl(cluster)


def test_an_expiry_that_waits_for_the_gap_of_a_recovery_is_dropped(cluster):
    cluster.scheduler.hold("gap", lambda task: task.name.endswith("-snap"))
    survivor = recover(cluster)
    assert cluster.leader() is survivor
    assert cluster.holds(survivor)
    cluster.run_until(lambda: cluster.decided, 1.3 * TTL)
    assert not cluster.holds(survivor)
    cluster.scheduler.unhold("gap")
    survivor.raft.barrier().result(5)

    assert_has_a_new_ttl(cluster)
    assert not cluster.problems(survivor)


def test_a_name_that_is_listed_again_has_a_new_timer(cluster):
    """The holder registers again before the next search could notice its absence."""
    cluster.until_expired()
    cluster.join("a")

    assert_has_a_new_ttl(cluster)


def test_a_holder_that_leaves_by_itself_gets_no_expiry(cluster):
    cluster.run(0.5 * TTL)
    cluster.apply(encode_command(PREFIX + "a", ("put", "left")))
    cluster.run(0.8 * TTL)

    assert cluster.decided == []


def test_a_stuck_state_machine_is_no_problem_of_the_leases(cluster):
    hold(cluster, cluster.first, "-fsm")
    cluster.run(1.3 * TTL)  # The search times out.
    assert not cluster.problems(cluster.first)
    cluster.scheduler.unhold("-fsm")

    assert_has_a_new_ttl(cluster)
