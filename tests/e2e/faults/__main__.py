"""Measure the availability of real servers under network, disk and process faults, beside etcd.

The exit code is 1 if a history is inconsistent, a scenario fails or a target is missed.
"""

import argparse
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from math import inf
from pathlib import Path

from tests.e2e.faults.isolation import check_namespaces, run
from tests.e2e.faults.network import UnavailableError
from tests.e2e.faults.scenarios import SCENARIOS, Result
from tests.e2e.faults.subjects import SUBJECTS


def duration(seconds: float) -> str:
    if seconds == inf:
        return "never"
    return f"{seconds * 1000:,.0f} ms" if seconds < 2 else f"{seconds:.1f} s"


def describe(result: Result) -> str:
    parts = [
        "no service" if result.outage == inf else f"{duration(result.slowest)} ({duration(result.outage)})"
    ]
    if len(result.outages) == 1:
        parts.append(f"elections: {result.elections}")
    if result.reported is not None:
        parts.append(f"reported: {duration(result.reported)}")
    if result.has_lock is False:
        parts.append("lock lost")
    return "; ".join(parts)


def measure(name: str, subjects: list[str], folder: Path, rounds: int) -> dict[str, Result | str]:
    """Run a scenario on each subject, side by side unless they would disturb each other's times."""
    with ThreadPoolExecutor(1 if SCENARIOS[name].runs_alone else len(subjects)) as pool:
        outcomes = pool.map(lambda subject: attempt(name, subject, folder, rounds), subjects)
        cells = {}
        for subject, (cell, details) in zip(subjects, outcomes, strict=True):
            print(f"{name}, {subject}: {details}", flush=True)
            cells[subject] = cell
    return cells


def attempt(name: str, subject: str, folder: Path, rounds: int) -> tuple[Result | str, str]:
    """Return a scenario's result or the text to show in its place, and the details."""
    try:
        result = run(name, subject, folder / f"{name}-{subject}", rounds)
    except UnavailableError as error:
        return "skipped", f"skipped: {error}"
    except AssertionError as error:
        return "FAILED", f"FAILED: {error}"
    gaps = ", ".join(f"{client}: {duration(gap)}" for client, gap in result.gaps.items())
    return result, (
        f"{result.operations} operations are linearizable; elections: {result.elections}\n"
        f"  outages: {', '.join(map(duration, result.outages))}\n"
        f"  longest gaps: {gaps}"
    )


def judge(name: str, cells: dict[str, Result | str]) -> tuple[bool, str]:
    """Return whether a row passes, and the text of its last column."""
    results = {subject: cell for subject, cell in cells.items() if isinstance(cell, Result)}
    etcd = results.pop("etcd", None)
    verdicts = {subject: SCENARIOS[name].is_met(result, etcd) for subject, result in results.items()}
    missed = [subject for subject in cells if cells[subject] == "FAILED" or verdicts.get(subject) is False]
    if missed:
        return False, f"NO: {', '.join(missed)}"
    return True, "yes" if any(verdicts.values()) else "not judged"


def main(arguments: list[str]) -> int:
    """Run the selected scenarios in sequence, and print the table."""
    parser = argparse.ArgumentParser(prog="tests.e2e.faults", description=__doc__)
    parser.add_argument("rows", nargs="*", choices=[*SCENARIOS, []], help="scenarios to run (default: all)")
    parser.add_argument(
        "--subjects",
        nargs="+",
        choices=SUBJECTS,
        default=[*SUBJECTS],
        help="pyraft serve, Raft.open over gRPC, or etcd (default: all)",
    )
    parser.add_argument("--rounds", type=int, default=5, help="rounds of kill and sigterm (default: 5)")
    options = parser.parse_args(arguments)
    if options.rounds < 1:
        parser.error(f"--rounds must be at least 1, got {options.rounds}")
    try:
        check_namespaces()
    except UnavailableError as error:
        print(f"skipped: {error}")
        return 0
    folder = Path(tempfile.mkdtemp(prefix="pyraft-faults-"))
    print(f"logs are in {folder}")
    subjects = [subject for subject in SUBJECTS if subject in options.subjects]
    header = ["Fault", *subjects, "Target", "Met"]
    table, code = [header, ["---"] * len(header)], 0
    for name in options.rows or SCENARIOS:
        cells = measure(name, subjects, folder, options.rounds)
        passes, verdict = judge(name, cells)
        code |= not passes
        texts = [describe(cell) if isinstance(cell, Result) else cell for cell in cells.values()]
        table.append([SCENARIOS[name].fault, *texts, SCENARIOS[name].target, verdict])
    print("\nThe longest gap of any one client (and the longest time without an acknowledged write):\n")
    widths = [max(map(len, column)) for column in zip(*table, strict=True)]
    for row in table:
        print("|", " | ".join(map(str.ljust, row, widths)), "|")
    return code


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
