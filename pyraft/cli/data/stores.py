"""Opening a stopped server's stores, with ``--log-store``, ``--stable-store`` and ``--snapshot-store``.

Each of these options names a *factory*, the application's class or function that opens a custom store. The
directory is always locked before a factory runs, because a custom store may have no lock of its own.
"""

import os
import sys
from argparse import Namespace
from collections.abc import Callable
from contextlib import ExitStack, closing, redirect_stdout
from pathlib import Path
from typing import Any

from ...errors import ConfigError, StorageError
from ...logstore import LMDBStore
from ...logstore._custom import LOG_FOLDER, GuardedLog, expects_entries, recorded_owner
from ...logstore._lmdb.directory import (
    CustomDirectory,
    StoppedCustomDirectory,
    has_custom_stores,
    store_exists,
)
from ...logstore.base import LogStore, StableStore, check_stores_available
from ...logstore.offline import StoppedStore
from ...snapshots import FileSnapshotStore, InmemSnapshotStore
from ...snapshots.base import SnapshotStore
from ...snapshots.file_store import FOLDER
from ..output import print_out, printable
from .factories import create_part, import_factory
from .views import SnapshotView, StoreView, store_errors

ReadOnlyStore = StoppedStore | StoreView
STORES: dict[str, type] = {
    "log_store": LogStore,
    "stable_store": StableStore,
    "snapshot_store": SnapshotStore,
}
_RETAIN_ALL = 1 << 30


def flag(name: str) -> str:
    """Return the option for one of the ``STORES``."""
    return f"--{name.replace('_', '-')}"


def given_flags(options: Namespace) -> list[str]:
    """Return the options for custom stores that the command has received."""
    return [flag(name) for name in STORES if getattr(options, name)]


def lock_for_reading(options: Namespace, opened: ExitStack) -> StoppedStore | StoppedCustomDirectory:
    """Keep the server from starting until ``opened`` is closed, without opening a custom store."""
    path = Path(options.directory).absolute()
    if has_custom_stores(path):
        directory = StoppedCustomDirectory(path)
        opened.callback(directory.release)
        return directory
    store = opened.enter_context(closing(StoppedStore(path)))
    if options.log_store or options.stable_store:
        raise ConfigError(
            f"{path} does not belong to a server with a custom log store or stable store. Check the "
            "directory, or omit --log-store and --stable-store"
        )
    return store


def open_for_reading(options: Namespace, opened: ExitStack) -> ReadOnlyStore:
    """Return a view of the log and the hard state, through which nothing can be written."""
    locked = lock_for_reading(options, opened)
    if isinstance(locked, StoppedStore):
        return locked
    with store_errors("read the stores"):
        log, stable = _open_custom(options, locked, StoppedStore, opened)
        return StoreView(str(locked.path), locked.server_id, log, stable)


def open_for_writing(options: Namespace, id: str, opened: ExitStack) -> tuple[LogStore, StableStore]:
    """Lock the directory as its server does, and return the log store and the stable store."""
    path = Path(options.directory).absolute()
    if not has_custom_stores(path):
        store = opened.enter_context(closing(LMDBStore(path, server_id=id)))
        return store, store
    directory = CustomDirectory(path, id)
    opened.callback(directory.release)
    log, stable = _open_custom(options, directory, LMDBStore, opened)
    return GuardedLog(log, stable), stable


def open_snapshots(options: Namespace, opened: ExitStack) -> SnapshotStore:
    """Return the snapshots for reading. The directory must be locked."""
    if options.snapshot_store:
        return SnapshotView(_create(options, "snapshot_store", opened))
    snapshots = default_snapshots(options.directory)
    if isinstance(snapshots, InmemSnapshotStore) and Path(options.directory, "snapshot_store").exists():
        raise _missing(options, "snapshot_store")
    return snapshots


