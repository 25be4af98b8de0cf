"""An on-disk state machine in one file, and a single server that runs it."""

import json
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from pyraft import FSM, ConfigurationStore, OnDiskFSM, Raft
from pyraft.transport import InmemNetwork, InmemTransport
from tests.support.clusters import SINGLE_SERVER_TIMEOUT, WAIT_TIMEOUT, config, eventually

CHECKPOINTS = {"snapshot_interval": 0.01, "snapshot_threshold": 1, "trailing_logs": 0}
ADDRESS = "n1.test:1"


class DiskRecorder(OnDiskFSM, ConfigurationStore):
    """A ``Recorder`` in one file, with the same snapshot format. ``hooks`` run at the start of each method."""

    def __init__(self, **hooks: Callable[[], object]) -> None:
        self.hooks = hooks
        self.calls: list[str] = []
        self.applied: list[bytes] = []

    def _enter(self, name: str) -> None:
        self.calls.append(name)
        self.hooks.get(name, int)()

    def open(self, directory):
        self._enter("open")
        self._path = Path(directory) / "data.json"
        if not self._path.exists():
            self._path.write_text("[[], {}]")
        commands, metadata = json.loads(self._path.read_text())
        self.applied = self._pending = [command.encode() for command in commands]
        self._metadata = {bytes.fromhex(key): bytes.fromhex(value) for key, value in metadata.items()}
        return dict(self._metadata)

    def apply(self, log):
        self._enter("apply")
        if log.data == b"invalid":
            raise ValueError("invalid command")
        self._pending = [*self._pending, log.data]
        return len(self._pending)

    def store_configuration(self, index, configuration):
        self.calls.append("store_configuration")

    def commit(self, metadata):
        self._enter("commit")
        self._metadata.update(metadata)
        encoded = {key.hex(): value.hex() for key, value in self._metadata.items() if value is not None}
        temporary = self._path.with_suffix(".new")
        temporary.write_text(json.dumps([[command.decode() for command in self._pending], encoded]))
        os.replace(temporary, self._path)
        self.applied = self._pending

    def sync(self):
        self._enter("sync")

    def close(self):
        self._enter("close")

    def snapshot(self):
        self._enter("snapshot")
        assert self._pending is self.applied
        return b"\n".join([b"", *self.applied])[1:] or b"\n"

    def digest(self):
        assert self._pending is self.applied
        return b"\n".join(self.applied)

    def restore(self, source):
        self._pending, self._metadata = [line for line in source.read().split(b"\n") if line], {}
        self._enter("restore")
        if b"unreadable" in self._pending:
            raise ValueError("not a snapshot")


def open_single(path: Path, fsm: FSM, **changes: object) -> Raft:
    transport = InmemTransport(InmemNetwork(), ADDRESS)
    settings = config(SINGLE_SERVER_TIMEOUT, **changes)
    return Raft.open(path, id="n1", fsm=fsm, bootstrap={"n1": ADDRESS}, config=settings, transport=transport)


@contextmanager
def leading(path: Path, fsm: FSM | None = None, **changes: object) -> Iterator[Raft]:
    with open_single(path, fsm or DiskRecorder(), **changes) as raft:
        raft.wait_for_leader(WAIT_TIMEOUT)
        raft.barrier().result(WAIT_TIMEOUT)
        yield raft


def write(raft: Raft, *commands: bytes) -> None:
    for command in commands:
        raft.apply(command).result(WAIT_TIMEOUT)


def run(path: Path, *commands: bytes, compact: bool = False) -> None:
    """Start a server in ``path``, apply ``commands``, and stop it."""
    with leading(path, **(CHECKPOINTS if compact else {})) as raft:
        write(raft, *commands)
        if compact:
            wait_until_compacted(raft)


def wait_until_compacted(raft: Raft) -> None:
    eventually(lambda: raft._state.log.first_index == 0, "the log is compacted")


def state_after_restart(path: Path) -> DiskRecorder:
    fsm = DiskRecorder()
    with leading(path, fsm):
        return fsm
