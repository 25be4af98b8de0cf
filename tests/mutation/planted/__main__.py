"""Run each mutant in the catalogue against its tests, and report which mutants they catch."""

import argparse
import sys
from collections import defaultdict
from functools import partial

from tests.mutation.simulated.failing_tests import TIMED_OUT, TIMEOUT, BrokenMutantError, find_failing_test

from .catalogue import SUITES

_ONLY_NIGHTLY = [f"--skip-part={part}" for part in ("quick", "consistency", "slow")]


def main(arguments: list[str]) -> int:
    """Run the selected mutants and print a line for each. Return 0 if all are caught."""
    parser = argparse.ArgumentParser(prog="tests.mutation.planted", description=__doc__)
    parser.add_argument("names", nargs="*", help="run only mutants whose name contains one of these")
    parser.add_argument("--seconds-each", type=float, default=TIMEOUT, help="time limit per mutant")
    options = parser.parse_args(arguments)
    names = options.names
    chosen = [
        (mutant, suite.tests)
        for suite in SUITES
        for mutant in suite.mutants
        if not names or any(name in mutant.name for name in names)
    ]
    if not chosen:
        print(f"no mutant name contains {' or '.join(names)}", file=sys.stderr)
        return 2
    survivors, broken, nightly = [], [], []
    finders: dict[tuple[str, ...], list[str]] = defaultdict(list)
    for mutant, tests in chosen:
        # Run the tests that caught the previous mutants first, because neighboring mutants tend to break the
        # same behavior.
        find, ordered = partial(find_failing_test, mutant), (*reversed(finders[tests]), *tests)
        try:
            caught_by = find((*ordered, "--skip-part=nightly"), options.seconds_each)
            if not caught_by and (caught_by := find((*ordered, *_ONLY_NIGHTLY), options.seconds_each)):
                nightly.append(mutant.name)
        except BrokenMutantError as error:
            print(f"{mutant.name}: BROKEN: {error}", flush=True)
            broken.append(mutant.name)
            continue
        print(f"{mutant.name}: {caught_by or 'ESCAPED'}", flush=True)
        if not caught_by:
            survivors.append(mutant.name)
        elif caught_by != TIMED_OUT and caught_by not in finders[tests]:
            finders[tests].append(caught_by)
    print(f"{len(chosen) - len(survivors) - len(broken)} of {len(chosen)} caught, {len(broken)} broken")
    if nightly:
        print(f"only nightly tests have caught {', '.join(nightly)}; mark one for each as a promise")
    return 1 if survivors or broken else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
