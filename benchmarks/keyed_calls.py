"""Compare a route that submits a command with a key, as the manual's services do, with one that has no key."""

import argparse
import sys
from pathlib import Path
from random import Random
from statistics import median
from tempfile import TemporaryDirectory

from .members import Member, free_addresses, running, usage
from .tables import markdown
from .web import HOME, Case, send_requests

KINDS = "Service", "Replicated", "SqliteFSM"
ROUTES = "keyed", "direct"


def measure(members: list[Member], address: str, routes: list[str], seconds: float) -> tuple[float, float]:
    """Return the median latency of a request, and the CPU time of all members for it, in milliseconds."""
    cpu = sum(usage(members, "cpu_seconds"))
    latencies = send_requests(address, Case("", routes), seconds, Random(1))
    return 1000 * median(latencies), 1000 * (sum(usage(members, "cpu_seconds")) - cpu) / len(latencies)


def compare(members: list[Member], address: str, connections: int, rounds: int, seconds: float) -> list[str]:
    """Run both routes in alternating order, and return their medians and the medians of their ratios."""
    pairs = []
    for number in range(rounds):
        order = ROUTES[:: -1 if number % 2 else 1]
        figures = {route: measure(members, address, [route] * connections, seconds) for route in order}
        pairs.append([figures[route] for route in ROUTES])
    cells = []
    for column in 0, 1:
        keyed, direct = ([pair[side][column] for pair in pairs] for side in (0, 1))
        ratio = median(one / max(other, 1e-9) for one, other in zip(keyed, direct, strict=True))
        cells.append(f"{median(keyed):.2f} / {median(direct):.2f} ms = {ratio:.2f}")
    return cells


def run(folder: Path, rounds: int, seconds: float) -> str:
    rows = [["Class", "At", "Connections", "Latency, keyed / direct", "CPU time, keyed / direct"]]
    for kind in KINDS:
        addresses = free_addresses(6)
        command = [sys.executable, "-m", "benchmarks.keyed_member", str(folder / kind), kind]
        commands = [[*command, f"n{n}", addresses[3 + n], *addresses[:3]] for n in range(3)]
        with running(folder / kind, commands) as members:
            roles = {member.call("role"): addresses[3 + n] for n, member in enumerate(members)}
            for role, address in sorted(roles.items(), reverse=True):
                for connections in 1, 64:
                    cells = compare(members, address, connections, rounds, seconds)
                    rows.append([f"`{kind}`", role, str(connections), *cells])
    return markdown(rows)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.keyed_calls", description=__doc__)
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--seconds", type=float, default=0.5, help="duration of each workload")
    parser.add_argument("--home", type=Path, default=HOME, help="directory for server data")
    options = parser.parse_args()
    if options.rounds < 1 or options.seconds <= 0:
        parser.error("--rounds and --seconds must be positive")
    options.home.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(dir=options.home) as folder:
        print(run(Path(folder).resolve(), options.rounds, options.seconds))


if __name__ == "__main__":
    main()
