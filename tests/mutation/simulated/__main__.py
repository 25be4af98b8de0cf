"""Run the simulator against every mutant in the catalogue, and report which mutants it catches."""

import argparse
import sys
from pathlib import Path

from .catalogue import MUTANTS
from .run import DEFAULT_STATE, Runner, report


def main(arguments: list[str]) -> int:
    """Run the selected mutants and print the results. Return 0 if all are caught."""
    options = _parser().parse_args(arguments)
    mutants = [m for m in MUTANTS if not options.names or any(name in m.name for name in options.names)]
    if options.threads:
        mutants = [m for m in mutants if m.threads]
    if not mutants:
        print(f"no mutant name contains {' or '.join(options.names)}", file=sys.stderr)
        return 2
    if options.list:
        for mutant in mutants:
            print(f"{mutant.name}{' [threads]' if mutant.threads else ''}: {mutant.source}")
        return 0
    if options.fresh:
        options.state.unlink(missing_ok=True)
    limit = options.minutes * 60
    runner = Runner(
        mutants,
        max_seeds=options.seeds,
        short_seeds=options.short_seeds,
        jobs=options.jobs,
        state=options.state,
        limit=limit,
        limit_each=options.seconds_each,
    )
    runner.run()
    return 0 if report(runner) else 1


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="tests.mutation.simulated", description=__doc__)
    parser.add_argument("names", nargs="*", help="run only mutants whose name contains one of these")
    parser.add_argument("--threads", action="store_true", help="run only the concurrency mutants")
    parser.add_argument("--list", action="store_true", help="print the catalogue and exit")
    parser.add_argument(
        "--seeds", type=int, default=2000, help="maximum long seeds per mutant (default: %(default)s)"
    )
    parser.add_argument(
        "--short-seeds",
        type=int,
        default=100,
        help="maximum short seeds to try first, in half of a mutant's time (default: %(default)s)",
    )
    parser.add_argument("--jobs", type=int, default=2, help="parallel workers (default: %(default)s)")
    parser.add_argument(
        "--minutes", type=float, default=115, help="start no new work after this time (default: %(default)s)"
    )
    parser.add_argument(
        "--seconds-each",
        type=float,
        default=180,
        help="give up on a mutant after this much CPU time (default: %(default)s)",
    )
    parser.add_argument(
        "--state",
        type=Path,
        default=DEFAULT_STATE,
        help="file for saving and resuming results (default: %(default)s)",
    )
    parser.add_argument("--fresh", action="store_true", help="discard the results of earlier runs")
    return parser


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
