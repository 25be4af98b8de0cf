"""Create the virtual environment that the Makefile uses.

    tools/make_env.py <directory> [demo | lowest | integrations]

With ``demo``, only the runtime dependencies of pyraft and its server are installed. With ``lowest``, they are
installed at the lowest versions that setup.cfg allows, together with the test tools. With ``integrations``,
pyraft itself is installed with its server and the test tools, so that other projects find its entry points.
Otherwise pyraft and all development dependencies are installed.

The directory must be new, empty, a usable environment, or an environment that this script created.
If the variable ``INSTALL_WITH_UV`` holds the path of uv, that program replaces venv and pip.

Concurrent runs on the same directory are serialized with a file lock.
An interrupted run leaves no stamp file, so the next run repeats the work. This script uses only the standard
library.
"""

import fcntl
import os
import re
import shutil
import subprocess
import sys
from configparser import ConfigParser
from pathlib import Path

PROJECT = Path(__file__).resolve().parent.parent
INPUTS = [PROJECT / "setup.cfg", PROJECT / "pyproject.toml", *Path(__file__).parent.glob("make_env.*")]
STAMPS = {"demo": ".runs", "everything": ".installed", "lowest": ".lowest", "integrations": ".integrations"}
UV = os.environ.get("INSTALL_WITH_UV")
LOCK = ".make-lock" if UV else ".lock"
"""uv locks ``.lock`` itself, and would wait five minutes for this script to release it."""
MARKER = ".created-by-pyraft"
"""Marks a directory that was new or empty. A stamp does not prove that, because a user's environment gets one too."""
VENV_CONTENTS = ("bin", "include", "lib", "lib64", "pyvenv.cfg")
TEST_TOOLS = ("greenlet", "hypothesis", "pytest")
"""Name prefixes of the development dependencies that ``make test-lowest`` and ``make integrations`` need."""


def main(venv: Path, stage: str = "everything") -> None:
    python = venv / "bin" / "python"
    venv.mkdir(parents=True, exist_ok=True)
    if all(path.name == LOCK for path in venv.iterdir()):
        (venv / MARKER).touch()
    if not (may_repair(venv) or is_usable(python)):
        sys.exit(
            f"cannot use {venv.absolute()}: it is neither empty nor a working virtual environment with pip. "
            "Move it away, or set VENV (or LOWEST_VENV, INTEGRATIONS_VENV) to a new directory"
        )
    with (venv / LOCK).open("a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        stamp = venv / STAMPS[stage]
        if stamp.exists() and all(stamp.stat().st_mtime >= path.stat().st_mtime for path in INPUTS):
            return  # another run finished the work while this one waited for the lock

        if not is_usable(python):
            version = ".".join(map(str, sys.version_info[:3]))
            log(f"creating {venv} with Python {version} ({sys.executable})")
            remove_broken_parts(venv)
            create = [sys.executable, "-m", "venv"]
            if UV:
                create = [UV, "venv", "-q", "--seed", "--allow-existing", "--python", sys.executable]
            subprocess.run([*create, str(venv)], check=True)
        tools = [name for name in declared("options.extras_require", "dev") if name.startswith(TEST_TOOLS)]
        if stage == "demo":
            log("installing the runtime dependencies")
            install(python, dependencies())
        elif stage == "lowest":
            log("installing the lowest supported versions of the runtime dependencies")
            install(python, [*map(pin_to_minimum, dependencies()), *tools])
        elif stage == "integrations":
            log("installing pyraft and the test tools")
            install(python, ["-e", f"{PROJECT}[server]", *tools])
        else:
            log("installing pyraft and the development dependencies (about a minute, first run only)")
            install(python, ["-e", f"{PROJECT}[dev]"])
            (venv / STAMPS["demo"]).touch()  # the dev extra includes the demo's dependencies
        stamp.touch()


def dependencies() -> list[str]:
    """Return the requirements of pyraft and its server extra, from setup.cfg."""
    return declared("options", "install_requires") + declared("options.extras_require", "server")


def declared(section: str, option: str) -> list[str]:
    settings = ConfigParser()
    settings.read(PROJECT / "setup.cfg", encoding="utf-8")
    return settings[section][option].split()


def pin_to_minimum(requirement: str) -> str:
    """Turn a requirement such as ``protobuf>=6.31.1,<8`` into ``protobuf==6.31.1``."""
    match = re.match(r"([\w.-]+)>=([^,]+)", requirement)
    if match is None:
        sys.exit(f"setup.cfg declares no minimum version in {requirement!r}; write it as NAME>=VERSION")
    return f"{match[1]}=={match[2]}"


def install(python: Path, requirements: list[str]) -> None:
    """Run ``pip install`` with brief progress messages, and show pip's full output if it fails."""
    options = ["--disable-pip-version-check", "--progress-bar=off"]
    command = [str(python), "-u", "-m", "pip", "install", *options, *requirements]
    if UV:
        command = [UV, "pip", "install", "--python", str(python), *requirements]
    pip = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    output = []
    assert pip.stdout is not None
    for line in pip.stdout:
        output.append(line)
        if line.startswith("Collecting "):
            log(f"  fetching {line.split()[1]}")
        elif line.startswith("Installing collected packages:"):
            log(f"  unpacking {line.count(',') + 1} packages")
    if pip.wait():
        sys.exit(f"{''.join(output)}\n{' '.join(command)} failed; see its output above")


def log(message: str) -> None:
    print(f"setup: {message}", flush=True)


def is_usable(python: Path) -> bool:
    """Return whether the environment works. An interrupted run or a removed interpreter leaves it broken."""
    probe = "import sys, pip; sys.exit(sys.prefix == sys.base_prefix)"
    try:
        return subprocess.run([str(python), "-c", probe], capture_output=True).returncode == 0
    except OSError:
        return False


def may_repair(venv: Path) -> bool:
    """Return whether ``venv`` has the marker, or is an environment of this checkout that may predate it."""
    is_local = venv.resolve().parent == PROJECT and (venv / "pyvenv.cfg").exists()
    return (venv / MARKER).exists() or (is_local and any((venv / name).exists() for name in STAMPS.values()))


def remove_broken_parts(venv: Path) -> None:
    """Prepare for ``python -m venv``. Without the marker, only the stamps and dangling interpreter links go."""
    paths = [venv / name for name in STAMPS.values()]
    if (venv / MARKER).exists():
        paths += [venv / name for name in VENV_CONTENTS]
    else:
        paths += [link for link in venv.glob("bin/python*") if not link.exists()]
    for path in paths:
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        else:
            path.unlink(missing_ok=True)


if __name__ == "__main__":
    try:
        main(Path(sys.argv[1]), *sys.argv[2:])
    except subprocess.CalledProcessError as failure:
        sys.exit(f"{' '.join(failure.cmd)} failed; see its output above")
