"""A ``digest()`` that returns an ``FSMSnapshot``, and the pacing of both kinds of stream in a cluster."""

import threading
from contextlib import closing, suppress
from hashlib import sha256

import pytest

from pyraft import FSMSnapshot, Log, SnapshotFailedError
from pyraft._fsm.capabilities import capture_digest
from pyraft.core.snapshot.pacing import Pacer
from pyraft.snapshots import InmemSnapshotStore
from pyraft.store import Sessions
from pyraft.testing import check_fsm
from tests.support.clusters import WAIT_TIMEOUT, Cluster, Recorder, eventually


class Stream(FSMSnapshot):
    releases = 0

    def __init__(self, write):
        self.write = write

    def persist(self, sink):
        self.write(sink)

    def release(self):
        self.releases += 1


class Hashing(Recorder):
    def digest(self):
        return sha256(b"".join(self.applied)).digest()


class Streaming(Recorder):
    def digest(self):
        items = self.capture()
        return Stream(lambda sink: [sink.write(memoryview(item)) for item in items])

    def capture(self):
        return list(self.applied)


def returning(stream):
    class Fixed(Recorder):
        def digest(self):
            return stream

        snapshot = digest

    return Fixed()


@pytest.mark.parametrize("wrap", [lambda fsm: fsm, Sessions])
def test_the_digest_is_the_sha256_of_the_bytes(wrap):
    streaming, hashing = wrap(Streaming()), wrap(Hashing())
    for command in b"a", b"bc", b"d":
        assert capture_digest(streaming)() == capture_digest(hashing)()
        for fsm in streaming, hashing:
            fsm.apply(Log(data=command))


def test_the_stream_is_released_once_whether_or_not_it_is_hashed():
    used, unused, canceled = Stream(lambda sink: None), Stream(None), Stream(lambda sink: sink.cancel())
    compute = capture_digest(returning(used))
    assert compute() == compute()
    capture_digest(returning(unused))
    with pytest.raises(SnapshotFailedError, match="canceled"):
        capture_digest(returning(canceled))()
    assert [stream.releases for stream in (used, unused, canceled)] == [1, 1, 1]


def cancel_in_the_handler(sink):
    try:
        sink.close()
        raise OSError
    except OSError:
        sink.cancel()


def cancel_after_the_handler(sink):
    with suppress(OSError), closing(sink):
        raise OSError
    sink.cancel()


@pytest.mark.parametrize("give_up", [cancel_in_the_handler, cancel_after_the_handler])
def test_a_stream_that_gives_up_has_no_digest_although_its_sink_was_closed(give_up):
    with pytest.raises(SnapshotFailedError, match="canceled"):
        capture_digest(returning(Stream(give_up)))()


def test_canceling_a_complete_stream_has_no_effect():
    stream = Stream(lambda sink: (sink.write(b"a"), sink.close(), sink.cancel()))
    try:
        raise KeyError
    except KeyError:  # The caller's exception is no failure of the stream.
        assert capture_digest(returning(stream))() == sha256(b"a").digest()


def test_check_fsm_finds_a_stream_that_shares_the_state():
    class Sharing(Streaming):
        def capture(self):
            return self.applied

    with pytest.raises(AssertionError, match="digest_is_point_in_time"):
        check_fsm(Sharing, [b"a", b"b", b"c"])


def test_members_with_both_forms_agree():
    fsms = [Hashing(), Streaming(), Sessions(Streaming())]
    with Cluster(fsm=fsms.pop).start() as cluster:
        cluster.write(2)
        result = cluster.leader().raft.verify_state().result(WAIT_TIMEOUT)
        assert (len(result.digests), result.divergence) == (3, None)


@pytest.mark.parametrize("call", ["snapshot", "verify_state"])
def test_a_stream_rests_for_commands_and_ends_at_shutdown(monkeypatch, call):
    pacers, give_way = set(), Pacer.give_way
    monkeypatch.setattr(Pacer, "give_way", lambda self, size: pacers.add(self) or give_way(self, size))

    def write_forever(sink):
        while not threading.Event().wait(0.001):
            sink.write(b".")

    stream = Stream(write_forever)
    with Cluster(
        fsm=lambda: Sessions(returning(stream)), make_snapshots=InmemSnapshotStore
    ).start() as cluster:
        leader = cluster.leader().raft
        getattr(leader, call)()
        eventually(lambda: cluster.write() or any(pacer.rested for pacer in list(pacers)), "a stream rests")
        leader.shutdown(2.0)
        eventually(lambda: stream.releases, "the stream has ended")
