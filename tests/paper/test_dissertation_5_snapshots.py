"""Dissertation chapter 5, figures 5.2 and 5.3: state machines that live in memory, and their snapshots."""

from __future__ import annotations

import io
from contextlib import contextmanager
from functools import partial

import pytest

from pyraft import RaftState, TransportError
from pyraft.configuration import Server
from pyraft.log import Log, LogType
from pyraft.messages import InstallSnapshotRequest, RpcHeader
from pyraft.snapshots import InmemSnapshotStore
from tests.support.nodes import (
    PATIENCE,
    S1_TO_S3,
    S1_TO_S5,
    RecordingFSM,
    append_request,
    eventually,
    pre_vote_request,
    stage,
)


class Register(RecordingFSM):
    """Its state is the latest command; unlike its parent it goes on noting what it applied after a restore."""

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


class Noting(InmemSnapshotStore):
    """``ends``: how the writing of each snapshot ended."""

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
    """s1 follows s2 in term 3, with the entries of ``drawn`` behind the bootstrap entry."""
    snapshots = Noting()
    with stage(fsm=Register(), snapshots=snapshots, trailing_logs=0) as s:
        s.snapshots = snapshots
        logs = [
            Log(index, int(term), LogType.COMMAND, b"command %d" % index)
            for index, term in enumerate(drawn, 2)
        ]
        assert s.s2.sends(append_request(3, prev=(1, 1), logs=logs, commit=commit)).success
        eventually(lambda: s.raft.applied_index == commit)
        yield s


def offer(peer, term=3, *, last, members=S1_TO_S3, data=b"from the leader"):
    """``peer`` sends s1 a snapshot that ends at ``last``: (index, term).  Returns the answer."""
    index, last_term = last
    header = RpcHeader(peer.id, peer.id)
    request = InstallSnapshotRequest(header, term, index, last_term, members, 1, len(data))
    source = io.BytesIO(data)
    return peer.transport.install_snapshot(Server("s1", "s1"), request, source, PATIENCE, lambda: False)


def stored_terms(s):
    """(index, term) of every entry on s1's disk."""
    first, last = s.store.first_index(), s.store.last_index()
    return [(index, s.store.get_log(index).term) for index in range(first, last + 1)] if last else []


# -- figure 5.2: a server replaces what it has applied ----------------------------------------------


def test_figure_5_2_a_snapshot_stands_for_the_entries_that_it_covers():
    with following("1123", commit=4) as s:
        taken = s.raft.snapshot()
        taken.result(PATIENCE)

        meta = taken.meta
        assert (meta.index, meta.term, meta.configuration) == (4, 2, S1_TO_S3)
        assert meta.configuration_index == 1
        eventually(lambda: stored_terms(s) == [(5, 3)], "the log begins behind it")
        with taken.open() as source:
            assert source.read() == b"command 4"


def test_after_it_the_server_still_knows_whether_the_next_entry_fits():
    """The last index and term that a snapshot covers are kept for the check of AppendEntries."""
    with following("112", commit=4) as s:
        s.raft.snapshot().result(PATIENCE)
        eventually(lambda: stored_terms(s) == [], "nothing is left in the log")

        seven = [Log(7, 3, LogType.COMMAND, b"too far")]
        assert not s.s2.sends(append_request(3, prev=(6, 3), logs=seven)).success
        five = [Log(5, 3, LogType.COMMAND, b"next")]
        assert s.s2.sends(append_request(3, prev=(4, 2), logs=five, commit=5)).success

        eventually(lambda: s.fsm.state == b"next")
        assert stored_terms(s) == [(5, 3)]


def test_after_it_the_server_still_judges_candidates_by_the_end_of_its_log():
    with following("112", commit=4) as s:
        s.raft.snapshot().result(PATIENCE)
        eventually(lambda: stored_terms(s) == [])
        answers = [
            s.s3.sends(pre_vote_request(4, last=last, candidate="s2")).granted
            for last in [(3, 2), (9, 1), (4, 2), (2, 3)]
        ]

        assert answers == [False, False, True, True]


