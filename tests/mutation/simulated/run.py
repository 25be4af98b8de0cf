"""Run each mutant until the simulator catches it, and report how many seeds that took.

The first round gives each mutant the short seeds, which are cheap, and then a few long ones. Later rounds give
the survivors more long seeds, so most of the time goes to the mutants that are hard to catch. Results are saved
after every step, and the next run resumes from them. Changing the library or a mutant invalidates the affected
results. A mutant that names a script gets seeds only if the script does not catch it.
"""

import json
import os
import signal
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field, replace
from hashlib import blake2b
from itertools import pairwise
from math import inf
from pathlib import Path
from queue import SimpleQueue
from threading import Lock, Timer
from time import monotonic
from typing import Any

from .failing_tests import BrokenMutantError, find_failing_test
from .mutant import Mutant
from .planting import PROJECT, copy_library, library_digest
from .staleness import reference_error

SECONDS = 10.0  # Default virtual duration of each seed.
# Wall-clock seconds without output before a worker is killed. A worker in a busy loop hits its CPU limit much
# sooner.
HANG = 600.0
QUICK_SEED = 1  # Some other seeds take ten times as long.
_ROUNDS = (0, 5, 20, 60, 200, 600, 2000)
_WORKER = Path(__file__).with_name("worker.py")
# The results without a mutant, by library digest, seconds, workload, length and seed. Seeds are deterministic.
_UNMODIFIED: dict[tuple[str, float, str, str, int], dict[str, Any]] = {}


@dataclass
class Record:
    """The results for one mutant.

    Attributes:
        digest: The digest of the library and the mutant that these results apply to.
        tried: The number of long seeds that have been run, starting from seed 0.
        tried_short: The same for short seeds.
        caught: The seed that caught the mutant, 0 if its script did, or None if nothing has.
        length: Whether that seed was "short" or "long", or else "script".
        failure: The ID of the violated invariant, or the kind of failure if no invariant was violated.
        text: The first line of the failure message.
        seconds: The CPU time, summed over all workers.
        calm: Whether the mutated library works in a cluster without faults, or None if not yet tested.
        shared: The failures, by seed, that also occur without the mutant and therefore do not count.
        odd: The unexpected errors, by seed, that no checker reported. They do not count either.
        broken: The ImportError, NameError or AttributeError that the mutant raised. A broken mutant does not
            count as caught.
    """

    digest: str
    tried: int = 0
    tried_short: int = 0
    caught: int | None = None
    length: str = ""
    failure: str = ""
    text: str = ""
    seconds: float = 0.0
    calm: bool | None = None
    shared: dict[str, str] = field(default_factory=dict)
    odd: dict[str, str] = field(default_factory=dict)
    broken: str = ""

    @property
    def is_open(self) -> bool:
        return self.caught is None and not self.broken


