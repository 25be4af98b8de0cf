"""``Raft.verify_state`` compares the members' states at one log index, and always ends with a clear result."""

import hashlib

import pytest

from pyraft import Config, Configuration, Divergence, FSMSnapshot, Server, Suffrage
from pyraft.core.divergence.verification import find_differing
from pyraft.errors import ConfigError, NotLeaderError, RaftShutdownError, VerificationFailedError
from pyraft.runtime.limits import Limits
from pyraft.testing import SimCluster, Violation
from pyraft.testing.faults.membership import VerifyStates
from pyraft.testing.sim_kv import KvFsm, encode_command
from tests.support.simulated import QUICK

pytestmark = pytest.mark.quick


class Hashed(KvFsm):
    """A state machine with a field that no result depends on, and with hooks in both halves of its digest."""

    def __init__(self):
        super().__init__()
        self.hidden = b""
        self.captures = 0
        self.on_capture = self.on_hash = lambda: None

    def digest(self):
        self.captures += 1
        self.on_capture()
        state = self.snapshot() + self.hidden

        def compute():
            self.on_hash()
            return hashlib.sha256(state).digest()

        return compute


def start(size=3, config=QUICK):
    cluster = SimCluster(size, 1, fsm=Hashed, config=config)
    write(cluster)
    cluster.run(0.5)
    return cluster


def diverge(cluster, server):
    """Change the state of ``server`` alone, and allow the cluster to report that."""
    server.fsm.hidden = b"x"
    cluster.checker.expects_divergence = True


def write(cluster):
    cluster.apply(encode_command("k", ("append", "1")))


def roles(cluster):
    leader = cluster.leader()
    return leader, *(server for server in cluster.servers.values() if server is not leader)


def verify(server, timeout=4.0):
    """Return the result of a verification, which must not take longer than its timeout."""
    return server.raft.verify_state(timeout).result(timeout + 0.01)


def divergences(cluster):
    return {server.raft.status().divergences for server in cluster.servers.values()}


def test_members_under_load_hash_the_same_index_whichever_member_is_asked():
    with start() as cluster:
        cluster.client(rate=200, burst=5)
        seen = set()
        for server in roles(cluster):
            cluster.run(0.1)
            result = verify(server)
            assert (result.outcome, sorted(result.digests), result.unchecked) == (
                "equal",
                ["n1", "n2", "n3"],
                {},
            )
            seen |= set(result.digests.values())
        assert len(seen) == 3


@pytest.mark.parametrize("position", [0, 1], ids=["leader", "follower"])
def test_a_state_that_differs_while_results_agree_is_reported_until_it_is_equal_again(position):
    with start() as cluster:
        odd = roles(cluster)[position]
        equal = verify(odd)
        diverge(cluster, odd)
        write(cluster)

        result = verify(odd)

        assert result.outcome == "diverged"
        assert result.divergence == Divergence("state", (odd.id,), True, equal.index + 1, result.index)
        assert divergences(cluster) == {(result.divergence,)}
        odd.fsm.hidden = b""
        assert verify(odd).outcome == "equal"
        assert divergences(cluster) == {()}


def test_a_divergence_is_not_cleared_while_its_member_is_unchecked():
    with start() as cluster:
        leader, odd, _ = roles(cluster)
        diverge(cluster, odd)
        divergence = verify(leader).divergence
        cluster.partition([odd])

        result = verify(leader)

        assert (result.outcome, list(result.unchecked)) == ("equal", [odd.id])
        assert "did not respond" in result.unchecked[odd.id]
        assert leader.raft.status().divergences == (divergence,)


