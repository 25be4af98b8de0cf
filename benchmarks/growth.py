"""Measure the costs that grow with the state of a ``SqliteFSM``, at two sizes that are a factor of ten apart.

    python -m benchmarks.growth --rows 1000000

All members run in this process. The run needs about 1.5 kB of free disk space per row. Linux only.
"""

import argparse
import logging
import os
import sqlite3
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

from pyraft import Config, RaftState, command
from pyraft.runtime.limits import Limits
from pyraft.server import Server
from pyraft.store import SqliteFSM

from .members import free_addresses
from .subjects import CHECKOUT

_TIMEOUT = 900.0
_MB = 1_000_000
_FILL_ROWS = 10_000
_VERIFY_INTERVAL = Config().verify_interval
_MIGRATIONS = {
    "changes a price": "UPDATE prices SET cents = cents + 1 WHERE id = 1",
    "adds a column": "ALTER TABLE orders ADD COLUMN note_{version} TEXT",
    "adds an index": "CREATE INDEX by_customer_{version} ON orders (customer)",
}

Figures = Iterator[tuple[str, str]]


class Plan(NamedTuple):
    """The size of a run."""

    rows: int = 1_000_000
    """The larger of the two sizes."""
    rounds: int = 3
    trailing_logs: int = Config().trailing_logs


class Shop(SqliteFSM):
    """Orders of seven columns, each of which references one of 100 prices."""

    schema = """
        CREATE TABLE prices (id INTEGER PRIMARY KEY, cents INTEGER NOT NULL);
        CREATE TABLE orders (
            id INTEGER PRIMARY KEY, price INTEGER NOT NULL REFERENCES prices, customer TEXT, units INTEGER,
            weight REAL, status TEXT, placed_at TEXT
        );
        WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 100)
        INSERT INTO prices SELECT i, 250 FROM n;
    """
    restores = 0

    @command
    def fill(self, first: int, last: int) -> None:
        self.db.execute(
            """
            WITH RECURSIVE n(i) AS (SELECT ? UNION ALL SELECT i + 1 FROM n WHERE i < ?)
            INSERT INTO orders
            SELECT i, 1 + i % 100, printf('customer-%08x@example.com', i * 2654435761 % 4294967296), 1 + i % 9,
                i / 7.0, 'delivered', printf('2026-01-%02d 12:00:00', 1 + i % 28)
            FROM n
            """,
            (first, last),
        )

    @command
    def touch(self, padding: bytes = b"") -> None:
        """Write without changing the size of the database."""
        self.db.execute("UPDATE orders SET units = 1 + units % 9 WHERE id = 1")

    def restore(self, source: BinaryIO) -> None:
        super().restore(source)
        self.restores += 1


def _next_version(previous: type[Shop], version: int, sql: str) -> type[Shop]:
    class Next(previous, version=version, previous=previous, compatible_with=1):  # type: ignore[valid-type,misc,call-arg]
        def migrate(self, old: Shop) -> None:
            self.db.execute(sql.format(version=version))

    return Next


def _wait(condition: Callable[[], Any]) -> Any:
    deadline = time.monotonic() + _TIMEOUT
    while not (result := condition()):
        if time.monotonic() > deadline:
            raise TimeoutError(f"a step of the benchmark took more than {_TIMEOUT:g} s")
        time.sleep(0.01)
    return result


