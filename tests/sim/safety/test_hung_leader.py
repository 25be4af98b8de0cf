"""A leader that cannot serve writes is replaced by one that can, and a fault that all members share changes nothing."""

import pytest

from pyraft import RaftState
from pyraft.messages import TimeoutNowRequest
from tests.support.write_scripts import WriteScript, appends, is_leading

FOREVER = 1000.0


def timed(size=3, **settings):
    return WriteScript(size, timeout=1.0, pre_vote=True, **settings)


def assert_replaced(script, hung, seconds):
    others = [server for server in script.servers.values() if server is not hung]
    script.until(lambda: any(map(is_leading, others)), seconds)
    script.write(script.leader(), b"served").result(5)


def hang(script, leader, part):
    if part == "disk":
        script.slow_disk(leader, FOREVER)
    else:
        script.scheduler.hold("hang", lambda task: task.name.endswith(f"{leader.id}-main"))
    script.write(leader, b"waiting")


parts = pytest.mark.parametrize("part", ["disk", "main thread"])


@parts
@pytest.mark.parametrize("lease_reads", [False, True])
def test_hung_leader_is_replaced_although_clients_keep_reading(part, lease_reads):
    with timed(lease_reads=lease_reads) as (script, n1, *_):

        def keep_reading():
            while True:
                n1.raft.read_index()
                script.scheduler.sleep(0.2)

        script.scheduler.spawn("reader", keep_reading, n1.group)
        script.run(0.5)
        hang(script, n1, part)
        assert_replaced(script, n1, 5)


@parts
@pytest.mark.parametrize(("size", "peer"), [(3, "unreachable"), (5, "slow")])
def test_hung_leader_is_replaced_although_one_voter_is_behind(part, size, peer):
    with timed(size) as (script, n1, n2, *_):
        if peer == "unreachable":
            script.block(n1, n2)
        else:
            script.slow_disk(n2, FOREVER)
        script.write(n1, b"a").result(0)
        script.run(1.1)
        hang(script, n1, part)
        assert_replaced(script, n1, 5)


def test_voter_that_keeps_catching_up_does_not_excuse_a_hung_leader():
    with timed(max_append_entries=1, max_inflight_appends=1) as (script, n1, n2, n3):
        script.network.slow(n1.address, n2.address, 0.45)
        script.write(n1, *[b"a"] * 90).result(5)
        hang(script, n1, "main thread")
        script.until(lambda: is_leading(n3), 5)


def test_voter_whose_disk_hangs_excuses_a_hung_leader_for_at_most_30_timeouts():
    with timed() as (script, n1, n2, n3):
        script.slow_disk(n2, FOREVER)
        script.write(n1, b"a").result(1)
        hang(script, n1, "main thread")
        script.until(lambda: n3.raft.state is RaftState.CANDIDATE, 35)


def test_leader_that_hangs_on_its_first_entry_is_replaced():
    with timed() as (script, n1, n2, _):
        n1.raft.leadership_transfer(n2.id)
        script.until(lambda: n2.raft.term == 3)
        script.slow_disk(n2, FOREVER)
        script.until(lambda: is_leading(n2) and not is_leading(n1))
        assert_replaced(script, n2, 6)


def test_shared_stall_keeps_the_leader_but_does_not_excuse_a_later_hang():
    with timed() as (script, n1, *others):
        for server in n1, *others:
            script.slow_disk(server, 4.0, lasting=1.0)
        script.write(n1, b"a").result(6)
        script.write(n1, b"b").result(1)
        script.run(0.5)
        assert is_leading(n1) and n1.raft.term == 2
        hang(script, n1, "disk")
        assert_replaced(script, n1, 5)


@pytest.mark.parametrize(
    ("part", "idle", "seconds"), [("disk", 0, 8), ("disk", 1, 8), ("main thread", 31, 4)]
)
def test_repeated_shared_stalls_excuse_a_later_hang_only_briefly(part, idle, seconds):
    with timed() as (script, n1, *others):
        for _ in range(3):
            for server in n1, *others:
                script.slow_disk(server, 6.0, lasting=1.0)
            script.write(n1, b"a").result(7)
        script.run(idle)
        hang(script, n1, part)
        assert_replaced(script, n1, seconds)


def test_hung_disk_among_slow_ones_is_replaced():
    with timed() as (script, n1, *others):
        for server in others:
            script.slow_disk(server, 1.2)
        hang(script, n1, "disk")
        assert_replaced(script, n1, 12)


def test_leader_whose_writes_each_end_just_before_an_election_is_replaced():
    with timed() as (script, n1, *_):
        script.slow_disk(n1, 2.0)
        for _ in range(3):
            script.write(n1, b"slow").exception(5)
        assert_replaced(script, n1, 2)


@pytest.mark.parametrize("delay", [0.5, FOREVER], ids=["slow", "hung"])
@pytest.mark.parametrize("affected", [1, 2, 3])
def test_leader_whose_state_machine_is_behind_is_replaced_if_a_voter_is_ahead(delay, affected):
    with WriteScript(timeout=4.0, pre_vote=True) as (script, *servers):
        for server in servers[:affected]:
            server.fsm_delay = delay
        script.write(servers[0], *[b"a"] * 60)
        if affected < 3:
            assert_replaced(script, servers[0], 15)
        else:
            script.run(15)
            assert is_leading(servers[0]) and servers[0].raft.term == 2


