"""Try each mutant with the seed or test that last caught it, and search for another only if that passes."""

import multiprocessing
import os
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from dataclasses import dataclass
from functools import cache
from itertools import batched, count
from multiprocessing.queues import SimpleQueue
from pathlib import Path
from typing import Literal, NamedTuple

from .caught_by import CAUGHT_BY, is_seed, read_checks, write_checks
from .mutant import Mutant
from .trial import Failure, preload, run_seeds, run_tests

_SHORT_PER_LONG = 20  # With this ratio, both kinds of seeds get a similar share of a search's time.
_TESTS_PER_BATCH = 20  # Starting pytest takes several times as long as most tests.


@dataclass(frozen=True)
class Search:
    """Where to look for a check that catches a mutant.

    Attributes:
        seconds: The CPU time for the seeds of one mutant.
        tests: Paths or node IDs of tests. They are tried first, so a test can replace a recorded seed.
    """

    seconds: float
    tests: tuple[str, ...] = ()


class Result(NamedTuple):
    """What became of one mutant.

    Attributes:
        check: The seed or test that caught the mutant, or "".
        seconds: The CPU time of all trials.
    """

    verdict: Literal["caught", "ESCAPED", "BROKEN", "NOT COUNTED"]
    check: str
    text: str
    seconds: float


def run(mutants: Sequence[Mutant], search: Search, jobs: int, path: Path = CAUGHT_BY) -> dict[str, Result]:
    """Judge the mutants and print a line for each. Every new check is saved in ``path`` at once."""
    checks, results = read_checks(path), {}
    # The workers fork, so they must not inherit any thread or imported library from this process.
    context = multiprocessing.get_context("spawn")
    numbers = context.SimpleQueue()
    for number in range(jobs):
        numbers.put(number)
    pool = ProcessPoolExecutor(jobs, context, _start_worker, (numbers,))
    try:
        recorded = {mutant: checks.get(mutant.name, "") for mutant in mutants}
        tests = sorted({check for check in recorded.values() if check and not is_seed(check)})
        passing = frozenset().union(*pool.map(_passing, batched(tests, _TESTS_PER_BATCH, strict=False)))
        names = {pool.submit(_judge, each, recorded[each], search, passing): each.name for each in mutants}
        for done in as_completed(names):
            name = names[done]
            results[name] = result = done.result()
            is_new = result.check not in ("", checks.get(name))
            if is_new:
                write_checks(read_checks(path) | {name: result.check}, path)
            verdict = "found" if is_new else result.verdict
            print(f"{verdict:7} {result.seconds:5.1f} s  {name}: {result.text}", flush=True)
    finally:
        pool.shutdown(cancel_futures=True)
    return results


def _start_worker(numbers: SimpleQueue[int]) -> None:
    # A simulation pins itself to one CPU. Chosen by process ID, the workers could all get the same one.
    if hasattr(os, "sched_setaffinity"):
        cpus = sorted(os.sched_getaffinity(0))
        os.sched_setaffinity(0, {cpus[numbers.get() % len(cpus)]})
    preload()


def _passing(tests: Sequence[str]) -> Sequence[str]:
    """Return ``tests`` if the unmodified library passes them all. Otherwise, each is tried alone later."""
    return () if run_tests(None, tests) else tests


def _judge(mutant: Mutant, recorded: str, search: Search, passing: frozenset[str]) -> Result:
    started = _seconds_of_children()
    failure = next(filter(None, _trials(mutant, recorded, search)), None)
    if failure is None:
        verdict, check, text = "ESCAPED", "", mutant.source
    elif failure.is_broken:
        verdict, check, text = "BROKEN", "", failure.text
    elif failure.check not in passing and (shared := _run_unmodified(mutant.workload, failure.check)):
        verdict, check, text = "NOT COUNTED", "", f"{failure.check} also fails without it: {shared.text}"
    else:
        verdict, check, text = "caught", failure.check, f"{failure.check}: {failure.text}"
    return Result(verdict, check, text, _seconds_of_children() - started)


def _trials(mutant: Mutant, recorded: str, search: Search) -> Iterator[Failure | None]:
    if search.tests:
        yield run_tests(mutant, search.tests)
    if recorded:
        yield _run_check(mutant, mutant.workload, recorded)
    if recorded and not is_seed(recorded):
        yield run_tests(mutant, [recorded.partition("::")[0]])
    if search.seconds:
        yield run_seeds(mutant, mutant.workload, _all_seeds(), search.seconds)


def _all_seeds() -> Iterator[str]:
    for long in count():
        yield from (f"short seed {long * _SHORT_PER_LONG + each}" for each in range(_SHORT_PER_LONG))
        yield f"long seed {long}"


def _run_check(mutant: Mutant | None, workload: str, check: str) -> Failure | None:
    return run_seeds(mutant, workload, [check], 0) if is_seed(check) else run_tests(mutant, [check])


@cache  # The same few seeds catch most mutants.
def _run_unmodified(workload: str, check: str) -> Failure | None:
    return _run_check(None, workload, check)


def _seconds_of_children() -> float:
    times = os.times()
    return times.children_user + times.children_system