class Runner:
    """A runner that tests several mutants in parallel.

    Attributes:
        records: The results, keyed by mutant name.
    """

    def __init__(
        self,
        mutants: Sequence[Mutant],
        *,
        max_seeds: int = 2000,
        short_seeds: int = 0,
        seconds: float = SECONDS,
        jobs: int = 2,
        state: Path | None = None,
        limit: float | None = None,
        limit_each: float = inf,
    ) -> None:
        """Load the results that an earlier run saved to ``state``.

        Args:
            short_seeds: The most short seeds to try first. They get up to half of ``limit_each``.
            seconds: The virtual duration of each seed.
            limit: The wall-clock seconds after which no new work is started.
            limit_each: The wall-clock seconds after which no new work is started for a mutant.
        """
        self._mutants = {mutant.name: mutant for mutant in mutants}
        # Each run tries the script of an open mutant again, because the digest does not cover the tests.
        self._untried_scripts = {mutant.name for mutant in mutants if mutant.script}
        self._max_seeds = max_seeds
        self._short_seeds = short_seeds
        self._seconds = seconds
        self._jobs = jobs
        self._limit_each = limit_each
        self._state = state
        self._deadline = None if limit is None else monotonic() + limit
        self._lock = Lock()
        self._slots: SimpleQueue[int] = SimpleQueue()
        for slot in range(jobs):
            self._slots.put(slot)
        self._library = library = library_digest()
        known = _read(state)
        self.records: dict[str, Record] = {}
        self._others = {name: record for name, record in known.items() if name not in self._mutants}
        for name, mutant in self._mutants.items():
            digest = blake2b(
                f"{library}{mutant.edits!r}{mutant.workload}{mutant.script}{seconds}".encode(), digest_size=8
            ).hexdigest()
            record = known.get(name)
            self.records[name] = record if record and record.digest == digest else Record(digest)

    def run(self) -> None:
        """Run all rounds, stopping early if the time limit is reached."""
        with tempfile.TemporaryDirectory(prefix="pyraft-mutants-") as folder:
            self._folder = Path(folder)
            copy_library(self._folder / "original")
            self._check_the_original()
            for name, mutant in self._mutants.items():
                copy_library(self._folder / name, mutant)
            for first, end in pairwise(_ROUNDS):
                end = min(end, self._max_seeds)
                if first < end:
                    self._round(end)

    def _check_the_original(self) -> None:
        """Raise SystemExit unless a worker can run a seed with the unmodified library."""
        result = self._run_unmodified("long", QUICK_SEED, "core")
        if result["failure"] and not result["detected"]:
            raise SystemExit(f"the library cannot be simulated even without a mutant: {result['text']}")

    def _round(self, end: int) -> None:
        names = [
            name
            for name, r in self.records.items()
            if r.is_open and (r.tried < end or name in self._untried_scripts)
        ]
        with ThreadPoolExecutor(self._jobs) as pool:
            for done in [pool.submit(self._try, name, end) for name in names]:
                done.result()

    def _try(self, name: str, end: int) -> None:
        record = self.records[name]
        if record.calm is None and self._has_time():
            record.calm = self._is_calm(name)
        if name in self._untried_scripts and self._has_time():
            self._untried_scripts.remove(name)
            self._try_script(name)
            self._write()
        while record.is_open and self._has_time():
            if record.tried_short < self._short_seeds and record.seconds < self._limit_each / 2:
                seeds = range(record.tried_short, self._short_seeds)
                record.tried_short = self._try_seeds(name, "short", seeds, self._limit_each / 2)
            elif record.tried < end and record.seconds < self._limit_each:
                seeds = range(record.tried, min(end, record.tried + 5))
                record.tried = self._try_seeds(name, "long", seeds, self._limit_each)
            else:
                break
            self._write()
        if record.broken:
            _print(f"BROKEN  {name}: {record.broken}")
        elif record.length == "script":
            _print(f"caught  {name}: {record.text}")
        elif record.caught is not None:
            _print(f"caught  {name}: {record.length} seed {record.caught}, {record.failure}: {record.text}")
        elif record.tried >= end:
            _print(f"escaped {name}: not caught after {record.tried} long seeds")

    def _try_script(self, name: str) -> None:
        """Run the mutant's script. As with a seed, a failure counts only if the unmodified library passes."""
        mutant, record = self._mutants[name], self.records[name]
        record.odd.pop("script", None)
        record.shared.pop("script", None)
        try:
            failed = find_failing_test(mutant, (mutant.script,))
        except BrokenMutantError as error:
            record.broken = str(error)
            return
        if not failed:
            record.odd["script"] = f"{mutant.script} passes with the mutant"
        elif shared := find_failing_test(replace(mutant, after=mutant.before, also=()), (mutant.script,)):
            record.shared["script"] = f"{shared} also fails without the mutant"
        else:
            record.caught, record.length, record.failure, record.text = 0, "script", "script", failed

    def _try_seeds(self, name: str, length: str, seeds: range, limit: float) -> int:
        """Run ``seeds`` until one fails or the mutant has used ``limit`` seconds, and return the next seed."""
        record = self.records[name]
        workload = self._mutants[name].workload
        # Read all results first, because confirming a failure needs this worker's slot.
        results = self._run_worker(name, length, seeds.start, seeds.stop, workload, limit - record.seconds)
        for result in list(results):
            seed, failure = result["seed"], result["failure"]
            if failure and (error := reference_error(result["traceback"])):
                record.broken = error
            elif failure and not result["detected"]:
                record.odd[f"{seed} ({length})"] = f"{failure}: {result['text']}"
            elif failure:
                shared = self._fails_without(length, seed, workload)
                if shared:
                    record.shared[f"{seed} ({length})"] = shared
                    _print(f"{length} seed {seed} also fails without {name}: {shared}")
                else:
                    record.caught, record.failure, record.text = seed, failure, result["text"]
                    record.length = length
        record.seconds += result.get("cpu", 1.0)  # A worker that has crashed reports no time.
        return seed + 1

    def _fails_without(self, length: str, seed: int, workload: str) -> str:
        """Return the failure of the unmodified library with this seed, or "" if it passes."""
        result = self._run_unmodified(length, seed, workload)
        return f"{result['failure']}: {result['text']}" if result["failure"] else ""

    def _run_unmodified(self, length: str, seed: int, workload: str) -> dict[str, Any]:
        key = self._library, self._seconds, workload, length, seed
        if key not in _UNMODIFIED:  # The same few seeds catch most mutants.
            (_UNMODIFIED[key],) = self._run_worker("original", length, seed, seed + 1, workload)
        return _UNMODIFIED[key]

    def _is_calm(self, name: str) -> bool:
        return any(result.get("calm") for result in self._run_worker(name, "calm", 0, 0))

    def _run_worker(
        self, name: str, mode: str, first: int, end: int, workload: str = "core", limit: float = inf
    ) -> Iterator[dict[str, Any]]:
        """Run a worker and yield its results, or a synthetic failure if it exits or hangs without any."""
        copy = self._folder / name
        arguments = [str(copy), mode] + (
            [] if mode == "calm" else [str(first), str(end), str(self._seconds), workload, str(limit)]
        )
        with self._slot() as slot:
            path = os.pathsep.join([str(copy), str(PROJECT)])  # The project supplies tests.fuzz.
            environment = {**os.environ, "PYTHONPATH": path, "PYTHONHASHSEED": "0", "WORKER": str(slot)}
            process = subprocess.Popen(
                [sys.executable, str(_WORKER), *arguments],
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                text=True,
                env=environment,
                cwd=self._folder,
            )
            last = first - 1
            try:
                for line in _lines_until_hang(process):
                    result = json.loads(line)
                    last = result.get("seed", last)
                    yield result
            finally:
                process.kill()
                errors = process.stderr.read() if process.stderr else ""
                process.wait()
                if process.stdout:
                    process.stdout.close()
                if process.stderr:
                    process.stderr.close()
        if mode != "calm" and last < first:
            yield from self._no_output_failure(process.returncode, first, errors)

    @staticmethod
    def _no_output_failure(code: int, seed: int, errors: str) -> Iterator[dict[str, Any]]:
        hangs = code in (-signal.SIGKILL, -signal.SIGPROF)
        text = "the worker did not finish" if hangs else (errors.strip().splitlines() or ["?"])[-1]
        failure = "hang" if hangs else "crash"
        yield {"seed": seed, "failure": failure, "detected": hangs, "text": text, "traceback": errors}

    @contextmanager
    def _slot(self) -> Iterator[int]:
        """Reserve a slot, which pins a worker to one CPU because only one of its threads runs at a time."""
        slot = self._slots.get()
        try:
            yield slot
        finally:
            self._slots.put(slot)

    def _has_time(self) -> bool:
        return self._deadline is None or monotonic() < self._deadline

    def _write(self) -> None:
        if self._state is None:
            return
        with self._lock:
            everything = {**self._others, **self.records}
            text = json.dumps({name: asdict(record) for name, record in everything.items()}, indent=1)
            self._state.parent.mkdir(parents=True, exist_ok=True)
            temporary = self._state.with_suffix(".new")
            temporary.write_text(text, encoding="utf-8")
            temporary.replace(self._state)


