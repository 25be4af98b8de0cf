"""Batches of seeds that run on worker processes, with their progress display and summary.

A batch ends when all seeds have run, its time budget is used up, or it is stopped. The ``run`` command of
``python -m pyraft.testing`` starts it.

A *situation* is a named event that a run should sometimes reach, such as "leader removed itself". The *digest* of a
run is a hash of its scheduling decisions, so two runs of one seed must have the same digest.
"""

import heapq
import json
import os
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from multiprocessing.connection import wait
from pathlib import Path
from time import monotonic
from typing import Any, TextIO

from ...errors import ConfigError
from ..checkers.state import WINDOWS
from .options import ScenarioOptions
from .worker import SeedReport, WorkerProcess

_VERSION = 1  # of the resume file
_SAVE_INTERVAL = 2.0  # seconds
_POLL_INTERVAL = 0.25  # seconds

_BAR_WIDTH = 24
_PROGRESS_LINE_INTERVAL = 15.0  # seconds between progress lines when the output is not a terminal
_DETAIL_LINES = 12  # the number of trailing lines to print from a failure's details

_NONDETERMINISTIC = "not deterministic"
"""The prefix of the failure of a seed whose two runs differ. Resume files store it, so it must not change."""


@dataclass
class Totals:
    """The accumulated results of a batch.

    Attributes:
        seeds: The number of seeds run, not counting reruns.
        failures: The one-line failure description for each failed seed.
        coverage: For each situation, the number of occurrences and the number of seeds that reached it.
        compared: The number of seeds that were run twice to check determinism.
        seconds: The elapsed real time, including that of the batches that this one resumed.
    """

    seeds: int = 0
    failures: dict[int, str] = field(default_factory=dict)
    coverage: dict[str, tuple[int, int]] = field(default_factory=dict)
    compared: int = 0
    steps: int = 0
    operations: int = 0
    virtual_seconds: float = 0.0
    cpu_seconds: float = 0.0
    seconds: float = 0.0

    def add(self, report: SeedReport) -> None:
        self.seeds += 1
        self.steps += report.steps
        self.operations += report.operations
        self.virtual_seconds += report.virtual_seconds
        self.cpu_seconds += report.cpu_seconds
        for situation, times in (report.coverage or {}).items():
            total, seeds = self.coverage.get(situation, (0, 0))
            self.coverage[situation] = total + times, seeds + 1
        if report.failure:
            self.failures[report.seed] = report.failure


@dataclass(frozen=True)
class Plan:
    """The seeds to run and the conditions for stopping.

    Attributes:
        end: The exclusive upper bound of the seeds, or None to run indefinitely.
        jobs: The number of worker processes.
        budget: Real seconds after which no new seed starts, provided that ``at_least`` seeds have started.
        compare_every: Seeds divisible by this number run twice to check determinism. 0 disables the check.
        keep: The directory for failing scenarios.
        resume: The file that stores the batch's progress.
        fail_fast: Whether to stop starting seeds after the first failure.
        hang_after: Real seconds after which a running seed is considered hung, and fails.
    """

    first: int
    end: int | None
    jobs: int = 1
    budget: float | None = None
    at_least: int = 0
    compare_every: int = 0
    keep: Path | None = None
    resume: Path | None = None
    fail_fast: bool = False
    hang_after: float = 900.0


