"""Measure ``pyraft purge`` on three ``SqliteFSM`` members with a long log, while each of them writes.

    python -m benchmarks.purge --megabytes 1000

The log has a thousand entries for each megabyte. The run needs five times the size in free disk space.
Linux only.
"""

import argparse
import json
import select
import sys
import tempfile
import time
from pathlib import Path

from .members import free_addresses, running
from .on_disk import Driver, _describe, _disk_usage, _report
from .on_disk_server import MB, ROWS_PER_MB

_ENTRIES_PER_MB = 1000
_WRITES_PER_SECOND = 70  # Of each member.
_TIMEOUT = 900.0


def run(home: Path, addresses: list[str], megabytes: int, election_timeout: float = 3.0) -> None:
    """Start, fill and purge a cluster, and print one table row for each measurement."""
    by_id = {f"n{number}": address for number, address in enumerate(addresses)}
    commands = []
    for id in by_id:
        settings = {"path": str(home / id), "id": id, "members": by_id, "timeout": election_timeout}
        commands.append(
            [sys.executable, "-m", "benchmarks.on_disk_server", json.dumps(settings | {"pads": True})]
        )
    with running(home, commands) as members:
        driver = Driver(home, members)
        _fill(driver, megabytes)
        _measure(driver, megabytes)


def _fill(driver: Driver, megabytes: int) -> None:
    leader = driver.leader()
    driver.call(leader, "fill", first_mb=0, last_mb=megabytes)
    for _ in range(megabytes):
        driver.call(leader, "pad_log", entries=_ENTRIES_PER_MB)
    for id in driver.members:
        driver.catch_up(id, leader)


def _measure(driver: Driver, megabytes: int) -> None:
    ids, leader = list(driver.members), driver.leader()
    before = {id: driver.call(id, "facts") for id in ids}
    disk_before = {id: _disk_usage(driver.home / id) for id in ids}
    driver.peak_memory = 0.0
    driver.wait(lambda: True)
    memory_before, more_disk = driver.peak_memory, 0

    def is_over() -> bool:
        nonlocal more_disk
        more_disk = max(more_disk, *(_disk_usage(driver.home / id) - disk_before[id] for id in ids))
        return bool(select.select([driver.members[leader]], [], [], 0)[0])

    for id in ids:
        driver.call(id, "start_writing", rows=megabytes * ROWS_PER_MB, rate=_WRITES_PER_SECOND, forward=True)
    started_at = time.monotonic()
    driver.members[leader].send("purge", seconds=_TIMEOUT)
    driver.wait(is_over, pause=0.05)
    seconds, failed = time.monotonic() - started_at, driver.members[leader].receive(_TIMEOUT)
    latencies = [latency for id in ids for latency in driver.call(id, "stop_writing")]
    after = {id: driver.call(id, "facts") for id in ids}
    if failed or len(set(digests := driver.call(leader, "digests", seconds=_TIMEOUT))) != 1:
        raise AssertionError(f"the purge has failed, or the members differ: {failed or digests}")
    entries = before[leader]["applied"] - before[leader]["first"] + 1
    print(f"| Measurement | {megabytes:,} MB and {entries:,} entries |\n|---|---|")
    _report("Duration", f"{seconds:.1f} s")
    _report("CPU time of a member", f"{max(after[id]['cpu'] - before[id]['cpu'] for id in ids):.1f} s")
    _report("Slowest write", _describe(latencies))
    _report("Elections", str(after[leader]["term"] - before[leader]["term"]))
    _report("Further disk space of a member", f"{more_disk / MB:.0f} MB")
    _report("Further memory of a member", f"{(driver.peak_memory - memory_before) / MB:.0f} MB")


def main() -> None:
    parser = argparse.ArgumentParser(description="Measure a purge of a cluster with an SQLite database.")
    parser.add_argument("--megabytes", type=int, default=1000, help="the size of the state")
    parser.add_argument("--home", type=Path, help="the directory for the members' data, on a real disk")
    options = parser.parse_args()
    if options.megabytes < 1:
        parser.error("--megabytes must be positive")
    with tempfile.TemporaryDirectory(dir=options.home, prefix="pyraft-purge-") as home:
        run(Path(home).resolve(), free_addresses(3), options.megabytes)


if __name__ == "__main__":
    main()
