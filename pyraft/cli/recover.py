"""``recover``: a cluster that has lost a majority for good goes on with one server, step by step."""

from __future__ import annotations

import os
import shutil
from argparse import Namespace
from contextlib import closing, suppress
from datetime import UTC, datetime

from ..config import Config
from ..configuration import Configuration
from ..configuration import Server as Member
from ..errors import ConfigError, CorruptStoreError, RaftError, StorageError
from ..log import LogType
from ..logstore import LMDBStore
from ..recovery import read_config_json, recover_cluster, recover_members
from ..snapshots import FileSnapshotStore
from ..store import Sessions, Store, commands, session_snapshot, store_snapshot
from ..transport import InmemNetwork, InmemTransport
from .entries import members_text
from .exit_codes import DAMAGED, DONE, NO, USAGE, End
from .offline import Stopped, look, open_stopped
from .output import confirm, printable, say, size_of

_READ_BYTES = 1 << 20


def recover(options: Namespace) -> int:
    """Look, ask, copy, change; and say what is left to do."""
    directory = os.path.abspath(options.directory)
    with closing(open_stopped(directory)) as store:
        try:
            found = look(store)
            is_of_store = _is_of_store(found)
        except StorageError as error:
            raise End(DAMAGED, printable(f"{error} Nothing was changed")) from error
        id = store.server_id
        if id is None:
            raise End(USAGE, f"{printable(directory)} does not say whose it is: start its server once")
        members = _members(options.file, id, found.configuration)
        _explain(options, id, found)
    confirm(
        options,
        f"Step 2. The members become: {printable(members_text(members))}. Everything in this log counts as "
        f"committed from then on.",
        "Change the directory?",
    )
    if options.copy:
        with closing(open_stopped(directory)):  # somebody may have started the server while we asked
            _copy(directory)
    try:
        _change(directory, id, members, is_of_store)
    finally:
        _leave_to_owner(directory, directory)
    _say_what_is_left(id, members, found, is_of_store)
    return DONE


def _is_of_store(found: Stopped) -> bool:
    """Whether the state is that of a ``Store``.  Only the program that has it can apply the log of another one."""
    newest, store = found.newest, found.store
    if newest is not None:
        with suppress(StorageError), found.snapshots.open(newest.id)[1] as state:  # damage is found later
            if session_snapshot.read(state)[1].read(len(store_snapshot.MAGIC)) != store_snapshot.MAGIC:
                return False
    index, last = store.first_index(), store.last_index()
    while index and index <= last:
        logs = store.get_logs(index, last, _READ_BYTES)
        for log in logs:
            if log.type is LogType.COMMAND and log.data:
                try:
                    commands.check(log.data)
                except RaftError:
                    return False
        index += len(logs)
    return True


def _members(file: str | None, id: str, before: Configuration) -> Configuration:
    if file is not None:
        try:
            return read_config_json(file)
        except ConfigError as error:
            raise End(USAGE, printable(str(error))) from error
    own = before.find(id)
    if own is None:
        raise End(
            USAGE,
            f"{printable(id)} was no member as far as it knows, so its address is not known: name the members in "
            f'FILE, as [{{"id": "n1", "address": "host:port"}}]. Nothing was changed',
        )
    return Configuration((Member(own.id, own.address),))


def _explain(options: Namespace, id: str, found: Stopped) -> None:
    end = found.end
    if not end.index:
        raise End(USAGE, f"{printable(id)} has nothing in its log: begin a new cluster, and restore a backup")
    confirm(
        options,
        f"{printable(id)} ends with entry {end.index} of term {end.term}.\n"
        f"The members were: {printable(members_text(found.configuration))}.\n"
        f"Step 1. This is for a majority that is lost for good. What only the lost servers had is lost with them, "
        f"acknowledged or not.\n"
        f"- Stop every server that is left. `pyraft check DIR` says where each ends: recover the one with the highest "
        f"term, and among those the highest entry.\n"
        f"- No other server may start with its old directory ever again: it would believe in the old cluster.",
        "Is all that so?",
    )


