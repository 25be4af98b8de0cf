"""Measure a cluster of three ``SqliteFSM`` members: restart, compaction, disk, memory and rebuild.

    python -m benchmarks.on_disk --megabytes 5000

The run needs about seven times the size of the state in free disk space. Linux only.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import random
import shutil
import socket
import statistics
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import replace
from itertools import pairwise
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

from pyraft import Config, FSMSnapshot, Log, Raft, RaftError, RaftState
from pyraft.store import SqliteFSM
from pyraft.transport import TcpTransport

from .processes import process_metrics

MB = 1_000_000
_ROW_BYTES = 2000
_ROWS_PER_MB = MB // 2048  # Two rows fill a page of 4 KiB.
_WRITES_PER_SECOND = 200
_COMPACTING = {"snapshot_interval": 0.1, "snapshot_threshold": 64}
_TIMEOUT = 900.0


class Plan(NamedTuple):
    """The size of a run."""

    megabytes: int = 500
    compactions: int = 5
    entries: int = Config().snapshot_threshold
    """The log entries that each measured compaction deletes."""
    seconds: float = 1.0
    """The minimum duration of each latency measurement."""


class Rows(SqliteFSM):
    """A table of incompressible rows. A command names a range of rows, so that filling the table is quick."""

    schema = "CREATE TABLE rows (id INTEGER PRIMARY KEY, value BLOB)"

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


def _update(row: int) -> bytes:
    """Return a command that replaces one row, padded to the size that it would have with the row in it."""
    return (b"%d 1" % row).ljust(_ROW_BYTES)


class Member:
    """A member in its own process. The driver calls its public methods through a pipe."""

    def __init__(self, path: str, id: str, members: dict[str, str], timeout: float) -> None:
        self._fsm = Rows()
        # The short log makes sure that a wiped member needs a snapshot. The long timeouts keep a busy disk from
        # changing the leader while the table is filled.
        config = Config(
            trailing_logs=64,
            heartbeat_timeout=timeout,
            election_timeout=timeout,
            leader_lease_timeout=timeout,
        )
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
            self._raft.apply(b"%d %d" % (mb * _ROWS_PER_MB, _ROWS_PER_MB)).result()

    def grow_log(self, entries: int, rows: int) -> None:
        for future in [self._raft.apply(_update(n % rows)) for n in range(entries)]:
            future.result()

    def start_writing(self, rows: int) -> None:
        def write() -> None:
            rng = random.Random(self._raft.last_index)
            try:
                while not self._stop_writing.is_set():
                    start = time.perf_counter()
                    self._raft.apply(_update(rng.randrange(rows))).result()
                    self._latencies.append(time.perf_counter() - start)
                    self._stop_writing.wait(1 / _WRITES_PER_SECOND - self._latencies[-1])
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

    def digests(self) -> list[str]:
        return list(self._raft.verify_state(_TIMEOUT).result().digests.values())


def _serve(pipe: Connection, *settings: Any) -> None:
    member = Member(*settings)
    with suppress(EOFError):
        while True:
            name, arguments = pipe.recv()
            pipe.send(getattr(member, name)(*arguments))


class Cluster:
    """The driver's handle on three member processes."""

    def __init__(self, home: Path, addresses: list[str], election_timeout: float = 3.0) -> None:
        self._election_timeout = election_timeout
        self.home = home
        self.members = {f"n{number}": address for number, address in enumerate(addresses, 1)}
        self.peak_memory = 0.0
        self._running: dict[str, tuple[Any, Connection]] = {}

    def start(self, id: str) -> None:
        context = multiprocessing.get_context("spawn")
        ours, theirs = context.Pipe()
        arguments = theirs, str(self.home / id), id, self.members, self._election_timeout
        process = context.Process(target=_serve, args=arguments)
        process.start()
        theirs.close()
        self._running[id] = process, ours

    def kill(self, id: str) -> None:
        process, pipe = self._running.pop(id)
        process.kill()
        process.join()
        pipe.close()

    def close(self) -> None:
        for id in list(self._running):
            self.kill(id)

    def call(self, id: str, name: str, *arguments: Any) -> Any:
        pipe = self._running[id][1]
        pipe.send((name, arguments))
        self.wait(lambda: pipe.poll(0.02), pause=0)
        return pipe.recv()

    def wait(self, condition: Callable[[], Any], pause: float = 0.02) -> Any:
        """Return the first true result of ``condition``, and sample the members' memory until then."""
        deadline = time.monotonic() + _TIMEOUT
        while time.monotonic() < deadline:
            for process, _ in self._running.values():
                with suppress(FileNotFoundError):
                    self.peak_memory = max(self.peak_memory, process_metrics(process.pid)["rss_anon_bytes"])
            if result := condition():
                return result
            time.sleep(pause)
        raise TimeoutError(f"a step of the benchmark took more than {_TIMEOUT:g} s")

    def leader(self) -> str:
        def find() -> str | None:
            leaders = [id for id in self._running if self.call(id, "facts")["leads"]]
            if not leaders:
                self.call("n1", "campaign")
            return leaders[0] if leaders else None

        return str(self.wait(find, pause=0.2))

    def catch_up(self, id: str, leader: str) -> None:
        """Wait until ``id`` has applied what the leader had applied at the previous poll."""
        targets = [self.call(leader, "facts")["applied"]]

        def has_caught_up() -> bool:
            targets.append(self.call(leader, "facts")["applied"])
            return bool(self.call(id, "facts")["applied"] >= targets[-2])

        self.wait(has_caught_up)

    def set_compaction(self, is_on: bool) -> None:
        for id in self._running:
            self.call(id, "compact", is_on)

    def write(self, leader: str, rows: int, seconds: float, *, compact: bool) -> list[float]:
        """Return the latencies of steady writes. With ``compact``, every member compacts its log meanwhile."""
        end, applied = time.monotonic() + seconds, self.call(leader, "facts")["applied"]
        self.call(leader, "start_writing", rows)
        self.set_compaction(compact)
        self.wait(lambda: time.monotonic() > end, pause=0.1)
        if compact:
            self.wait(
                lambda: all(self.call(id, "facts")["first"] >= applied for id in self._running), pause=0.1
            )
        return list(self.call(leader, "stop_writing"))


