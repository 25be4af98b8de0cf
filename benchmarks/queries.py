"""Compare the members' CPU time for a read of a plain FSM, by ``@query`` and by command, in alternating rounds."""

import argparse
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from statistics import median
from tempfile import TemporaryDirectory
from typing import BinaryIO

from pyraft import Client, Log, RaftFuture, VersionedFSM, embed, query

from .members import free_addresses


class Seats(VersionedFSM):
    """A state machine whose command returns the same record as its query."""

    def apply(self, log: Log) -> dict[str, str]:
        return {"seat": log.data.decode(), "state": "free"}

    @query
    def lookup(self, seat: str) -> dict[str, str]:
        return {"seat": seat, "state": "free"}

    @query
    def cpu_seconds(self) -> float:
        return time.process_time()

    def snapshot(self) -> bytes:
        return b""

    def restore(self, source: BinaryIO) -> None:
        pass


def measure(clients: list[Client], reads: int, read: Callable[[Client], RaftFuture[dict[str, str]]]) -> float:
    """Send one read at a time to each member in turn, and return all members' CPU seconds for each read."""

    def used() -> float:
        return sum(client.call(Seats.cpu_seconds).result() for client in clients)

    before = used()
    for number in range(reads):
        read(clients[number % len(clients)]).result()
    return (used() - before) / reads


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--reads", type=int, default=300, help="reads of each kind in a round")
    options = parser.parse_args()
    members = dict(zip(("n1", "n2", "n3"), free_addresses(3), strict=True))
    start = partial(embed, members=members, fsm="benchmarks.queries:Seats", linger=0, timeout=60)
    # The members may still be stopping when the directory is deleted.
    with TemporaryDirectory(ignore_cleanup_errors=True) as root, ExitStack() as stack:
        clients = [stack.enter_context(start(f"{root}/{id}", id=id)) for id in members]
        cost = partial(measure, clients, options.reads)
        _warm_up, *rounds = (
            (cost(lambda client: client.call(Seats.lookup, "a1")), cost(lambda client: client.apply(b"a1")))
            for _ in range(1 + options.rounds)
        )
    for name, costs in zip(("query", "command"), zip(*rounds, strict=True), strict=True):
        print(f"{name}: {median(costs) * 1000:.2f} ms")
    ratios = [by_query / by_command for by_query, by_command in rounds]
    print(f"ratio: {median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})")


if __name__ == "__main__":
    main()
