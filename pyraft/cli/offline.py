"""The ``log`` and ``check`` commands, which read a stopped server's directory without modifying it."""

from __future__ import annotations

import logging
import os
import shutil
import sys
from argparse import Namespace
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, redirect_stdout
from dataclasses import asdict, dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory

from ..configuration import Configuration, decode_configuration
from ..core.apply.disk_fsm import DiskFsm, StatePosition
from ..core.apply.fsm_runner import FsmRunner
from ..core.rules.election import START_OF_LOG, HardState, LogPosition
from ..core.snapshot.disk_startup import check_not_on_disk, open_disk_state
from ..core.snapshot.startup import restore_newest, snapshot_position
from ..core.state.checkpoint import load_checkpoint
from ..core.state.node_state import load_hard_state
from ..errors import REJOIN, ConfigError, CorruptStoreError, FSMFailedError, RaftError, StorageError
from ..fsm import FSM, disk_state
from ..log import Log
from ..logstore.base import StableStore
from ..logstore.offline import StoppedStore
from ..recovery import STATE_FOLDER, DiscardingFSM, open_log
from ..runtime import ThreadRuntime
from ..runtime.fs import disk_errors
from ..snapshots import FileSnapshotStore, InmemSnapshotStore
from ..snapshots.base import SnapshotMeta, SnapshotStore
from ..snapshots.file_store import FOLDER
from ..store import Sessions, dispatch
from ..store.extensions import MARK
from ..store.formats.session_snapshot import has_table
from .backup import check_file
from .entries import appended_time, as_json, describe_entry, format_members
from .exit_codes import CORRUPT, NEGATIVE, SUCCESS, USAGE, ExitError
from .output import print_json, print_out, print_streaming, printable
from .serve import create_fsm

_READ_BYTES = 1 << 20
_RETAIN_ALL = 1 << 30


@dataclass
class StoppedServer:
    """The persistent state of a stopped server.

    Attributes:
        newest: The metadata of the newest snapshot, if there is one.
        end: The last position covered by the log, a snapshot or the checkpoint.
        configuration: The latest configuration that this server knows.
        checkpoint: The checkpoint of an on-disk state machine, if there is one.
    """

    store: StoppedStore
    snapshots: SnapshotStore
    hard_state: HardState
    newest: SnapshotMeta | None
    end: LogPosition
    configuration: Configuration
    checkpoint: SnapshotMeta | None = None


def open_stopped(directory: str) -> StoppedStore:
    """Open the log store in ``directory`` for reading.

    Raises:
        ExitError: The store is corrupt or in use, or the directory is not a data directory.
    """
    try:
        return StoppedStore(directory)
    except CorruptStoreError as error:
        raise ExitError(CORRUPT, printable(str(error))) from error
    except ConfigError as error:
        raise ExitError(USAGE, printable(str(error))) from error
    except StorageError as error:
        raise ExitError(NEGATIVE, printable(str(error))) from error


def read_state(store: StoppedStore) -> StoppedServer:
    """Read a stopped server's state from ``store`` and the snapshots in the same directory.

    Raises:
        StorageError: The state cannot be read.
    """
    assert store.directory is not None
    has_snapshots = os.path.isdir(os.path.join(store.directory, FOLDER))
    snapshots = (
        FileSnapshotStore(store.directory, _RETAIN_ALL, read_only=True)
        if has_snapshots
        else InmemSnapshotStore()
    )
    newest = next(iter(snapshots.list()), None)
    last = store.last_index()
    checkpoint = load_checkpoint(store)
    base = max(filter(None, (checkpoint, newest)), key=snapshot_position, default=None)
    ends = [snapshot_position(base)] if base is not None else []
    if last:
        ends.append(LogPosition(store.get_log(last).term, last))
    configuration = base.configuration if base is not None else Configuration()
    configuration_index = base.configuration_index if base is not None else 0
    later = [index for index in store.configurations if index > configuration_index]
    if later:
        configuration = decode_configuration(store.get_log(later[-1]).data)
    end = max(ends, default=START_OF_LOG)
    return StoppedServer(store, snapshots, load_hard_state(store), newest, end, configuration, checkpoint)


