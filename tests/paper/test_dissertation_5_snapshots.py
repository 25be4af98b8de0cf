"""Dissertation chapter 5, figures 5.2 and 5.3: snapshots of memory-based state machines."""

import io
from contextlib import contextmanager
from functools import partial

import pytest

from pyraft import RaftState, TransportError
from pyraft.configuration import Server
from pyraft.log import Log, LogType
from pyraft.messages import InstallSnapshotRequest, RpcHeader
from pyraft.snapshots import InmemSnapshotStore
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.nodes import (
    S1_TO_S3,
    S1_TO_S5,
    RecordingFSM,
    append_request,
    pre_vote_request,
    scripted_cluster,
)


class Register(RecordingFSM):
    """An FSM whose state is the latest command. Unlike its base class, it keeps ``applied`` across a restore."""

    def __init__(self):
        super().__init__()
        self.state = b""
        self.restored = []

    def apply(self, log):
        result = super().apply(log)
        self.state = log.data
        return result

    def snapshot(self):
        return self.state

    def restore(self, source):
        self.state = source.read()
        self.restored.append(self.state)


class RecordingSnapshotStore(InmemSnapshotStore):
    """A snapshot store that records in ``ends`` whether each sink was closed or canceled."""

    def __init__(self):
        super().__init__()
        self.ends = []

    def create(self, *args):
        sink = super().create(*args)
        for name in ("close", "cancel"):
            setattr(sink, name, partial(self._end, name, getattr(sink, name)))
        return sink

    def _end(self, name, end):
        end()
        self.ends.append(name)


@contextmanager
def following(drawn="", commit=1):
    """Run s1 as a follower of s2 in term 3, with the entries ``drawn`` after the bootstrap entry."""
    snapshots = RecordingSnapshotStore()
    with scripted_cluster(fsm=Register(), snapshots=snapshots, trailing_logs=0) as s:
        s.snapshots = snapshots
        logs = [
            Log(index, int(term), LogType.COMMAND, b"command %d" % index)
            for index, term in enumerate(drawn, 2)
        ]
        assert s.s2.sends(append_request(3, prev=(1, 1), logs=logs, commit=commit)).success
        eventually(lambda: s.raft.applied_index == commit)
        yield s


def send_snapshot(peer, term=3, *, last, members=S1_TO_S3, data=b"from the leader"):
    """Send s1 a snapshot from ``peer`` that ends at ``last`` (index, term), and return the response."""
    index, last_term = last
    header = RpcHeader(peer.id, peer.id)
    request = InstallSnapshotRequest(header, term, index, last_term, members, 1, len(data))
    source = io.BytesIO(data)
    return peer.transport.install_snapshot(Server("s1", "s1"), request, source, WAIT_TIMEOUT, lambda: False)


def stored_terms(s):
    """Return the (index, term) of every entry in the log store of s1."""
    first, last = s.store.first_index(), s.store.last_index()
    return [(index, s.store.get_log(index).term) for index in range(first, last + 1)] if last else []


# Figure 5.2: a snapshot replaces the applied entries


def test_figure_5_2_snapshot_replaces_the_entries_it_covers():
    with following("1123", commit=4) as s:
        taken = s.raft.snapshot()
        taken.result(WAIT_TIMEOUT)

        meta = taken.meta
        assert (meta.index, meta.term, meta.configuration) == (4, 2, S1_TO_S3)
        assert meta.configuration_index == 1
        eventually(lambda: stored_terms(s) == [(5, 3)], "the log starts after the snapshot")
        with taken.open() as source:
            assert source.read() == b"command 4"


def test_consistency_check_still_works_after_compaction():
    """The snapshot's last index and term are retained for the AppendEntries consistency check."""
    with following("112", commit=4) as s:
        s.raft.snapshot().result(WAIT_TIMEOUT)
        eventually(lambda: stored_terms(s) == [], "nothing is left in the log")

        seven = [Log(7, 3, LogType.COMMAND, b"too far")]
        assert not s.s2.sends(append_request(3, prev=(6, 3), logs=seven)).success
        five = [Log(5, 3, LogType.COMMAND, b"next")]
        assert s.s2.sends(append_request(3, prev=(4, 2), logs=five, commit=5)).success

        eventually(lambda: s.fsm.state == b"next")
        assert stored_terms(s) == [(5, 3)]


