"""A release's ``Records``, dispatched commands and migrations open intact. See make_dispatch_data.py."""

import json
import shutil
import tarfile
from pathlib import Path

import pytest

from pyraft import dispatch
from pyraft.testing import check_release
from tests.released.make_dispatch_data import (
    KINDS,
    ROUNDS,
    TIMEOUT,
    Depot,
    commands,
    member,
    outcome,
    recorded_commands,
)
from tests.support.recordings import refusal


@pytest.fixture(params=sorted(Path(__file__).parent.glob("data/dispatch/*")), ids=lambda path: path.name)
def folder(request, tmp_path):
    with tarfile.open(request.param) as tar:
        tar.extractall(tmp_path)  # noqa: S202  (our own)
    return tmp_path


def state(raft, fsm):
    return raft.read(lambda _: fsm.describe(), TIMEOUT).result()


@pytest.mark.parametrize("source", ["directory", "backup"])
@pytest.mark.parametrize("kind", KINDS)
def test_state_and_keys_are_complete_and_new_writes_survive_a_snapshot_and_a_restart(folder, kind, source):
    root, sent = folder / kind, commands(ROUNDS[0]) | commands(ROUNDS[1])
    recorded = json.loads((root / "released.json").read_text())[source]
    if source == "backup":
        shutil.rmtree(root / "n1")

    with member(root, fsm := Depot()) as raft:
        raft.wait_for_leader(TIMEOUT)
        if source == "backup":
            raft.restore(root / "backup").result(TIMEOUT)
        # This includes the bytes of a snapshot, whose hash members of different releases compare.
        assert state(raft, fsm) == recorded["state"]
        retries = {key: outcome(raft, sent[key]) for key in recorded["retries"]}
        assert retries == recorded["retries"]
        assert retries["in-snapshot report 0"] == "KeyReusedError"  # Its result was dropped.
        assert state(raft, fsm) == recorded["state"]
        assert raft.status().changed_replay is None

        assert raft.migrate(TIMEOUT).result() == 2
        raft.apply(dispatch.encode("new", Depot.order, "new", [], "a note")).result(TIMEOUT)
        after = state(raft, fsm)
        raft.snapshot().result(TIMEOUT)

    with member(root, fsm := Depot()) as raft:
        assert state(raft, fsm) == after
    assert (fsm.version, fsm.newest) == (2, "new")


def test_unchanged_class_passes_without_a_new_recording(folder, monkeypatch):
    monkeypatch.setenv("CI", "true")

    check_release(Depot, recorded_commands(), folder / "recordings")


def test_recorded_declarations_refuse_a_new_command_in_an_old_version(folder):
    class Edited(Depot):
        @dispatch.since(2)
        def close(self, log):
            pass

    assert "the command close" in refusal(Edited, recorded_commands(), folder / "recordings")
