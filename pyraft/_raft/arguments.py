"""Check and convert the arguments of ``Raft`` and its methods."""

import os

from .._fsm.capabilities import disk_state
from .._fsm.checks import check_plain_methods
from .._util.fs import check_directory_path
from ..config import Config
from ..core.apply.disk_fsm import DiskFsm
from ..core.rules.membership import MembershipChange
from ..errors import ConfigError
from ..fsm import FSM
from ..logstore.base import LogStore, StableStore
from ..runtime.threads import Runtime
from ..snapshots.base import SnapshotStore
from ..transport.base import Transport


def check_components(
    config: Config,
    fsm: FSM,
    log_store: LogStore,
    stable_store: StableStore,
    snapshot_store: SnapshotStore,
    transport: Transport,
) -> None:
    expected: list[tuple[str, object, type]] = [
        ("config", config, Config),
        ("fsm", fsm, FSM),
        ("log_store", log_store, LogStore),
        ("stable_store", stable_store, StableStore),
        ("snapshot_store", snapshot_store, SnapshotStore),
        ("transport", transport, Transport),
    ]
    for name, value, kind in expected:
        if not isinstance(value, kind):
            raise ConfigError(f"{name} must be an instance of pyraft.{kind.__name__}, got {value!r}")
    check_plain_methods(fsm)
    if not config.local_id:
        raise ConfigError("local_id must not be empty: give every server a unique, permanent ID")


def disk_fsm(runtime: Runtime, fsm: FSM, directory: str | os.PathLike[str] | None) -> DiskFsm | None:
    state = disk_state(fsm)
    if state is None:
        return None
    if directory is None:
        raise ConfigError(
            f"{type(fsm).__name__} keeps its state on disk, so it needs a directory: pass state_directory, "
            "or use Raft.open"
        )
    check_directory_path(directory)
    return DiskFsm(runtime, state, os.path.abspath(os.fsdecode(directory)))


def as_bytes(value: object) -> bytes:
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value)
    raise TypeError(
        f"a command must be bytes, got {type(value).__name__}. Encode it first, for example with "
        "text.encode()"
    )


def check_change(change: MembershipChange) -> None:
    for name, value in (("id", change.id), ("address", change.address)):
        if not isinstance(value, str):
            raise ConfigError(f"{change.kind.value}: {name} must be a str, got {value!r}")
    if not isinstance(change.force, bool):
        raise ConfigError(f"{change.kind.value}: force must be True or False, got {change.force!r}")
    if type(change.prev_index) is not int or change.prev_index < 0:
        raise ConfigError(
            f"{change.kind.value}: prev_index must be a non-negative integer, got {change.prev_index!r}"
        )
