"""``Sessions`` around an ``OnDiskFSM``: what each commit carries, and what a restart rebuilds."""

import errno
import io
from random import Random

import pytest

from pyraft import (
    BatchingFSM,
    CommandFailedError,
    CorruptStoreError,
    ReadTimeoutError,
    Sessions,
    query,
)
from pyraft._fsm.capabilities import capture_digest, disk_state
from pyraft.server.gateway.reads import run_reads
from pyraft.store import Store, extensions, read_answer
from pyraft.store._encoding.codec import pack
from pyraft.store.domain.calls import encode_call
from pyraft.store.versions import MAX_VERSION, NewerFormatError, raise_version
from tests.fuzz.service.derived_state import find_difference
from tests.support.sessions_on_disk import Counter, Disk, Member, entry, persisted


class BatchingCounter(Counter, BatchingFSM):
    def apply_batch(self, logs):
        results = []
        for log in logs:
            try:
                results.append(Counter.apply(self, log))
            except ValueError as error:
                results.append(error)
        return results


def member_with_a_result():
    member = Member()
    member.apply(entry(1, extensions.open_session(10)), entry(2, extensions.do(1, 1)))
    return member


def draw_entry(rng, index, table):
    id = rng.choice([*table.open, 10**9])
    next = max(table.open[id].next, 1) if id in table.open else 1
    kind = rng.random()
    if kind < 0.01 or not table.open:
        return entry(index, extensions.open_session(rng.choice([5, 7.5])))
    if kind < 0.013:
        return entry(index, extensions.end_session(id))
    if kind < 0.02:
        limit = extensions.set_limit("sessions", rng.choice([2, 3, 10_000]))
        return entry(index, rng.choice([limit, limit, raise_version(MAX_VERSION)]))
    number = max(1, next + rng.choice([0] * 12 + [-1, -70, 1]))
    answered_below = rng.randint(0, number) if rng.random() < 0.02 else 0
    ttl = 3.0 if rng.random() < 0.003 else 0.0
    data = rng.choice([b"1", b"1", b"fail", b"90000"])
    return entry(index, extensions.do(id, number, answered_below, ttl), data)


@pytest.mark.parametrize("kind", [Counter, BatchingCounter])
@pytest.mark.parametrize("seed", range(3))
def test_a_member_that_restarts_after_every_batch_equals_one_that_never_does(kind, seed):
    rng, steady, disk, index = Random(seed), Member(), Disk(), 0
    while index < 900:
        logs, expected = [], []
        for _ in range(rng.choice([1, 2, 10, 100])):
            index += 1
            logs.append(draw_entry(rng, index, steady.fsm._table))
            expected += steady.apply(logs[-1])
        if rng.random() < 0.3:  # A crash before the commit.
            Member(disk, kind).fsm.apply(logs[0])
        assert Member(disk, kind).apply(*logs) == expected
        assert find_difference(Member(disk).fsm._table, steady.fsm._table) is None
        assert disk.metadata == steady.disk.metadata
    assert capture_digest(Member(disk).fsm)() == capture_digest(steady.fsm)()


def test_a_commit_carries_only_what_its_batch_changed():
    member = Member()
    member.apply(*(entry(id, extensions.open_session(10)) for id in range(1, 51)))
    member.apply(*(entry(50 + number, extensions.do(7, number)) for number in range(1, 101)))
    member.apply(entry(151, extensions.do(7, 101, 2)))
    assert sorted(value is None for value in member.disk.last_commit.values()) == [False, False, True]
    member.apply(entry(152, extensions.do(7, 101, 2)), entry(153, b""), entry(154, extensions.do(999, 1)))
    assert member.disk.last_commit == {}


def test_an_ended_session_leaves_no_metadata():
    member = member_with_a_result()
    member.apply(entry(3, extensions.do(1, 2)), entry(4, extensions.end_session(1)))
    assert member.disk.metadata == {}