def check_disk_state(state: StoppedServer, *, verify: bool) -> int | None:
    """Run the startup checks on an on-disk state without changing it, and return the index of its last commit.

    Args:
        verify: Whether to also read the entire state.

    Returns:
        None if there is no such state, or if only the application can read it.

    Raises:
        StorageError: The state is corrupt, or the server would reject it.
    """
    if not state.hard_state.is_on_disk:
        return None
    from ..store.sqlite.offline import read_stopped  # Import late: other directories do not need SQLite.

    directory = Path(str(state.store.directory), STATE_FOLDER)
    with disk_errors(f"cannot read {directory}"):
        is_empty = not directory.exists() or not any(directory.iterdir())
    metadata = {} if is_empty else read_stopped(directory, verify=verify)
    if metadata is None:
        return None
    runtime, store = ThreadRuntime(), state.store
    disk = _ReadOnlyDisk(runtime, _KnownMetadata(metadata), str(directory))
    with _without_logging():
        open_disk_state(
            runtime,
            store.server_id or "",
            DiscardingFSM(),
            disk,
            store,
            _DiscardedWrites(store),
            state.snapshots,
        )
    return disk.open().last_index


@dataclass
class _KnownMetadata:
    """A ``DiskState`` that has the metadata of a stopped state, and ignores commits."""

    metadata: Mapping[bytes, bytes]

    def open(self, directory: str) -> Mapping[bytes, bytes]:
        return self.metadata

    def commit(self, metadata: Mapping[bytes, bytes | None]) -> None:
        pass

    def sync(self) -> None:
        pass

    def close(self) -> None:
        pass


class _ReadOnlyDisk(DiskFsm):
    """A ``DiskFsm`` that does not create a missing directory."""

    def open(self) -> StatePosition:
        return super().open() if os.path.isdir(self.directory) else StatePosition()

    def sync(self) -> None:
        pass


class _DiscardedWrites(StableStore):
    """A view of a stable store that accepts writes and discards them."""

    def __init__(self, store: StableStore) -> None:
        self._store = store

    def get(self, key: bytes) -> bytes | None:
        return self._store.get(key)

    def set(self, key: bytes, value: bytes) -> None:
        pass


@contextmanager
def _without_logging() -> Iterator[None]:
    """Silence the startup code, which would log what the command reports itself."""
    logging.disable()
    try:
        yield
    finally:
        logging.disable(logging.NOTSET)


def log(options: Namespace) -> int:
    """Print the log entries, oldest first."""
    with closing(open_stopped(options.directory)) as store:
        if not options.json:
            print_out(f"{'ENTRY':>10}  {'TERM':>6}  {'APPENDED':20}  WHAT")
        try:
            for entry in _entries(store, options.first, options.last):
                if options.json:
                    print_streaming(as_json(entry))
                else:
                    print_streaming(
                        f"{entry.index:>10}  {entry.term:>6}  {appended_time(entry) or '-':20}  {describe_entry(entry)}"
                    )
        except CorruptStoreError as error:
            raise ExitError(CORRUPT, printable(str(error))) from error
    return SUCCESS


def _entries(store: StoppedStore, first: int, last: int | None) -> Iterator[Log]:
    end = store.last_index() if last is None else min(last, store.last_index())
    index = max(first, store.first_index())
    while index and index <= end:
        logs = store.get_logs(index, end, _READ_BYTES)
        yield from logs
        index += len(logs)


def check(options: Namespace) -> int:
    """Verify a data directory or a backup file. Exit with 5 if it is corrupt or does not fit ``--fsm``."""
    if os.path.isfile(options.directory):
        if options.fsm is not None:
            raise ExitError(USAGE, "--fsm needs the data directory of a stopped server, not a backup file")
        return check_file(options)
    with redirect_stdout(sys.stderr):  # Whatever the application prints must not mix with the report.
        fsm = None if options.fsm is None else create_fsm(options.fsm)
    try:
        opened = open_stopped(options.directory)
    except ExitError as exit_error:
        if exit_error.code != CORRUPT:
            raise
        return _report_corruption(options, [str(exit_error)])
    with closing(opened) as store:
        findings = [*_caught(store.findings), *_snapshot_findings(store)]
        try:
            state = read_state(store)
            findings += [
                finding
                for finding in _startup_errors(state)
                if not any(known in finding for known in findings)
            ]
            state_index = None if findings else check_disk_state(state, verify=True)
        except StorageError as error:
            findings.append(str(error))
        if findings:
            return _report_corruption(options, findings)
        with redirect_stdout(sys.stderr):
            code = CodeReport() if fsm is None else check_code(state, fsm, migrate=True)
        if options.json:
            print_json(_as_json(state, state_index) | ({} if fsm is None else asdict(code)))
        else:
            _report_intact(state, state_index)
            for text in [*code.checked, *([f"FAILED: {code.difference}"] if code.difference else [])]:
                print_out(printable(f"{options.fsm}: {text}"))
    return SUCCESS if code.difference is None else CORRUPT


