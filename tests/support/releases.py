"""The source code of released versions."""

from __future__ import annotations

import io
import subprocess
import tarfile

import pytest

from tests.support.clusters import WAIT_TIMEOUT
from tests.support.project import PROJECT


def code_of(commit, folder):
    """Extract the package at ``commit`` into ``folder`` and return the folder."""
    command = ["git", "-C", str(PROJECT), "archive", commit, "pyraft"]
    try:
        found = subprocess.run(command, capture_output=True, timeout=WAIT_TIMEOUT)
    except FileNotFoundError:
        pytest.skip("needs git")
    if found.returncode:
        pytest.skip(f"needs the project's history: {found.stderr.decode().strip()}")
    with tarfile.open(fileobj=io.BytesIO(found.stdout)) as tar:
        tar.extraction_filter = getattr(tarfile, "data_filter", lambda member, path: member)
        tar.extractall(folder)  # noqa: S202  (our own)
    if commit == "f95b1a6c":  # As released, it cannot be imported on Python 3.13.16, 3.14.8 and later.
        module = folder / "pyraft/store/domain/exceptions.py"
        module.write_text(module.read_text().replace("Context().traps", "DefaultContext.traps"))
    return folder