def _free_addresses() -> list[str]:
    with ExitStack() as stack:
        listeners = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(3)]
        return [f"127.0.0.1:{listener.getsockname()[1]}" for listener in listeners]


def _disk_usage(directory: Path) -> int:
    total = 0
    for path in directory.rglob("*"):
        with suppress(FileNotFoundError):
            total += path.stat().st_blocks * 512
    return total


def _copy_seconds(source: Path, target: Path) -> float:
    start = time.perf_counter()
    shutil.copyfile(source, target)
    with target.open("rb") as file:
        os.fsync(file.fileno())
    seconds = time.perf_counter() - start
    target.unlink()
    return seconds


def _receive_file(listener: socket.socket, target: Path) -> None:
    buffer = memoryview(bytearray(1 << 20))
    with listener.accept()[0] as connection, target.open("wb") as file:
        connection.sendall(b"r")
        while size := connection.recv_into(buffer):
            file.write(buffer[:size])
        file.flush()
        os.fsync(file.fileno())
        connection.sendall(b"d")


def _send_seconds(source: Path, target: Path) -> float:
    """Return how long it takes to send a file to another process, until that process has fsynced it."""
    with socket.create_server(("127.0.0.1", 0)) as listener, source.open("rb") as file:
        receiver = multiprocessing.get_context("spawn").Process(
            target=_receive_file, args=(listener, target), daemon=True
        )
        receiver.start()
        with socket.create_connection(listener.getsockname(), _TIMEOUT) as connection:
            connection.recv(1)  # The receiver's startup does not count.
            start = time.perf_counter()
            connection.sendfile(file)
            connection.shutdown(socket.SHUT_WR)
            if not connection.recv(1):
                raise OSError(f"the receiver failed to store {target}")
            seconds = time.perf_counter() - start
    receiver.join()
    target.unlink()
    return seconds


def _describe(latencies: list[float]) -> str:
    return f"{1e3 * max(latencies):.1f} ms (median {1e3 * statistics.median(latencies):.1f} ms)"


def _report(measurement: str, result: str) -> None:
    print(f"| {measurement} | {result} |", flush=True)