def test_votes_compare_against_snapshot_position_after_compaction():
    with following("112", commit=4) as s:
        s.raft.snapshot().result(WAIT_TIMEOUT)
        eventually(lambda: stored_terms(s) == [])
        answers = [
            s.s3.sends(pre_vote_request(4, last=last, candidate="s2")).granted
            for last in [(3, 2), (9, 1), (4, 2), (2, 3)]
        ]

        assert answers == [False, False, True, True]


# Figure 5.3: InstallSnapshot receiver implementation


def test_figure_5_3_step_1_snapshot_with_stale_term_is_rejected():
    with following("11", commit=3) as s:
        response = send_snapshot(s.s2, term=2, last=(10, 2))

        assert (response.success, response.term) == (False, 3)
        assert s.fsm.restored == [] and s.raft.last_index == 3


def test_steps_2_to_4_snapshot_is_received_in_chunks_and_restored_when_complete():
    with following() as s:
        data = bytes(range(256)) * 8192  # 2 MiB, which spans several chunks

        assert send_snapshot(s.s2, last=(10, 2), data=data).success

        eventually(lambda: s.raft.applied_index == 10)
        assert s.fsm.restored == [data]


def test_truncated_snapshot_is_discarded():
    with following("11", commit=3) as s:
        header = RpcHeader("s2", "s2")
        request = InstallSnapshotRequest(header, 3, 10, 2, S1_TO_S3, 1, 100)

        with pytest.raises(TransportError):
            s.s2.transport.install_snapshot(
                Server("s1", "s1"), request, io.BytesIO(b"ten bytes."), WAIT_TIMEOUT, lambda: False
            )

        eventually(lambda: s.snapshots.ends)
        assert s.snapshots.ends == ["cancel"]
        assert s.raft.last_index == 3 and s.fsm.restored == []
        assert s.s2.sends(append_request(3, prev=(3, 1))).success  # replication is unaffected


def test_step_8_snapshot_configuration_takes_effect():
    with following() as s:
        assert send_snapshot(s.s2, last=(10, 2), members=S1_TO_S5).success

        eventually(lambda: s.raft.get_configuration().configuration == S1_TO_S5)


def test_step_5_outdated_snapshot_is_ignored():
    with following("1111", commit=5) as s:
        assert send_snapshot(s.s2, last=(4, 1)).success

        assert (s.raft.commit_index, s.raft.last_index) == (5, 5)
        assert s.snapshots.ends == []  # the data was never transferred
        six = [Log(6, 3, LogType.COMMAND, b"command 6")]
        s.s2.sends(append_request(3, prev=(5, 1), logs=six, commit=6))
        eventually(lambda: s.fsm.state == b"command 6", "the next command is applied")
        assert s.fsm.restored == []


def test_step_6_entries_after_a_matching_snapshot_are_retained():
    with following("1122", commit=1) as s:
        assert send_snapshot(s.s2, last=(3, 1)).success
        eventually(lambda: s.fsm.restored == [b"from the leader"])
        assert s.raft.last_index == 5
        assert stored_terms(s) == [(4, 2), (5, 2)]

        s.s2.sends(append_request(3, prev=(5, 2), commit=5))
        eventually(lambda: s.fsm.state == b"command 5", "they are applied from this server's own log")


@pytest.mark.parametrize("last", [(3, 3), (10, 2)], ids=["conflicting snapshot", "snapshot beyond the log"])
def test_step_7_log_that_does_not_match_the_snapshot_is_discarded(last):
    with following("1122", commit=1) as s:
        assert send_snapshot(s.s2, last=last).success

        assert stored_terms(s) == []
        assert s.raft.last_index == last[0]


def test_step_8_fsm_is_restored_and_applies_later_entries():
    with following("1122", commit=3) as s:
        assert send_snapshot(s.s2, last=(10, 2)).success
        eleven = [Log(11, 3, LogType.COMMAND, b"behind it")]
        s.s2.sends(append_request(3, prev=(10, 2), logs=eleven, commit=11))

        eventually(lambda: s.fsm.state == b"behind it")
        assert s.fsm.restored == [b"from the leader"]
        assert [log.index for log in s.fsm.applied] == [2, 3, 11]


def test_snapshot_sender_is_recognized_as_leader():
    with following() as s:
        assert send_snapshot(s.s3, term=7, last=(10, 6)).success

        assert (s.raft.leader_id, s.raft.term, s.raft.state) == ("s3", 7, RaftState.FOLLOWER)