# -- figure 5.3: InstallSnapshot, the receiver's steps --------------------------------------------------


def test_figure_5_3_step_1_a_sender_of_an_older_term_is_told_the_newer_one():
    with following("11", commit=3) as s:
        answer = offer(s.s2, term=2, last=(10, 2))

        assert (answer.success, answer.term) == (False, 3)
        assert s.fsm.restored == [] and s.raft.last_index == 3


def test_steps_2_to_4_it_comes_in_pieces_and_counts_when_it_is_whole():
    with following() as s:
        data = bytes(range(256)) * 8192  # 2 MiB: some pieces

        assert offer(s.s2, last=(10, 2), data=data).success

        eventually(lambda: s.raft.applied_index == 10)
        assert s.fsm.restored == [data]


def test_a_snapshot_whose_end_is_missing_leaves_nothing_behind():
    with following("11", commit=3) as s:
        header = RpcHeader("s2", "s2")
        request = InstallSnapshotRequest(header, 3, 10, 2, S1_TO_S3, 1, 100)

        with pytest.raises(TransportError):
            s.s2.transport.install_snapshot(
                Server("s1", "s1"), request, io.BytesIO(b"ten bytes."), PATIENCE, lambda: False
            )

        eventually(lambda: s.snapshots.ends)
        assert s.snapshots.ends == ["cancel"]
        assert s.raft.last_index == 3 and s.fsm.restored == []
        assert s.s2.sends(append_request(3, prev=(3, 1))).success  # it goes on as before


def test_step_8_its_members_are_in_force():
    with following() as s:
        assert offer(s.s2, last=(10, 2), members=S1_TO_S5).success

        eventually(lambda: s.raft.get_configuration().configuration == S1_TO_S5)


def test_step_5_one_that_says_nothing_new_changes_nothing():
    with following("1111", commit=5) as s:
        assert offer(s.s2, last=(4, 1)).success

        assert (s.raft.commit_index, s.raft.last_index) == (5, 5)
        assert s.snapshots.ends == []  # nobody even received it
        six = [Log(6, 3, LogType.COMMAND, b"command 6")]
        s.s2.sends(append_request(3, prev=(5, 1), logs=six, commit=6))
        eventually(lambda: s.fsm.state == b"command 6", "whatever was to be restored has been")
        assert s.fsm.restored == []


def test_step_6_entries_behind_one_that_agrees_stay():
    with following("1122", commit=1) as s:
        assert offer(s.s2, last=(3, 1)).success
        eventually(lambda: s.fsm.restored == [b"from the leader"])
        assert s.raft.last_index == 5

        s.s2.sends(append_request(3, prev=(5, 2), commit=5))
        eventually(lambda: s.fsm.state == b"command 5", "they are applied from this server's own log")


@pytest.mark.parametrize("last", [(3, 3), (10, 2)], ids=["it conflicts", "it goes further"])
def test_step_7_any_other_log_is_dropped_whole(last):
    with following("1122", commit=1) as s:
        assert offer(s.s2, last=last).success

        assert stored_terms(s) == []
        assert s.raft.last_index == last[0]


def test_step_8_the_state_machine_begins_with_it_and_goes_on_behind_it():
    with following("1122", commit=3) as s:
        assert offer(s.s2, last=(10, 2)).success
        eleven = [Log(11, 3, LogType.COMMAND, b"behind it")]
        s.s2.sends(append_request(3, prev=(10, 2), logs=eleven, commit=11))

        eventually(lambda: s.fsm.state == b"behind it")
        assert s.fsm.restored == [b"from the leader"]
        assert [log.index for log in s.fsm.applied] == [2, 3, 11]


def test_whoever_sends_it_is_the_leader():
    with following() as s:
        assert offer(s.s3, term=7, last=(10, 6)).success

        assert (s.raft.leader_id, s.raft.term, s.raft.state) == ("s3", 7, RaftState.FOLLOWER)
