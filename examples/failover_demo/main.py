"""Kill and freeze servers while clients write, then verify that no write was lost.

    python examples/failover_demo/main.py

The demo starts three ``pyraft serve`` processes. It kills the leader three times, freezes it once, and
finally kills all servers at once. It then checks the servers' states and their logs on disk: every
acknowledged write must be present exactly once, in the same order on all servers.
"""

import argparse
import os
import shutil
import signal
import sys
import tempfile
import time
from pathlib import Path
from types import FrameType

from check import CheckResult, check_logs, check_states, read_log
from client import Clients
from cluster import Cluster, ClusterError
from faults import Faults
from monitor import StatusMonitor
from panel import ClusterPanel
from screen import BOLD, GREEN, RED, Screen, styled

from pyraft import RaftError

NAMES = ["n1", "n2", "n3"]
ELECTION_TIMEOUT = 60.0  # seconds; much longer than the first election takes


def main() -> int:
    options = parse_options()
    signal.signal(signal.SIGTERM, _interrupt)  # clean up in the same way as after Ctrl-C
    folder = Path(tempfile.mkdtemp(prefix="pyraft-demo-"))
    screen = Screen(options.plain)
    started_at = time.monotonic()
    try:
        problems = run(options, screen, folder)
    except (ClusterError, RaftError, TimeoutError) as error:
        problems = [str(error)]
    except KeyboardInterrupt:
        shutil.rmtree(folder, ignore_errors=True)
        return 130
    finally:
        screen.close()
    for problem in problems:
        screen.print(styled(f"FAILED: {problem}", RED))
    if problems:
        logs = sorted(str(path) for path in folder.rglob("*.log"))
        screen.print("The servers' data directories and logs were kept:\n  " + "\n  ".join(logs))
        return 1
    screen.print(styled(f"All checks passed in {time.monotonic() - started_at:.1f} s.", GREEN + BOLD))
    shutil.rmtree(folder, ignore_errors=True)
    return 0


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--quick", action="store_true", help="kill the leader only once; takes a few seconds")
    parser.add_argument(
        "--seconds", type=float, help="seconds without faults before and after each restart (default: 0.7)"
    )
    parser.add_argument("--clients", type=int, default=6, help="number of concurrent clients (default: 6)")
    parser.add_argument(
        "--plain", action="store_true", help="print plain lines, without colors or a live panel"
    )
    options = parser.parse_args()
    if options.seconds is None:
        options.seconds = 0.5 if options.quick else 0.7
    return options


def run(options: argparse.Namespace, screen: Screen, folder: Path) -> list[str]:
    """Run the demo and return the problems found."""
    screen.event("starting three servers")
    cluster = Cluster.start(NAMES, folder)
    monitor = StatusMonitor(
        cluster.servers, lambda name, term: screen.event(f"{name} is the leader of term {term}", BOLD)
    )
    clients = Clients(options.clients, cluster.clients)
    try:
        screen.show(ClusterPanel(cluster, monitor, clients))
        monitor.start()
        monitor.wait_for_leader(ELECTION_TIMEOUT)
        for server in cluster.servers.values():
            server.entries()  # a new cluster tolerates a failure only once every server has caught up
        clients.start()
        faults = Faults(cluster, monitor, clients, screen.event, options.seconds)
        inject_faults(faults, options.quick)
        clients.stop()
        screen.event("clients stopped; verifying the data")
        screen.close()
        result = verify(cluster, clients)
    except ClusterError, RaftError, TimeoutError:
        for server in cluster.servers.values():
            server.abort()
        raise
    finally:
        clients.stop(wait=False)
        monitor.stop()
        cluster.close()
    report(screen, clients, faults, result)
    return result.problems() + clients.failures()


def inject_faults(faults: Faults, quick: bool) -> None:
    """Inject the demo's sequence of faults."""
    faults.idle()
    faults.kill_leader()
    if quick:
        return
    faults.kill_leader()
    faults.kill_leader()
    faults.freeze_leader()
    faults.kill_all()


def verify(cluster: Cluster, clients: Clients) -> CheckResult:
    """Check the clients' records against the servers' states, then stop the servers and check their logs."""
    states = {name: server.entries() for name, server in cluster.servers.items()}
    result = check_states(clients.acknowledged(), clients.unknown(), states)
    result.other += cluster.stop()
    state = next(iter(states.values()))
    last = max((entry.revision for entry in state), default=0)
    logs = {name: read_log(server.directory, last) for name, server in cluster.servers.items()}
    result.other += check_logs(logs, state)
    return result


def report(screen: Screen, clients: Clients, faults: Faults, result: CheckResult) -> None:
    """Print the summary table."""
    rows = [
        ("acknowledged", f"{clients.acknowledged_count:,}", "writes confirmed to a client"),
        (
            "unknown",
            f"{clients.unknown_count:,}",
            "writes with an unknown outcome",
        ),
        ("lost", f"{len(result.lost):,}", "acknowledged but missing on a server"),
        ("duplicated", f"{len(result.duplicated):,}", "applied more than once"),
    ]
    screen.print()
    for label, count, meaning in rows:
        screen.print(f"  {label:14}{count:>8}   {meaning}")
    screen.print("\n  unavailable")
    for outage in faults.outages:
        screen.print(f"  {outage.seconds:20.2f} s {outage.fault}")
    screen.print()


def _interrupt(number: int, frame: FrameType | None) -> None:
    raise KeyboardInterrupt


if __name__ == "__main__":
    if exit_code := main():
        # The servers are gone. A normal exit would wait up to the clients' timeout to flush their last writes.
        sys.stdout.flush()
        os._exit(exit_code)
