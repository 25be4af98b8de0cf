"""The ``log`` and ``check`` commands, which read a stopped server's directory without modifying it."""

from __future__ import annotations

import logging
import os
from argparse import Namespace
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass

from ..configuration import Configuration, decode_configuration
from ..core.rules.election import START_OF_LOG, HardState, LogPosition
from ..core.snapshot.startup import check_reaches, restore_newest
from ..core.state.node_log import NodeLog
from ..core.state.node_state import load_hard_state
from ..errors import REJOIN, ConfigError, CorruptStoreError, RaftError, StorageError
from ..log import Log
from ..logstore.offline import StoppedStore
from ..recovery import DiscardingFSM
from ..snapshots import FileSnapshotStore, InmemSnapshotStore
from ..snapshots.base import SnapshotMeta, SnapshotStore
from ..snapshots.file_store import FOLDER
from .backup import check_file
from .entries import appended_time, as_json, describe_entry, format_members
from .exit_codes import CORRUPT, NEGATIVE, SUCCESS, USAGE, ExitError
from .output import print_json, print_out, print_streaming, printable

_READ_BYTES = 1 << 20
_RETAIN_ALL = 1 << 30


@dataclass
class StoppedServer:
    """The persistent state of a stopped server.

    Attributes:
        newest: The metadata of the newest snapshot, if there is one.
        end: The last position covered by the log or a snapshot.
        configuration: The latest configuration that this server knows.
    """

    store: StoppedStore
    snapshots: SnapshotStore
    hard_state: HardState
    newest: SnapshotMeta | None
    end: LogPosition
    configuration: Configuration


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
    ends = [LogPosition(newest.term, newest.index)] if newest is not None else []
    if last:
        ends.append(LogPosition(store.get_log(last).term, last))
    configuration = newest.configuration if newest is not None else Configuration()
    configuration_index = newest.configuration_index if newest is not None else 0
    later = [index for index in store.configurations if index > configuration_index]
    if later:
        configuration = decode_configuration(store.get_log(later[-1]).data)
    return StoppedServer(
        store, snapshots, load_hard_state(store), newest, max(ends, default=START_OF_LOG), configuration
    )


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
    """Verify a data directory or a backup file. Exit with 5 if it is corrupt."""
    if os.path.isfile(options.directory):
        return check_file(options)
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
        except StorageError as error:
            findings.append(str(error))
        if findings:
            return _report_corruption(options, findings)
        if options.json:
            print_json(_as_json(state))
        else:
            _report_intact(state)
    return SUCCESS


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
    id = state.store.server_id or ""
    logging.disable()  # The startup code would log what this command reports itself.
    try:
        restored = restore_newest(state.snapshots, DiscardingFSM(), id, state.store)
        position = START_OF_LOG if restored is None else LogPosition(restored.term, restored.index)
        log = NodeLog(state.store, position, b"" if restored is None else restored.lineage)
        check_reaches(state.snapshots, restored, log.last, state.store)
        log.check_reaches_commit(id)
    except RaftError as error:
        yield str(error)
    finally:
        logging.disable(logging.NOTSET)


def _report_corruption(options: Namespace, findings: list[str]) -> int:
    texts = [printable(finding.replace(REJOIN, "").rstrip(". ")) for finding in findings]
    if options.json:
        print_json({"damage": texts, "advice": REJOIN})
    else:
        for text in texts:
            print_out(f"corrupt: {text}")
        print_out(f"To fix this: {REJOIN}.")
    return CORRUPT


def _report_intact(state: StoppedServer) -> None:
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
    print_out(f"members: {printable(format_members(state.configuration))}")
    print_out(
        f"Its last entry is {state.end.index} of term {state.end.term}, and its stored commit index is "
        f"{store.get_commit_index()}."
    )


def _as_json(state: StoppedServer) -> dict[str, object]:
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
        "damage": [],
    }
