"""Run tooz's own tests, which are part of its wheel."""

import shutil
from pathlib import Path

import pytest

from tests.adapters.outside import run_pytest


@pytest.mark.timeout(600)
def test_the_driver_passes_the_tests_of_tooz(addresses, tmp_path):
    shutil.copy(Path(__file__).with_name("own_port.py"), tmp_path)

    # The partitioner's IPC and File classes use TOOZ_TEST_URL too, despite their names.
    counts = run_pytest(
        *[
            "-p",
            "own_port",
            "--pyargs",
            "tooz.tests.test_coordination",
            "tooz.tests.test_partitioner",
        ],
        cwd=tmp_path,
        TOOZ_TEST_URL=f"pyraft://{addresses}",
    )

    assert counts["passed"] >= 91
