"""The checks of a state machine say what they have compared, and replay as a server does."""

import dataclasses
import decimal
import enum
import json
import shutil
import warnings
from contextlib import suppress
from unittest.mock import patch

import pytest

from pyraft import FSM, Log, RetryCache, Sessions, Store, VersionedFSM
from pyraft.core.apply.record.replay import _decode
from pyraft.errors import NotDeliveredError, TransportError
from pyraft.store import commands, extensions
from pyraft.testing import check_fsm
from tests.support import snapshot_histories as histories
from tests.support.clusters import WAIT_TIMEOUT, Recorder
from tests.support.http_clusters import running
from tests.support.offline_commands import pyraft

RESULTS = {
    b"plain": {"a": [1]},
    b"Receipt": dataclasses.make_dataclass("Receipt", [])(),
    b"Color": enum.Enum("Color", "RED").RED,
    b"Decimal": decimal.Decimal(1),
    b"set": [1, {2}, object()],
}


class Plain(Recorder):
    def apply(self, log):
        return RESULTS[log.data]


class Versioned(Plain, VersionedFSM):
    pass


def write(root, fsm, *data, **options):
    with histories.member(root, fsm) as raft:
        raft.read_index(WAIT_TIMEOUT).result()
        for each in data:
            raft.apply_log(Log(data=each, **options)).exception(WAIT_TIMEOUT)


def check(capsys, root, name, compared):
    """Assert the count and the exit codes, and return the lines of the report."""
    command = "check", root / "n1", "--fsm", f"{__name__}:{name}", "--strict"
    report = json.loads(pyraft(capsys, *command, "--json").out)
    assert report["compared_commands"] == compared
    pyraft(capsys, *command, "--min-compared", compared)
    assert "--min-compared is" in pyraft(capsys, *command, "--min-compared", compared + 1, code=1).err
    return "\n".join(report["checked"])


@pytest.mark.parametrize(
    ("name", "is_remote"), [("Receipt", False), ("Color", False), ("set", False), ("Decimal", True)]
)
def test_only_whole_outcomes_count_and_the_first_other_type_is_named(tmp_path, capsys, name, is_remote):
    data = b"plain", name.encode(), b"raises", b"Receipt", b"plain"
    if is_remote:
        write(tmp_path, lambda: Sessions(Versioned()), *data, extensions=extensions.do())
        write(
            tmp_path, lambda: Sessions(Versioned()), b"plain", extensions=extensions.do(99, 1, 1)
        )  # no session
    else:
        write(tmp_path, Versioned, *data)
    report = check(capsys, tmp_path, "Versioned", 3)
    assert "3 of 5 commands" in report
    assert f"of type {name}" in report
    assert "same outcomes" not in report


@pytest.mark.parametrize(("fsm", "data", "count"), [(Plain, b"plain", 0), (Store, commands.add("k"), 1)])
def test_another_class_counts_only_if_its_results_are_compared(tmp_path, capsys, fsm, data, count):
    write(tmp_path, fsm, data)
    check(capsys, tmp_path, fsm.__name__, count)
    pyraft(capsys, "check", tmp_path / "n1", "--min-compared", 0, code=2)


@pytest.mark.parametrize(
    ("change", "count"), [("none", 3), ("trimmed", 1), ("cut", 2), ("moved", 0), ("foreign", 0)]
)
def test_a_command_without_a_usable_record_does_not_count(tmp_path, capsys, change, count):
    write(tmp_path, Versioned, *[b"plain"] * 3)
    record = tmp_path / "n1/outcomes"
    data = record.read_bytes()
    boundary = [*_decode(data)][-2].end
    record.write_bytes({"trimmed": data[boundary:], "cut": data[:boundary]}.get(change, data))
    if change == "moved":
        (tmp_path / "n1/fsm.kind").write_text("custom")
    if change == "foreign":
        write(tmp_path / "other", Versioned, *[b"plain"] * 3)
        shutil.copy(tmp_path / "other/n1/outcomes", record)
    report = check(capsys, tmp_path, "Versioned", count)
    assert report.count("same outcomes") == bool(count)
    assert ("no record of their outcomes" in report) == (count < 3)
    assert ("entries 5 to 5 with" in report) == (change == "trimmed")


