"""Measure what a client sees while three servers work on a large key-value store. Linux only.

Each state is built once and given to three `pyraft serve` processes with default settings as a snapshot. During
each event, one client per member writes and reads a key every 10 ms. The stall is their slowest call. The memory is
the most anonymous memory that any member has used during the event, and the CPU time is that of all members.

The state `records` is an application's own state machine, and has a table of its own.
"""

import argparse
import json
import random
import re
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import NamedTuple

from pyraft import Client, Config, Configuration, Log, RaftError, Sessions, Store, bootstrap_cluster
from pyraft.configuration import Server
from pyraft.logstore import LMDBStore
from pyraft.snapshots import FileSnapshotStore
from pyraft.store import commands, extensions
from pyraft.store.versions import MAX_VERSION, raise_version
from pyraft.transport import InmemNetwork, InmemTransport

from . import records
from .members import Member, free_addresses, running, usage
from .stores import HOME, pyraft_commands

_TIMEOUT = 300
_HISTORY_BYTES = 64 << 20
_COMMON = "snapshot", "verification", "rebuild"


class State(NamedTuple):
    """The number of keys or items, the size of each value, the events to measure and the TTL of the keys."""

    items: int
    value_bytes: int
    events: tuple[str, ...] = _COMMON
    ttl: float = 0


STATES = {
    "keys": State(1_000_000, 100, ("writes", *_COMMON, "watch", "delete_prefix")),
    "queue": State(1_000_000, 100),
    "ttl": State(100_000, 100, ttl=86_400),
    "expiring": State(100_000, 100, ("expiry",), ttl=5),
    "full-small": State(4_500_000, 100, ("writes", *_COMMON)),
    "full-large": State(1_070, 1_000_000, ("writes", *_COMMON)),
}


def writes(state: State, order: Callable[[Iterator[int]], list[int]]) -> Iterator[dict[str, bytes]]:
    """Yield the keys of a state, which have random names, in batches. Each key with a TTL has its own."""
    rng = random.Random(1)
    value = rng.randbytes(state.value_bytes)
    numbers = order(rng.getrandbits(128) for _ in range(state.items))
    step = 1 if state.ttl else 100_000 // len(value) or 1
    for start in range(0, state.items, step):
        yield {f"user/{number:032x}": value for number in numbers[start : start + step]}


def build(name: str, state: State) -> Sessions:
    """Return a state machine that holds the state."""
    fsm = Sessions(Store(recent_bytes=0))
    fsm.apply(Log(1, 1, extensions=raise_version(MAX_VERSION)))
    if name == "queue":
        entries = [commands.enqueue("jobs", bytes(state.value_bytes))] * state.items
    else:  # Sorted keys give the same snapshot, but sooner.
        entries = [commands.write(puts, bound=bool(state.ttl)) for puts in writes(state, sorted)]
    target, extension = (fsm, extensions.do(ttl=state.ttl)) if state.ttl else (fsm.fsm, b"")
    for index, data in enumerate(entries, 2):
        target.apply(Log(index, 1, data=data, extensions=extension))
    return fsm


def seed(folder: Path, addresses: list[str], fsm: Sessions) -> int:
    """Give each member a snapshot of ``fsm``, and return its accounted size."""
    members = Configuration(tuple(Server(f"n{n}", address) for n, address in enumerate(addresses)))
    transport = InmemTransport(InmemNetwork(), "seed")
    for member in members.servers:
        snapshots = FileSnapshotStore(folder / member.id)
        with closing(LMDBStore(folder / member.id)) as logs:
            bootstrap_cluster(Config(local_id=member.id), logs, logs, snapshots, transport, members)
    sink = snapshots.create(1, fsm.store.index, 1, members, 1, transport)
    fsm.snapshot().persist(sink)
    sink.close()
    for id in "n0", "n1":
        shutil.copytree(snapshots.directory, folder / id / "snapshots", dirs_exist_ok=True)
    return fsm.store.sizes().bytes


