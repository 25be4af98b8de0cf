"""A check says so if its subprocess cannot import the application's code."""

import sys
import warnings
from importlib import import_module

import pytest

from pyraft.testing import check_fsm, check_log_store
from pyraft.testing.sim_kv import KvFsm

pytestmark = pytest.mark.quick

APP = """
import sys
from pyraft.logstore import LMDBStore
from pyraft.testing.sim_kv import KvFsm

sys.application_is_ready

class Keys(KvFsm):
    pass

def open_store(directory):
    return LMDBStore(directory, sync=False)
"""
COMMANDS = [b'["a", ["put", "1"]]', b'["b", ["put", "2"]]']


@pytest.mark.parametrize("check", ["check_fsm", "check_log_store"])
def test_failed_import_is_shown_but_never_raised(tmp_path, monkeypatch, check):
    (tmp_path / f"app_of_{check}.py").write_text(APP)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "application_is_ready", True, raising=False)
    app = import_module(f"app_of_{check}")
    with warnings.catch_warnings(record=True, action="error", category=UserWarning) as shown:
        if check == "check_fsm":
            check_fsm(app.Keys, COMMANDS)
        else:
            check_log_store(app.open_store, tmp_path)

    [text] = [str(each.message) for each in shown if each.category is UserWarning]
    assert check in text and "application_is_ready" in text


def test_lambda_causes_no_warning(recwarn):
    check_fsm(lambda: KvFsm(), COMMANDS)
    assert not [each for each in recwarn if each.category is UserWarning]
