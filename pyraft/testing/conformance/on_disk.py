"""The contracts that ``check_fsm`` adds for an ``OnDiskFSM``.

A crash is a copy of the directory, made while the state machine is open. That shows what a killed process
leaves behind, but not whether ``sync`` really flushes.
"""

import io
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import BinaryIO, cast

from ..._fsm.capabilities import DiskState, disk_state
from ...fsm import FSM
from .common import _ContractViolation, short
from .fsm import _apply_uncommitted, _feed, _FsmFixture, _on_another_thread, _persisted, _state

_Files = dict[Path, bytes | None]
"""The contents of a directory, by relative path. A subdirectory has None."""
_Stored = tuple[bytes, dict[bytes, bytes]]
"""A state in comparable form, and its metadata."""

_OLD = {b"raft/position": b"old", b"raft/checksum": b"old"}
_NEW = {b"raft/position": b"new", b"raft/checksum": b"new"}


def metadata_survives_a_restart(fixture: _FsmFixture) -> None:
    """open() returns all the metadata that earlier commits have stored, and none for a new state.

    The metadata holds the applied index and the client sessions. Each commit() passes only the keys that have
    changed, with None for a key to delete. Keys and values are arbitrary bytes.
    """
    fsm, directory = fixture.factory(), fixture.new_directory()
    _expect_metadata(fixture.open(fsm, directory), {}, "in an empty directory")
    _disk(fsm).commit({b"kept": b"\x00\xff", b"\x00\xff": b"", b"changed": b"1", b"deleted": b"1"})
    _disk(fsm).commit({b"changed": b"2", b"deleted": None, b"never stored": None})
    _on_another_thread(_disk(fsm).sync)
    expected = {b"kept": b"\x00\xff", b"\x00\xff": b"", b"changed": b"2"}
    crashed = _after_crash(fixture, _read_files(directory))[1]
    _expect_metadata(_reopen(fixture, fsm)[1], expected, "after two commits and close()")
    _expect_metadata(crashed, expected, "after two commits, sync() and a crash")


def apply_does_not_commit(fixture: _FsmFixture) -> None:
    """Nothing that apply() changes is permanent before commit(), and close() discards it.

    A restarted server applies every command after the index in the last commit's metadata. If apply() commits
    by itself, those commands take effect twice. Keep a transaction open until commit().
    """
    for cut in fixture.cuts(5)[:-1]:
        fsm, before = _committed(fixture, cut)
        for log in fixture.logs()[cut:]:
            _apply_uncommitted(fsm, log)
        crashed = _after_crash(fixture, _read_files(fixture.directory(fsm)))
        for event, actual in ("a crash", crashed), ("close()", _reopen(fixture, fsm)):
            if actual != before:
                raise _ContractViolation(
                    f"after {cut} committed commands, further commands without a commit, and {event}, the "
                    "state is not that of the commit: apply() commits by itself, or commit() stores too little"
                )


def metadata_is_atomic_with_state(fixture: _FsmFixture) -> None:
    """commit() stores the state and the metadata in one atomic step.

    If a crash can separate them, a restarted server skips commands or applies them twice. Write the metadata
    in the same transaction as the data, not in a second transaction or a file of its own.
    """
    for cut in fixture.cuts(3)[:-1]:
        fsm, before = _committed(fixture, cut)
        for log in fixture.logs()[cut:]:
            _apply_uncommitted(fsm, log)
        crashes = _crashes_during(partial(_disk(fsm).commit, _NEW), fixture.directory(fsm))
        _expect_either(fixture, crashes, before, (_state(fsm), _NEW), "commit()")


def restart_continues_from_commit(fixture: _FsmFixture) -> None:
    """A state machine that opens an existing directory continues as if it had never stopped.

    A restarted server does not apply the committed commands again. Store everything that apply() uses, and
    load it in open().
    """
    outcomes, state = fixture.expected()
    for cut in fixture.cuts(5):
        stopped, fsm = fixture.make_with_commands(cut), fixture.factory()
        directory = fixture.directory(stopped)
        fixture.close(stopped)
        fixture.open(fsm, directory)
        where = f"in an instance that was restarted after {cut} commands"
        fixture.compare(_feed(fsm, fixture.logs()[cut:]), outcomes[cut:], cut, where)
        if _state(fsm) != state:
            raise _ContractViolation(f"{where}, the final state is different")