def report(runner: Runner) -> bool:
    """Print the results table and return whether every mutant was caught."""
    records = runner.records
    width = max(len(name) for name in records)
    print(f"\n{'mutant':{width}}  {'short':>5}  {'long':>5}  {'seconds':>7}  {'calm':4}  caught by")
    for name, record in records.items():
        seeds = f"{record.tried_short:5}  {record.tried:5}"
        calm = {True: "yes", False: "no", None: "?"}[record.calm]
        how = f"{record.failure}: {record.text}" if record.caught is not None else "ESCAPED"
        how = "BROKEN" if record.broken else how
        print(f"{name:{width}}  {seeds}  {record.seconds:7.1f}  {calm:4}  {how[:110]}")
    needed = [r.tried_short + r.tried for r in records.values()]
    escaped = [name for name, record in records.items() if record.is_open]
    broken = [name for name, record in records.items() if record.broken]
    calm_count = sum(record.calm is True for record in records.values())
    print(
        f"\n{len(records)} mutants, {len(escaped)} escaped, {len(broken)} broken; "
        f"seeds needed: median {statistics.median(needed):g}, "
        f"max {max(needed)}; {calm_count} pass without faults (calm); "
        f"{sum(r.seconds for r in records.values()) / 60:.1f} worker minutes"
    )
    for name in escaped:
        print(f"ESCAPED: {name}")
    for name in broken:
        print(f"BROKEN: {name}: {records[name].broken}")
    for name, record in records.items():
        for seed, reason in {**record.shared, **record.odd}.items():
            print(f"not counted: {name}, seed {seed}: {reason}")
    return not escaped and not broken


def _lines_until_hang(process: subprocess.Popen[str]) -> Iterator[str]:
    """Yield the output lines of ``process``, and kill it if it is silent for ``HANG`` seconds."""
    assert process.stdout is not None
    while True:
        watchdog = Timer(HANG, process.kill)
        watchdog.daemon = True
        watchdog.start()
        try:
            line = process.stdout.readline()
        finally:
            watchdog.cancel()
        if not line:
            process.wait()
            return
        yield line


def _read(state: Path | None) -> dict[str, Record]:
    if state is None or not state.exists():
        return {}
    saved = json.loads(state.read_text(encoding="utf-8"))
    # Discard records that were saved in an older format.
    names = asdict(Record("")).keys()
    return {name: Record(**values) for name, values in saved.items() if values.keys() == names}


def _print(text: str) -> None:
    print(text, flush=True)


DEFAULT_STATE = PROJECT / "build" / "mutants.json"
