"""Check that real servers keep every acknowledged write through power cuts and failed syncs.

A preloaded library records the servers' writes and syncs. The test rebuilds their disks as a power cut could
have left them, and restarts the servers from those. From a subject's second round on, one sync on each member
also fails or is prevented by a crash.

Thread timing differs between runs, so a seed does not repeat a violation. Instead, the test saves the rebuilt
disks in after-cut/, and the logs, trace and final disks of each power-on in boot-N/.
"""

import argparse
import importlib
import random
import subprocess
import sys
import tempfile
import time
from math import inf
from pathlib import Path

from tests.e2e.power_loss import recorder
from tests.support.project import PROJECT

SUBJECTS = ("sqlite", "store", "plain", "example-log", "join", "purge-sqlite", "purge-plain")

_LAZY_IMPORTS = (
    "pyraft._raft.open",
    "pyraft.cli.data.check",
    "pyraft.client.client",
    "pyraft.server.http.protocol",
    "pyraft.server.server",
    "pyraft.transport._dual",
    "pyraft.transport.grpc_transport",
)
"""Modules that every forked member would otherwise import again."""


def parse(arguments: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "make power-loss", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("subjects", nargs="*", default=SUBJECTS, help=f"any of {', '.join(SUBJECTS)} (default: all)")
    add("--cuts", type=int, default=inf, help="stop after this many cuts")
    add(
        "--seconds",
        type=float,
        help="start nothing new after this time (default: 60, or no limit with --cuts)",
    )
    add("--seed", type=int, default=random.randrange(10**6), help="seed for the events, faults and cuts")
    add("--members", type=int, choices=(1, 3), help="cluster size, except for join (default: both)")
    add("--fail", default="*", metavar="GLOB", help="inject faults only into these files, such as '*-wal'")
    add("--ignore-syncs", action="store_true", help="make the disks ignore syncs, so that the test must fail")
    add("--checkout", type=Path, default=PROJECT, metavar="DIR", help="code to test (default: this checkout)")
    add(
        "--keep",
        type=Path,
        default="simulation-results/power-loss",
        metavar="DIR",
        help="save violations here",
    )
    add("--keep-going", action="store_true", help="continue after a violation")
    add("--home", type=Path, help=argparse.SUPPRESS)  # Set in the process that has the recorder preloaded.
    options = parser.parse_args(arguments)
    if options.seconds is None:
        options.seconds = 60 if options.cuts == inf else inf
    if unknown := set(options.subjects) - set(SUBJECTS):
        parser.error(f"unknown subject {min(unknown)!r}; use any of {', '.join(SUBJECTS)}")
    if options.cuts < 1:
        parser.error(f"--cuts must be at least 1, got {options.cuts}")
    if not (options.checkout / "pyraft" / "__init__.py").is_file():
        parser.error(f"--checkout must be a checkout of pyraft, got {options.checkout}")
    return options


def import_checkout(checkout: Path) -> None:
    """Import pyraft and its examples from ``checkout``, but leave the tests to this one."""
    sys.path.insert(0, str(checkout))
    for name in _LAZY_IMPORTS:
        importlib.import_module(name)
    sys.path[0] = str(checkout / "examples")


def main(arguments: list[str]) -> int:
    options = parse(arguments)
    if reason := recorder.missing_requirement():
        print(f"power loss: skipped, because {reason}")
        return 0
    if options.home is None:
        with tempfile.TemporaryDirectory(prefix="pyraft-power-loss-") as home:
            command = [sys.executable, "-m", __package__, "--home", home, *arguments]
            return subprocess.run(command, env=recorder.build(Path(home))).returncode

    import_checkout(options.checkout.resolve())
    from tests.e2e.power_loss.rounds import Run

    print(f"testing {sys.modules['pyraft'].__path__[0]} with seed {options.seed}")
    run, started = Run(options), time.monotonic()
    run.run()
    print(
        f"power loss: {run.violations} violations in {run.cuts} cuts, with {run.failed_syncs} failed syncs, "
        f"in {time.monotonic() - started:.0f} s"
    )
    return 1 if run.violations else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