@pytest.mark.parametrize(
    ("voters", "digests", "expected"),
    [
        (3, "aab", (("2",), True)),
        (3, "abc", (("0", "1", "2"), False)),
        (3, "ab", (("0", "1"), False)),
        (5, "aab", (("0", "1", "2"), False)),
        (1, "abb", (("0", "1", "2"), False)),
        (3, "aabb", (("0", "1", "2", "3"), False)),
        (4, "aab", (("0", "1", "2"), False)),
        (3, "aabcd", (("0", "1", "2", "3", "4"), False)),
    ],
)
def test_a_majority_needs_most_compared_members_and_a_quorum_of_voters(voters, digests, expected):
    members = [
        Server(str(n), f"h:{n}", Suffrage.VOTER if n < voters else Suffrage.NONVOTER) for n in range(5)
    ]
    by_id = {str(n): digest for n, digest in enumerate(digests)}
    assert find_differing(by_id, Configuration(tuple(members))) == expected


def test_nothing_is_appended_if_fewer_than_two_members_can_take_part():
    with start() as cluster:
        leader, *followers = roles(cluster)
        for server in followers:
            server.fsm.digest = None
        last = leader.raft.last_index

        result = verify(leader)

        assert (result.outcome, result.index, leader.raft.last_index) == ("inconclusive", 0, last)
        assert result.unchecked == {
            leader.id: "there is no other member to compare it with",
            **{server.id: "its state machine does not define digest()" for server in followers},
        }


def test_a_leader_without_a_digest_compares_its_followers():
    with start() as cluster:
        leader, odd, _ = roles(cluster)
        leader.fsm.digest = None
        diverge(cluster, odd)
        result = verify(leader)
        assert (result.outcome, list(result.unchecked)) == ("diverged", [leader.id])
        assert leader.raft.status().divergences == (result.divergence,)


@pytest.mark.parametrize("position", [0, 1], ids=["leader", "follower"])
@pytest.mark.parametrize("hook", ["on_capture", "on_hash"])
@pytest.mark.parametrize("trouble", ["raises", "blocks"])
def test_a_digest_that_raises_or_blocks_leaves_its_member_unchecked(position, hook, trouble):
    with start() as cluster:
        servers = roles(cluster)
        odd = servers[position]

        def misbehave():
            if trouble == "raises":
                raise SystemExit("no")
            cluster.scheduler.sleep(10)

        setattr(odd.fsm, hook, misbehave)

        result = verify(servers[0])

        reason = (
            "failed with SystemExit('no')"
            if trouble == "raises"
            else "did not finish in time; retry with a longer timeout"
        )
        assert (result.outcome, result.unchecked) == ("equal", {odd.id: f"its digest() {reason}"})
        setattr(odd.fsm, hook, lambda: None)
        cluster.run(10)
        assert verify(servers[0]).unchecked == {}


@pytest.mark.parametrize(
    ("timeout", "unchecked", "writes"),
    [(4.0, True, range(4, 8)), (24.0, False, [20])],
    ids=["late", "awaited"],
)
def test_a_streamed_digest_runs_only_for_as_long_as_the_leader_waits(timeout, unchecked, writes, caplog):
    written = []

    class Slow(FSMSnapshot):
        def persist(self, sink):
            for _ in range(20):
                cluster.scheduler.sleep(1)
                written.append(sink.write(b"x"))

    class Streamed(KvFsm):
        def digest(self):
            return Slow()

    with SimCluster(3, 1, fsm=Streamed, config=QUICK) as cluster:
        write(cluster)
        result = verify(cluster.leader(), timeout)
        cluster.run(20)
    assert bool(result.unchecked) == unchecked
    assert len(written) // 3 in writes
    assert "failed to compute" not in caplog.text


def test_commands_are_applied_while_the_digests_are_computed():
    with start() as cluster:
        leader = cluster.leader()
        for server in cluster.servers.values():
            server.fsm.on_hash = lambda: cluster.scheduler.sleep(2)
        future = leader.raft.verify_state()
        cluster.run_until(lambda: leader.fsm.captures)
        write(cluster)
        assert not future.done()
        assert future.result(3).outcome == "equal"


def test_a_marker_is_not_hashed_again_after_a_restart():
    with start() as cluster:
        leader, follower, _ = roles(cluster)
        index = verify(leader).index
        cluster.restart(follower)
        cluster.run_until(lambda: follower.raft is not None and follower.raft.applied_index >= index)
        assert follower.fsm.captures == 0


