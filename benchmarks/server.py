"""A pyraft server process that implements the control protocol in control.py and exits at end of input."""

import inspect
import json
import sys
import time
import zlib
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, BinaryIO

from .control import respond, serve_requests
from .counts import WorkCounter
from .workloads import TIMEOUT, WORKLOADS, UnsupportedError, commands

SETTINGS = json.loads(sys.argv[1]) if __name__ == "__main__" else {}
if SETTINGS.get("library"):
    sys.path.insert(0, SETTINGS["library"])  # the library under test may be in another checkout

import pyraft  # noqa: E402
from pyraft import FSM, Config, Log, Raft, RaftError, RaftState  # noqa: E402


class ChecksumFSM(FSM):
    """A state machine that keeps a count and a running checksum of its commands, for comparing servers."""

    def __init__(self) -> None:
        self.count = 0
        self.digest = 0

    def apply(self, log: Log) -> int:
        self.count += 1
        self.digest = zlib.crc32(log.data, self.digest)
        return self.count

    def snapshot(self) -> bytes:
        return json.dumps([self.count, self.digest]).encode()

    def restore(self, source: BinaryIO) -> None:
        self.count, self.digest = json.loads(source.read())


class RequestHandler:
    """The requests that the benchmark driver can send. Method names are part of the protocol."""

    def __init__(self, raft: Raft, fsm: ChecksumFSM, counter: WorkCounter | None = None) -> None:
        self._counter = counter
        self._raft = raft
        self._fsm = fsm

    def who_leads(self) -> str | None:
        return self._raft.leader_id

    def run(self, workload: str, forward: bool = False, **arguments: Any) -> dict[str, float]:
        target: Any = self._raft
        if forward:
            if "forward" not in inspect.signature(Raft.apply).parameters:
                raise UnsupportedError("forward")
            target = SimpleNamespace(apply=partial(self._raft.apply, forward=True))
        return WORKLOADS[workload](target, **arguments)

    def last_index(self) -> int:
        self._raft.barrier().result(60)
        return self._raft.last_index

    def applied(self, index: int, seconds: float) -> dict[str, int]:
        """Wait until this server has applied ``index``, and return its count and checksum."""
        self._raft.wait_applied(index, seconds)
        return {"count": self._fsm.count, "digest": self._fsm.digest}

    def snapshot(self) -> None:
        self._raft.snapshot().result(60)

    def submit(self, count: int, callers: int) -> None:
        """Submit ``count`` commands, one at a time, from each of ``callers`` new threads."""

        def call(number: int) -> None:
            make = commands(number, 128)
            for _ in range(count):
                self._raft.apply(make()).result(TIMEOUT)

        with ThreadPoolExecutor(callers, "caller") as pool:
            list(pool.map(call, range(callers)))

    def work(self) -> list[tuple[str, str, int, int]]:
        """Return the calls and instructions since the previous request (see counts.py)."""
        assert self._counter is not None
        return self._counter.take()

    def write_when_leading(self, dead: str, seconds: float) -> bool:
        """Return True once this server commits a write, or False once a third server, not ``dead``, is the
        leader.
        """
        make = commands(1 << 40, 128)
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            if self._raft.state is RaftState.LEADER:
                try:
                    self._raft.apply(make()).result(1)
                    return True
                except RaftError, TimeoutError:
                    continue
            if self._raft.leader_id not in (None, dead, SETTINGS["id"]):
                return False
            time.sleep(0.002)
        raise TimeoutError("timed out waiting for a new leader")


def open_server(settings: dict[str, Any], fsm: ChecksumFSM) -> Raft:
    """Create the server that ``settings`` describes (see subjects.py)."""
    members = dict(settings["members"])
    address = members[settings["id"]]
    config = Config(local_id=settings["id"], **settings["config"])
    transport: Any = None
    tls = None
    if "secret" in settings:
        from pyraft.transport import Tls

        tls = Tls.from_secret(settings["secret"])
    if settings["transport"] == "tcp":
        from pyraft.transport import TcpTransport

        transport = TcpTransport(address, tls=tls)
    if settings["store"] == "memory":
        if transport is None:
            from pyraft.transport import GrpcTransport

            transport = GrpcTransport(address, tls=tls)
        return _in_memory(config, fsm, members, transport)
    return Raft.open(
        settings["path"],
        id=settings["id"],
        address=address if transport is None else None,
        fsm=fsm,
        bootstrap=members,
        config=config,
        transport=transport,
        tls=tls if transport is None else None,
    )


def _in_memory(config: Config, fsm: ChecksumFSM, members: dict[str, str], transport: Any) -> Raft:
    from pyraft import Configuration, bootstrap_cluster
    from pyraft.logstore import InmemStore
    from pyraft.snapshots import InmemSnapshotStore

    store, snapshots = InmemStore(), InmemSnapshotStore()
    bootstrap_cluster(config, store, store, snapshots, transport, Configuration.of_voters(members))
    return Raft(config, fsm, store, store, snapshots, transport)


def _campaign(raft: Raft) -> None:
    """Campaign until there is a leader, instead of waiting for a long election timeout."""
    for _ in range(60):
        with suppress(RaftError):  # The other servers may not have started yet.
            raft.campaign().result(TIMEOUT)
        time.sleep(0.5)
        if raft.leader_id is not None:
            return


def main() -> None:
    if SETTINGS["sync_delay_ms"] and "/slow-sync-" not in Path("/proc/self/maps").read_text():
        raise SystemExit("syncs are not delayed: LD_PRELOAD was ignored; use a path without spaces or colons")
    fsm = ChecksumFSM()
    counter = WorkCounter() if SETTINGS.get("count_work") else None
    with open_server(SETTINGS, fsm) as raft:
        if counter is not None and SETTINGS["id"] == "n0":
            _campaign(raft)
        raft.wait_for_leader(30)
        respond(ok={"library": pyraft.__file__})
        serve_requests(RequestHandler(raft, fsm, counter))


if __name__ == "__main__":
    main()