@pytest.mark.parametrize("name", RESULTS)
@pytest.mark.parametrize("use", ["result", "cached request", "cached result", "not compared"])
def test_check_fsm_logs_a_value_that_is_not_plain(caplog, name, use):
    class Checked(Recorder, VersionedFSM if use == "result" else FSM):
        def apply(self, log):
            value = {1} if name == b"set" else RESULTS[name]
            if not use.startswith("cached"):
                return value
            with suppress(TypeError):
                RetryCache().once("key", value if use == "cached request" else None, lambda: value)

    with warnings.catch_warnings(record=True, action="error", category=UserWarning) as shown:
        check_fsm(Checked, [b"a", b"b"])
    expected = [] if name == b"plain" or use == "not compared" else [True]
    assert [f"type {name.decode()}" in message for message in caplog.messages] == expected
    assert [str(each.message) for each in shown if each.category is UserWarning] == caplog.messages


class Rounding(FSM):
    """Each call adds its rounding mode to the state."""

    def __init__(self):
        self.modes = []

    def apply(self, log):
        self.modes.append(decimal.getcontext().rounding)
        decimal.getcontext().rounding = decimal.ROUND_DOWN
        return self.modes[-1]

    def snapshot(self):
        return json.dumps([*self.modes, decimal.getcontext().rounding]).encode()

    def restore(self, source):
        self.modes = [*json.load(source), decimal.getcontext().rounding]


class VersionedRounding(Rounding, VersionedFSM):
    pass


def test_check_replays_in_a_context_like_that_of_the_fsm_thread(tmp_path, capsys):
    with decimal.localcontext(rounding=decimal.ROUND_UP):
        write(tmp_path, VersionedRounding, b"a", b"b")
        check(capsys, tmp_path, "VersionedRounding", 2)


def test_a_recovery_stores_the_state_that_a_restart_would(tmp_path):
    def stored_modes(root):
        with histories.member(root, lambda: fsm):
            return fsm.modes

    fsm = Rounding()
    with decimal.localcontext(rounding=decimal.ROUND_UP):
        with histories.member(tmp_path, Rounding) as raft:
            histories.write(raft, "a")
            raft.snapshot().result(WAIT_TIMEOUT)
            histories.write(raft, "b", 2)
        shutil.copytree(tmp_path / "n1", tmp_path / "restarted/n1")
        with histories.member(tmp_path / "restarted", Rounding) as raft:
            raft.read_index(WAIT_TIMEOUT).result()
            raft.snapshot().result(WAIT_TIMEOUT)
        histories.recover(tmp_path, Rounding)
        assert stored_modes(tmp_path) == stored_modes(tmp_path / "restarted")


def test_commands_say_what_they_have_left_open(tmp_path, capsys, monkeypatch):
    with running(tmp_path, 1) as (server,):
        monkeypatch.setenv("PYRAFT_SERVERS", server.clients)
        accepted = pyraft(capsys, "verify", "--accept-replay", "--json")
        assert json.loads(accepted.out)["accepted"] == ["n1"]
        assert "compared nothing" in accepted.err
        pyraft(capsys, "backup", tmp_path / "backup")
        with patch("pyraft.cli.cluster.ClusterClient._upload", side_effect=KeyboardInterrupt):
            interrupted = pyraft(capsys, "restore", tmp_path / "backup", "--yes", code=130)
        assert "may still take effect" in interrupted.err
        failures = {3: NotDeliveredError("connection refused"), 4: TransportError("connection reset")}
        for code, error in failures.items():
            with patch("pyraft.client.http.transport.SocketTransport.upload", side_effect=error):
                failed = pyraft(capsys, "restore", tmp_path / "backup", "--yes", "--timeout", "1", code=code)
            assert str(error) in failed.err and '"If a restore fails"' in failed.err