@dataclass
class Events:
    """The methods that are named in ``State.events`` cause an event and wait for its end."""

    state: State
    folder: Path
    members: list[Member]
    clients: list[str]

    def request(
        self, number: int, method: str, path: str, is_done: Callable[[bytes], object] = bool
    ) -> bytes:
        """Repeat a request until it succeeds with a body that ``is_done`` accepts. An election can make it fail."""
        deadline, body = time.monotonic() + _TIMEOUT, b""
        while time.monotonic() < deadline and self.members[number].is_running:
            connection = HTTPConnection(self.clients[number], timeout=_TIMEOUT)
            with suppress(OSError, HTTPException), closing(connection):
                connection.request(method, path)
                response = connection.getresponse()
                body = response.read()
                if response.status == 200 and is_done(body):
                    return body
            time.sleep(0.1)
        log = self.members[number].log_tail()
        raise SystemExit(f"{method} {path} failed at n{number}: {body!r:.500}\n{log}")

    def await_reads(self, number: int, is_done: Callable[[bytes], bool] = bool) -> None:
        """Wait until a member serves a linearizable listing that ``is_done`` accepts."""
        self.request(number, "GET", "/v1/keys?prefix=user/&limit=1", is_done)

    def leader(self) -> int:
        status = self.request(0, "GET", "/v1/status", lambda body: json.loads(body)["leader"])
        return int(json.loads(status)["leader"][1:])

    def term(self) -> int:
        return int(float(re.findall(rb"\npyraft_term\S* (\S+)", self.request(0, "GET", "/metrics"))[0]))

    def writes(self, leader: int) -> None:
        """Overwrite keys in random order until the change history is full, as in a cluster that has run for long."""
        items = min(self.state.items, _HISTORY_BYTES // (self.state.value_bytes + 100))
        with Client(self.clients, timeout=_TIMEOUT, ttl=_TIMEOUT) as client:
            for puts in writes(self.state._replace(items=items), list):
                client.write(puts).result()

    def snapshot(self, leader: int) -> None:
        with ThreadPoolExecutor(3) as pool:
            list(pool.map(lambda n: self.request(n, "POST", f"/v1/snapshot?timeout={_TIMEOUT}"), range(3)))

    def verification(self, leader: int) -> None:
        path = f"/v1/verify?timeout={_TIMEOUT}"
        self.request(leader, "POST", path, lambda body: json.loads(body)["outcome"] == "equal")

    def rebuild(self, leader: int) -> None:
        """Start the follower that ``measure`` has wiped."""
        self.members[(leader + 1) % 3].start()
        self.await_reads((leader + 1) % 3)

    def watch(self, leader: int) -> None:
        """Receive all keys in another process, so that decoding them does not stall this one's clients."""
        script = f"import pyraft; next(pyraft.Client({self.clients[leader]!r}, follow=False).watch('user/'))"
        subprocess.run([sys.executable, "-c", script], check=True, timeout=_TIMEOUT)

    def delete_prefix(self, leader: int) -> None:
        with Client(self.clients, timeout=_TIMEOUT, ttl=_TIMEOUT) as client:
            client.delete_prefix("user/").result()

    def expiry(self, leader: int) -> None:
        """Wait for the keys to expire. They came from one snapshot, so all are due at the same time."""
        self.await_reads(leader, lambda listing: b"user/" not in listing)


def measure(events: Events, event: str) -> list[str]:
    """Cause an event while clients use the cluster, and return the figures."""
    term, done = events.term(), threading.Event()
    leader, stalls, memory, failures = events.leader(), [], [], []
    if event == "rebuild":
        events.members[(leader + 1) % 3].kill()
        shutil.rmtree(events.folder / f"n{(leader + 1) % 3}")

    def probe(client: Client) -> None:
        while True:
            for call in lambda: client.put("probe", b""), lambda: client.get("probe"):
                started = time.monotonic()
                try:
                    call().result()
                except RaftError as error:
                    failures.append(error)
                stalls.append(time.monotonic() - started)
            memory.extend(usage(events.members, "rss_anon_bytes"))
            if done.wait(0.01):
                return

    with ExitStack() as stack, ThreadPoolExecutor(3) as pool:
        clients = [
            stack.enter_context(Client(events.clients[n], follow=False, timeout=_TIMEOUT))
            for n in range(3)
            if events.members[n].is_running
        ]
        holds = [client.lock(f"{event}/{n}").acquire().result() for n, client in enumerate(clients)]
        probes = [pool.submit(probe, client) for client in clients]
        started, cpu = time.monotonic(), sum(usage(events.members, "cpu_seconds"))
        try:
            getattr(events, event)(leader)
        finally:
            done.set()
        seconds, cpu = time.monotonic() - started, sum(usage(events.members, "cpu_seconds")) - cpu
        for one in probes:
            one.result()
        lost = sum(hold.is_lost for hold in holds)
    counts = events.term() - term, lost, len(failures)
    times = f"{seconds:.1f} s", f"{cpu:.1f} s", f"{1000 * max(stalls):.0f} ms"
    return [*times, *map(str, counts), f"{max(memory) / 2**20:.0f} MiB"]


def run(folder: Path, addresses: list[str], name: str, scale: float) -> None:
    """Print one row for each event of a state. Three addresses are for members, and three for clients."""
    state = STATES[name]._replace(items=max(int(STATES[name].items * scale), 1))
    accounted = seed(folder, addresses[:3], build(name, state))
    with running(folder, pyraft_commands(folder, addresses[:3], addresses[3:])) as members:
        events = Events(state, folder, members, addresses[3:])
        for number in range(3):
            events.await_reads(number)
        for event in state.events:
            cells = [f"{name}, {accounted >> 20} MiB", event, *measure(events, event)]
            print(f"| {' | '.join(cells)} |", flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.state_machines", description=__doc__)
    parser.add_argument(
        "--states",
        nargs="+",
        choices=[*STATES, "records"],
        default=["records", "keys", "queue", "ttl", "expiring"],
    )
    parser.add_argument("--scale", type=float, default=1.0, help="factor for the number of keys or items")
    parser.add_argument("--home", type=Path, default=HOME, help="directory for server data")
    arguments = parser.parse_args()
    if not 0 < arguments.scale <= 1:
        parser.error(f"--scale must be above 0 and at most 1, got {arguments.scale}")
    arguments.home.mkdir(parents=True, exist_ok=True)
    if "records" in arguments.states:
        with tempfile.TemporaryDirectory(dir=arguments.home) as folder:
            records.run(Path(folder).resolve(), free_addresses(3), arguments.scale)
        print()
    if not (names := [name for name in arguments.states if name in STATES]):
        return 0
    print(
        "| State | Event | Duration | CPU time | Worst stall | Elections | Lost sessions | Failed calls | Memory |"
    )
    print("|---" * 9 + "|", flush=True)
    for name in names:
        with tempfile.TemporaryDirectory(dir=arguments.home) as folder:
            run(Path(folder).resolve(), free_addresses(6), name, arguments.scale)
    return 0


if __name__ == "__main__":
    sys.exit(main())
