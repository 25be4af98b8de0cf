"""The ``log`` and ``check`` commands, which read a stopped server's directory without modifying it."""

from __future__ import annotations

import logging
import os
from argparse import Namespace
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass

from ..configuration import Configuration, decode_configuration
from ..core.rules.election import START_OF_LOG, Ballot, LogPosition
from ..core.snapshot.startup import check_reaches, restore_newest
from ..core.state.node_log import NodeLog
from ..core.state.node_state import load_ballot
from ..errors import REJOIN, ConfigError, CorruptStoreError, RaftError, StorageError
from ..log import Log
from ..logstore.offline import StoppedStore
from ..recovery import AnyState
from ..snapshots import FileSnapshotStore, InmemSnapshotStore
from ..snapshots.base import SnapshotMeta, SnapshotStore
from ..snapshots.file_store import FOLDER
from .backup import check_file
from .entries import as_json, members_text, text_of, time_of
from .exit_codes import DAMAGED, DONE, NO, USAGE, End
from .output import printable, say, say_json, say_next

_READ_BYTES = 1 << 20
_ALL = 1 << 30


@dataclass
class Stopped:
    """The persistent state of a stopped server.

    Attributes:
        end: The last position covered by the log or a snapshot.
        configuration: The latest configuration that this server knows.
    """

    store: StoppedStore
    snapshots: SnapshotStore
    ballot: Ballot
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
        raise End(DAMAGED, printable(str(error))) from error
    except ConfigError as error:
        raise End(USAGE, printable(str(error))) from error
    except StorageError as error:
        raise End(NO, printable(str(error))) from error


def look(store: StoppedStore) -> Stopped:
    """Read a stopped server's state from ``store`` and the snapshots in the same directory.

    Raises:
        StorageError: The state cannot be read.
    """
    assert store.directory is not None
    has_snapshots = os.path.isdir(os.path.join(store.directory, FOLDER))
    snapshots = (
        FileSnapshotStore(store.directory, _ALL, read_only=True) if has_snapshots else InmemSnapshotStore()
    )
    newest = next(iter(snapshots.list()), None)
    last = store.last_index()
    ends = [LogPosition(newest.term, newest.index)] if newest is not None else []
    if last:
        ends.append(LogPosition(store.get_log(last).term, last))
    configuration = newest.configuration if newest is not None else Configuration()
    at = newest.configuration_index if newest is not None else 0
    later = [index for index in store.configurations if index > at]
    if later:
        configuration = decode_configuration(store.get_log(later[-1]).data)
    return Stopped(
        store, snapshots, load_ballot(store), newest, max(ends, default=START_OF_LOG), configuration
    )


def log(options: Namespace) -> int:
    """Print the log entries, oldest first."""
    with closing(open_stopped(options.directory)) as store:
        if not options.json:
            say(f"{'ENTRY':>10}  {'TERM':>6}  {'APPENDED':20}  WHAT")
        try:
            for entry in _entries(store, options.first, options.last):
                if options.json:
                    say_next(as_json(entry))
                else:
                    say_next(
                        f"{entry.index:>10}  {entry.term:>6}  {time_of(entry) or '-':20}  {text_of(entry)}"
                    )
        except CorruptStoreError as error:
            raise End(DAMAGED, printable(str(error))) from error
    return DONE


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
    except End as end:
        if end.code != DAMAGED:
            raise
        return _say_damage(options, [str(end)])
    with closing(opened) as store:
        findings = [*_caught(store.findings), *_damaged_snapshots(store)]
        try:
            found = look(store)
            findings += [one for one in _why_no_start(found) if not any(known in one for known in findings)]
        except StorageError as error:
            findings.append(str(error))
        if findings:
            return _say_damage(options, findings)
        if options.json:
            say_json(_as_json(found))
        else:
            _say_whole(found)
    return DONE


def _damaged_snapshots(store: StoppedStore) -> Iterator[str]:
    if os.path.isdir(os.path.join(str(store.directory), FOLDER)):
        snapshots = FileSnapshotStore(str(store.directory), _ALL, read_only=True)
        yield from _caught(lambda: map(str, snapshots.findings()))


def _caught(findings: Callable[[], Iterator[str]]) -> Iterator[str]:
    """Yield the findings, followed by the storage error that aborts the scan, if there is one."""
    try:
        yield from findings()
    except StorageError as error:
        yield str(error)


def _why_no_start(found: Stopped) -> Iterator[str]:
    """Yield the error that the files would cause at startup, if there is one."""
    id = found.store.server_id or ""
    logging.disable()  # The startup code would log what this command reports itself.
    try:
        restored = restore_newest(found.snapshots, AnyState(), id, found.store)
        position = START_OF_LOG if restored is None else LogPosition(restored.term, restored.index)
        log = NodeLog(found.store, position, b"" if restored is None else restored.lineage)
        check_reaches(found.snapshots, restored, log.last, found.store)
        log.check_holds_commit(id)
    except RaftError as error:
        yield str(error)
    finally:
        logging.disable(logging.NOTSET)


def _say_damage(options: Namespace, findings: list[str]) -> int:
    texts = [printable(one.replace(REJOIN, "").rstrip(". ")) for one in findings]
    if options.json:
        say_json({"damage": texts, "advice": REJOIN})
    else:
        for text in texts:
            say(f"corrupt: {text}")
        say(f"To fix this: {REJOIN}.")
    return DAMAGED


def _say_whole(found: Stopped) -> None:
    store, ballot = found.store, found.ballot
    vote = "" if ballot.voted_for is None else f", voted for {printable(ballot.voted_for)}"
    say(
        f"{printable(store.server_id or 'a server without an id')} is intact. It is in term "
        f"{ballot.term}{vote}."
    )
    if store.last_index():
        say(f"log: entries {store.first_index()} to {store.last_index()}")
    for meta in found.snapshots.list():
        say(f"snapshot: the state after entry {meta.index} of term {meta.term}, {meta.size} bytes")
    say(f"members: {printable(members_text(found.configuration))}")
    say(
        f"Its last entry is {found.end.index} of term {found.end.term}, and its stored commit index is "
        f"{store.get_commit_index()}."
    )


def _as_json(found: Stopped) -> dict[str, object]:
    return {
        "id": found.store.server_id,
        "term": found.ballot.term,
        "voted_for": found.ballot.voted_for,
        "first_index": found.store.first_index(),
        "last_index": found.end.index,
        "last_term": found.end.term,
        "committed": found.store.get_commit_index(),
        "snapshots": [meta.index for meta in found.snapshots.list()],
        "members": {server.id: server.address for server in found.configuration.servers},
        "damage": [],
    }