@dataclass
class CodeReport:
    """The steps that a state machine has passed, and the first one that it has failed, if any."""

    checked: list[str] = field(default_factory=list)
    difference: str | None = None


def check_code(state: StoppedServer, fsm: FSM, *, migrate: bool) -> CodeReport:
    """Load a stopped server's data into a new ``fsm`` as a start would, without changing the directory.

    Args:
        migrate: Whether to also try the pending migrations.

    Raises:
        ExitError: A state on disk cannot be copied.
    """
    report = CodeReport()
    if not isinstance(fsm, Sessions) and _has_sessions(state):
        fsm = Sessions(fsm, store=True)  # The store has no effect unless the data enables it.
    with ExitStack() as opened:
        try:
            runner = _load_state(state, fsm, opened)
        except RaftError as error:
            action = "restore the snapshot" if disk_state(fsm) is None else "open the state on disk"
            return CodeReport(difference=f"cannot {action}: {_cause(error)}")
        if runner.applied_index:
            action = "restored the snapshot" if runner.disk is None else "opened a copy of the state on disk"
            report.checked.append(f"{action} at entry {runner.applied_index}")
        _replay(state, runner, report)
        current, latest = dispatch.class_versions(fsm)
        if migrate and report.difference is None and current < latest:
            try:
                dispatch.try_migration(fsm, latest)
                report.checked.append(f"migrated a copy from class version {current} to {latest}")
            except Exception as error:
                report.difference = f"cannot migrate from class version {current} to {latest}: {_cause(error)}"
    return report


def _has_sessions(state: StoppedServer) -> bool:
    """Return whether the state machine ran inside ``Sessions``, as it does in a ``Server``."""
    if Path(str(state.store.directory), "fsm.kind").exists():
        return True
    if state.newest is not None:
        with state.snapshots.open(state.newest.id)[1] as source:
            if has_table(source):
                return True
    return any(entry.extensions.startswith(MARK) for entry in _entries(state.store, 1, None))


def _load_state(state: StoppedServer, fsm: FSM, opened: ExitStack) -> FsmRunner:
    """Restore the snapshot, or open a copy of the state on disk, and return a runner at that position."""
    runtime, store, id, disk = ThreadRuntime(), state.store, state.store.server_id or "", None
    entries = open_log(id, store, store, state.snapshots)
    if (on_disk := disk_state(fsm)) is not None:
        disk = DiskFsm(runtime, on_disk, _copy_state(Path(str(store.directory), STATE_FOLDER), opened))
        opened.callback(disk.close)
        start = open_disk_state(runtime, id, fsm, disk, store, _DiscardedWrites(store), state.snapshots).position
    else:
        check_not_on_disk(state.hard_state, fsm)
        start = restore_newest(state.snapshots, fsm, id, store)
        if start is not None and start.index < entries.snapshot.index:  # The cause has been logged.
            raise ConfigError(f"FSM.restore rejects the newest snapshot, at entry {entries.snapshot.index}")
    return FsmRunner(runtime, id, fsm, entries, lambda: None, lambda *_: None, start, disk)


def _copy_state(source: Path, opened: ExitStack) -> str:
    """Return a temporary, writable copy of a directory that may be read-only or missing."""
    try:
        copy = opened.enter_context(TemporaryDirectory(prefix="pyraft-check-"))
        if source.exists():
            shutil.copytree(source, copy, copy_function=shutil.copyfile, dirs_exist_ok=True)
        for folder, _, _ in os.walk(copy):
            os.chmod(folder, 0o700)
    except OSError as error:
        raise ExitError(NEGATIVE, printable(f"cannot copy {source}: {error}. Set TMPDIR to a disk with room")) from error
    return copy


