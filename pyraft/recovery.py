"""When a majority of the servers is lost for good: decide by hand who is left, and go on.

Offline: on stores that no running server uses.  What the lost servers alone had
acknowledged is gone; what only the survivor had in its log counts as committed.
"""

from __future__ import annotations

import json
import os
from dataclasses import replace
from pathlib import Path
from typing import Any, BinaryIO
from zlib import crc32

from ._addresses import check_callable
from .config import Config
from .configuration import (
    Configuration,
    Server,
    Suffrage,
    check_configuration,
    decode_configuration,
    encode_configuration,
)
from .core.apply.events import Captured
from .core.apply.fsm_runner import FsmRunner
from .core.apply.persist import write_snapshot
from .core.rules.election import LAST_TERM, START_OF_LOG, Ballot, LogPosition
from .core.rules.log_checksum import data_of_its_own
from .core.snapshot.startup import check_reaches, restore_newest
from .core.state.node_log import NodeLog
from .core.state.node_state import BALLOT_KEY, encode_ballot, load_ballot
from .errors import ConfigError, FSMFailedError, NodeFailedError, RaftError, SnapshotFailedError, StorageError
from .fsm import FSM, FSMSnapshot, refuse_coroutines
from .log import Log, LogType
from .logstore.base import LogStore, StableStore, check_stores_available
from .runtime.threads import Runtime, ThreadRuntime
from .snapshots.base import SnapshotMeta, SnapshotStore
from .transport.base import Transport, check_newcomers

_PIECE_BYTES = 1 << 20
_TERMS_APART = 2**16
"""More terms than a cluster goes through unheard by a server that is left."""


def recover_cluster(
    config: Config,
    fsm: FSM,
    log_store: LogStore,
    stable_store: StableStore,
    snapshot_store: SnapshotStore,
    transport: Transport,
    configuration: Configuration,
    *,
    runtime: Runtime | None = None,
) -> None:
    """Make ``configuration`` the members of the cluster, as far as this server's stores go.

    Stop every server that is left, do this on the one whose log goes furthest, with itself as
    the only voter, start it, and add the others with empty stores.  (On several it is right only
    if their logs end at the same entry: each makes its own end of the log final.)

    The whole log is applied to ``fsm`` and becomes a snapshot, which holds the new
    configuration.  ``fsm`` is used up by this: pass another one to Raft.

    Raises:
        ConfigError: the configuration or the FSM is invalid; the stores are empty, or in use.
        StorageError: the stores cannot be read or written.
        FSMFailedError, SnapshotFailedError: the FSM cannot be brought to the end of the log.
    """
    check_configuration(configuration)
    _check_can_lead(config.local_id, configuration)
    check_newcomers(transport.check_address, configuration, Configuration((Server(config.local_id, ""),)))
    refuse_coroutines(fsm)
    check_stores_available(log_store, stable_store, config.local_id)
    restored = restore_newest(snapshot_store, fsm, config.local_id, log_store, with_any_members=True)
    position = START_OF_LOG if restored is None else LogPosition(restored.term, restored.index)
    if not load_ballot(stable_store).term and not log_store.last_index() and restored is None:
        raise ConfigError(
            f"refused to recover cluster with no initial state: the stores of {config.local_id} are empty. Is this the "
            f"right directory?"
        )
    log = NodeLog(log_store, position, b"" if restored is None else restored.lineage)
    _apply_all(ThreadRuntime() if runtime is None else runtime, config.local_id, fsm, log, restored)
    if not log.last.index:
        raise ConfigError(f"the log of {config.local_id} is empty: bootstrap a new cluster instead")
    check_reaches(snapshot_store, None, log.last, log_store)
    log.check_holds_commit(config.local_id)
    ballot = load_ballot(stable_store)
    ballot = replace(ballot, term=_term_of_its_own(ballot, log.last, config.local_id), voted_for=None)
    _save(stable_store, ballot)
    try:
        state = fsm.snapshot()
    except Exception as error:
        raise SnapshotFailedError(
            f"FSM.snapshot failed at the log's end with {error!r}: mend the FSM"
        ) from error
    if not isinstance(state, FSMSnapshot | bytes):
        raise SnapshotFailedError(
            f"FSM.snapshot returned {type(state).__name__}: return bytes or an FSMSnapshot"
        )
    captured = Captured(state, log.last.index, log.last.term, configuration, log.last.index)
    meta = write_snapshot(snapshot_store, captured, transport, log.checksum.upto(log.last))
    _check_newest(snapshot_store, meta)
    if ballot.newborn is not None:  # nobody is left who could show that it has caught up
        _save(stable_store, replace(ballot, newborn=None))
    log.reset(log.last)


