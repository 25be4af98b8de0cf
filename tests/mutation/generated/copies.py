"""Run tests in a copy of the project, in which one source file is replaced."""

import json
import os
import shutil
import signal
import subprocess
import sys
from contextlib import suppress
from importlib.util import cache_from_source
from pathlib import Path
from typing import NamedTuple

from .selection import git

_PYTEST = [
    "-m",
    "pytest",
    "-q",
    "--tb=line",
    "-pmutation_plugin",
    "-pno:cacheprovider",
    "-ofaulthandler_timeout=0",
]
_STARTUP = 30  # seconds that pytest may take to import the tests


class Result(NamedTuple):
    outcome: str
    seconds: float


def slowdown() -> float:
    """Return the factor by which other programs slow the tests down, so that no verdict depends on them."""
    return max(1, os.getloadavg()[0] / (os.cpu_count() or 1))


class Copy:
    """A copy of the project in the working directory. Only one thread may use it at a time."""

    def __init__(self, home: Path, file: Path) -> None:
        self._home, self._file = home, home / file
        self._process: subprocess.Popen[bytes] | None = None
        self._is_closed = False
        home.mkdir()
        # Whole folders are copied, because their bytecode saves each copy many seconds.
        for name in {path.partition("/")[0] for path in git("ls-files", "-co", "--exclude-standard")}:
            if Path(name).is_dir():
                shutil.copytree(name, home / name, symlinks=True)
            elif Path(name).is_file():
                shutil.copy2(name, home)
        for name in "probe", "plugin":
            shutil.copy(Path(__file__).with_name(f"{name}.py"), home / f"mutation_{name}.py")

    def survey(self, source: str, paths: list[str], seconds: float | None) -> dict[str, Result]:
        """Run the tests in ``paths``. With ``seconds``, omit nightly tests, and stop after that time."""
        arguments = ["--continue-on-collection-errors", *paths]
        return self._run(source, arguments, {"limits": {}, "seconds": seconds}, None)

    def hits(self) -> list[tuple[int, bool, str]]:
        """Return what ``probe.py`` has recorded: a mutant's number, whether it differs, and the test."""
        path = self._home / "mutation_probe.hits"
        lines = path.read_text(encoding="utf-8").splitlines() if path.exists() else []
        rows = (line.split(" ", 2) for line in lines)
        return [(int(number), differs == "1", test) for number, differs, test in rows]

    def run(self, source: str, tests: dict[str, float]) -> dict[str, Result]:
        """Run ``tests``, which map to their usual durations, until one fails or takes far longer."""
        limits = {test: (10 + 3 * seconds) * slowdown() for test, seconds in tests.items()}
        files = dict.fromkeys(test.partition("::")[0] for test in tests)
        timeout = _STARTUP * slowdown() + 3 * sum(tests.values()) + max(limits.values())
        results = self._run(source, ["-x", *files], {"limits": limits, "seconds": None}, timeout)
        return results or {next(iter(tests)): Result("could not start, because an import failed or hung", 0)}

    def output(self) -> str:
        """Return what pytest has printed in the last run."""
        return (self._home / "mutation_plugin.output").read_text(encoding="utf-8", errors="replace")

    def close(self) -> None:
        """End the current run, and refuse further runs. Any thread may call this."""
        self._is_closed = True
        self._kill()

    def _run(
        self, source: str, arguments: list[str], plan: object, timeout: float | None
    ) -> dict[str, Result]:
        self._file.unlink()  # Writing through a symbolic link could change the checkout.
        self._file.write_text(source, encoding="utf-8")
        # Python would reuse the bytecode of an equally long mutant that was written in the same second.
        Path(cache_from_source(self._file)).unlink(missing_ok=True)
        (self._home / "mutation_plugin.plan").write_text(json.dumps(plan), encoding="utf-8")
        log = self._home / "mutation_plugin.log"
        log.write_bytes(b"")
        environment = os.environ | {"PYTHONPATH": str(self._home)}
        for name in "PYTHONDONTWRITEBYTECODE", "PYTEST_CURRENT_TEST":
            environment.pop(name, None)
        with (self._home / "mutation_plugin.output").open("wb") as output:
            self._process = subprocess.Popen(
                [sys.executable, *_PYTEST, f"--basetemp={self._home}t", *arguments],
                cwd=self._home,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(0 if self._is_closed else timeout)
        self._kill()
        self._process.wait()
        self._process = None
        if self._is_closed:
            raise InterruptedError
        rows = map(json.loads, log.read_text(encoding="utf-8").splitlines())
        return {test: Result(outcome, seconds) for test, outcome, seconds in rows}

    def _kill(self) -> None:
        if process := self._process:
            with suppress(ProcessLookupError, PermissionError):  # macOS refuses to signal a group of zombies.
                os.killpg(process.pid, signal.SIGKILL)