class Cluster:
    """Members that compact their logs at once, and verify and migrate their state only on request."""

    def __init__(self, home: Path, size: int, plan: Plan) -> None:
        self.home = home
        self.servers: dict[str, Server] = {}
        self.shops: dict[str, Shop] = {}
        self.addresses = {f"n{number}": address for number, address in enumerate(free_addresses(size))}
        timeout = 0.05 if size == 1 else 3.0  # A busy disk must not change the leader.
        self._config = Config(
            trailing_logs=plan.trailing_logs,
            snapshot_interval=0.2,
            snapshot_threshold=1,
            heartbeat_timeout=timeout,
            election_timeout=timeout,
            leader_lease_timeout=timeout,
        )

    def start(self, id: str, shop: type[Shop] = Shop) -> None:
        self.shops[id] = shop()
        self.servers[id] = Server(
            self.home / id,
            id=id,
            address=self.addresses[id],
            clients="127.0.0.1:0",
            bootstrap=self.addresses,
            fsm=self.shops[id],
            config=self._config,
            verify_interval=0,
            hold_migrations=True,
        )
        self.servers[id].start()

    def stop(self, id: str) -> None:
        self.servers.pop(id).stop()

    def close(self) -> None:
        for id in list(self.servers):
            self.stop(id)

    def leader(self) -> str:
        return str(
            _wait(lambda: [id for id, s in self.servers.items() if s.raft.state is RaftState.LEADER])[0]
        )

    def client(self) -> Any:
        return self.servers[self.leader()].client(timeout=_TIMEOUT)

    def catch_up(self) -> None:
        index = self.servers[self.leader()].raft.last_index
        _wait(lambda: all(server.raft.applied_index >= index for server in self.servers.values()))

    def fill(self, rows: int) -> None:
        client = self.client()
        for first in range(1, rows + 1, _FILL_ROWS):
            client.call(Shop.fill, first, min(first + _FILL_ROWS - 1, rows)).result()
        self.catch_up()

    def database_bytes(self, id: str) -> int:
        query = "SELECT page_count * page_size FROM pragma_page_count, pragma_page_size"
        return int(self.shops[id].reader().execute(query).fetchall()[0][0])

    def pyraft(self, *arguments: str) -> None:
        options = ["--servers", self.servers[self.leader()].clients, "--timeout", "60"]
        program = [sys.executable, "-m", "pyraft", *arguments, *options]
        done = subprocess.run(program, cwd=CHECKOUT, capture_output=True, text=True, timeout=_TIMEOUT)
        if done.returncode:
            raise RuntimeError(f"pyraft {arguments[0]} failed: {done.stderr}")
        self.catch_up()

    def disk_usage(self) -> Counter[str]:
        """Return the bytes that each member occupies, including its deleted files that are still open."""
        # Unlike rglob, os.walk skips a directory that disappears.
        paths = [Path(folder, name) for folder, _, names in os.walk(self.home) for name in names]
        files = {path: path for path in paths}
        for descriptor in Path("/proc/self/fd").iterdir():
            with suppress(OSError):
                files[descriptor] = descriptor.readlink()
        blocks = {}
        for path, name in files.items():
            with suppress(OSError, ValueError):
                status = path.stat()
                blocks[name.relative_to(self.home).parts[0], status.st_ino] = status.st_blocks
        usage: Counter[str] = Counter()
        for (id, _), count in blocks.items():
            usage[id] += 512 * count
        return usage

    def peak_disk_usage(self, work: Callable[[], object]) -> Counter[str]:
        peak = self.disk_usage()
        with ThreadPoolExecutor(1) as pool:
            future = pool.submit(work)
            while not future.done():
                peak |= self.disk_usage()
                time.sleep(0.005)
            future.result()
        return peak | self.disk_usage()