def restore_is_staged(fixture: _FsmFixture) -> None:
    """restore() stages a new state with empty metadata, and only the next commit() installs it.

    A server has no other copy of its state, so a rejected backup or a crash must leave the old one intact.
    Write the new state beside the old one, and switch to it atomically in commit().
    """
    source = fixture.make_with_commands()
    snapshot, restored = _persisted(source.snapshot()), (_state(source), {b"raft/position": b"new"})
    for stream, event in (
        (io.BytesIO(snapshot), "restore()"),
        (_FailingSource(snapshot), "a failed restore()"),
    ):
        fsm, before = _committed(fixture, 0)
        with suppress(Exception):
            fsm.restore(cast(BinaryIO, stream))
        crashed = _after_crash(fixture, _read_files(fixture.directory(fsm)))
        if before != crashed or before != _reopen(fixture, fsm):
            raise _ContractViolation(f"{event} replaced the state or its metadata at once, without a commit")
    fsm, before = _committed(fixture, 0)
    fsm.restore(io.BytesIO(snapshot))
    crashes = _crashes_during(partial(_disk(fsm).commit, restored[1]), fixture.directory(fsm))
    state, metadata = _reopen(fixture, fsm)
    _expect_metadata(metadata, restored[1], "after restore(), commit() and close()")
    if state != restored[0]:
        raise _ContractViolation("after restore(), commit() and close(), the state is not the snapshot's")
    _expect_either(fixture, crashes, before, restored, "the commit() after a restore()")


ON_DISK_CONTRACTS: tuple[Callable[[_FsmFixture], None], ...] = (
    metadata_survives_a_restart,
    apply_does_not_commit,
    metadata_is_atomic_with_state,
    restart_continues_from_commit,
    restore_is_staged,
)


class _FailingSource(io.RawIOBase):
    """A snapshot stream that fails halfway, as a corrupt file or a broken connection does."""

    def __init__(self, data: bytes) -> None:
        super().__init__()
        self._half = io.BytesIO(data[: len(data) // 2])

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: object) -> int:
        if count := self._half.readinto(cast(bytearray, buffer)):
            return count
        raise OSError("the snapshot is incomplete")


def _disk(fsm: FSM) -> DiskState:
    return cast(DiskState, disk_state(fsm))


def _committed(fixture: _FsmFixture, count: int) -> tuple[FSM, _Stored]:
    """Return a state machine that has durably committed ``count`` commands, and what it has stored."""
    fsm = fixture.make_with_commands(count)
    _disk(fsm).commit(_OLD)
    _disk(fsm).sync()
    return fsm, (_state(fsm), _OLD)


def _reopen(fixture: _FsmFixture, fsm: FSM) -> _Stored:
    directory = fixture.directory(fsm)
    fixture.close(fsm)
    metadata = fixture.open(fsm, directory)
    return _state(fsm), dict(metadata)


def _after_crash(fixture: _FsmFixture, files: _Files) -> _Stored:
    fsm, directory = fixture.factory(), fixture.new_directory()
    for path, data in files.items():
        if data is None:
            (directory / path).mkdir()
        else:
            (directory / path).write_bytes(data)
    metadata = fixture.open(fsm, directory)
    stored = _state(fsm), dict(metadata)
    fixture.close(fsm)
    return stored


def _read_files(directory: Path) -> _Files:
    files: _Files = {}
    for path in sorted(directory.rglob("*")):
        with suppress(FileNotFoundError):  # A background thread of the state machine may delete files.
            files[path.relative_to(directory)] = None if path.is_dir() else path.read_bytes()
    return files


def _crashes_during(call: Callable[[], None], directory: Path) -> list[_Files]:
    """Run ``call``, and return each version of ``directory`` that is visible between two function calls."""
    versions: list[_Files] = []

    def record(_: object, event: str, __: object) -> None:
        if event.endswith("return") and (files := _read_files(directory)) not in versions[-1:]:
            versions.append(files)

    previous = sys.getprofile()
    sys.setprofile(record)
    try:
        call()
    finally:
        sys.setprofile(previous)
    return versions


def _expect_either(
    fixture: _FsmFixture, crashes: list[_Files], old: _Stored, new: _Stored, step: str
) -> None:
    for files in crashes:
        try:
            state, metadata = _after_crash(fixture, files)
        except Exception as error:
            raise _ContractViolation(f"after a crash during {step}, a restart raised {error!r}") from error
        if (state, metadata) not in (old, new):
            age = "the old" if state == old[0] else "the new" if state == new[0] else "a partial"
            raise _ContractViolation(
                f"a crash during {step} left {age} state with the metadata {short(repr(metadata))}: the "
                "metadata is stored apart from the state"
            )


def _expect_metadata(actual: Mapping[bytes, bytes], expected: Mapping[bytes, bytes], where: str) -> None:
    if actual != expected:
        raise _ContractViolation(f"{where}, open() returned {short(repr(actual))} instead of {expected!r}")