class SeedBatch:
    """A batch of seeds that runs according to a ``Plan``.

    Attributes:
        planned: The maximum number of seeds to run, or None if unbounded.
    """

    def __init__(
        self,
        plan: Plan,
        options: ScenarioOptions,
        on_report: Callable[[SeedReport], None] = lambda report: None,
        on_tick: Callable[[], None] = lambda: None,
    ) -> None:
        """Prepare the batch, loading earlier progress from ``plan.resume`` if that file exists.

        Args:
            on_tick: A callback invoked several times per second.

        Raises:
            ConfigError: If the resume file is invalid or was written with other options, or if a directory
                cannot be created.
        """
        self.totals = Totals()
        self.is_stopped = False
        self._plan = plan
        self._options = options
        self._on_report = on_report
        self._on_tick = on_tick
        self._done_above: list[int] = []  # a heap of the finished seeds above _done_below
        self._done_below = plan.first  # all smaller seeds have finished
        self._reruns: list[int] = []  # seeds waiting for their second run
        self._digests: dict[int, tuple[int, ...]] = {}
        self._started_at = self._saved = monotonic()
        self._seeds_started = 0
        if plan.keep is not None:
            _make_directory(plan.keep)
        if plan.resume is not None:
            _make_directory(plan.resume.absolute().parent)
            self._read(plan.resume)
            self._save()
        self._earlier_seconds = self.totals.seconds
        self._seeds = self._remaining()
        self.planned = None if plan.end is None else max(plan.end - plan.first, 0)

    def stop(self) -> None:
        """Make ``run`` return soon, discarding running seeds. Safe to call from a signal handler or callback."""
        self.is_stopped = True

    def run(self) -> None:
        """Run until the plan is complete or ``stop`` is called, then stop all worker processes."""
        self._started_at = monotonic()
        workers: list[WorkerProcess] = []
        try:
            for number in range(self._plan.jobs):
                workers.append(WorkerProcess(number, self._options, self._plan.hang_after))
            self._serve(workers)
        finally:
            for worker in workers:
                worker.kill()
            self._update_elapsed()
            self._save()

    def _serve(self, workers: list[WorkerProcess]) -> None:
        for worker in workers:
            self._assign_work(worker)
        while not self.is_stopped and any(worker.seed is not None for worker in workers):
            by_connection: dict[Any, int] = {
                worker.connection: position
                for position, worker in enumerate(workers)
                if worker.seed is not None
            }
            for ready in wait(list(by_connection), _POLL_INTERVAL):
                position = by_connection[ready]
                worker = workers[position]
                is_rerun, report = worker.is_rerun, worker.report()
                if not worker.is_alive:
                    worker = workers[position] = worker.respawn()
                self._handle_report(report, is_rerun)
                self._assign_work(worker)
                for other in workers:
                    if other.seed is None:
                        self._assign_work(other)
            self._update_elapsed()
            self._on_tick()
            if monotonic() - self._saved >= _SAVE_INTERVAL:
                self._save()

    def _assign_work(self, worker: WorkerProcess) -> None:
        if self._reruns:
            worker.run(self._reruns.pop(0), is_rerun=True)
            return
        if self._should_stop():
            return
        seed = next(self._seeds, None)
        if seed is not None:
            self._seeds_started += 1
            worker.run(seed)

    def _should_stop(self) -> bool:
        plan = self._plan
        if plan.fail_fast and self.totals.failures:
            return True
        if plan.budget is None or self._seeds_started < plan.at_least:
            return False
        return monotonic() - self._started_at >= plan.budget

    def _remaining(self) -> Iterator[int]:
        done = set(self._done_above)
        seed, end = self._done_below, self._plan.end
        while end is None or seed < end:
            if seed not in done:
                yield seed
            seed += 1

    def _handle_report(self, report: SeedReport, is_rerun: bool) -> None:
        if is_rerun:
            self._compare(report)
            return
        self.totals.add(report)
        every = self._plan.compare_every
        if every and report.seed % every == 0 and report.digest:
            self._digests[report.seed] = (*report.earlier_digests, report.digest)
            self._reruns.append(report.seed)
        heapq.heappush(self._done_above, report.seed)
        while self._done_above and self._done_above[0] <= self._done_below:
            self._done_below = max(self._done_below, heapq.heappop(self._done_above) + 1)
        if report.failure:
            self._save_failure(report)
        self._on_report(report)

    def _compare(self, report: SeedReport) -> None:
        self.totals.compared += 1
        self.totals.cpu_seconds += report.cpu_seconds
        self.totals.steps += report.steps
        self.totals.virtual_seconds += report.virtual_seconds
        before, now = self._digests.pop(report.seed), (*report.earlier_digests, report.digest)
        if before == now:
            return
        # A run that fails early has fewer digests than scenarios.
        runs = zip(self._options.scenarios(report.seed), (*before, 0), (*now, 0), strict=False)
        scenario, first, second = next(run for run in runs if run[1] != run[2])
        failure = (
            f"{_NONDETERMINISTIC}: the digest was {first:016x} on the first run "
            f"and {second:016x} on the second"
        )
        failed = SeedReport(
            report.seed,
            failure=failure,
            details=failure,
            scenario=scenario.to_json(),
            workload=scenario.workload,
        )
        self.totals.failures[report.seed] = failure
        self._save_failure(failed)
        self._on_report(failed)

    def _save_failure(self, report: SeedReport) -> None:
        directory = self._plan.keep
        if directory is not None:
            (directory / f"seed-{report.seed}.json").write_text(report.scenario + "\n", encoding="utf-8")
            (directory / f"seed-{report.seed}.txt").write_text(report.details + "\n", encoding="utf-8")

    def _update_elapsed(self) -> None:
        self.totals.seconds = self._earlier_seconds + monotonic() - self._started_at

    # -- resume file -----------------------------------------------------------------------------

    def _save(self) -> None:
        """Atomically write the progress to the resume file, if there is one."""
        self._saved = monotonic()
        path = self._plan.resume
        if path is None:
            return
        state = {
            "version": _VERSION,
            "options": self._options.to_args(),
            "done_below": self._done_below,
            "done_above": sorted(self._done_above),
            "totals": vars(self.totals),
        }
        temporary = path.with_name(path.name + ".new")
        temporary.write_text(json.dumps(state, indent=1) + "\n", encoding="utf-8")
        os.replace(temporary, path)

    def _read(self, path: Path) -> None:
        try:
            text = path.read_text(encoding="utf-8")
        except FileNotFoundError:
            return
        except (OSError, UnicodeDecodeError) as error:
            raise ConfigError(f"failed to read {path}: {error}") from error
        try:
            state = json.loads(text)
            options = state["options"]
            totals = Totals(**state["totals"])
            totals.failures = {int(seed): failure for seed, failure in totals.failures.items()}
            totals.coverage = {name: (total, seeds) for name, (total, seeds) in totals.coverage.items()}
            below, above = int(state["done_below"]), [int(seed) for seed in state["done_above"]]
        except (ValueError, TypeError, KeyError, AttributeError) as error:
            raise ConfigError(f"{path} is not a valid resume file: {error!r}") from error
        if options != self._options.to_args():
            raise ConfigError(
                f"{path} was written by a run with other options ({options.strip() or 'none'}). "
                "Use the same options or a different file"
            )
        self.totals = totals
        self._done_below, self._done_above = max(below, self._plan.first), above
        heapq.heapify(self._done_above)


