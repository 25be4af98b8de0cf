"""A test of new code against a stopped server's data, for ``pyraft check --fsm`` and a reload under ``embed``."""

from __future__ import annotations

import os
import shutil
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory

from ...core.apply.disk_fsm import DiskFsm
from ...core.apply.fsm_runner import FsmRunner
from ...core.apply.replay import RecordFile, ReplayCheck
from ...core.snapshot.disk_startup import check_not_on_disk, open_disk_state
from ...core.snapshot.startup import restore_newest, snapshot_position
from ...core.state.node_log import NodeLog
from ...errors import ConfigError, FSMFailedError, RaftError
from ...fsm import FSM, disk_state
from ...recovery import STATE_FOLDER, open_log
from ...runtime import ThreadRuntime
from ...store import Sessions, dispatch
from ...store.domain.fit import Severity
from ...store.extensions import MARK
from ...store.formats.log_fit import KIND_FILE
from ...store.formats.session_snapshot import has_table
from ..entries import describe_entry
from ..exit_codes import NEGATIVE, ExitError
from ..offline import (
    DiscardedWrites,
    StoppedServer,
    read_entries,
)
from ..output import printable


@dataclass
class CodeReport:
    """The steps that a state machine has passed, and the first one that it has failed, if any."""

    checked: list[str] = field(default_factory=list)
    difference: str | None = None


def check_code(state: StoppedServer, fsm: FSM, *, strict: bool) -> CodeReport:
    """Load a stopped server's data into a new ``fsm`` as a start would, without changing the directory.

    Args:
        strict: Whether to also fail for what a server survives: a pending migration that raises, and a rejected
            snapshot that an older one and the log can replace, as in a rollback.

    Raises:
        ExitError: A state on disk cannot be copied.
    """
    report = CodeReport()
    if not isinstance(fsm, Sessions) and _has_sessions(state):
        fsm = Sessions(fsm, store=True)  # The store has no effect unless the data enables it.
    with ExitStack() as opened:
        try:
            runner = _load_state(state, fsm, opened, strict)
        except RaftError as error:
            action = "restore the snapshot" if disk_state(fsm) is None else "open the state on disk"
            return CodeReport(difference=f"cannot {action}: {_cause(error)}")
        if runner.applied_index:
            action = "restored the snapshot" if runner.disk is None else "opened a copy of the state on disk"
            report.checked.append(f"{action} at entry {runner.applied_index}")
        for difference in dispatch.differences(fsm):
            if difference.severity >= (Severity.MISFIT if strict else Severity.HIDES_DATA):
                report.difference = difference.text
                return report
        _replay(state, runner, report)
        current, latest = dispatch.class_versions(fsm)
        if strict and report.difference is None and current < latest:
            try:
                dispatch.try_migration(fsm, latest)
                report.checked.append(f"migrated a copy from class version {current} to {latest}")
            except Exception as error:
                report.difference = (
                    f"cannot migrate from class version {current} to {latest}: {_cause(error)}"
                )
    return report


def _has_sessions(state: StoppedServer) -> bool:
    """Return whether the state machine ran inside ``Sessions``, as it does in a ``Server``."""
    if Path(str(state.store.directory), KIND_FILE).exists():
        return True
    if state.newest is not None:
        with state.snapshots.open(state.newest.id)[1] as source:
            if has_table(source):
                return True
    return any(entry.extensions.startswith(MARK) for entry in read_entries(state.store, 1, None))


def _load_state(state: StoppedServer, fsm: FSM, opened: ExitStack, strict: bool) -> FsmRunner:
    """Restore the snapshot, or open a copy of the state on disk, and return a runner at that position."""
    runtime, store, id, disk = ThreadRuntime(), state.store, state.store.server_id or "", None
    entries = open_log(id, store, store, state.snapshots)
    if (on_disk := disk_state(fsm)) is not None:
        disk = DiskFsm(runtime, on_disk, _copy_state(Path(str(store.directory), STATE_FOLDER), opened))
        opened.callback(disk.close)
        start = open_disk_state(
            runtime, id, fsm, disk, store, DiscardedWrites(store), state.snapshots
        ).position
    else:
        check_not_on_disk(state.hard_state, fsm)
        start = restore_newest(state.snapshots, fsm, id, store)
        if start is not None and start.index < entries.snapshot.index:
            if strict and state.newest is not None:
                try:  # Repeat the failure, whose cause has only been logged.
                    with state.snapshots.open(state.newest.id)[1] as source:
                        fsm.restore(source)
                except Exception as error:
                    raise ConfigError(f"FSM.restore rejects the newest snapshot: {_cause(error)}") from error
                raise ConfigError(f"the newest snapshot, at entry {state.newest.index}, is unusable")
            entries = NodeLog(store, snapshot_position(start), start.lineage)
    runner = FsmRunner(runtime, id, fsm, entries, lambda: None, lambda *_: None, start, disk)
    record = RecordFile(str(store.directory))
    runner.replay = ReplayCheck(
        id, entries, runner.outcomes, record, is_on_disk=disk is not None, is_read_only=True
    )
    return runner


def _copy_state(source: Path, opened: ExitStack) -> str:
    """Return a temporary, writable copy of a directory that may be read-only or missing."""
    try:
        copy = opened.enter_context(TemporaryDirectory(prefix="pyraft-check-"))
        if source.exists():
            shutil.copytree(source, copy, copy_function=shutil.copyfile, dirs_exist_ok=True)
        for folder, _, _ in os.walk(copy):
            os.chmod(folder, 0o700)
    except OSError as error:
        raise ExitError(
            NEGATIVE, printable(f"cannot copy {source}: {error}. Set TMPDIR to a disk with room")
        ) from error
    return copy


def _replay(state: StoppedServer, runner: FsmRunner, report: CodeReport) -> None:
    """Apply the rest of the log, including the entries that the server did not know to be committed."""
    first, last, reported = runner.applied_index + 1, state.end.index, runner.replay.changed
    for entry in read_entries(state.store, first, last):
        try:
            runner.apply_up_to(entry.index)  # A batch would hide the entry at which a state on disk fails.
        except RaftError as error:
            report.difference = f"stops at entry {entry.index} ({describe_entry(entry)}): {_cause(error)}"
            break
    compared = min(runner.replay.end, runner.applied_index)
    runner.replay.skip_to(
        last
    )  # If the replay has stopped, this publishes the differences before that entry.
    changed = runner.replay.changed
    if changed is not None and changed[0] < first:
        report.checked.append(f"an earlier replay changed entry {changed[0]}, which is no longer replayed")
    # An earlier run's report remains until a replay is complete, so it says nothing about one that stopped.
    elif changed is not None and (report.difference is None or changed != reported):
        name = describe_entry(state.store.get_log(changed[0]))
        report.difference = (
            f"replays differently: entry {changed[0]} ({name}) had another outcome in the original run"
        )
    if report.difference is not None:
        return
    if first > last:
        report.checked.append("no entries remain to replay, so no command was run")
    if first <= compared:
        report.checked.append(
            f"replayed entries {first} to {compared} with the same outcomes as the original run"
        )
    if (rest := max(first, compared + 1)) <= last:
        report.checked.append(
            f"replayed entries {rest} to {last}, which could not be compared: there is no record of their outcomes"
        )


def _cause(error: Exception) -> str:
    """Describe the application's exception, without the advice for a running server that wraps it."""
    cause = error.__cause__ if isinstance(error, FSMFailedError) and error.__cause__ else error
    if isinstance(cause, KeyboardInterrupt):
        raise cause
    return f"{type(cause).__name__}: {cause}"
