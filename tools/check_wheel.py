"""Build the package, install it into a clean environment, and use it there.

The tests run against the working tree, so they cannot detect a module, type stub or dependency that is
missing from the package.

Run: python tools/check_wheel.py
"""

import os
import shutil
import subprocess
import sys
import tempfile
import zipfile
from pathlib import Path

PROJECT = Path(__file__).resolve().parent.parent


def main() -> None:
    with tempfile.TemporaryDirectory(prefix="pyraft-wheel-") as folder:
        scratch = Path(folder)
        _, wheel = build(scratch)

        step(f"install {wheel.name} into a clean environment")
        python = install(wheel, scratch / "clean")

        step("run the smoke test outside the project")
        elsewhere = scratch / "elsewhere"
        elsewhere.mkdir()
        program = Path(shutil.copy(PROJECT / "tools" / "smoke.py", elsewhere))
        run([python, "-I", program], cwd=elsewhere)

        step("type-check the smoke test against the installed package")
        options = ["--strict", "--cache-dir", os.devnull, "--python-executable", python]
        run([sys.executable, "-m", "mypy", *options, program.name], cwd=elsewhere)


def build(folder: Path, source: Path = PROJECT) -> tuple[Path, Path]:
    """Build the sdist and the wheel in ``folder``, and return their paths."""
    # The wheel is built from the source distribution, which verifies that too. No build isolation is
    # needed, because the dev extra provides the build dependencies.
    step("build")
    run([sys.executable, "-m", "build", "--no-isolation", "--outdir", folder, source], quiet=True)
    (sdist,) = folder.glob("*.tar.gz")
    (wheel,) = folder.glob("*.whl")
    check_contents(wheel)
    return sdist, wheel


def install(requirement: str | Path, venv: Path) -> Path:
    """Install ``requirement`` into a new environment, and return that environment's interpreter."""
    run([sys.executable, "-m", "venv", "--without-pip", venv])
    python = venv / "bin" / "python"
    pip = [sys.executable, "-m", "pip", "--python", python, "--disable-pip-version-check"]
    run([*pip, "install", "-q", "--no-compile", requirement])  # most modules are never imported here
    return python


def check_contents(wheel: Path) -> None:
    packed = {name for name in zipfile.ZipFile(wheel).namelist() if name.startswith("pyraft/")}
    wanted = {
        path.relative_to(PROJECT).as_posix()
        for pattern in ("*.py", "*.pyi", "py.typed", "*.html")
        for path in (PROJECT / "pyraft").rglob(pattern)
    }
    if packed != wanted:
        sys.exit(f"missing from the wheel: {sorted(wanted - packed)}; unexpected: {sorted(packed - wanted)}")
    others = {name.split("/")[0] for name in zipfile.ZipFile(wheel).namelist()} - {"pyraft"}
    if not all(name.endswith(".dist-info") for name in others):
        sys.exit(f"the wheel contains unexpected top-level entries: {sorted(others)}")


def step(what: str) -> None:
    print(f"package: {what}", flush=True)


def run(command: list[str | Path], *, cwd: Path | None = None, quiet: bool = False) -> None:
    # Drop PYTHONPATH and similar variables, which could expose the working tree.
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")}
    done = subprocess.run(
        [str(word) for word in command],
        cwd=cwd,
        env=environment,
        timeout=600,
        text=True,
        stdout=subprocess.PIPE if quiet else None,
        stderr=subprocess.STDOUT if quiet else None,
    )
    if done.returncode != 0:
        if quiet:
            print(done.stdout)
        sys.exit(f"package: failed with exit code {done.returncode}: {' '.join(map(str, command))}")


if __name__ == "__main__":
    main()
