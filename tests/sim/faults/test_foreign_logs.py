"""Tests that a server with a foreign log has no effect on the simulated cluster that it is added to."""

import pytest

from pyraft.config import Config
from pyraft.core.rules.election import HardState
from pyraft.core.rules.log_checksum import LogChecksums, PrefixChecksum, encode_checksums
from pyraft.core.state.node_state import HARD_STATE_KEY, encode_hard_state
from pyraft.log import Log
from pyraft.messages import AppendEntriesRequest, AppendEntriesResponse, RpcHeader
from pyraft.testing import SimCluster
from pyraft.testing.checkers.membership import ForeignLogChecker
from pyraft.testing.faults.foreign_logs import DifferingEntry, OtherClustersDisk
from tests.support.logs import entries

SHORT_LOG = Config(snapshot_threshold=20, snapshot_interval=0.2, trailing_logs=3)


@pytest.mark.nightly
@pytest.mark.parametrize("kind", [OtherClustersDisk, DifferingEntry])
@pytest.mark.parametrize("config", [Config(), SHORT_LOG], ids=["whole log", "compacted log"])
def test_server_with_a_foreign_log_is_rejected_and_counted(kind, config):
    with SimCluster(3, 2, config=config, faults=[kind(0.3, 0.7)]) as cluster:
        cluster.client(rate=20)
        cluster.run(4)
        counted = sum(server.raft.metrics()["foreign_logs_total"] for server in cluster.servers.values())
        cluster.check()  # This restarts the servers, which resets their metrics.

        assert counted
        assert cluster.checker.coverage["another log refused"] > 5


def test_leader_with_a_diverged_entry_steps_down_and_blocks_no_other_server():
    with SimCluster(3, 5) as cluster:
        cluster.client(rate=20)
        cluster.run(3)
        odd = cluster.leader()
        logs = list(cluster.checker.committed[1:])
        old = logs[4]
        logs[4] = Log(old.index, old.term, old.type, old.data[:-1] + b"!", old.extensions, old.appended_at)

        cluster.start_with(odd, logs, [(HARD_STATE_KEY, encode_hard_state(HardState(logs[-1].term, odd.id)))])
        answered = len(cluster.history)
        cluster.run(5)

        assert cluster.leader() is not odd
        assert len(cluster.history) > answered + 20
        assert cluster.checker.coverage["another log refused"]


@pytest.mark.parametrize(
    ("prev", "count", "is_right"), [(0, 1, True), (1, 2, True), (2, 2, False), (4, 1, False)]
)
def test_foreign_server_may_accept_only_the_common_prefix(prev, count, is_right):
    broken = []
    watch = ForeignLogChecker(lambda number, text: broken.append(number), lambda situation: None)
    watch.add("n7", shared_index=3)
    header = RpcHeader("n4", "n4:7000")
    request = AppendEntriesRequest(header, 9, prev, 1, entries("1" * 9)[prev : prev + count], 1)
    heartbeat = AppendEntriesRequest(header, 9)

    for each in (request, heartbeat):
        watch.response_sent("n7:7000", "n4:7000", each, AppendEntriesResponse(header, 9, 5, True))

    assert broken == ([] if is_right else ["I15", "I15"])


@pytest.mark.parametrize(("marks", "is_right"), [((1, 2, 3), True), ((1, 2, 4), False), ((), False)])
def test_heartbeat_checksums_describe_the_log_when_heartbeats_started(marks, is_right):
    """The disk may since have been replaced by one whose log diverges after that point."""
    broken = []
    watch = ForeignLogChecker(lambda number, text: broken.append(number), lambda situation: None)
    watch.add("n7", shared_index=3)
    header = RpcHeader("n4", "n4:7000")
    lineage = encode_checksums(LogChecksums(0, tuple(PrefixChecksum(entry, 1, 77) for entry in marks)))

    heartbeat = AppendEntriesRequest(header, 9, lineage=lineage)
    watch.response_sent("n7:7000", "n4:7000", heartbeat, AppendEntriesResponse(header, 9, 5, True))

    assert broken == ([] if is_right else ["I15"])
