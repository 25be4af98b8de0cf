"""The commits and the source code of released versions."""

import atexit
import compileall
import fcntl
import functools
import io
import os
import re
import shutil
import subprocess
import tarfile
import tempfile
from pathlib import Path

import pytest

from tests.support.clusters import WAIT_TIMEOUT
from tests.support.project import PROJECT

PREVIOUS = "bc06c3dd"
"""The release whose manual is a promise, and from which a running cluster can be upgraded."""

_SHARED = "RELEASES_FOLDER"


def shared_folder():
    """Return a temporary folder that this process shares with those that it starts later, such as pytest's workers."""
    if not os.path.isdir(os.environ.get(_SHARED, "")):
        os.environ[_SHARED] = tempfile.mkdtemp(prefix="pyraft-releases-")
        atexit.register(shutil.rmtree, os.environ[_SHARED])
    return Path(os.environ[_SHARED])


@functools.cache
def code_of(commit, *paths):
    """Return a folder with the package and ``paths`` at ``commit``. Tests share it and must not change it."""
    folder = shared_folder() / "+".join([commit, *paths]).replace("/", "-")
    with open(f"{folder}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not folder.exists():
            unfinished = Path(tempfile.mkdtemp(dir=folder.parent))
            _extract(commit, paths or ["pyraft"], unfinished)
            if paths:
                shutil.copytree(code_of(commit) / "pyraft", unfinished / "pyraft")
            else:
                _prepare(unfinished)
            unfinished.rename(folder)
    return folder


def _extract(commit, paths, folder):
    command = ["git", "-C", str(PROJECT), "archive", commit, *paths]
    give_up = pytest.fail if os.environ.get("REQUIRE_HISTORY") else pytest.skip
    try:
        found = subprocess.run(command, capture_output=True, timeout=WAIT_TIMEOUT)
    except FileNotFoundError:
        give_up("needs git")
    if found.returncode:
        give_up(f"needs the project's history: {found.stderr.decode().strip()}")
    with tarfile.open(fileobj=io.BytesIO(found.stdout)) as tar:
        tar.extractall(folder)  # noqa: S202  (our own)


def _prepare(folder):
    # Otherwise, servers that start together each compile it. They do not import the simulator.
    compileall.compile_dir(folder, quiet=1, rx=re.compile("/pyraft/testing/"))
