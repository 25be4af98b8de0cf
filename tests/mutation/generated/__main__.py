"""Generate mutants of a source file, and report which test catches each of them.

A mutant fixes a condition at true or false, drops an operand of `and`, `or`, `min` or `max`, moves the
boundary of a comparison, or removes a statement. The likeliest tests first run once with probes, which show
where each mutant would make a difference. A mutant then meets only those tests, in a copy of the project.
"""

import argparse
import os
import sys
import tempfile
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import cycle
from pathlib import Path
from queue import SimpleQueue
from random import Random
from subprocess import CalledProcessError

from .copies import Copy, Result, slowdown
from .mutants import Mutant, generate, mutated, with_probes
from .selection import changed_lines, likeliest_files
from .verdicts import Judge, Verdict

_FILES_PER_JOB = 25


def parse(arguments: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="tests.mutation.generated", description=__doc__)
    add = parser.add_argument
    add("file", type=_in_project, help="the source file")
    add("--since", metavar="COMMIT", help="mutate only lines changed since then, and prefer changed tests")
    add("--sample", type=_positive, default=30, help="the number of mutants to try (default: 30)")
    add("--seed", type=int, default=0, help="draw another sample")
    add(
        "--tests", type=_in_project, nargs="+", metavar="PATH", help="use all tests of these files or folders"
    )
    add("--seconds", type=_positive, default=60, help="the time to look for tests (default: 60)")
    add("--seconds-each", type=_positive, default=15, help="the time for one mutant's tests (default: 15)")
    add("--jobs", type=_positive, default=min(os.process_cpu_count() or 1, 8), help="the parallel runs")
    options = parser.parse_args(arguments)
    if options.file.suffix != ".py":
        parser.error(f"{options.file} is not a Python file")
    try:
        options.lines = changed_lines(options.file, options.since) if options.since else None
    except CalledProcessError:
        parser.error(f"--since must name a commit, got {options.since}")
    return options


def _in_project(text: str) -> Path:
    path = Path(text).resolve()
    if not path.exists() or not path.is_relative_to(Path.cwd()):
        raise argparse.ArgumentTypeError(f"the project has no file or folder {text}")
    return path.relative_to(Path.cwd())


def _positive(text: str) -> int:
    if not text.isdecimal() or not int(text):
        raise argparse.ArgumentTypeError(f"expected a positive integer, got {text}")
    return int(text)


def choose_mutants(source: str, options: argparse.Namespace) -> list[Mutant]:
    found = [
        each for each in generate(source) if options.lines is None or not options.lines.isdisjoint(each.lines)
    ]
    chosen = Random(options.seed).sample(range(len(found)), min(options.sample, len(found)))
    print(f"trying {len(chosen)} of {len(found)} mutants of {options.file}", flush=True)
    return [found[number] for number in sorted(chosen)]


def survey(
    pool: ThreadPoolExecutor, copies: list[Copy], source: str, options: argparse.Namespace
) -> dict[str, Result]:
    """Run the tests on ``source``, and return their results, beginning with the likeliest file."""
    if options.tests:
        found = (sorted(path.rglob("test_*.py")) if path.is_dir() else [path] for path in options.tests)
        files, seconds = list(dict.fromkeys(path.as_posix() for paths in found for path in paths)), None
    else:
        files = likeliest_files(options.file, options.since or "HEAD")[: _FILES_PER_JOB * len(copies)]
        seconds = options.seconds * slowdown()
    shares = {copy: files[number :: len(copies)] for number, copy in enumerate(copies[: len(files)])}
    results: dict[str, Result] = {}
    for part in pool.map(lambda copy: copy.survey(source, shares[copy], seconds), shares):
        results |= part
    for copy in shares:
        for line in copy.output().splitlines():
            if line.startswith("ERROR ") and "::" not in line:
                print(f"left out, because it cannot be imported: {line.removeprefix('ERROR ')}")
    for test, (outcome, _) in results.items():
        if outcome not in ("passed", "skipped"):
            print(f"left out, because it {outcome} without a mutant: {test}")
    if not any(result.outcome == "passed" for result in results.values()):
        sys.exit(f"no test passes without a mutant\n{copies[0].output() if shares else ''}")
    return dict(sorted(results.items(), key=lambda item: files.index(item[0].partition("::")[0])))


def start_pool(jobs: int) -> ThreadPoolExecutor:
    """Give each job its own CPU. A simulation stays on one CPU, and two would often choose the same."""
    if not hasattr(os, "sched_getaffinity") or jobs == 1:
        return ThreadPoolExecutor(jobs)
    cpus = cycle(sorted(os.sched_getaffinity(0)))
    return ThreadPoolExecutor(jobs, initializer=lambda: os.sched_setaffinity(0, {next(cpus)}))


def main(arguments: list[str]) -> int:
    """Print a verdict for each mutant. Return 0 if all are caught."""
    options = parse(arguments)
    source = options.file.read_text(encoding="utf-8")
    if not (mutants := choose_mutants(source, options)):
        return 0
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True)))
        pool = stack.enter_context(start_pool(options.jobs))
        copies = [Copy(folder / str(number), options.file) for number in range(options.jobs)]
        idle = SimpleQueue[Copy]()
        for copy in copies:
            stack.callback(copy.close)
            idle.put(copy)
        results = survey(pool, copies, with_probes(source, mutants), options)
        judge = Judge(source, results, [hit for copy in copies for hit in copy.hits()], options.seconds_each)
        files = {test.partition("::")[0] for test in judge.durations}
        print(f"using {len(judge.durations)} tests in {len(files)} files", flush=True)

        def verdict_on(number: int) -> Verdict:
            copy = idle.get()
            try:
                return judge.judge(copy, number, mutated(source, mutants[number]))
            finally:
                idle.put(copy)

        counts = Counter[str]()
        for mutant, (outcome, detail) in zip(mutants, pool.map(verdict_on, range(len(mutants))), strict=True):
            counts[outcome] += 1
            print(f"{outcome}: {options.file}:{mutant.lines[0]}: {mutant.description}", flush=True)
            if detail:
                print(f"    {detail}", flush=True)
    print(", ".join(f"{counts[outcome]} {outcome}" for outcome in ("caught", "survived", "never run")))
    return int(counts["caught"] < len(mutants))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
