"""The warnings of the test kits reach pytest's summary, and never fail a test."""

import os
import re
import subprocess
import sys
import warnings
from importlib import import_module
from pathlib import Path

import pytest

from pyraft.logstore import InmemStore, LogCache, LogStore
from pyraft.testing import check_log_store
from pyraft.testing.conformance.warning import _LOGGERS

USER_TESTS = """
import importlib, itertools, threading
from pyraft import FSM, FSMSnapshot, RetryCache, VersionedFSM
from pyraft.logstore import InmemStore, LogStore
from pyraft.snapshots import FileSnapshotStore
from pyraft.testing import check_fsm, check_log_store, check_reads, check_snapshot_store, local_cluster

class Plain(FSM):
    def apply(self, log): pass
    def snapshot(self): return b""
    def restore(self, source): pass

class Cached(Plain):
    def apply(self, log):
        if log.data != b"read":
            return RetryCache().once("key", log.data, object)

class Versioned(Plain, VersionedFSM):
    def apply(self, log): return {1}

class Text(Plain):
    def digest(self): return "text"

class Held(FSMSnapshot):
    def __init__(self, lock): self.lock = lock
    def persist(self, sink): pass
    def release(self): self.lock.release()

class Waits(Plain):
    def __init__(self): self.lock = threading.Lock()
    def snapshot(self):
        self.lock.acquire()
        return Held(self.lock)
    def restore(self, source):
        with self.lock: pass

class Minimal(InmemStore):
    get_logs = LogStore.get_logs

def test_cache():
    check_fsm(lambda: Cached(), [b"read", b"a", b"b"])  # the RetryCache of Cached rejected a value

def test_result():
    check_fsm(lambda: Versioned(), [b"a", b"b"])  # a result of Versioned contains a value of type set

def test_digest():
    check_fsm(lambda: Text(), [b"a"])  # Text.digest() does not return bytes

def test_restore(monkeypatch):
    monkeypatch.setattr(importlib.import_module("pyraft.testing.check_fsm"), "_PATIENCE", 0.2)
    check_fsm(lambda: Waits(), [b"a"])  # Waits.restore() seems to wait

def test_three_servers():
    with check_reads(Versioned), local_cluster(Versioned, 3) as rafts:  # a result of Versioned contains
        rafts[0].apply(b"a", forward=True).result(30)

def test_running_server():
    with local_cluster(Plain, 1), check_reads(Plain):  # check_reads does not watch the Plain
        pass

def test_slow_reads(tmp_path, monkeypatch):
    kit = importlib.import_module("pyraft.testing.check_log_store")
    monkeypatch.setattr(kit, "perf_counter", itertools.count(0, 0.002).__next__, raising=False)
    check_log_store(lambda _: Minimal(), tmp_path, False)  # Minimal.get_log() takes at least 2.0 ms

def test_correct_components(tmp_path):
    check_fsm(lambda: Plain(), [b"a"])
    check_snapshot_store(FileSnapshotStore, tmp_path)
    with check_reads(Plain), local_cluster(Plain, 1):
        pass
"""


@pytest.mark.nightly
@pytest.mark.parametrize("options", [[], ["-W", "error"]], ids=["default", "error"])
def test_summary_has_each_warning_once_at_the_line_of_the_check(tmp_path, options):
    (tmp_path / "test_app.py").write_text(USER_TESTS)
    (tmp_path / "pytest.ini").touch()
    root = Path(__file__).parents[3]
    run = subprocess.run(
        [sys.executable, "-m", "pytest", "--color=no", f"--basetemp={tmp_path / 'base'}", *options],
        cwd=tmp_path,
        env=os.environ
        | {"PYTHONPATH": str(root), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""},
        capture_output=True,
        text=True,
    )

    assert run.returncode == 0, run.stdout + run.stderr
    lines = enumerate(USER_TESTS.splitlines(), 1)
    expected = [(number, line.partition("  # ")[2]) for number, line in lines if "  # " in line]
    shown = re.findall(r"test_app\.py:(\d+): UserWarning: (.*)", run.stdout)
    assert [int(number) for number, _ in shown] == [number for number, _ in expected], run.stdout
    assert all(text.startswith(start) for (_, text), (_, start) in zip(shown, expected, strict=True)), shown
    assert f" {len(expected)} warnings in " in run.stdout


@pytest.mark.parametrize("name", [name for name in _LOGGERS if name != "pyraft"])
def test_watched_logger_exists(name):
    assert import_module(name)._log.name == name


@pytest.mark.parametrize(
    ("has_get_logs", "is_cached", "fastest", "action", "count"),
    [
        (False, False, 0.002, "error", 1),
        (False, True, 0.002, "error", 1),
        (False, False, 0.002, "ignore", 0),
        (False, False, 0.0001, "error", 0),  # a local store on a busy machine
        (True, False, 0.002, "error", 0),
        (True, True, 0.002, "error", 0),
    ],
)
def test_slow_reads_without_get_logs(tmp_path, monkeypatch, has_get_logs, is_cached, fastest, action, count):
    now = 0.0

    class Remote(InmemStore):
        get_logs = InmemStore.get_logs if has_get_logs else LogStore.get_logs

        def get_log(self, index):
            nonlocal now
            now += fastest if index % 10 == 7 else 0.5
            return super().get_log(index)

    monkeypatch.setattr(import_module("pyraft.testing.check_log_store"), "perf_counter", lambda: now)
    with warnings.catch_warnings(record=True, action=action, category=UserWarning) as shown:
        check_log_store(lambda _: LogCache(8192, Remote()) if is_cached else Remote(), tmp_path, False)

    texts = [str(each.message) for each in shown if each.category is UserWarning]
    assert len(texts) == count
    assert all("Remote.get_log() takes at least 2.0 ms" in t and "Override get_logs()" in t for t in texts)
