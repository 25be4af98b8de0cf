"""The samples that a release has taken still reveal an edited command. make_sample_data.py wrote them."""

import importlib
import sys
import tarfile
from pathlib import Path

import pytest

from pyraft import WrongStateError
from tests.released.make_sample_data import TIMEOUT, member

pytestmark = pytest.mark.quick


@pytest.fixture(params=sorted(Path(__file__).parent.glob("data/samples/*")), ids=lambda path: path.name)
def totals_after_edit(request, tmp_path, monkeypatch):
    """Return a function that edits the recorded source, and starts the member with it."""
    with tarfile.open(request.param) as tar:
        tar.extractall(tmp_path)  # noqa: S202  (our own)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)  # An edit may keep the file's size and time.
    source = (tmp_path / "till.py").read_text()

    def totals(old="", new=""):
        assert old in source
        (tmp_path / "till.py").write_text(source.replace(old, new))
        try:
            with member(tmp_path, importlib.import_module("till").Till()) as raft:
                return raft.read(lambda till: till.totals, TIMEOUT).result()
        finally:
            del sys.modules["till"]

    return totals


def test_unchanged_code_and_a_reworded_result_have_the_whole_state(totals_after_edit):
    assert totals_after_edit() == totals_after_edit('f"total', 'f"sum') == {"ann": 83, "bob": 29}


def test_an_edited_fee_is_refused_until_the_previous_code_returns(totals_after_edit):
    with pytest.raises(WrongStateError, match="now stores and returns another number"):
        totals_after_edit("FEE = 1", "FEE = 2")

    assert totals_after_edit() == {"ann": 83, "bob": 29}