def recover_members(
    server_id: str,
    log_store: LogStore,
    stable_store: StableStore,
    snapshot_store: SnapshotStore,
    configuration: Configuration,
    *,
    runtime: Runtime | None = None,
) -> None:
    """As ``recover_cluster``, for whoever does not have the program's state machine.

    The new configuration becomes an entry at the end of the log, of a term in which nobody else has led.  The server
    goes by it from its start on, elects itself, and so commits all that stands before.

    Raises:
        ConfigError: the configuration is invalid; the stores are empty, or in use.
        StorageError: the stores cannot be read or written, or a start could not use what they hold.
    """
    check_configuration(configuration)
    _check_can_lead(server_id, configuration)
    check_stores_available(log_store, stable_store, server_id)
    runtime = ThreadRuntime() if runtime is None else runtime
    restored = restore_newest(snapshot_store, AnyState(), server_id, log_store)
    position = START_OF_LOG if restored is None else LogPosition(restored.term, restored.index)
    log = NodeLog(log_store, position, b"" if restored is None else restored.lineage)
    if not log.last.index:
        raise ConfigError(f"the log of {server_id} is empty: bootstrap a new cluster instead")
    check_reaches(snapshot_store, restored, log.last, log_store)
    log.check_holds_commit(server_id)
    ballot = load_ballot(stable_store)
    ballot = replace(ballot, term=_term_of_its_own(ballot, log.last, server_id), voted_for=None)
    _save(stable_store, ballot)  # first: in this term nobody may be voted for but who has the entry
    if not _ends_with(log, configuration):  # else an earlier try came so far
        now = runtime.wall_time_ns()
        log.replace_suffix(_entries_of_a_leader(log.last.index, ballot.term, configuration, now))
    if ballot.newborn is not None:  # nobody is left who could show that it has caught up
        _save(stable_store, replace(ballot, newborn=None))


def _ends_with(log: NodeLog, members: Configuration) -> bool:
    if not log.first_index:
        return False
    last = log.stored(log.last.index)
    return last.type is LogType.CONFIGURATION and decode_configuration(last.data) == members


def _entries_of_a_leader(last: int, term: int, members: Configuration, now: int) -> list[Log]:
    """What one would append who leads ``term`` and changes the members: first a no-op that nobody else writes."""
    return [
        Log(last + 1, term, LogType.NOOP, data_of_its_own(now), appended_at=now),
        Log(last + 2, term, LogType.CONFIGURATION, encode_configuration(members), appended_at=now),
    ]


class AnyState(FSM):
    """Reads every snapshot, and understands none."""

    def apply(self, log: Log) -> None:
        return None

    def snapshot(self) -> bytes:
        return b""

    def restore(self, source: BinaryIO) -> None:
        while source.read(_PIECE_BYTES):
            pass


def _check_can_lead(server_id: str, configuration: Configuration) -> None:
    """Raise ConfigError unless the server that is recovered votes: its log would be nobody's."""
    if not server_id or configuration.is_voter(server_id):
        return
    ids = ", ".join(repr(server.id) for server in configuration.servers)
    if configuration.find(server_id) is not None:
        problem = f"gives {server_id!r} no vote"
        advice = (
            "Give it one, or recover a server that has one and add this one to it, with an empty directory"
        )
    else:
        problem = f"does not name {server_id!r}: its ids are {ids}"
        advice = "Correct the id"
        if any(server.id == server.address for server in configuration.servers):
            advice += "; in a file that has only addresses they are the ids, so use one with both (read_config_json)"
    raise ConfigError(
        f"{server_id!r} is to be recovered, and the new configuration {problem}. So it could never lead. {advice}. "
        f"Nothing has changed"
    )


def _term_of_its_own(ballot: Ballot, last: LogPosition, server_id: str) -> int:
    """A term in which no server that is lost, or is recovered by itself, has led.

    Whoever led in a term that this server never heard of may have written other entries at the places
    that come next.  With the same terms nobody could tell them apart if that disk came back.
    """
    return min(
        max(ballot.term, last.term) + _TERMS_APART + crc32(server_id.encode()) % _TERMS_APART, LAST_TERM
    )


