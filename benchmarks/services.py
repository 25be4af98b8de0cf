"""Measure the parts of a service, each at a small size and at a hundred times that size. Linux only."""

import argparse
import json
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import starmap
from pathlib import Path
from random import Random
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any, BinaryIO

from pyraft import Log, Records, RetryCache, VersionedFSM, dispatch

from .members import free_addresses, running
from .tables import markdown
from .web import HOME, Case, send_requests

ROUNDS = 9
TTL = 10.0


class Seats(VersionedFSM, version=1):
    def __init__(self) -> None:
        self.seats: dict[str, Any] = {}
        self.retries = RetryCache()

    @dispatch.since(1)
    def hold(self, log: Log, seat: str, owner: Any, seconds: int) -> tuple[int, dict[str, Any]]:
        return 200, {"state": "held", "owner": owner, "until": log.appended_at / 1e9 + seconds}

    def apply(self, log: Log) -> Any:
        return dispatch.apply(self, log, self.retries)

    def apply_by_hand(self, log: Log) -> Any:
        key, _, name, arguments = json.loads(log.data)
        return self.retries.once(key, [name, arguments], lambda: getattr(self, name)(log, *arguments))

    def snapshot(self) -> Records:
        return Records(self)

    def restore(self, source: BinaryIO) -> None:
        Records.restore(self, source)


@dataclass(frozen=True)
class Seat:
    state: str
    owner: str
    until: float


class TypedSeats(dispatch.Service, version=1, types=[Seat]):
    def __init__(self) -> None:
        self.seats: dict[str, Any] = {}

    @dispatch.since(1)
    def hold(self, log: Log, seat: str, owner: Any, seconds: int) -> Seat:
        return Seat("held", owner, log.appended_at / 1e9 + seconds)


class _Discarding:
    def write(self, data: bytes) -> int:
        return len(data)


def _timed[T](run: Callable[[], T]) -> tuple[float, T]:
    started, result = time.thread_time(), run()
    return time.thread_time() - started, result


def _medians(measure: Callable[[], list[float]]) -> list[float]:
    return [median(column) for column in zip(*(measure() for _ in range(ROUNDS)), strict=True)]


def commands(folder: Path, scale: float) -> list[list[str]]:
    """The CPU time of a command with a key, beside a JSON list and ``RetryCache.once`` that are written by hand."""

    def measure(owner: object, count: int) -> list[float]:
        calls = [(f"shop {n}", f"seat {n}", owner, 60) for n in range(count)]
        encoded, entries = _timed(lambda: [dispatch.encode(key, Seats.hold, *rest) for key, *rest in calls])
        by_hand, lists = _timed(
            lambda: [
                json.dumps([key, time.time(), "hold", rest], allow_nan=False).encode() for key, *rest in calls
            ]
        )
        times = [encoded, by_hand]
        for apply, data in (Seats().apply, entries), (Seats().apply_by_hand, lists):
            times.append(_timed(partial(list, map(apply, [Log(data=each) for each in data])))[0])
        return [1e6 * each / count for each in times]

    rows = [["Arguments", "`dispatch.encode`", "By hand", "`dispatch.apply`", "By hand"]]
    large = [{"name": f"guest {n}", "age": n, "paid": n / 7} for n in range(100)]
    for label, owner, count in ("3 values", "ann", 3000), ("300 values", large, 100):
        rows.append(
            [label, *(f"{each:.1f} µs" for each in _medians(partial(measure, owner, int(count * scale) + 1)))]
        )
    return rows


def service(folder: Path, scale: float) -> list[list[str]]:
    """The CPU time of a command of a ``Service``, which has a key and returns its argument in a record."""

    def measure(owner: object, count: int) -> list[float]:
        calls = [(f"shop {n}", TypedSeats.hold, f"seat {n}", owner, 60) for n in range(count)]
        encoded, entries = _timed(lambda: [*starmap(dispatch.encode, calls)])
        applied = _timed(partial(list, map(TypedSeats().apply, [Log(data=each) for each in entries])))[0]
        return [1e6 * each / count for each in (encoded, applied)]

    rows, guests = [["Argument", "`dispatch.encode`", "`Service.apply`"]], range(100)
    cases = [
        ("1 string", "ann", 3000),
        ("1 record", Seat("held", "ann", 1.5), 3000),
        ("100 records", tuple(Seat("held", f"guest {n}", n / 7) for n in guests), 100),
    ]
    for label, owner, count in cases:
        times = _medians(partial(measure, owner, int(count * scale) + 1))
        rows.append([label, *(f"{each:.1f} µs" for each in times)])
    return rows