def test_a_member_that_is_behind_is_unchecked_with_advice_on_the_timeout():
    with start(config=Config(heartbeat_timeout=2, election_timeout=2)) as cluster:
        leader, behind, _ = roles(cluster)
        behind.raft._node.context.rpc_backlog.reserve = lambda size: False

        reason = leader.raft.verify_state(1).result(2).unchecked[behind.id]

        assert reason.startswith("it is behind") and reason.endswith("retry with a longer timeout")


def test_a_member_that_skips_the_marker_by_a_snapshot_is_unchecked():
    config = Config(heartbeat_timeout=2, election_timeout=2, trailing_logs=0)
    with start(config=config) as cluster:
        leader, behind, _ = roles(cluster)
        cluster.use_limits(Limits(recent_entries=1, chunk_entries=1))
        # Only the requests of the verification reach the follower until the marker has been compacted.
        behind.raft._node.context.rpc_backlog.reserve = lambda size: False
        future = leader.raft.verify_state(30)
        cluster.run_until(lambda: leader.fsm.captures)
        for _ in range(2):
            write(cluster)
            leader.raft.snapshot().result(5)
        cluster.run(5)
        del behind.raft._node.context.rpc_backlog.reserve

        result = future.result(30)

        assert result.unchecked == {behind.id: f"it skipped entry {result.index} by installing a snapshot"}


def test_the_applications_handler_keeps_working_and_sees_no_verification():
    with start() as cluster:
        leader, follower, _ = roles(cluster)
        seen = []
        for server in cluster.servers.values():
            server.raft.answer_with(lambda request: seen.append(request) or b"pong")
        assert verify(follower).outcome == "equal"
        assert leader.raft.ask(follower.id, b"ping").result(1) == b"pong"
        assert seen == [b"ping"]


def test_concurrent_calls_share_one_marker():
    with start() as cluster:
        leader = cluster.leader()
        futures = [leader.raft.verify_state() for _ in range(20)]
        assert {future.result(5).outcome for future in futures} == {"equal"}
        assert leader.fsm.captures < 5


def test_a_leader_that_loses_its_quorum_fails_the_verification():
    with start() as cluster:
        leader, *followers = roles(cluster)
        for server in followers:
            cluster.slow_disk(server, 5.0)
        last = leader.raft.last_index
        future = leader.raft.verify_state()
        cluster.run_until(lambda: leader.raft.last_index > last)
        cluster.partition([leader])

        error = future.exception(2)

        assert isinstance(error, VerificationFailedError)
        assert "leadership" in str(error)
        assert isinstance(leader.raft.verify_state().exception(1), NotLeaderError)


@pytest.mark.parametrize("stopped", [0, 1], ids=["leader", "follower"])
def test_a_shutdown_ends_a_running_verification(stopped):
    with start() as cluster:
        servers = roles(cluster)
        servers[2].fsm.on_hash = lambda: cluster.scheduler.sleep(20)
        future = servers[stopped].raft.verify_state()
        cluster.run(0.5)
        cluster.stop(servers[stopped])
        assert isinstance(future.exception(0), RaftShutdownError)


def test_the_fault_that_verifies_states_fails_a_run_in_which_they_differ():
    with SimCluster(3, 1, fsm=Hashed, config=QUICK, faults=[VerifyStates(0.1, 5.0)]) as cluster:
        write(cluster)
        cluster.leader().fsm.hidden = b"x"
        with pytest.raises(Violation, match="the states differ"):
            cluster.run(10)


@pytest.mark.parametrize("timeout", [None, 0, -1, "5", float("nan")])
def test_the_timeout_must_be_a_positive_number(timeout):
    with start(1) as cluster, pytest.raises(ConfigError, match="timeout must be"):
        cluster.leader().raft.verify_state(timeout)


def test_a_member_without_a_leader_fails_the_verification_at_once():
    with start() as cluster:
        _, alone, _ = roles(cluster)
        cluster.partition([alone])
        cluster.run_until(lambda: alone.raft.leader_id is None)

        with pytest.raises(NotLeaderError):
            alone.raft.verify_state(4.0).result(0.01)