def default_snapshots(directory: str) -> SnapshotStore:
    """Return the snapshots in ``directory`` for reading, or an empty store if it has no folder for them."""
    if os.path.lexists(os.path.join(directory, FOLDER)):
        return FileSnapshotStore(directory, _RETAIN_ALL, read_only=True)
    return InmemSnapshotStore()


def _open_custom(
    options: Namespace,
    directory: CustomDirectory | StoppedCustomDirectory,
    open_default: Callable[[Path], LogStore],
    opened: ExitStack,
) -> tuple[LogStore, StableStore]:
    """Open the log store and the stable store, and check that they belong to ``directory``."""
    if options.log_store:
        log = _create(options, "log_store", opened)
    elif store_exists(directory.path / LOG_FOLDER):
        log = opened.enter_context(closing(open_default(directory.path / LOG_FOLDER)))
    else:
        raise _missing(options, "log_store")
    if options.stable_store:
        source, stable = "stable_store", _create(options, "stable_store", opened)
    elif options.log_store and isinstance(log, StableStore):
        source, stable = "log_store", log
    else:
        raise _missing(options, "stable_store")
    for name, store in ("log_store", log), (source, stable):
        store_id, owner = recorded_owner(store) if isinstance(store, StableStore) else ("", "")
        if store_id not in ("", directory.store_id):
            raise _wrong(options, name, f"belongs to the server {owner!r} of another data directory")
    if not recorded_owner(stable)[0]:
        hint = "" if options.stable_store else ". If they are in a separate store, add --stable-store"
        raise _wrong(options, source, f"is empty, or lacks the term and vote of this server{hint}")
    if expects_entries(stable) and not log.last_index():
        raise _wrong(options, "log_store", "is empty, although this server has stored entries")
    check_stores_available(log, stable, directory.server_id or "")
    return log, stable


def _create(options: Namespace, name: str, opened: ExitStack) -> Any:
    # Append, so that a file in the working directory cannot hide a module that the command imports later.
    sys.path.append(os.getcwd())
    text = getattr(options, name)
    location = _location(options, name)
    existed = os.path.lexists(location)
    with redirect_stdout(sys.stderr):  # Whatever the application prints must not mix with the report.
        factory = import_factory(flag(name), text)
        if isinstance(factory, type) and issubclass(factory, tuple(STORES.values())):
            _check_kind(name, text, factory)  # Another kind of store would create its files among this one's.
        try:
            store = create_part(flag(name), text, factory, location, opened)
        except StorageError:  # Raise it unchanged, because its class decides the exit code.
            _warn(name, text, f"cannot open {location}. First check that the server uses this factory")
            raise
        if not existed and os.path.lexists(location):  # Only the application knows what it has put there.
            _warn(
                name,
                text,
                f"has created {location}, which did not exist. If the server does not keep that store there, "
                "delete it and correct or omit the option",
            )
    _check_kind(name, text, store.__class__)
    return store


def _check_kind(name: str, factory: str, found: type) -> None:
    if not issubclass(found, kind := STORES[name]):
        raise ConfigError(f"{flag(name)} {factory} must create a {kind.__name__}, got {found.__name__}")


def _warn(name: str, factory: str, problem: str) -> None:
    print_out(printable(f"warning: {flag(name)} {factory} {problem}"))


def _location(options: Namespace, name: str) -> str:
    return os.path.join(os.path.abspath(options.directory), name)


def _missing(options: Namespace, name: str) -> ConfigError:
    return ConfigError(
        f"{options.directory} belongs to a server with a custom {name.replace('_', ' ')}. Add {flag(name)} "
        "MODULE:FACTORY, which names a class or function that opens that store"
    )


def _wrong(options: Namespace, name: str, problem: str) -> ConfigError:
    # This is not reported as corruption, because the advice for that is to discard the server's data.
    return ConfigError(
        f"the store of {flag(name)} {problem}. Check that the factory opens the store that the server used "
        f"when it is called with {_location(options, name)!r}. If that store is lost, see "
        "docs/operations/replace-a-disk.md"
    )
