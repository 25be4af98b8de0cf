"""Build the sdist and the wheel, try each outside the checkout, and put them in dist/ if both work.

Run: python tools/make_dist.py
"""

import shutil
import sys
import tempfile
from pathlib import Path

from check_wheel import PROJECT, build, install, run, step
from readme_links import pin_links, repository_url

DIST = PROJECT / "dist"


def main() -> None:
    for earlier in DIST.glob("pyraft_consensus-*"):  # It could be mistaken for the result of this run.
        if earlier.name.endswith((".whl", ".tar.gz")):
            earlier.unlink()
    with tempfile.TemporaryDirectory(prefix="pyraft-dist-") as folder:
        scratch = Path(folder)
        sdist, wheel = build(scratch, release_source(scratch / "source"))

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


def release_source(folder: Path) -> Path:
    """Return the tree to build: a copy in ``folder`` with absolute links, if the repository's URL is known."""
    repository = repository_url(PROJECT)
    if repository is None:
        step("warning: the links in README.md will not work on PyPI. Add the repository's url to setup.cfg")
        return PROJECT
    # Copying through an sdist leaves out environments and whatever else the checkout has accumulated.
    run([sys.executable, "-m", "build", "--sdist", "--no-isolation", "--outdir", folder, PROJECT], quiet=True)
    (sdist,) = folder.glob("*.tar.gz")
    run(["tar", "-xzf", sdist], cwd=folder)
    source = folder / sdist.name.removesuffix(".tar.gz")
    tag = f"v{source.name.rpartition('-')[2]}"
    step(f"point the links in README.md to {tag} of {repository}")
    pin_links(source, repository, tag)
    return source


def try_package(package: Path, venv: Path) -> None:
    step(f"install {package.name} into a clean environment, and run the quickstart")
    python = install(f"{package}[server]", venv)
    run([python.with_name("pyraft"), "--version"], cwd=venv)
    # With -I, Python does not search the script's folder for modules.
    run([python, "-I", PROJECT / "examples" / "quickstart.py"], cwd=venv)
    run([python, "-I", PROJECT / "tools" / "smoke.py"], cwd=venv)


if __name__ == "__main__":
    main()
