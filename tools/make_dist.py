"""Build the sdist and the wheel, try each outside the checkout, and put them in dist/ if both work.

Run: python tools/make_dist.py
"""

from __future__ import annotations

import shutil
import tempfile
from pathlib import Path

from check_wheel import PROJECT, build, install, run, step

DIST = PROJECT / "dist"


def main() -> None:
    for earlier in DIST.glob("pyraft_consensus-*"):  # It could be mistaken for the result of this run.
        if earlier.name.endswith((".whl", ".tar.gz")):
            earlier.unlink()
    with tempfile.TemporaryDirectory(prefix="pyraft-dist-") as folder:
        scratch = Path(folder)
        sdist, wheel = build(scratch)

        # twine is not in the dev extra, because it has many dependencies and only a release needs it.
        step("check the metadata")
        python = install("twine>=6.1", scratch / "twine")
        run([python, "-m", "twine", "check", "--strict", sdist, wheel])

        try_package(sdist, scratch / "sdist")
        try_package(wheel, scratch / "wheel")

        DIST.mkdir(exist_ok=True)
        for package in (sdist, wheel):
            shutil.copy(package, DIST)
            step(f"wrote dist/{package.name}")


def try_package(package: Path, venv: Path) -> None:
    step(f"install {package.name} into a clean environment, and run the quickstart")
    python = install(f"{package}[server]", venv)
    run([python.with_name("pyraft"), "--version"], cwd=venv)
    # With -I, Python does not search the script's folder for modules.
    run([python, "-I", PROJECT / "examples" / "quickstart.py"], cwd=venv)
    run([python, "-I", PROJECT / "tools" / "smoke.py"], cwd=venv)


if __name__ == "__main__":
    main()