def run(cluster: Cluster, plan: Plan) -> None:
    """Fill the cluster, and print one table row for each measurement."""
    for id in cluster.members:
        cluster.start(id)
    leader, megabytes, rows = cluster.leader(), plan.megabytes, plan.megabytes * _ROWS_PER_MB
    follower = next(id for id in cluster.members if id != leader)
    print(f"| Measurement | {megabytes:,} MB |\n|---|---|")
    for first, last, label in (0, megabytes // 10, "a tenth"), (megabytes // 10, megabytes, "all"):
        cluster.call(leader, "fill", first, last)
        for id in cluster.members:
            cluster.catch_up(id, leader)
        _report(f"Peak memory of a member, with {label} of the state", f"{cluster.peak_memory / MB:.0f} MB")

    _measure_compaction(cluster, leader, rows, plan)

    cluster.catch_up(follower, leader)
    cluster.kill(follower)
    cluster.start(follower)
    cluster.catch_up(follower, leader)
    facts = cluster.call(follower, "facts")
    _report("CPU time of a restart after `kill -9`, including Python's startup", f"{facts['cpu']:.2f} s")
    _report("Commands replayed and snapshots restored by it", f"{facts['apply']} and {facts['restore']}")

    _measure_rebuild(cluster, leader, follower, rows)
    _report(
        "Peak memory of a member, including the log's cache and the rebuild",
        f"{cluster.peak_memory / MB:.0f} MB",
    )
    digests = cluster.call(leader, "digests")
    if len(digests) != 3 or len(set(digests)) != 1:
        raise AssertionError(f"the members' states differ: {digests}")
    state = max(path.stat().st_size for path in cluster.home.glob("*/state/*.sqlite"))
    usage = max(_disk_usage(cluster.home / id) for id in cluster.members)
    _report("Largest data directory at rest, including the log", f"{usage / state:.2f} times the database")


def _measure_compaction(cluster: Cluster, leader: str, rows: int, plan: Plan) -> None:
    """Alternate periods with and without a compaction, so that both see the same noise of the machine."""
    periods: dict[bool, list[list[float]]] = {False: [], True: []}
    for _ in range(plan.compactions):
        cluster.set_compaction(False)
        cluster.call(leader, "grow_log", plan.entries, rows)
        for id in cluster.members:
            cluster.catch_up(id, leader)
        for compact, latencies in periods.items():
            latencies.append(cluster.write(leader, rows, plan.seconds, compact=compact))
    for compact, latencies in periods.items():
        slowest = [1e3 * max(period) for period in latencies]
        _report(
            f"Slowest command in a period {'with' if compact else 'without'} a compaction: median, worst",
            f"{statistics.median(slowest):.1f} ms, {max(slowest):.1f} ms",
        )


def _measure_rebuild(cluster: Cluster, leader: str, follower: str, rows: int) -> None:
    cluster.kill(follower)
    database = next((cluster.home / follower / "state").glob("*.sqlite"))
    copy = statistics.median(_copy_seconds(database, cluster.home / "copy") for _ in range(3))
    cluster.call(leader, "start_writing", rows)
    sent = statistics.median(_send_seconds(database, cluster.home / "copy") for _ in range(3))
    cluster.call(leader, "stop_writing")
    shutil.rmtree(cluster.home / follower)
    cluster.call(leader, "start_writing", rows)
    cluster.start(follower)
    cluster.call(follower, "compact", True)  # This returns once the member has started.
    start, before = time.monotonic(), [cluster.call(id, "facts") for id in (leader, follower)]
    cluster.catch_up(follower, leader)
    end, (sender, receiver) = time.monotonic(), [cluster.call(id, "facts") for id in (leader, follower)]
    latencies = cluster.call(leader, "stop_writing")
    steps = [sender["times"]["snapshot"], receiver["times"]["received"], receiver["times"]["restored"], end]
    rebuild = end - min(start, steps[0])
    _report("Local copy of the database file, with fsync, without writes", f"{copy:.2f} s")
    _report("Copy over loopback TCP to another process, with fsync, under writes", f"{sent:.2f} s")
    _report("Rebuild of a wiped member under writes", f"{rebuild:.2f} s")
    _report(
        "Its speed relative to the local and the TCP copy", f"{copy / rebuild:.2f} and {sent / rebuild:.2f}"
    )
    _report(
        "Its steps: send and store the snapshot, load and check it, catch up",
        ", ".join(f"{later - earlier:.2f} s" for earlier, later in pairwise(steps)),
    )
    _report(
        "CPU time of the leader and of the member in that time",
        f"{sender['cpu'] - before[0]['cpu']:.2f} s and {receiver['cpu'] - before[1]['cpu']:.2f} s",
    )
    _report("Snapshots taken and restored for it", f"{sender['snapshot']} and {receiver['restore']}")
    _report("Slowest command during the rebuild", _describe(latencies))


def main() -> None:
    parser = argparse.ArgumentParser(description="Measure a cluster whose state is an SQLite database.")
    parser.add_argument("--megabytes", type=int, default=Plan().megabytes, help="the size of the state")
    parser.add_argument("--compactions", type=int, default=Plan().compactions, help="how many to measure")
    parser.add_argument("--home", type=Path, help="the directory for the members' data, on a real disk")
    options = parser.parse_args()
    if options.megabytes < 1 or options.compactions < 1:
        parser.error("--megabytes and --compactions must be positive")
    with tempfile.TemporaryDirectory(dir=options.home, prefix="pyraft-on-disk-") as home:
        cluster = Cluster(Path(home), _free_addresses())
        try:
            run(cluster, Plan(options.megabytes, options.compactions))
        finally:
            cluster.close()


if __name__ == "__main__":
    main()