def _make_directory(directory: Path) -> None:
    try:
        directory.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigError(f"failed to create directory {directory}: {error}") from error


class ProgressDisplay:
    """A progress display: an updating bar on a terminal, and periodic lines otherwise."""

    def __init__(self, options: ScenarioOptions, out: TextIO | None = None) -> None:
        self._options = options
        self._out = sys.stdout if out is None else out
        self._is_terminal = self._out.isatty()
        self._shown = monotonic()
        self._bar = ""

    def report(self, report: SeedReport) -> None:
        if not report.failure:
            return
        options = (
            self._options if report.workload == "core" else replace(self._options, workload=report.workload)
        )
        arguments = f"--seed {report.seed}{options.to_args()}"
        lines = report.details.rstrip().split("\n")
        details = [line for line in lines if line.strip()][-_DETAIL_LINES:]
        self._print(
            f"seed {report.seed} failed: {report.failure}\n"
            + "".join(f"  | {line}\n" for line in details)
            + f"  replay:   {options.program} replay {arguments}\n"
            + f"  shrink:   {options.program} shrink {arguments}"
        )

    def tick(self, batch: SeedBatch) -> None:
        """Update the display if the refresh interval has passed."""
        now = monotonic()
        if now - self._shown < (0.2 if self._is_terminal else _PROGRESS_LINE_INTERVAL):
            return
        self._shown = now
        line = _progress(batch)
        if self._is_terminal:
            self._out.write("\r" + line.ljust(len(self._bar)))
            self._bar = line
            self._out.flush()
        else:
            self._print(line)

    def clear(self) -> None:
        if self._bar:
            self._out.write("\r" + " " * len(self._bar) + "\r")
            self._bar = ""

    def _print(self, text: str) -> None:
        self.clear()
        print(text, file=self._out, flush=True)


