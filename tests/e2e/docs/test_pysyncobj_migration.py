"""Run the example in docs/how-to/migrate-from-pysyncobj.md that copies the state of a PySyncObj cluster."""

import os
import subprocess
import sys

import pytest

from tests.support.clusters import WAIT_TIMEOUT
from tests.support.markdown import blocks_of
from tests.support.project import PROJECT


@pytest.mark.nightly
def test_the_state_is_copied(tmp_path):
    pytest.importorskip("pysyncobj")
    page = (PROJECT / "docs" / "how-to" / "migrate-from-pysyncobj.md").read_text(encoding="utf-8")
    (program,) = [block.code for block in blocks_of(page, "page") if "import SyncObj" in block.code]
    environment = {**os.environ, "PYTHONPATH": str(PROJECT)}
    done = subprocess.run(
        [sys.executable, "-c", program],
        cwd=tmp_path,
        env=environment,
        capture_output=True,
        timeout=2 * WAIT_TIMEOUT,
    )
    assert done.returncode == 0, done.stderr.decode()