def test_the_metadata_of_the_server_passes_through_in_both_directions():
    member = member_with_a_result()
    member.state.commit({b"raft/position": b"2"})
    assert Member(member.disk).metadata == {b"raft/position": b"2"}


def test_a_snapshot_has_the_format_of_a_plain_state_machine_and_replaces_all_sessions():
    source = member_with_a_result()
    source.apply(entry(3, raise_version(MAX_VERSION)))
    target = Member()
    target.apply(entry(9, extensions.open_session(3)))
    target.fsm.restore(io.BytesIO(persisted(source.fsm.snapshot())))
    target.state.commit({})
    assert target.disk.metadata == source.disk.metadata
    restarted = Member(target.disk)
    assert restarted.fsm.cluster_version == MAX_VERSION
    assert read_answer(restarted.apply(entry(4, extensions.do(1, 1)))[0]) == "1"
    assert persisted(source.fsm.snapshot()).startswith(b"pyraft-sessions-1\n")


def test_reopening_discards_a_staged_backup_and_changes_the_epoch():
    member, other = member_with_a_result(), Member()
    before = capture_digest(member.fsm)()
    member.fsm.restore_backup(io.BytesIO(persisted(other.fsm.snapshot())), 50)
    epoch, changes = member.fsm.epoch, member.fsm.changes
    member.state.close()
    member.state.open("")
    assert capture_digest(member.fsm)() == before
    assert member.fsm.epoch > epoch and member.fsm.changes > changes


def test_followers_get_the_state_that_the_leader_made_of_a_backup():
    backup = persisted(member_with_a_result().fsm.snapshot())
    leader, follower = Member(), Member()
    assert leader.fsm.restore_backup(io.BytesIO(backup), 50)
    rewritten = persisted(leader.fsm.rewritten_backup(lambda: io.BytesIO(backup)))
    leader.state.commit({})
    follower.fsm.restore(io.BytesIO(rewritten))
    follower.state.commit({})
    assert (follower.disk.count, follower.disk.metadata) == (1, leader.disk.metadata)
    assert not Member(leader.disk).fsm.is_open(1, ttl=10)


@pytest.mark.parametrize(
    ("key", "value", "error"),
    [
        (b"sessions/r/" + (1).to_bytes(8) * 2, None, CorruptStoreError),
        (b"sessions/s/" + (1).to_bytes(8), b"\xc1", CorruptStoreError),
        (b"sessions/settings", pack(["many", 1]), CorruptStoreError),
        (b"sessions/settings", pack([10, MAX_VERSION + 1]), NewerFormatError),
    ],
)
def test_unusable_metadata_is_rejected_and_the_state_is_closed(key, value, error):
    member = member_with_a_result()
    member.state.commit({key: value})
    member.state.close()
    with pytest.raises(error):
        member.state.open("")
    assert not member.fsm.fsm.is_open


def test_sessions_around_a_plain_state_machine_are_not_on_disk():
    assert disk_state(Sessions(Store())) is None


class QueriedCounter(Counter):
    @query
    def committed(self, error_number=0):
        if error_number:
            raise OSError(error_number, "failed")
        return self.disk.count


def ask(member, *arguments):
    return run_reads(member.fsm, [["query", encode_call(QueriedCounter.committed, *arguments)]])[0]


def test_a_query_returns_its_result_or_its_error():
    member = Member(kind=QueriedCounter)
    member.apply(entry(1, b""))
    assert read_answer(ask(member)) == member.fsm.fsm.committed() == 1
    with pytest.raises(CommandFailedError, match="FileNotFoundError"):
        read_answer(ask(member, errno.ENOENT))


def test_a_query_on_a_failing_disk_fails_the_request_so_that_the_client_tries_another_member():
    with pytest.raises(ReadTimeoutError, match="failed to read its state"):
        ask(Member(kind=QueriedCounter), errno.EIO)
