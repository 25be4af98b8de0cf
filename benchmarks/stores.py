"""Compare pyraft's key-value server with etcd on this machine.

Each round starts three server processes of each kind in turn, with default settings. A Go load generator
sends the requests, using HTTP for pyraft and etcd's own client for etcd. The Python client cases compare
pyraft's Client with aetcd, and are skipped if aetcd is not installed.
"""

import argparse
import base64
import importlib.util
import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from pyraft.store import commands

from . import machine, peers
from .members import Member, free_addresses, running, usage
from .statistics import spread
from .subjects import CHECKOUT

HOME = Path(__file__).parent / "results"
BATCH = 64


class Case(NamedTuple):
    """A request type and the number of clients, watches or outstanding requests."""

    title: str
    name: str
    clients: int

    @property
    def uses_python_client(self) -> bool:
        return self.name.startswith("client-")


CASES = (
    Case("PUT, one client", "put", 1),
    Case("PUT, 64 clients", "put", 64),
    Case("GET, one client", "get", 1),
    Case("GET, 64 clients", "get", 64),
    Case(f"{BATCH} keys at once, one client", "batch", 1),
    Case("PUT that 1,000 watches see", "watch", 1000),
    Case("PUT that 1,000 watches see, etcd's on one connection", "watch-shared", 1000),
    Case("PUT, then GET at a follower", "follower-get", 1),
    Case("PUT that a watch at a follower sees", "follower-watch", 1),
    Case("Python client: put", "client-put", 1),
    Case("Python client: get", "client-get", 1),
    Case("Python client: 1,000 puts outstanding", "client-put", 1000),
    Case("Python client: lock and release", "client-lock", 1),
)
Metrics = dict[str, dict[str, float]]


class Target(NamedTuple):
    """The servers that a load generator uses."""

    leader: str
    """The leader's client address."""
    follower: str
    """A follower's client address."""
    members: list[Member]

    def cpu_seconds(self) -> float:
        return sum(usage(self.members, "cpu_seconds"))


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.stores", description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=3.0, help="duration of each workload")
    parser.add_argument("--warm-up", type=float, default=1.0)
    parser.add_argument("--home", type=Path, default=HOME, help="directory for server data")
    names = list(dict.fromkeys(case.name for case in CASES))
    parser.add_argument(
        "--works", default=",".join(names), help=f"comma-separated cases to run, from: {', '.join(names)}"
    )
    arguments = parser.parse_args()
    arguments.home = arguments.home.resolve()
    works = arguments.works.split(",")
    if unknown := [name for name in works if name not in names]:
        parser.error(f"unknown case {unknown[0]!r}; choose from {', '.join(names)}")
    cases, skipped = split_runnable([case for case in CASES if case.name in works])
    for case in skipped:
        print(f"skipped {case.title!r}: aetcd is not installed; run pip install -e '.[bench]'")
    if not cases:
        return 1
    try:
        peers.provide("etcd")
    except peers.MissingPeerError as error:
        raise SystemExit(str(error)) from error
    arguments.home.mkdir(parents=True, exist_ok=True)
    print(heading(arguments.home), flush=True)
    found: dict[str, list[Metrics]] = {"pyraft": [], "etcd": []}
    for round in range(arguments.rounds):
        for kind in sorted(found, reverse=bool(round % 2)):
            with run_cluster(kind, arguments.home) as cluster:
                found[kind].append(measure(kind, cluster, cases, arguments.seconds, arguments.warm_up))
            print(f"round {round + 1} of {arguments.rounds}: {kind} done", flush=True)
    print("\n" + table(found))
    return 0


def split_runnable(cases: Sequence[Case]) -> tuple[list[Case], list[Case]]:
    """Return the cases that can run, and those that cannot because aetcd is not installed."""
    has_aetcd = importlib.util.find_spec("aetcd") is not None
    skipped = [case for case in cases if case.uses_python_client and not has_aetcd]
    return [case for case in cases if case not in skipped], skipped


def heading(home: Path) -> str:
    facts = machine.facts(home, {"etcd"})
    return (
        f"{facts['cores']} cores, {facts['cpu']}, load average {facts['load_average']}, files on "
        f"{facts['disk']}, fsync takes {facts['flush_us']:.0f} µs; Python {facts['python']}, etcd "
        f"{facts['versions']['etcd']}, commit {machine.describe_commit(CHECKOUT)}"
    )


@contextmanager
def run_cluster(kind: str, home: Path) -> Iterator[Target]:
    """Run three servers of ``kind`` in temporary data directories."""
    addresses = free_addresses(6)
    clients = addresses[3:]
    build_commands = pyraft_commands if kind == "pyraft" else etcd_commands
    with (
        tempfile.TemporaryDirectory(prefix=f"{kind}-", dir=home) as folder,
        running(Path(folder), build_commands(Path(folder), addresses[:3], clients)) as members,
    ):
        leader = pyraft_leader(clients) if kind == "pyraft" else etcd_leader(clients)
        yield Target(leader, clients[clients.index(leader) - 1], members)


def pyraft_commands(folder: Path, members: list[str], clients: list[str]) -> list[list[str]]:
    member_list = ",".join(f"n{number}={address}" for number, address in enumerate(members))
    serve = [sys.executable, "-m", "pyraft", "serve"]
    return [
        [
            *serve,
            str(folder / f"n{number}"),
            "--id",
            f"n{number}",
            "--clients",
            address,
            "--members",
            member_list,
        ]
        for number, address in enumerate(clients)
    ]


