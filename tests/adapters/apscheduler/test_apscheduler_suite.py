"""Run APScheduler's own job store tests, which are only in its source distribution."""

import shutil
import sys
import tarfile
from importlib.metadata import version
from pathlib import Path

import pytest

from tests.adapters.outside import run_pytest, run_python


@pytest.mark.timeout(300)
def test_the_job_store_passes_the_tests_of_apscheduler(addresses, tmp_path):
    release = version("apscheduler")
    archive = Path(sys.prefix, f"apscheduler-{release}.tar.gz")  # Kept in the virtual environment.
    if not archive.exists():
        download = ["download", "--no-deps", "--no-binary", "apscheduler", f"apscheduler=={release}"]
        run_python("-m", "pip", *download, "--dest", archive.parent, cwd=tmp_path)
    tests = tmp_path / "tests"
    tests.mkdir()
    (tests / "__init__.py").touch()
    with tarfile.open(archive) as files:
        for name in ("conftest.py", "test_jobstores.py"):
            (tests / name).write_bytes(files.extractfile(f"apscheduler-{release}/tests/{name}").read())
    shutil.copy(Path(__file__).with_name("selection.py"), tests)

    counts = run_pytest("tests/selection.py", cwd=tmp_path, PYRAFT_SERVERS=addresses)

    assert counts["passed"] == 48
    assert "skipped" not in counts