def _replay(state: StoppedServer, runner: FsmRunner, report: CodeReport) -> None:
    """Apply the rest of the log, including the entries that the server did not know to be committed."""
    first, last = runner.applied_index + 1, state.end.index
    for entry in _entries(state.store, first, last):
        try:
            runner.apply_up_to(entry.index)  # A batch would hide the entry at which a state on disk fails.
        except RaftError as error:
            report.difference = f"stops at entry {entry.index} ({describe_entry(entry)}): {_cause(error)}"
            break
    #COMPARE


def _cause(error: Exception) -> str:
    """Describe the application's exception, without the advice for a running server that wraps it."""
    cause = error.__cause__ if isinstance(error, FSMFailedError) and error.__cause__ else error
    if isinstance(cause, KeyboardInterrupt):
        raise cause
    return f"{type(cause).__name__}: {cause}"


def _snapshot_findings(store: StoppedStore) -> Iterator[str]:
    if os.path.isdir(os.path.join(str(store.directory), FOLDER)):
        snapshots = FileSnapshotStore(str(store.directory), _RETAIN_ALL, read_only=True)
        yield from _caught(lambda: map(str, snapshots.findings()))


def _caught(findings: Callable[[], Iterator[str]]) -> Iterator[str]:
    """Yield the findings, followed by the storage error that aborts the scan, if there is one."""
    try:
        yield from findings()
    except StorageError as error:
        yield str(error)


def _startup_errors(state: StoppedServer) -> Iterator[str]:
    """Yield the error that the files would cause at startup, if there is one."""
    try:
        with _without_logging():
            open_log(state.store.server_id or "", state.store, state.store, state.snapshots)
    except RaftError as error:
        yield str(error)


def _report_corruption(options: Namespace, findings: list[str]) -> int:
    texts = [printable(finding.replace(REJOIN, "").rstrip(". ")) for finding in findings]
    if options.json:
        print_json({"damage": texts, "advice": REJOIN})
    else:
        for text in texts:
            print_out(f"corrupt: {text}")
        print_out(f"To fix this: {REJOIN}.")
    return CORRUPT


def _report_intact(state: StoppedServer, state_index: int | None) -> None:
    store, hard_state = state.store, state.hard_state
    vote = "" if hard_state.voted_for is None else f", voted for {printable(hard_state.voted_for)}"
    print_out(
        f"{printable(store.server_id or 'a server without an id')} is intact. It is in term "
        f"{hard_state.term}{vote}."
    )
    if store.last_index():
        print_out(f"log: entries {store.first_index()} to {store.last_index()}")
    for meta in state.snapshots.list():
        print_out(f"snapshot: the state after entry {meta.index} of term {meta.term}, {meta.size} bytes")
    if state.checkpoint is not None:
        print_out(f"checkpoint: entry {state.checkpoint.index} of term {state.checkpoint.term}")
    if hard_state.is_on_disk:
        print_out(f"state on disk: {_describe_state(state_index, state.checkpoint)}")
    print_out(f"members: {printable(format_members(state.configuration))}")
    print_out(
        f"Its last entry is {state.end.index} of term {state.end.term}, and its stored commit index is "
        f"{store.get_commit_index()}."
    )


def _describe_state(index: int | None, checkpoint: SnapshotMeta | None) -> str:
    if index is None:
        return "not checked, because only the application can read it"
    position = f"the state after entry {index}" if index else "missing or empty"
    is_behind = checkpoint is not None and index < checkpoint.index
    return position + ("; it is behind the checkpoint, and will be rebuilt at startup" if is_behind else "")


def _as_json(state: StoppedServer, state_index: int | None) -> dict[str, object]:
    checkpoint = None if state.checkpoint is None else state.checkpoint.index
    on_disk = {"checkpoint": checkpoint, "state_index": state_index} if state.hard_state.is_on_disk else {}
    return {
        "id": state.store.server_id,
        "term": state.hard_state.term,
        "voted_for": state.hard_state.voted_for,
        "first_index": state.store.first_index(),
        "last_index": state.end.index,
        "last_term": state.end.term,
        "committed": state.store.get_commit_index(),
        "snapshots": [meta.index for meta in state.snapshots.list()],
        "members": {server.id: server.address for server in state.configuration.servers},
        **on_disk,
        "damage": [],
    }