def _progress(batch: SeedBatch) -> str:
    totals, planned = batch.totals, batch.planned
    failed = f", {len(totals.failures)} failed" if totals.failures else ""
    if planned is None:
        return f"{totals.seeds} seeds{failed}, {_speeds(totals)}"
    filled = int(_BAR_WIDTH * min(totals.seeds / max(planned, 1), 1.0))
    bar = "#" * filled + "." * (_BAR_WIDTH - filled)
    return f"[{bar}] {totals.seeds}/{planned} seeds{failed}, {_speeds(totals)}"


def _speeds(totals: Totals) -> str:
    seconds = max(totals.seconds, 1e-9)
    steps = totals.steps / max(totals.cpu_seconds, 1e-9)
    return (
        f"{totals.seeds / seconds:.2f} seeds/s, {totals.virtual_seconds / seconds:.1f} virtual s per real s, "
        f"{steps:,.0f} steps/s per core"
    )


def summary(totals: Totals, known: Sequence[str], with_situations: bool = True) -> str:
    """Format the results of a batch, optionally with a table of the situations that it reached."""
    passed = totals.seeds - len(totals.failures)
    lines = [
        f"{totals.seeds} seeds in {totals.seconds:.1f} s: {passed} passed, {len(totals.failures)} failed",
        _speeds(totals),
        f"{totals.steps:,} steps, {totals.virtual_seconds:,.0f} virtual s, {totals.operations:,} operations, "
        f"{totals.cpu_seconds:.1f} s of CPU time",
    ]
    if totals.compared:
        different = sum(failure.startswith(_NONDETERMINISTIC) for failure in totals.failures.values())
        verdict = f"{different} differ" if different else "all equal"
        lines.append(f"{totals.compared} seeds run twice and compared: {verdict}")
    missing = unreached(totals, known)
    if with_situations:
        lines += _table(totals)
        # ``WINDOWS`` has the situations in which a server crashes between two particular writes.
        for label, names in (
            ("never reached", [name for name in missing if name not in WINDOWS]),
            ("never reached by a crash", [name for name in missing if name in WINDOWS]),
        ):
            if names:
                lines.append(f"{label}: {', '.join(names)}")
    else:
        lines.append(
            f"reached {len(known) - len(missing)} of {len(known)} situations; --situations lists them"
        )
    if totals.failures:
        lines.append("failures:")
        lines += [f"  seed {seed}: {failure}" for seed, failure in sorted(totals.failures.items())]
    return "\n".join(lines)


def _table(totals: Totals) -> list[str]:
    if not totals.coverage:
        return []
    width = max(len(name) for name in totals.coverage)
    lines = [f"{'situation':{width}}  {'times':>9}  {'seeds':>7}"]
    for name, (total, seeds) in sorted(totals.coverage.items()):
        lines.append(f"{name:{width}}  {total:9,}  {seeds:7,}")
    return lines


def unreached(totals: Totals, known: Sequence[str]) -> list[str]:
    """Return the known situations that no seed reached."""
    return [name for name in known if not totals.coverage.get(name, (0, 0))[0]]
