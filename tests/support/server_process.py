"""A server subprocess that reads commands from stdin and writes responses to stdout, as JSON lines.

The process exits when stdin is closed, so it never outlives the test that started it.
"""

import hashlib
import json
import logging
import os
import sys
import threading
import time
import traceback
import zlib
from pathlib import Path
from typing import Any, BinaryIO

from pyraft import (
    FSM,
    Config,
    FSMSnapshot,
    Log,
    NotAppliedError,
    NothingNewToSnapshotError,
    OutcomeUnknownError,
    Raft,
    RaftError,
    RaftShutdownError,
)
from pyraft.snapshots import SnapshotSink
from pyraft.transport import TcpTransport

WAIT_TIMEOUT = 40.0
"""The timeout for a command, in seconds."""
_SHUTDOWN_TIMEOUT = 10.0
"""Seconds allowed for a graceful shutdown after stdin is closed."""
_CHUNK_BYTES = 64 * 1024
_BODY = bytes(range(256)) * (_CHUNK_BYTES // 256 - 1) + bytes(248)  # the part of a chunk after its number


class Ledger(FSM):
    """An FSM that records its commands, which are numbers, in the order in which they were applied."""

    def __init__(self) -> None:
        self.applied: list[int] = []

    def apply(self, log: Log) -> int:
        self.applied.append(int(log.data))
        return len(self.applied)

    def snapshot(self) -> bytes:
        return json.dumps(self.applied).encode()

    def restore(self, source: BinaryIO) -> None:
        self.applied = json.load(source)

    def digest(self) -> str:
        return hashlib.sha256(json.dumps(self.applied).encode()).hexdigest()


class LargeStateFSM(FSM):
    """An FSM whose state has as many MiB as the latest command specifies. Only a checksum is kept in memory."""

    def __init__(self) -> None:
        self.mib = 0
        self.checksum = 0

    def apply(self, log: Log) -> int:
        self.mib = int(log.data)
        return self.mib

    def snapshot(self) -> FSMSnapshot:
        return _LargeSnapshot(self.mib)

    def restore(self, source: BinaryIO) -> None:
        size = checksum = 0
        while piece := source.read(_CHUNK_BYTES):
            size += len(piece)
            checksum = zlib.crc32(piece, checksum)
        self.mib, self.checksum = size >> 20, checksum

    def digest(self) -> str:
        return f"{self.mib} MiB, {self.checksum:08x}"


class _LargeSnapshot(FSMSnapshot):
    def __init__(self, mib: int) -> None:
        self._mib = mib

    def persist(self, sink: SnapshotSink) -> None:
        for piece in large_state_chunks(self._mib):
            sink.write(piece)


def large_state_chunks(mib: int) -> Any:
    """Yield a state of ``mib`` MiB in distinct chunks."""
    for number in range((mib << 20) // _CHUNK_BYTES):
        yield number.to_bytes(8, "big") + _BODY


def anonymous_bytes() -> int:
    """Return the anonymous resident memory (RssAnon) of this process, in bytes."""
    for line in Path("/proc/self/status").read_text().splitlines():
        if line.startswith("RssAnon:"):
            return int(line.split()[1]) * 1024
    raise RuntimeError("this kernel does not count anonymous memory")


class MemoryMonitor:
    """A thread that samples the anonymous memory of this process to track its peak."""

    def __init__(self) -> None:
        self._peak = 0
        threading.Thread(target=self._watch, daemon=True, name="memory").start()

    def _watch(self) -> None:
        while True:
            self._peak = max(self._peak, anonymous_bytes())
            time.sleep(0.005)

    def reset_peak(self) -> int:
        self._peak = now = anonymous_bytes()
        return now

    def peak(self) -> int:
        return max(self._peak, anonymous_bytes())


class CommandHandler:
    """The commands that the parent process can send. Each runs on its own thread."""

    def __init__(self, raft: Raft, fsm: Any) -> None:
        self._raft = raft
        self._fsm = fsm
        self._memory = MemoryMonitor() if isinstance(fsm, LargeStateFSM) else None

    def write(self, number: int) -> str:
        """Apply ``number`` and return ``ok``, ``not applied`` or ``unknown``."""
        try:
            self._raft.apply(b"%d" % number, timeout=WAIT_TIMEOUT).result(timeout=WAIT_TIMEOUT)
        except NotAppliedError:
            return "not applied"
        except OutcomeUnknownError, RaftShutdownError:
            return "unknown"
        return "ok"

    def leads(self) -> int:
        """Return the current term if this server is the leader, and 0 otherwise."""
        return self._raft.term if str(self._raft.state) == "Leader" else 0

    def change(self, what: str, *arguments: str) -> str:
        """Run a membership or leadership change, and return ``ok`` or the name of the exception type."""
        try:
            getattr(self._raft, what)(*arguments).result(timeout=WAIT_TIMEOUT)
        except RaftError as error:
            return type(error).__name__
        return "ok"

    def snapshot(self) -> int:
        """Take a snapshot, unless the latest one is current, and return its index."""
        try:
            return self._raft.snapshot().result(timeout=WAIT_TIMEOUT).index
        except NothingNewToSnapshotError:
            return self._raft.status().snapshot_index

    def last_index(self) -> int:
        """Wait for a barrier and return the last log index. Works only on the leader."""
        self._raft.barrier().result(timeout=WAIT_TIMEOUT)
        return self._raft.last_index

    def members(self) -> list[str]:
        return [server.id for server in self._raft.get_configuration().result(0).servers]

    def status(self) -> dict[str, Any]:
        status = self._raft.status()
        return {
            "snapshot": status.snapshot_index,
            "applied": status.applied_index,
            "first": status.first_index,
            "last": status.last_index,
        }

    def catch_up(self) -> None:
        """Wait until a leader has committed in its term, and this server has applied that entry."""
        self._raft.read_index(WAIT_TIMEOUT).result()

    def digest(self, index: int) -> str:
        """Return a digest of the state once ``index`` is applied."""
        self._raft.wait_applied(index, WAIT_TIMEOUT)
        return self._fsm.digest()

    def applied(self) -> list[int]:
        return self._fsm.applied

    def measure(self) -> int:
        """Reset the peak and return the current anonymous memory, in bytes."""
        return self._memory.reset_peak()

    def peak(self) -> int:
        return self._memory.peak()


def main() -> None:
    settings = json.loads(sys.argv[1])
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")
    fsm = {"ledger": Ledger, "vast": LargeStateFSM}[settings["fsm"]]()
    where: dict[str, Any] = {"address": settings["address"]}
    if settings["transport"] == "tcp":
        where = {"transport": TcpTransport(settings["address"])}
    raft = Raft.open(
        settings["path"],
        id=settings["id"],
        fsm=fsm,
        bootstrap=settings["bootstrap"],
        config=Config(**settings["config"]),
        **where,
    )
    raft.start()
    orders = CommandHandler(raft, fsm)
    speaking = threading.Lock()

    def answer(number: int, **text: Any) -> None:
        with speaking:
            print(json.dumps({"n": number, **text}), flush=True)

    def obey(order: dict[str, Any]) -> None:
        try:
            answer(order["n"], ok=getattr(orders, order["do"])(*order["with"]["arguments"]))
        except Exception:
            answer(order["n"], error=traceback.format_exc(), outcome="other")

    answer(0, ok="ready")
    for line in sys.stdin:
        threading.Thread(target=obey, args=(json.loads(line),), daemon=True).start()
    ending = threading.Timer(_SHUTDOWN_TIMEOUT, os._exit, (1,))
    ending.daemon = True
    ending.start()
    raft.shutdown().result(timeout=_SHUTDOWN_TIMEOUT)
    os._exit(0)


if __name__ == "__main__":
    main()