def etcd_commands(folder: Path, members: list[str], clients: list[str]) -> list[list[str]]:
    member_list = ",".join(f"n{number}=http://{address}" for number, address in enumerate(members))
    found = []
    for number, (member, address) in enumerate(zip(members, clients, strict=True)):
        flags = {
            "name": f"n{number}",
            "data-dir": str(folder / f"n{number}"),
            "listen-peer-urls": f"http://{member}",
            "initial-advertise-peer-urls": f"http://{member}",
            "listen-client-urls": f"http://{address}",
            "advertise-client-urls": f"http://{address}",
            "initial-cluster": member_list,
            "log-level": "error",
        }
        found.append(
            [str(peers.etcd_binary()), "etcd", *(f"--{name}={value}" for name, value in flags.items())]
        )
    return found


def pyraft_leader(clients: list[str]) -> str:
    """Wait for a leader and return its client address."""
    status = [sys.executable, "-m", "pyraft", "status", "--json", "--servers", ",".join(clients)]
    for _ in range(120):
        done = subprocess.run(status, capture_output=True, text=True)
        leader = json.loads(done.stdout).get("leader") if done.returncode == 0 else None
        if leader:
            return clients[int(leader.removeprefix("n"))]
        time.sleep(0.5)
    raise SystemExit(f"timed out waiting for a leader: {done.stderr}")


def etcd_leader(clients: list[str]) -> str:
    return str(run_go_binary("leader", ",".join(clients)))


def run_go_binary(*arguments: str) -> Any:
    """Run the Go binary and return its decoded JSON output."""
    done = subprocess.run([str(peers.etcd_binary()), *arguments], capture_output=True, text=True)
    if done.returncode != 0:
        raise SystemExit(f"{arguments[0]} failed: {done.stderr.strip()[-2000:]}")
    return json.loads(done.stdout)


def measure(kind: str, cluster: Target, cases: Sequence[Case], seconds: float, warm_up: float) -> Metrics:
    """Run each case in turn and return the metrics by title."""
    batch = commands.write({f"batch/{number}": b"0123456789" * 10 for number in range(BATCH)})
    metrics = {}
    for case in cases:
        request = {
            "Kind": kind,
            "Server": cluster.leader,
            "Follower": cluster.follower,
            "Work": case.name,
            "Clients": case.clients,
            "Seconds": seconds,
            "WarmUp": warm_up,
            "Batch": base64.b64encode(batch).decode(),
            "Size": BATCH,
        }
        if case.uses_python_client:
            generator = [sys.executable, "-m", "benchmarks.store_clients"]
        else:
            generator = [str(peers.etcd_binary()), "load"]
        metrics[case.title] = run_load(f"{kind}, {case.title}", [*generator, json.dumps(request)], cluster)
    return metrics


def run_load(title: str, command: list[str], cluster: Target) -> dict[str, float]:
    """Run a load generator, and return its metrics with the servers' CPU time per request.

    The generator prints "mark" at the start and at the end of the measured period, and then its metrics as
    JSON. Only the CPU time between the marks counts, which excludes set-up, warm-up and teardown.
    """
    cpu_seconds, output = [], ""
    with tempfile.TemporaryFile("w+") as log:
        with subprocess.Popen(
            command, stdout=subprocess.PIPE, stderr=log, text=True, cwd=CHECKOUT
        ) as process:
            assert process.stdout is not None
            for line in process.stdout:
                if line == "mark\n":
                    cpu_seconds.append(cluster.cpu_seconds())
                else:
                    output += line
        if process.returncode != 0:
            log.seek(0)
            raise SystemExit(f"{title} failed: {log.read().strip()[-2000:]}")
    found: dict[str, float] = json.loads(output)
    before, after = cpu_seconds
    return {**found, "cpu_us": 1e6 * (after - before) / found["count"]}


def table(found: dict[str, list[Metrics]]) -> str:
    """Format the medians over all rounds as a table."""
    lines = [
        "| | p50 / p99: pyraft | etcd | per second: pyraft | etcd | CPU time of all servers: pyraft | etcd "
        "| p50: pyraft / etcd |",
        "|---|---|---|---|---|---|---|---|",
    ]
    for title in found["pyraft"][0]:
        medians = {
            kind: {
                name: spread([result[title][name] for result in rounds]).median for name in rounds[0][title]
            }
            for kind, rounds in found.items()
        }
        cells = [f"{_ms(medians[kind]['p50_us'])} / {_ms(medians[kind]['p99_us'])} ms" for kind in found]
        cells += [f"{medians[kind]['per_second']:,.0f}" for kind in found]
        cells += [f"{medians[kind]['cpu_us']:,.0f} µs" for kind in found]
        cells.append(f"{medians['pyraft']['p50_us'] / medians['etcd']['p50_us']:.2f}")
        lines.append(f"| {title} | {' | '.join(cells)} |")
    return "\n".join(lines)


def _ms(micros: float) -> str:
    return f"{micros / 1000:.2f}" if micros < 10_000 else f"{micros / 1000:.0f}"


if __name__ == "__main__":
    sys.exit(main())
