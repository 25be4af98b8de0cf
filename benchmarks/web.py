"""Measure a FastAPI service whose handlers await ``Raft.apply``, optionally beside another commit."""

import argparse
import json
import select
import socket
import sys
import time
from collections import defaultdict, deque
from contextlib import ExitStack
from math import inf
from pathlib import Path
from random import Random
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple
from urllib.request import urlopen

from . import peers
from .compare import unpack
from .members import REQUEST_TIMEOUT, free_addresses, running
from .statistics import paired_ratio
from .subjects import CHECKOUT
from .tables import markdown

HOME = Path(__file__).parent / "results"
TOKEN = "0123456789abcdef" * 3


class Case(NamedTuple):
    title: str
    routes: list[str]
    """The route of each connection. Only the first route is measured."""
    is_latency: bool = False
    rate: int = 0
    """The random arrivals per second, or 0 if each connection repeats its request at once."""
    sync_delay_ms: int = 0


CASES = {
    "empty": Case("Requests per second that do nothing, 64 connections", ["empty"] * 64),
    "write": Case("Writes per second, 64 connections", ["write"] * 64),
    "local": Case("The same without `forward=True`", ["local"] * 64),
    "lone": Case("Median latency of a lone write", ["write"], True),
    "saturated": Case(
        "The same while 63 other connections saturate the loop", ["write", *["empty"] * 63], True
    ),
    "arrivals": Case(
        "Median latency, 500 random writes per second, 2 ms syncs", ["write"] * 64, True, 500, 2
    ),
}


def send_requests(address: str, case: Case, seconds: float, rng: Random) -> list[float]:
    """Run ``case`` until every request has its response, and return the latencies of the measured route.

    This uses plain sockets, because an HTTP client would take more CPU time than the service.
    """
    host, port = address.split(":")
    with ExitStack() as stack:
        routes = {stack.enter_context(socket.create_connection((host, int(port)))): r for r in case.routes}
        idle, latencies = deque(routes), []
        waiting: dict[socket.socket, tuple[float, bytearray]] = {}
        due = time.monotonic()
        end = due + seconds
        while waiting or due < end:
            while idle and due < end and due <= (now := time.monotonic()):
                connection = idle.popleft()
                waiting[connection] = due if case.rate else now, bytearray()
                headers = f"Host: web\r\nAuthorization: Bearer {TOKEN}\r\n"
                connection.sendall(f"GET /run/{routes[connection]} HTTP/1.1\r\n{headers}\r\n".encode())
                due = due + rng.expovariate(case.rate) if case.rate else now
            pause = max(due - time.monotonic(), 0) if idle and due < end else inf
            ready = select.select(waiting, [], [], min(pause, REQUEST_TIMEOUT))[0]
            if not ready and pause == inf:
                raise RuntimeError(f"{address} did not respond within {REQUEST_TIMEOUT:g} s")
            for connection in ready:
                began_at, response = waiting[connection]
                response += (piece := connection.recv(4096))
                if not piece or not response.startswith(b"HTTP/1.1 200"):
                    raise RuntimeError(f"a request to {address} failed: {bytes(response)!r}")
                if response.endswith(b"}"):
                    del waiting[connection]
                    idle.append(connection)
                    if routes[connection] == case.routes[0]:
                        latencies.append(time.monotonic() - began_at)
        return latencies


