"""Run another project's tests, or the examples in the docs, in a child process."""

import os
import re
import subprocess
import sys

from tests.support.markdown import blocks_of
from tests.support.project import PROJECT


def run_python(*arguments, cwd, **environment) -> str:
    """Run Python, check that it succeeds, and return its output."""
    inherited = {
        name: value for name, value in os.environ.items() if not name.startswith(("PYTEST_", "TOOZ_"))
    }
    done = subprocess.run(
        [sys.executable, *map(str, arguments)],
        cwd=cwd,
        env=inherited | environment,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def run_pytest(*arguments, cwd, **environment) -> dict[str, int]:
    """Run pytest without this project's settings, and return the numbers in its summary, by outcome."""
    (cwd / "pytest.ini").write_text("[pytest]\ntimeout = 100\n")
    output = run_python("-m", "pytest", "-q", "-rs", "-c", "pytest.ini", *arguments, cwd=cwd, **environment)
    print(output)
    return {outcome: int(count) for count, outcome in re.findall(r"(\d+) (\w+)", output.splitlines()[-1])}


def run_example(package: str, address: str, cwd) -> str:
    """Run the example in the docs that imports ``package`` against the server at ``address``."""
    page = (PROJECT / "docs/how-to/integrations.md").read_text(encoding="utf-8")
    (code,) = [block.code for block in blocks_of(page, "") if f"from {package}" in block.code]
    (cwd / "example.py").write_text(code)
    return run_python("example.py", cwd=cwd, PYRAFT_SERVERS=address)