def _copy(directory: str) -> None:
    copy = f"{directory}.before-{datetime.now(UTC):%Y%m%dT%H%M%SZ}"
    size = sum(
        os.path.getsize(os.path.join(folder, name))
        for folder, _, names in os.walk(directory)
        for name in names
    )
    free = shutil.disk_usage(os.path.dirname(directory)).free
    if free < size:
        raise End(
            NO,
            f"a copy of {printable(directory)} takes {size_of(size)}, and {size_of(free)} are free: make room; or copy "
            f"it elsewhere yourself, and use --no-copy. Nothing was changed",
        )
    try:
        os.mkdir(copy, 0o700)  # never one that is there: it may be all that is left of an earlier try
    except OSError as error:
        raise End(
            NO,
            printable(
                f"{copy} cannot be made: {error.strerror}. Nothing was changed. Where the directory is a volume, as "
                f"in a container, copy it elsewhere yourself, and use --no-copy"
            ),
        ) from error
    try:
        shutil.copytree(directory, copy, dirs_exist_ok=True)
    except (OSError, shutil.Error) as error:
        shutil.rmtree(copy, ignore_errors=True)
        raise End(
            NO, printable(f"{directory} cannot be copied to {copy}: {error}. Nothing was changed")
        ) from error
    _leave_to_owner(copy, directory)
    say(f"a copy of the directory as it was: {printable(copy)}")
    if os.stat(copy).st_dev != os.stat(directory).st_dev:
        say(
            "It is on another disk than the directory: in a container it is gone with that, so keep it elsewhere"
        )


def _leave_to_owner(path: str, directory: str) -> None:
    """Give what root has made below ``path`` to the owner of ``directory``: the server cannot read it otherwise."""
    owner = os.stat(directory)
    if os.geteuid() != 0 or not owner.st_uid:
        return
    for folder, _, names in os.walk(path):
        for one in (folder, *(os.path.join(folder, name) for name in names)):
            if not os.lstat(one).st_uid:
                os.chown(one, owner.st_uid, owner.st_gid, follow_symlinks=False)


def _change(directory: str, id: str, members: Configuration, is_of_store: bool) -> None:
    own = members.find(id)
    transport = InmemTransport(InmemNetwork(), own.address if own is not None else "127.0.0.1:7000")
    try:
        with closing(LMDBStore(directory, server_id=id)) as store:
            snapshots = FileSnapshotStore(directory)
            if not is_of_store:
                recover_members(id, store, store, snapshots, members)
                return
            fsm = Sessions(Store())
            recover_cluster(Config(local_id=id), fsm, store, store, snapshots, transport, members)
    except CorruptStoreError as error:
        raise End(DAMAGED, printable(str(error))) from error
    except ConfigError as error:
        raise End(USAGE, printable(str(error))) from error
    except RaftError as error:
        raise End(NO, printable(str(error))) from error


def _say_what_is_left(id: str, members: Configuration, found: Stopped, is_of_store: bool) -> None:
    own = members.find(id)
    address = "" if own is None else own.address
    look_at = "pyraft status, pyraft list" if is_of_store else "it is that of a program of your own"
    say(f"done. Step 3. Start this server as always, and look at its state: {look_at}")
    others = [server for server in found.configuration.servers if members.find(server.id) is None]
    if others and not is_of_store:
        ids = printable(", ".join(server.id for server in others))
        say(
            f"Step 4. Start {ids} with empty directories and without bootstrap=, and call add_voter for each on "
            f"{printable(id)}"
        )
    elif others:
        from .._advice import shell_word  # not needed, and slow to load, before it has come so far

        say("Step 4. Start the others with empty directories, and --join in the place of --members:")
        for server in others:
            say(
                f"  pyraft serve EMPTY_DIR --id {shell_word(server.id)} --address {shell_word(server.address)} "
                f"--join {shell_word(address)}"
            )