class Service:
    """Three member processes, which run until ``stack`` is closed."""

    def __init__(
        self, stack: ExitStack, home: Path, library: Path, sync_delay_ms: int, base: str = ""
    ) -> None:
        """With ``base``, the state machine has the tutorial's responses, and the base class of that name."""
        folder, addresses = Path(stack.enter_context(TemporaryDirectory(dir=home))), free_addresses(6)
        members, self._addresses = {f"n{n}": addresses[n] for n in range(3)}, addresses[3:]
        command = ["env", f"PYTHONPATH={library}"]
        if sync_delay_ms:
            peers.provide("slow-sync")
            command += [f"LD_PRELOAD={peers.slow_sync_library()}", f"SYNC_DELAY_MS={sync_delay_ms}"]
        command += [sys.executable, "-P", str(Path(__file__).with_name("web_server.py"))]
        settings = [[str(folder / id), id, self._addresses[n], members, base] for n, id in enumerate(members)]
        self._members = stack.enter_context(running(folder, [[*command, json.dumps(s)] for s in settings]))
        self._acknowledged = 0
        self.roles()

    def roles(self) -> dict[str, str]:
        """Check that every member has applied exactly the acknowledged writes, and return an address by role."""
        statuses = {address: self._status(address) for address in self._addresses}
        if {status["count"] for status in statuses.values()} != {self._acknowledged}:
            raise RuntimeError(
                f"{self._acknowledged} writes were acknowledged, but the members report {statuses}"
            )
        return {"leader" if status["leads"] else "follower": at for at, status in statuses.items()}

    def measure(self, case: Case, role: str, seconds: float, rng: Random) -> float:
        """Return the median latency in milliseconds, or the requests per second."""
        address, began_at = self.roles()[role], time.monotonic()
        latencies = send_requests(address, case, seconds, rng)
        if case.routes[0] != "empty":
            self._acknowledged += len(latencies)
        return 1000 * median(latencies) if case.is_latency else len(latencies) / (time.monotonic() - began_at)

    def _status(self, address: str) -> Any:
        deadline = time.monotonic() + REQUEST_TIMEOUT
        while all(member.is_running for member in self._members) and time.monotonic() < deadline:
            try:
                with urlopen(f"http://{address}/status", timeout=REQUEST_TIMEOUT) as response:
                    return json.load(response)
            except OSError:
                time.sleep(0.1)
        raise RuntimeError(
            "\n".join([f"{address} is not ready", *(each.log_tail() for each in self._members)])
        )


def run(
    home: Path,
    libraries: list[Path],
    names: list[str],
    rounds: int,
    seconds: float,
    is_versioned: bool = False,
) -> str:
    """Return a table with the figures of the last library, and their ratios to those of the first.

    With ``is_versioned``, the last runs a ``VersionedFSM``, and the first a plain ``FSM`` with the same results.
    """
    sides = [(each, "") for each in libraries]
    if is_versioned:
        sides = [(libraries[0], "FSM"), (libraries[-1], "VersionedFSM")]
    rows = [(name, role) for name in names for role in ("leader", "follower")]
    rows = [row for row in rows if row != ("local", "follower")]
    figures: dict[tuple[str, str, tuple[Path, str]], list[float]] = defaultdict(list)
    with ExitStack() as stack:
        delays = {CASES[name].sync_delay_ms for name in names}
        services = {
            (each, delay): Service(stack, home, each[0], delay, each[1]) for each in sides for delay in delays
        }
        for number in range(rounds):
            for name, role in rows:
                for side in sides[:: -1 if number % 2 else 1]:
                    service = services[side, CASES[name].sync_delay_ms]
                    figures[name, role, side].append(
                        service.measure(CASES[name], role, seconds, Random(number))
                    )
        for service in services.values():
            service.roles()
    lines = [["", "At", "This checkout", "Base", "Ratio (95 % interval)"]]
    for name, role in rows:
        base, this = figures[name, role, sides[0]], figures[name, role, sides[-1]]
        ratio = paired_ratio(list(zip(base, this, strict=True)))
        form = "{:.1f} ms" if CASES[name].is_latency else "{:,.0f}"
        values = [form.format(median(side)) for side in (this, base)]
        lines.append(
            [CASES[name].title, role, *values, f"{ratio.estimate:.2f} ({ratio.low:.2f}–{ratio.high:.2f})"]
        )
    return markdown(lines if len(sides) > 1 else [line[:3] for line in lines])


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.web", description=__doc__)
    parser.add_argument("--base", help="a commit to compare with")
    parser.add_argument("--versioned", action="store_true", help="compare a VersionedFSM with a plain FSM")
    parser.add_argument("--works", nargs="+", choices=CASES, default=list(CASES), help="the cases to run")
    parser.add_argument("--rounds", type=int, default=20)
    parser.add_argument("--seconds", type=float, default=0.6, help="duration of each workload")
    parser.add_argument("--home", type=Path, default=HOME, help="directory for server data")
    options = parser.parse_args()
    if options.rounds < 1 or options.seconds <= 0:
        parser.error("--rounds and --seconds must be positive")
    home = options.home.resolve()
    home.mkdir(parents=True, exist_ok=True)
    try:
        base = [unpack(options.base, home)] if options.base else []
    except ValueError as error:
        parser.error(str(error))
    print(run(home, [*base, CHECKOUT], options.works, options.rounds, options.seconds, options.versioned))


if __name__ == "__main__":
    main()
