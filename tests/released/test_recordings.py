"""Recordings of ``check_release`` that an earlier release wrote. Never regenerate them."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from pyraft.testing import check_release
from tests.released.recorded_applications import APPLICATIONS
from tests.support.recordings import refusal

pytestmark = pytest.mark.quick

RECORDINGS = Path(__file__).parent / "data" / "recordings"


@pytest.mark.parametrize("name", APPLICATIONS)
def test_unchanged_application_passes_without_a_new_recording(name, monkeypatch, recwarn):
    monkeypatch.setenv("CI", "true")
    check_release(*APPLICATIONS[name](), RECORDINGS / name)

    assert [str(each.message) for each in recwarn if each.category is UserWarning] == []


@pytest.mark.parametrize("name", APPLICATIONS)
@pytest.mark.parametrize(("edit", "text"), [("stored", "another state"), ("returned", "but it had returned")])
def test_edited_application_is_still_refused(name, edit, text):
    assert text in refusal(*APPLICATIONS[name](**{edit: 2}), RECORDINGS / name)


def test_hash_seed_and_time_zone_do_not_matter():
    code = (
        "from pyraft.testing import check_release\n"
        "from tests.released.recorded_applications import APPLICATIONS\n"
        "for name, application in APPLICATIONS.items():\n"
        f"    check_release(*application(), {str(RECORDINGS)!r} + '/' + name)"
    )
    environment = {**os.environ, "CI": "true", "PYTHONHASHSEED": "7", "TZ": "AAA-14"}
    subprocess.run([sys.executable, "-c", code], env=environment, cwd=RECORDINGS.parents[3], check=True)


def test_check_needs_neither_lzma_nor_sqlite(tmp_path):
    code = (
        "import sys; sys.modules['_lzma'] = sys.modules['_sqlite3'] = None\n"
        "from pyraft.testing import check_release\n"
        "from tests.support.recordings import VOTES, Tally\n"
        f"check_release(Tally, VOTES, {str(tmp_path)!r})"
    )
    environment = {**os.environ, "CI": ""}
    done = subprocess.run(
        [sys.executable, "-c", code],
        env=environment,
        cwd=RECORDINGS.parents[3],
        capture_output=True,
        text=True,
        check=False,
    )
    assert "recorded 3 commands" in done.stderr