def _check_newest(store: SnapshotStore, meta: SnapshotMeta) -> None:
    """Raise StorageError unless a server would start from this snapshot: only it names the new members."""
    kept = [other.id for other in store.list()]
    if meta.id not in kept:
        raise StorageError("the snapshot store did not keep the snapshot, so the log stays as it was")
    if kept[0] != meta.id:
        raise StorageError(
            f"snapshot {kept[0]} comes before it in the snapshot store's list, so a server might not start from "
            f"{meta.id}, which is there now; the log stays as it was. Move the other one away, and recover again"
        )


def _save(stable_store: StableStore, ballot: Ballot) -> None:
    try:
        stable_store.set(BALLOT_KEY, encode_ballot(ballot))
    except NodeFailedError:
        raise
    except Exception as error:
        raise StorageError(
            f"the stable store could not save this server's ballot: {error!r}. Mend that and recover again"
        ) from error


def _apply_all(
    runtime: Runtime, server_id: str, fsm: FSM, log: NodeLog, restored: SnapshotMeta | None
) -> None:
    """As a start would, with the same errors for the same reasons, but here and now."""
    runner = FsmRunner(
        runtime,
        server_id,
        fsm,
        log,
        on_progress=lambda: None,
        fail=lambda *_: None,
        restored=restored,
    )
    try:
        runner.apply_up_to(log.last.index)
    except FSMFailedError as failure:
        if isinstance(failure.__cause__, KeyboardInterrupt):
            raise failure.__cause__ from None  # this is the user's own thread
        raise


def read_peers_json(path: str | os.PathLike[str], *, transport: Transport | None = None) -> Configuration:
    """The configuration in a file of the oldest form: ``["10.0.0.1:7000", ...]``, all voters, id = address.

    ``transport``: one of your own whose addresses are not host:port; it says which are right.

    Raises:
        ConfigError: it cannot be read, or is not that.
    """
    addresses = _read_json(path)
    if not isinstance(addresses, list) or not all(isinstance(address, str) for address in addresses):
        raise ConfigError(f'{path}: not a list of addresses: write ["host:port", ...]')
    return _checked(path, Configuration(tuple(Server(address, address) for address in addresses)), transport)


def read_config_json(path: str | os.PathLike[str], *, transport: Transport | None = None) -> Configuration:
    """The configuration in a file like ``[{"id": "n1", "address": "10.0.0.1:7000", "non_voter": false}, ...]``.

    ``transport``: as for ``read_peers_json``.

    Raises:
        ConfigError: it cannot be read, or is not that.
    """
    members = _read_json(path)
    if not isinstance(members, list):
        raise ConfigError(f'{path}: not a list: write [{{"id": "n1", "address": "host:port"}}, ...]')
    return _checked(path, Configuration(tuple(_member(path, member) for member in members)), transport)


def _member(path: str | os.PathLike[str], member: Any) -> Server:
    known = {"id": str, "address": str, "non_voter": bool}
    if not isinstance(member, dict) or not {"id", "address"} <= member.keys() <= known.keys():
        raise ConfigError(
            f'{path}: {member!r} is no server: write {{"id": "n1", "address": "host:port", "non_voter": false}}'
        )
    for name, value in member.items():
        if not isinstance(value, known[name]):
            raise ConfigError(f"{path}: {name}={value!r} of {member!r} is not a {known[name].__name__}")
    suffrage = Suffrage.NONVOTER if member.get("non_voter", False) else Suffrage.VOTER
    return Server(member["id"], member["address"], suffrage)


def _read_json(path: str | os.PathLike[str]) -> Any:
    try:
        return json.loads(
            Path(path).read_bytes()
        )  # finds out by itself which Unicode it is, as Windows has several
    except (OSError, ValueError) as error:
        raise ConfigError(
            f"{path} cannot be read as JSON: {error}. Nothing has changed; check the path, and write a list as "
            f"docs/operations/recover-from-quorum-loss.md shows it"
        ) from error


def _checked(
    path: str | os.PathLike[str], configuration: Configuration, transport: Transport | None
) -> Configuration:
    try:
        check_configuration(configuration)
        check_newcomers(_check_in_file if transport is None else transport.check_address, configuration)
    except RaftError as error:
        raise ConfigError(f"{path}: {error}") from error
    return configuration


def _check_in_file(address: str) -> None:
    """Transports in memory have plain words for addresses; all else is host:port."""
    if not address.isalnum() or address.isdecimal():
        check_callable(address)