def test_leader_whose_large_messages_are_lost_is_replaced():
    with timed() as (script, n1, *_):
        script.network.drop_large(n1.address, 1400)
        script.write(n1, b"x" * 2000)
        assert_replaced(script, n1, 4)


def lose_two_transfers(script):
    lost = script.intercept("lose request", lambda request: isinstance(request, TimeoutNowRequest), times=2)
    script.until(lambda: lost.times == 1, 15)
    return lost


def test_leader_whose_state_machine_hangs_repeats_a_failed_transfer_after_a_pause():
    with timed() as (script, n1, *_):
        n1.fsm_delay = FOREVER
        script.write(n1, b"a")
        lost = lose_two_transfers(script)
        script.run(5)
        assert lost.times == 1, "transfers in quick succession would keep rejecting commands"
        assert_replaced(script, n1, 18)


def test_leader_that_cannot_commit_repeats_a_failed_transfer_soon():
    with timed() as (script, n1, *_):
        script.network.drop_large(n1.address, 1400)
        script.write(n1, b"x" * 2000)
        lose_two_transfers(script)
        assert_replaced(script, n1, 8)


def test_leadership_does_not_move_in_a_circle_if_all_lose_large_messages():
    with timed() as (script, *servers):
        for server in servers:
            script.network.drop_large(server.address, 1400)
        for _ in range(4):
            script.write(script.leader(), b"x" * 2000)
            script.run(2)
        assert script.leader().raft.term <= 5


@pytest.mark.parametrize("size", [3, 4])
def test_leader_that_is_heard_but_hears_no_quorum_is_replaced(size):
    with timed(size) as (script, n1, *others):
        for server in others[size // 2 - 1 :]:
            script.block(server, n1)
        assert script.write(n1, b"waiting").exception(1.2)
        assert_replaced(script, n1, 5)


def test_non_voter_does_not_keep_a_leader_without_a_quorum():
    with timed() as (script, n1, n2, n3):
        n1.raft.demote_voter(n2.id).result(1)
        script.isolate(n3)
        assert script.write(n1, b"waiting").exception(1.2)


def test_repeated_pauses_do_not_keep_a_leader_without_a_quorum():
    with timed() as (script, n1, *_):
        script.isolate(n1)
        write = script.write(n1, b"waiting")
        for _ in range(2):
            script.freeze(n1)
            script.run(1.05)
            script.thaw(n1)
            script.run(0.01)
        assert write.exception(0)


def test_leader_keeps_leading_through_pauses_if_the_quorum_still_responds():
    with timed(2) as (script, n1, _):
        for _ in range(2):
            script.freeze(n1)
            script.run(1.05)
            script.thaw(n1)
            script.write(n1, b"a").result(0)
        assert n1.raft.term == 2


def test_leader_whose_results_differ_from_the_majority_is_replaced():
    with timed() as (script, n1, *_):
        script.checker.expects_divergence = True
        n1.fsm.commands = None
        script.write(n1, b"a").exception(1)
        assert_replaced(script, n1, 8)


def test_leader_stays_if_its_state_machine_is_busy_for_a_few_seconds():
    with WriteScript(timeout=2.0) as (script, n1, *_):
        n1.fsm_delay = 4.0
        script.write(n1, b"a").result(5)
        assert n1.raft.term == 2


def test_leader_stays_if_the_other_voters_could_not_elect_a_successor():
    with timed(4) as (script, n1, n2, n3, _):
        n1.raft.demote_voter(n2.id).result(1)
        script.crash(n3)
        script.run(1)
        script.network.drop_large(n1.address, 1400)
        script.write(n1, b"x" * 2000)
        script.run(2.5)
        assert is_leading(n1) and n1.raft.term == 2


@pytest.mark.parametrize("first", ["non-voter", "down"])
def test_leader_whose_state_machine_hangs_chooses_a_successor_that_can_lead(first):
    with WriteScript(timeout=4.0) as (script, n1, n2, _):
        if first == "non-voter":
            n1.raft.demote_voter(n2.id).result(1)
        n1.fsm_delay = FOREVER
        script.write(n1, b"a")
        if first == "down":
            script.run(4)
            script.crash(n2)
        assert_replaced(script, n1, 15)


def test_leader_passes_over_an_unfit_successor_that_has_the_longest_log():
    with timed(5) as (script, n1, n2, *fit):
        script.checker.expects_divergence = True
        n2.fsm_delay = FOREVER
        script.write(n1, b"a")
        script.run(3)
        for server in fit:
            script.slow_disk(server, 0.3)
        n1.fsm.commands = None
        deadline = script.now + 8  # A transfer that fails is repeated only after ten timeouts.
        while is_leading(n1) and script.now < deadline:
            script.write(n1, b"b")
            script.run(0.15)
        script.until(lambda: any(map(is_leading, fit)), 2)


def test_leader_whose_large_messages_reach_only_a_diverged_voter_is_replaced():
    def is_large(request):
        return appends(request) and len(request.outcomes) + sum(len(e.data) for e in request.entries) > 1400

    with timed(5) as (script, n1, n2, *fit):
        script.checker.expects_divergence = True
        n2.fsm.commands = None
        script.write(n1, b"a")
        script.run(4)
        for server in fit:
            script.intercept("lose request", is_large, n1, server)
        script.write(n1, b"x" * 2000)
        script.until(lambda: any(map(is_leading, fit)), 4)
        script.write(script.leader(), b"served").result(1)