def _miss_entries(cluster: Cluster, absent: str, entries: int, plan: Plan) -> int:
    """Stop a member, write about ``entries`` entries, and return their number once the leader has compacted its log."""
    raft, client = cluster.servers[cluster.leader()].raft, cluster.client()
    cluster.catch_up()
    before = raft.last_index
    cluster.stop(absent)
    # With smaller commands, the leader could still have the deleted entries in memory, and send them from there.
    padding = bytes(Limits().recent_bytes // plan.trailing_logs)
    for future in [client.call(Shop.touch, padding) for _ in range(entries)]:
        future.result()
    _wait(lambda: raft.status().first_index > before + entries - plan.trailing_logs)
    return raft.last_index - before


def _measure_cluster(cluster: Cluster, rows: int, plan: Plan) -> Figures:
    for id in cluster.addresses:
        cluster.start(id)
    cluster.fill(rows)
    leader = cluster.leader()
    follower = next(id for id in cluster.addresses if id != leader)
    database = cluster.database_bytes(leader)
    yield "Database", f"{database / _MB:.0f} MB"

    def describe(size: int) -> str:
        return f"{size / _MB:.0f} MB ({size / database:.1f})"

    def bring_back() -> None:
        cluster.start(follower)
        cluster.catch_up()

    margin = max(plan.trailing_logs // 100, 20)
    for label, entries in ("Shorter", plan.trailing_logs - margin), ("Longer", plan.trailing_logs + margin):
        missed = _miss_entries(cluster, follower, entries, plan)
        at_rest = cluster.disk_usage()
        peak = cluster.peak_disk_usage(bring_back)
        source = "the whole database" if cluster.shops[follower].restores else "the log"
        yield f"{label} absence", f"{missed:,} entries, from {source}"
    yield "Disk at rest", describe(at_rest[leader])
    yield "Peak disk, sending a snapshot", describe(peak[leader])
    yield "Peak disk, receiving a snapshot", describe(peak[follower])

    backup, plain = str(cluster.home / "shop.backup"), str(cluster.home / "shop.db")
    cluster.shops[leader].reader().execute("VACUUM INTO ?", (plain,))
    peak = cluster.peak_disk_usage(partial(cluster.pyraft, "backup", backup))
    yield "Peak disk, making a backup", describe(max(peak[id] for id in cluster.addresses))
    for label, file in ("restoring a backup", backup), ("importing a database", plain):
        peak = cluster.peak_disk_usage(partial(cluster.pyraft, "restore", file, "--yes"))
        yield f"Peak disk, {label}: leader", describe(peak[leader])
        yield f"Peak disk, {label}: follower", describe(peak[follower])
    if cluster.leader() != leader:
        raise RuntimeError("the leader changed during the run. Repeat it on a quieter machine")
    hashed = [_hash(cluster, id) for id in cluster.addresses]
    if len({digest for digest, _ in hashed}) != 1:
        raise AssertionError("the members' states differ")
    seconds = statistics.median(seconds for _, seconds in hashed)
    yield "Verification: CPU time of a member", f"{seconds:.2f} s"
    yield f"Verification: share of a core, every {_VERIFY_INTERVAL:g} s", f"{seconds / _VERIFY_INTERVAL:.2%}"


def _hash(cluster: Cluster, id: str) -> tuple[bytes, float]:
    """Return a member's digest and its CPU time. Members that hash together in one process fight over the GIL."""
    compute = cluster.servers[id].raft.read(lambda _: cluster.shops[id].digest(), _TIMEOUT).result()
    start = time.process_time()
    return compute(), time.process_time() - start


def _migrate(cluster: Cluster, version: int) -> tuple[float, float]:
    """Migrate under steady writes, and return the pause of those writes and the CPU time of the process."""
    writer, admin = cluster.client(), cluster.client()
    writer.call(Shop.touch).result()
    latencies: list[float] = []
    is_done = threading.Event()

    def write() -> None:
        while len(latencies) < 2 or not is_done.is_set():
            start = time.perf_counter()
            writer.call(Shop.touch).result()
            latencies.append(time.perf_counter() - start)
            time.sleep(0.001)

    with ThreadPoolExecutor(1) as pool, ExitStack() as stack:
        writing = pool.submit(write)
        stack.callback(writing.result)
        stack.callback(is_done.set)
        start = time.process_time()
        if (reached := admin.migrate(timeout=_TIMEOUT).result()) != version:
            raise AssertionError(f"the state has class version {reached} instead of {version}")
        cpu = time.process_time() - start
    return sum(sorted(latencies)[-2:]), cpu  # A command may run between the trial and the migration.


def _measure_migrations(cluster: Cluster, rows: int, plan: Plan) -> Figures:
    (id,) = cluster.addresses
    cluster.start(id)
    cluster.fill(rows)
    shop, version = Shop, 1
    for label, sql in _MIGRATIONS.items():
        results = []
        for _ in range(plan.rounds):
            version += 1
            shop = _next_version(shop, version, sql)
            cluster.stop(id)
            cluster.start(id, shop)
            results.append(_migrate(cluster, version))
        pause, cpu = (1e3 * statistics.median(each) for each in zip(*results, strict=True))
        yield f"Migration that {label}: pause", f"{pause:,.0f} ms"
        yield f"Migration that {label}: CPU time", f"{cpu:,.0f} ms"


def run(home: Path, plan: Plan) -> None:
    """Measure both sizes, and print a table with one column for each."""
    sizes = plan.rows // 10, plan.rows
    table: dict[str, list[str]] = {}
    for rows in sizes:
        for members, measure in (3, _measure_cluster), (1, _measure_migrations):
            with (
                tempfile.TemporaryDirectory(dir=home, prefix="pyraft-growth-") as directory,
                closing(Cluster(Path(directory).resolve(), members, plan)) as cluster,
            ):
                for name, figure in measure(cluster, rows, plan):
                    table.setdefault(name, []).append(figure)
    print(f"| SQLite {sqlite3.sqlite_version} | {sizes[0]:,} rows | {sizes[1]:,} rows |\n|---|---|---|")
    for name, figures in table.items():
        print(f"| {name} | {' | '.join(figures)} |")


def main() -> None:
    parser = argparse.ArgumentParser(description="Measure the costs that grow with an SQLite database.")
    parser.add_argument("--rows", type=int, default=Plan().rows, help="the larger of the two sizes")
    parser.add_argument("--rounds", type=int, default=Plan().rounds, help="how often to take each time")
    parser.add_argument("--home", type=Path, default=tempfile.gettempdir(), help="a directory on a real disk")
    options = parser.parse_args()
    if options.rows < 10 or options.rounds < 1:
        parser.error("--rows must be at least 10, and --rounds at least 1")
    logging.getLogger("pyraft").setLevel(logging.ERROR)  # The absent member causes warnings.
    run(options.home, Plan(options.rows, options.rounds))


if __name__ == "__main__":
    main()
