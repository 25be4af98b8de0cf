"""Check that a seed or a test catches each mutant in the catalogue, and record which one does."""

import argparse
import os
import sys

from .catalogue import MUTANTS
from .caught_by import CAUGHT_BY, read_checks, write_checks
from .planting import PROJECT
from .run import Search, run


def main(arguments: list[str]) -> int:
    """Run the selected mutants and print the results. Return 0 if all are caught."""
    parser = _parser()
    options = parser.parse_args(arguments)
    mutants = [m for m in MUTANTS if not options.names or any(name in m.name for name in options.names)]
    if options.threads:
        mutants = [m for m in mutants if m.threads]
    if not mutants:
        parser.error(f"no mutant name contains {' or '.join(options.names)}")
    for test in options.tests:
        if not (PROJECT / test.partition("::")[0]).exists():
            parser.error(f"{test} does not exist")
    if options.list:
        for mutant in mutants:
            print(f"{mutant.name}{' [threads]' if mutant.threads else ''}: {mutant.source}")
        return 0
    before, names = read_checks(), {mutant.name for mutant in MUTANTS}
    if before.keys() - names:
        write_checks({name: check for name, check in before.items() if name in names})
    results = run(mutants, Search(options.seconds_each, tuple(options.tests)), options.jobs)
    missed = {name: result for name, result in results.items() if result.verdict != "caught"}
    print(f"\n{len(results) - len(missed)} of {len(results)} mutants caught")
    for name, result in missed.items():
        print(f"{result.verdict}: {name}: {result.text}")
    if read_checks() != before:
        print(
            f"{CAUGHT_BY.relative_to(PROJECT)} has changed. Commit it, so that the next run need not search."
        )
    return 1 if missed else 0


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="tests.mutation.simulated", description=__doc__)
    parser.add_argument("names", nargs="*", help="run only mutants whose name contains one of these")
    parser.add_argument("--threads", action="store_true", help="run only the concurrency mutants")
    parser.add_argument("--list", action="store_true", help="print the catalogue and exit")
    parser.add_argument(
        "--tests",
        nargs="+",
        default=[],
        metavar="PATH",
        help="try these tests first, and record the first one that catches a mutant",
    )
    parser.add_argument(
        "--seconds-each",
        type=float,
        default=120,
        help="CPU time in which to search for a seed that catches a mutant (default: %(default)s)",
    )
    parser.add_argument(
        "--jobs", type=int, default=os.process_cpu_count(), help="parallel workers (default: one per CPU)"
    )
    return parser


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
