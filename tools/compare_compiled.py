"""Check that the compiled core and its source behave identically in the simulator.

    python tools/compare_compiled.py WHEEL --seeds 0:1000 [--seconds 10] [--resume FILE]

Each seed must pass on both sides with the same scheduling digest, step count, virtual time, client history
and coverage. Line-level preemption is disabled, because compiled code cannot be interrupted between lines.

To run two comparisons at once, pin each to its own core with `taskset -c 0` and `taskset -c 1`.
"""

from __future__ import annotations

import argparse
import gc
import hashlib
import json
import logging
import os
import subprocess
import sys
import tempfile
import zipfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from time import process_time
from typing import Any


def environment(name: str, tree: Path) -> dict[str, str]:
    """Return an environment that imports pyraft from ``tree``, as either ``source`` or ``compiled``."""
    return {**os.environ, "PYTHONPATH": str(tree), "PYRAFT_PURE": "1" if name == "source" else "0"}


@contextmanager
def unpacked(wheel: Path) -> Iterator[Path]:
    """Yield a directory with the contents of ``wheel``, which may itself be an unpacked directory."""
    with tempfile.TemporaryDirectory(prefix="pyraft-compare-") as folder:
        if wheel.is_dir():
            yield wheel.absolute()
            return
        zipfile.ZipFile(wheel).extractall(folder)
        yield Path(folder)


class Worker:
    """A subprocess that runs seeds on either the source or the compiled core."""

    def __init__(self, name: str, tree: Path, seconds: float) -> None:
        self._process = subprocess.Popen(
            [sys.executable, "-P", __file__, "--run", str(seconds)],
            env=environment(name, tree),
            cwd=tree,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        loaded = self._read_response()
        if loaded != name:
            raise SystemExit(f"expected the {name!r} core, but the worker loaded {loaded!r}")

    def run(self, seed: int) -> dict[str, Any]:
        """Run ``seed`` and return its outcome and the CPU seconds used."""
        assert self._process.stdin is not None
        print(seed, file=self._process.stdin, flush=True)
        return self._read_response()

    def close(self) -> None:
        self._process.kill()
        self._process.wait()

    def _read_response(self) -> Any:
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        if not line:
            raise SystemExit(f"a worker exited unexpectedly with code {self._process.wait()}")
        return json.loads(line)


def serve(seconds: float) -> None:
    """Read one seed per line from standard input, run it, and print the outcome as JSON."""
    from pyraft.runtime.compiled import is_compiled
    from pyraft.testing.runner.options import ScenarioOptions
    from pyraft.testing.scenario import run_scenario

    logging.disable()
    gc.disable()  # automatic collection would repeatedly scan all of a seed's objects
    print(json.dumps("compiled" if is_compiled() else "source"), flush=True)
    for line in sys.stdin:
        start = process_time()
        result = run_scenario(
            ScenarioOptions(seconds=seconds, preempt_lines=0.0, long=0.5).scenario(int(line))
        )
        seen = repr((result.history, result.strikes, result.begun))
        outcome = {
            "digest": f"{result.digest:016x}",
            "steps": result.steps,
            "virtual seconds": result.virtual_seconds,
            "client history": hashlib.sha256(seen.encode()).hexdigest()[:16],
            "situations": result.coverage,
            "failure": "" if result.failure is None else f"{type(result.failure).__name__}: {result.failure}",
        }
        del result
        gc.collect()
        print(json.dumps([outcome, process_time() - start]), flush=True)


def compare(
    tree: Path, seeds: Iterable[int], seconds: float, report: Callable[[str], None] = print
) -> Iterator[int]:
    """Run ``seeds`` on both cores. Yield those that pass with equal results, and report the others."""
    workers = {name: Worker(name, tree, seconds) for name in ("source", "compiled")}
    spent = dict.fromkeys(workers, 0.0)
    try:
        for seed in seeds:
            outcomes = {}
            for name, worker in workers.items():  # sequentially, to use only one CPU core
                outcomes[name], cpu = worker.run(seed)
                spent[name] += cpu
            source, compiled = outcomes.values()
            if source == compiled and not source["failure"]:
                yield seed
                continue
            if source == compiled:
                report(f"seed {seed} fails on both: {source['failure']}")
                continue
            report(f"seed {seed} differs")
            for what in source:
                if source[what] != compiled[what]:
                    report(f"  {what}: {source[what]} from source, {compiled[what]} compiled")
    finally:
        for worker in workers.values():
            worker.close()
        report(", ".join(f"{name}: {cpu:.0f} CPU seconds" for name, cpu in spent.items()))


def tree_digest(tree: Path) -> str:
    """Return a digest of the code in ``tree``, so that saved results are reused only for the same build."""
    digest = hashlib.sha256()
    for path in sorted(tree.rglob("*")):
        if path.suffix in (".py", ".so"):
            digest.update(path.relative_to(tree).as_posix().encode() + path.read_bytes())
    return digest.hexdigest()[:16]


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument(
        "wheel", type=Path, help="a wheel built by build_compiled.py, or its unpacked directory"
    )
    parser.add_argument("--seeds", default="0:50", help="seed range as FIRST:END (default: 0:50)")
    parser.add_argument("--seconds", type=float, default=10.0, help="virtual seconds per seed (default: 10)")
    parser.add_argument(
        "--resume", type=Path, help="record matching seeds in this file and skip them in later runs"
    )
    args = parser.parse_args()
    first, end = map(int, args.seeds.split(":"))
    with unpacked(args.wheel) as tree:
        build = f"{tree_digest(tree)} {args.seconds:g} s"
        known = json.loads(args.resume.read_text()) if args.resume and args.resume.exists() else {}
        equal = set(known.get(build, []))
        left = [seed for seed in range(first, end) if seed not in equal]
        for seed in compare(tree, left, args.seconds):
            equal.add(seed)
            if args.resume:
                args.resume.write_text(json.dumps({**known, build: sorted(equal)}))
    different = end - first - len(equal & set(range(first, end)))
    print(f"{end - first - different} seeds passed with equal results, {different} did not")
    return 1 if different else 0


if __name__ == "__main__":
    if sys.argv[1:2] == ["--run"]:
        serve(float(sys.argv[2]))
    else:
        sys.exit(main())
