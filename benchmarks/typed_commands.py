"""Measure the CPU time that a lone member spends on one call of a ``@command``.

Run: python -m benchmarks.typed_commands [COMMANDS]

Each figure is the lowest of three runs, and includes the log and the future. A plain ``FSM`` shows their share.
"""

import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from decimal import Decimal
from functools import partial
from time import process_time
from timeit import repeat
from typing import BinaryIO

from pyraft import FSM, Config, Log, Raft, Replicated, command, command_context
from pyraft.store import SqliteFSM, encode_call
from pyraft.transport import InmemNetwork, InmemTransport

from .domain_types import Order

_WINDOW = 256
_TIMEOUT = 60


class Idle(FSM):
    """A state machine that does nothing."""

    def apply(self, log: Log) -> None:
        pass

    def snapshot(self) -> bytes:
        return b""

    def restore(self, source: BinaryIO) -> None:
        pass


class Shop(Replicated, types=[Order]):
    """The latest order."""

    def __init__(self) -> None:
        self.latest: Order | None = None

    @command
    def place(self, total: Decimal) -> Order:
        context = command_context()
        self.latest = Order(context.uuid4(), total, context.now)
        return self.latest


class Bank(SqliteFSM):
    """The balance of one account."""

    schema = "CREATE TABLE accounts (name TEXT PRIMARY KEY, balance); INSERT INTO accounts VALUES ('ada', 0)"

    @command
    def deposit(self, name: str, amount: int) -> int:
        self.db.execute("UPDATE accounts SET balance = balance + ? WHERE name = ?", (amount, name))
        return int(self.db.execute("SELECT balance FROM accounts WHERE name = ?", (name,)).fetchone()[0])


CASES: dict[str, tuple[type[FSM], bytes]] = {
    "plain FSM": (Idle, b"x" * 64),
    "Replicated, returns a dataclass": (Shop, encode_call(Shop.place, Decimal("2.50"))),
    "SqliteFSM, two statements": (Bank, encode_call(Bank.deposit, "ada", 1)),
}


@contextmanager
def lone_member(fsm: FSM) -> Iterator[Raft]:
    """Run a cluster of one member that takes no snapshots."""
    transport, config = InmemTransport(InmemNetwork(), "n1"), Config(snapshot_threshold=10**9)
    with (
        tempfile.TemporaryDirectory() as folder,
        Raft.open(
            folder, id="n1", fsm=fsm, bootstrap={"n1": "n1"}, transport=transport, config=config
        ) as raft,
    ):
        raft.wait_for_leader(_TIMEOUT)
        yield raft


def submit(raft: Raft, data: bytes, count: int) -> None:
    """Apply ``data`` ``count`` times, in bursts."""
    for start in range(0, count, _WINDOW):
        for future in [raft.apply(data) for _ in range(min(_WINDOW, count - start))]:
            future.result(_TIMEOUT)


def main(count: int) -> None:
    """Print the cost of a command in each case."""
    for label, (cls, data) in CASES.items():
        with lone_member(cls()) as raft:
            run = partial(submit, raft, data, count)
            seconds = min(repeat(run, "import gc; gc.enable()", process_time, repeat=3, number=1))
        print(f"{label:35}{seconds / count * 1e6:8.1f} µs per command", flush=True)


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else 5000)