def snapshots(folder: Path, scale: float) -> list[list[str]]:
    """The CPU time of ``Records``. Each round has new records, whose hashes are not cached yet."""

    def measure(kind: type, count: int, cache: RetryCache) -> list[float]:
        (fsm := TypedSeats() if kind is Seat else Seats()).retries = cache
        fsm.seats = {f"seat {n}": kind(state="held", owner=f"owner {n}", until=n / 3) for n in range(count)}
        first, again = _timed(fsm.snapshot)[0], _timed(fsm.snapshot)
        return [
            1000 * each for each in (first, again[0], _timed(partial(again[1].persist, _Discarding()))[0])
        ]

    full, count = RetryCache(), int(200_000 * scale)
    for number in range(int(4000 * scale)):
        full.once(str(number), None, partial(bytes, 10_000))
    rows = [["Records", "Commands wait, all records new", "Commands wait, none new", "Afterward"]]
    cases = [
        (kind, size, RetryCache()) for kind in (Seat, frozendict, dict) for size in (count // 100, count)
    ]
    for kind, size, cache in *cases, (frozendict, count, full):
        label = f"{size:,} {kind.__name__}s" + (", and a full `RetryCache`" if cache else "")
        rows.append([label, *(f"{each:.1f} ms" for each in _medians(partial(measure, kind, size, cache)))])
    return rows


def frontend(folder: Path, scale: float) -> list[list[str]]:
    """The rate of one FastAPI route without any work, with 64 connections that send a token."""
    rows, case = [["Tokens in the file", "`Frontend`", "Bare uvicorn", "Ratio"]], Case("", ["empty"] * 64)
    for tokens in 10, 1000:
        member, *ports = free_addresses(3)
        with running(folder, [_command(folder / f"frontend{tokens}", "n0", member)]) as (process,):
            process.call("serve", addresses=ports, tokens=tokens)

            def measure(ports: list[str] = ports, seconds: float = 0.5 * scale) -> list[float]:
                rates = [len(send_requests(port, case, seconds, Random(1))) / seconds for port in ports]
                return [*rates, rates[0] / rates[1]]

            own, bare, ratio = _medians(measure)
        rows.append([f"{tokens:,}", f"{own:,.0f} per second", f"{bare:,.0f} per second", f"{ratio:.2f}"])
    return rows


def leases(folder: Path, scale: float) -> list[list[str]]:
    """The CPU time of three members. Each holder renews three times per TTL, and a third of them at each member."""
    rows = [["Holders", "Share of a core on the leader", "On a follower", "Failed renewals", "Expired"]]
    for count in (int(each * scale) for each in (1000, 10_000, 100_000)):
        addresses = free_addresses(3)
        with running(
            folder, [_command(folder / f"leases{count}", f"n{n}", *addresses) for n in range(3)]
        ) as members:
            members[0].call("join", count=count)
            for number, member in enumerate(members):
                member.send("renew", first=number, count=count, ttl=TTL, seconds=1.2 * TTL * scale)
            follower, other, leader = sorted(member.receive(10 * TTL) for member in members)
        failed = follower[2] + other[2] + leader[2]
        rows.append([f"{count:,}", f"{leader[1]:.1%}", f"{follower[1]:.1%}", str(failed), str(leader[3])])
    return rows


def _command(folder: Path, *arguments: str) -> list[str]:
    return [sys.executable, "-m", "benchmarks.service_member", str(folder), *arguments]


PARTS = {part.__name__: part for part in (service, commands, snapshots, frontend, leases)}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.services", description=__doc__)
    parser.add_argument("--works", nargs="+", choices=PARTS, default=list(PARTS), help="the parts to measure")
    parser.add_argument("--scale", type=float, default=1.0, help="factor for the sizes and durations")
    parser.add_argument("--home", type=Path, default=HOME, help="directory for server data")
    options = parser.parse_args()
    if options.scale <= 0:
        parser.error("--scale must be positive")
    options.home.mkdir(parents=True, exist_ok=True)
    for name in options.works:
        with TemporaryDirectory(dir=options.home) as folder:
            print(markdown(PARTS[name](Path(folder).resolve(), options.scale)), end="\n\n", flush=True)


if __name__ == "__main__":
    main()
