"""The outcome of each way in which ``FSMSnapshot.persist`` can use the sink of a snapshot or a digest."""

from contextlib import closing, suppress
from hashlib import sha256
from types import SimpleNamespace

import pytest

from pyraft import FSM, FSMSnapshot, Log
from pyraft._fsm.capabilities import capture_digest
from pyraft.configuration import Configuration
from pyraft.core.apply.events import CapturedState
from pyraft.core.apply.persist import copy_all, persist, write_snapshot
from pyraft.core.roles.install_snapshot import _copy
from pyraft.errors import RaftError, SnapshotFailedError
from pyraft.snapshots.inmem import InmemSnapshotStore
from pyraft.store import Sessions, Store
from pyraft.store._sessions.side_store import CombinedSnapshot
from pyraft.store.extensions import open_session


class State(FSMSnapshot):
    def __init__(self, use):
        self._use = use

    def persist(self, sink):
        return self._use(sink)


class Machine(FSM):
    apply = snapshot = restore = print

    def __init__(self, use):
        self._use = use

    def digest(self):
        return State(self._use)


def snapshot_of(use):
    store = InmemSnapshotStore()
    meta = write_snapshot(store, CapturedState(State(use), 1, 1, Configuration(), 0), None, b"")
    with store.open(meta.id)[1] as source:
        return source.read()


def cancel_after_closing_on_an_error(sink):
    with suppress(KeyError), closing(sink):
        sink.write(b"a")
        raise KeyError
    sink.cancel()


def cancel_on_an_error_after_closing(sink):
    try:
        sink.write(b"a")
        sink.close()
        raise KeyError
    except KeyError:
        sink.cancel()


def generator(sink):
    yield sink.write(b"a")


# The use, and the data or the error of a snapshot and of a digest.
RELEASED = {
    "write": (lambda s: (s.write(b"a"), s.flush(), s.write(bytearray(b"b"))), b"ab", b"ab"),
    "wide items": (lambda s: s.write(b"%d" % s.write(memoryview(b"ab").cast("H"))), b"ab2", b"ab2"),
    "close": (lambda s: (s.write(b"a"), s.close()), b"a", b"a"),
    "cancel after close": (lambda s: (s.write(b"a"), s.close(), s.cancel()), b"a", b"a"),
    "cancel": (lambda s: (s.write(b"a"), s.cancel()), RaftError, SnapshotFailedError),
    "close after cancel": (lambda s: (s.write(b"a"), s.cancel(), s.close()), RaftError, SnapshotFailedError),
    "close on an error": (cancel_after_closing_on_an_error, RaftError, SnapshotFailedError),
    "cancel on an error": (cancel_on_an_error_after_closing, RaftError, SnapshotFailedError),
    "write after close": (lambda s: (s.write(b"a"), s.close(), s.write(b"b")), SnapshotFailedError, b"ab"),
    "nothing": (lambda s: None, SnapshotFailedError, b""),
    "no bytes": (lambda s: s.write(b""), SnapshotFailedError, b""),
    "text": (lambda s: s.write("a"), SnapshotFailedError, TypeError),
    "raise": (lambda s: 1 // 0, SnapshotFailedError, ZeroDivisionError),
    "generator after a write": (lambda s: s.write(b"a") and generator(s), b"a", b"a"),
}


@pytest.mark.parametrize("name", RELEASED)
def test_snapshot_has_its_released_outcome(name):
    use, expected, _ = RELEASED[name]
    if isinstance(expected, bytes):
        assert snapshot_of(use) == expected
    else:
        with pytest.raises(expected):
            snapshot_of(use)


@pytest.mark.parametrize("name", RELEASED)
def test_digest_has_its_released_outcome(name):
    use, _, expected = RELEASED[name]
    compute = capture_digest(Machine(use))
    if isinstance(expected, bytes):
        assert compute() == sha256(expected).digest()
    else:
        with pytest.raises(expected):
            compute()


async def coroutine(sink):
    sink.write(b"a")


async def async_generator(sink):
    yield sink.write(b"a")


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("use", [generator, coroutine, async_generator])
def test_persist_whose_body_never_runs_fails_a_snapshot_and_a_digest(use):
    with pytest.raises(SnapshotFailedError, match="wrote nothing"):
        snapshot_of(use)
    for fsm in (Machine(use), Sessions(Machine(use))):
        with pytest.raises(SnapshotFailedError, match="without async or yield"):
            capture_digest(fsm)()


@pytest.mark.parametrize("has_store", [False, True])
def test_data_of_a_wrapper_does_not_hide_that_the_state_was_not_written(has_store):
    def snapshot_behind_sessions(use):
        fsm = Machine(use)
        fsm.snapshot = fsm.digest
        sessions = Sessions(fsm)
        sessions.apply(Log(1, 1, extensions=open_session(10)))
        state = CombinedSnapshot(Store().snapshot(), State(use)) if has_store else sessions.snapshot()
        return snapshot_of(state.persist)

    with pytest.raises(SnapshotFailedError, match="without async or yield"):
        snapshot_behind_sessions(generator)
    empty = snapshot_behind_sessions(lambda sink: None)
    assert snapshot_behind_sessions(lambda sink: sink.write(b"a") and generator(sink)) == empty + b"a"


@pytest.mark.parametrize("writer", ["persist", "reader of a backup", "transport"])
def test_a_sink_may_keep_its_argument_while_the_writer_reuses_a_buffer(monkeypatch, writer):
    def records():
        buffer = bytearray(3)
        for record in b"abc", b"def":
            buffer[:] = record
            yield buffer

    monkeypatch.setattr("pyraft.core.apply.persist._CHUNK_BYTES", 2)
    pieces, chunks = [], records()
    sink, source = SimpleNamespace(write=pieces.append), SimpleNamespace(read=lambda size: next(chunks, b""))
    if writer == "persist":
        persist(State(lambda sink: [sink.write(chunk) for chunk in chunks]), sink)
        assert max(map(len, pieces)) == 2
    elif writer == "transport":
        _copy(source, sink)
    else:
        copy_all(source, sink, 6, lambda: None)

    assert b"".join(pieces) == b"abcdef" and {*map(type, pieces)} == {bytes}
