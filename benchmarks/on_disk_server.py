"""A member with an ``SqliteFSM``, which on_disk.py and purge.py control through control.py."""

import json
import random
import sys
import threading
import time
from contextlib import suppress
from dataclasses import replace
from typing import Any, BinaryIO

from pyraft import Config, FSMSnapshot, Log, Raft, RaftError, RaftState
from pyraft.raft import RaftInternals
from pyraft.store import SqliteFSM
from pyraft.transport import TcpTransport

from .control import serve_requests

MB = 1_000_000
_ROW_BYTES = 2000
ROWS_PER_MB = MB // 2048  # Two rows fill a page of 4 KiB.
_WRITES_PER_SECOND = 200
_PADDING = bytes(200)
_COMPACTING = {"snapshot_interval": 0.1, "snapshot_threshold": 64}


class Rows(SqliteFSM):
    """A table of incompressible rows. A command names a range of rows, so that filling the table is quick."""

    schema = "CREATE TABLE rows (id INTEGER PRIMARY KEY, value BLOB)"
    __transient__ = ("calls",)

    def __init__(self) -> None:
        self.calls = {"apply": 0, "snapshot": 0, "restore": 0}
        self.times: dict[str, float] = {}  # On Linux, all processes share the monotonic clock.

    def execute(self, log: Log) -> None:
        self.calls["apply"] += 1
        first, count = map(int, log.data.split())
        value = random.Random(log.index).randbytes(_ROW_BYTES)
        self.db.executemany("REPLACE INTO rows VALUES (?, ?)", ((first + n, value) for n in range(count)))

    def snapshot(self) -> FSMSnapshot | bytes:
        self.calls["snapshot"] += 1
        self.times["snapshot"] = time.monotonic()
        return super().snapshot()

    def restore(self, source: BinaryIO) -> None:
        self.calls["restore"] += 1
        self.times["received"] = time.monotonic()
        super().restore(source)
        self.times["restored"] = time.monotonic()


class PaddedRows(Rows):
    """The same table, with a command that does nothing, so that filling the log is quick."""

    def apply(self, log: Log) -> Any:
        return None if log.data == _PADDING else super().apply(log)


def _update(row: int) -> bytes:
    """Return a command that replaces one row, padded to the size that it would have with the row in it."""
    return (b"%d 1" % row).ljust(_ROW_BYTES)


class RequestHandler:
    """The requests that the driver can send."""

    def __init__(
        self, path: str, id: str, members: dict[str, str], timeout: float, pads: bool = False
    ) -> None:
        self._fsm = PaddedRows() if pads else Rows()
        # The short log makes sure that a wiped member needs a snapshot. The long timeouts keep a busy disk from
        # changing the leader while the table is filled.
        config = Config(
            trailing_logs=64,
            heartbeat_timeout=timeout,
            election_timeout=timeout,
            leader_lease_timeout=timeout,
        )
        if pads:  # Only a purge deletes any of that log.
            config = replace(config, trailing_logs=1 << 40, trailing_bytes=1 << 40)
        transport = TcpTransport(members[id])  # This is the transport that Server uses.
        self._raft = Raft.open(
            path, id=id, transport=transport, fsm=self._fsm, bootstrap=members, config=config
        )
        self._raft.start()
        self._latencies: list[float] = []
        self._stop_writing = threading.Event()
        self._writer: threading.Thread | None = None
        self._error: Exception | None = None

    def facts(self) -> dict[str, Any]:
        raft = self._raft
        if failure := raft.failure or self._error:
            raise failure
        return {
            "leads": raft.state is RaftState.LEADER,
            "term": raft.term,
            "applied": raft.applied_index,
            "first": raft.status().first_index,
            "cpu": time.process_time(),
            "times": self._fsm.times.copy(),
            **self._fsm.calls,
        }

    def campaign(self) -> None:
        """Start an election if there is no leader, instead of waiting for the long timeout."""
        if self._raft.leader_id is None:
            with suppress(RaftError):
                self._raft.campaign().result()

    def compact(self, is_on: bool) -> None:
        settings = _COMPACTING if is_on else {"snapshot_threshold": 1 << 40}
        self._raft.reload_config(replace(self._raft.reloadable_config(), **settings))

    def fill(self, first_mb: int, last_mb: int) -> None:
        for mb in range(first_mb, last_mb):
            self._raft.apply(b"%d %d" % (mb * ROWS_PER_MB, ROWS_PER_MB)).result()

    def grow_log(self, entries: int, rows: int) -> None:
        for future in [self._raft.apply(_update(n % rows)) for n in range(entries)]:
            future.result()

    def pad_log(self, entries: int) -> None:
        for future in [self._raft.apply(_PADDING) for _ in range(entries)]:
            future.result()

    def purge(self, seconds: float) -> dict[str, str]:
        result = RaftInternals(self._raft).purge(seconds).result()
        return result.failed | {id: f"it has kept {parts}" for id, parts in result.purged.items() if parts}

    def start_writing(self, rows: int, rate: float = _WRITES_PER_SECOND, forward: bool = False) -> None:
        def write() -> None:
            rng = random.Random(self._raft.last_index)
            try:
                while not self._stop_writing.is_set():
                    start = time.perf_counter()
                    self._raft.apply(_update(rng.randrange(rows)), forward=forward).result()
                    self._latencies.append(time.perf_counter() - start)
                    self._stop_writing.wait(1 / rate - self._latencies[-1])
            except Exception as error:
                self._error = error

        self._latencies = []
        self._stop_writing.clear()
        self._writer = threading.Thread(target=write)
        self._writer.start()

    def stop_writing(self) -> list[float]:
        self._stop_writing.set()
        if self._writer is not None:
            self._writer.join()
        self.facts()
        return self._latencies or [0.0]

    def digests(self, seconds: float) -> list[str]:
        return list(self._raft.verify_state(seconds).result().digests.values())


if __name__ == "__main__":
    serve_requests(RequestHandler(**json.loads(sys.argv[1])))
