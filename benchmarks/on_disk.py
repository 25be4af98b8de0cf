"""Measure a cluster of three ``SqliteFSM`` members: restart, compaction, disk, memory and rebuild.

    python -m benchmarks.on_disk --megabytes 5000

The run needs about seven times the size of the state in free disk space. Linux only.
"""

import argparse
import json
import multiprocessing
import os
import select
import shutil
import socket
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

from pyraft import Config

from .members import Member, free_addresses, running, usage
from .on_disk_server import MB, ROWS_PER_MB

_TIMEOUT = 900.0


class Plan(NamedTuple):
    """The size of a run."""

    megabytes: int = 500
    compactions: int = 5
    entries: int = Config().snapshot_threshold
    """The log entries that each measured compaction deletes."""
    seconds: float = 1.0
    """The minimum duration of each latency measurement."""
    election_timeout: float = 3.0


class Driver:
    """Sends requests to the members, and samples their memory while it waits."""

    def __init__(self, home: Path, members: list[Member]) -> None:
        self.home = home
        self.members = {member.id: member for member in members}
        self.peak_memory = 0.0

    def call(self, id: str, name: str, **arguments: Any) -> Any:
        member = self.members[id]
        member.send(name, **arguments)
        self.wait(lambda: select.select([member], [], [], 0.02)[0], pause=0)
        return member.receive(_TIMEOUT)

    def wait(self, condition: Callable[[], Any], pause: float = 0.02) -> Any:
        """Return the first true result of ``condition``, and sample the members' memory until then."""
        deadline = time.monotonic() + _TIMEOUT
        while time.monotonic() < deadline:
            self.peak_memory = max([self.peak_memory, *usage(self.members.values(), "rss_anon_bytes")])
            if result := condition():
                return result
            time.sleep(pause)
        raise TimeoutError(f"a step of the benchmark took more than {_TIMEOUT:g} s")

    def leader(self) -> str:
        def find() -> str | None:
            leaders = [id for id in self.members if self.call(id, "facts")["leads"]]
            if not leaders:
                self.call("n0", "campaign")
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
        for id in self.members:
            self.call(id, "compact", is_on=is_on)

    def write(self, leader: str, rows: int, seconds: float, *, compact: bool) -> list[float]:
        """Return the latencies of steady writes. With ``compact``, every member compacts its log meanwhile."""
        end, applied = time.monotonic() + seconds, self.call(leader, "facts")["applied"]
        self.call(leader, "start_writing", rows=rows)
        self.set_compaction(compact)
        self.wait(lambda: time.monotonic() > end, pause=0.1)
        if compact:
            self.wait(
                lambda: all(self.call(id, "facts")["first"] >= applied for id in self.members), pause=0.1
            )
        return list(self.call(leader, "stop_writing"))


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


def run(home: Path, addresses: list[str], plan: Plan) -> None:
    """Start and fill a cluster, and print one table row for each measurement."""
    by_id = {f"n{number}": address for number, address in enumerate(addresses)}
    commands = []
    for id in by_id:
        settings = {"path": str(home / id), "id": id, "members": by_id, "timeout": plan.election_timeout}
        commands.append([sys.executable, "-m", "benchmarks.on_disk_server", json.dumps(settings)])
    with running(home, commands) as members:
        _measure(Driver(home, members), plan)


def _measure(driver: Driver, plan: Plan) -> None:
    leader, megabytes, rows = driver.leader(), plan.megabytes, plan.megabytes * ROWS_PER_MB
    follower = next(id for id in driver.members if id != leader)
    print(f"| Measurement | {megabytes:,} MB |\n|---|---|")
    for first, last, label in (0, megabytes // 10, "a tenth"), (megabytes // 10, megabytes, "all"):
        driver.call(leader, "fill", first_mb=first, last_mb=last)
        for id in driver.members:
            driver.catch_up(id, leader)
        _report(f"Peak memory of a member, with {label} of the state", f"{driver.peak_memory / MB:.0f} MB")

    _measure_compaction(driver, leader, rows, plan)

    driver.catch_up(follower, leader)
    driver.members[follower].kill()
    driver.members[follower].start()
    driver.catch_up(follower, leader)
    facts = driver.call(follower, "facts")
    _report("CPU time of a restart after `kill -9`, including Python's startup", f"{facts['cpu']:.2f} s")
    _report("Commands replayed and snapshots restored by it", f"{facts['apply']} and {facts['restore']}")

    _measure_rebuild(driver, leader, follower, rows)
    _report(
        "Peak memory of a member, including the log's cache and the rebuild",
        f"{driver.peak_memory / MB:.0f} MB",
    )
    digests = driver.call(leader, "digests", seconds=_TIMEOUT)
    if len(digests) != 3 or len(set(digests)) != 1:
        raise AssertionError(f"the members' states differ: {digests}")
    state = max(path.stat().st_size for path in driver.home.glob("*/state/*.sqlite"))
    usage = max(_disk_usage(driver.home / id) for id in driver.members)
    _report("Largest data directory at rest, including the log", f"{usage / state:.2f} times the database")


def _measure_compaction(driver: Driver, leader: str, rows: int, plan: Plan) -> None:
    """Alternate periods with and without a compaction, so that both see the same noise of the machine."""
    periods: dict[bool, list[list[float]]] = {False: [], True: []}
    for _ in range(plan.compactions):
        driver.set_compaction(False)
        driver.call(leader, "grow_log", entries=plan.entries, rows=rows)
        for id in driver.members:
            driver.catch_up(id, leader)
        for compact, latencies in periods.items():
            latencies.append(driver.write(leader, rows, plan.seconds, compact=compact))
    for compact, latencies in periods.items():
        slowest = [1e3 * max(period) for period in latencies]
        _report(
            f"Slowest command in a period {'with' if compact else 'without'} a compaction: median, worst",
            f"{statistics.median(slowest):.1f} ms, {max(slowest):.1f} ms",
        )


def _measure_rebuild(driver: Driver, leader: str, follower: str, rows: int) -> None:
    driver.members[follower].kill()
    database = next((driver.home / follower / "state").glob("*.sqlite"))
    copy = statistics.median(_copy_seconds(database, driver.home / "copy") for _ in range(3))
    driver.call(leader, "start_writing", rows=rows)
    sent = statistics.median(_send_seconds(database, driver.home / "copy") for _ in range(3))
    driver.call(leader, "stop_writing")
    shutil.rmtree(driver.home / follower)
    driver.call(leader, "start_writing", rows=rows)
    driver.members[follower].start()
    driver.call(follower, "compact", is_on=True)  # This returns once the member has started.
    start, before = time.monotonic(), [driver.call(id, "facts") for id in (leader, follower)]
    driver.catch_up(follower, leader)
    end, (sender, receiver) = time.monotonic(), [driver.call(id, "facts") for id in (leader, follower)]
    latencies = driver.call(leader, "stop_writing")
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
        run(Path(home).resolve(), free_addresses(3), Plan(options.megabytes, options.compactions))


if __name__ == "__main__":
    main()
