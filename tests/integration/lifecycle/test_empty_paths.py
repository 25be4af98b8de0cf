"""An empty path usually comes from an unset variable, and must not select the working directory."""

import os
from functools import partial

import pytest

from pyraft import ConfigError, Raft, Store, embed
from pyraft.logstore import LMDBStore
from pyraft.server import Server
from pyraft.snapshots import FileSnapshotStore

pytestmark = pytest.mark.quick

OPENERS = {
    "Raft.open": lambda path: Raft.open(path, id="n1", fsm=Store(), address="127.0.0.1:0"),
    "Server": lambda path: Server(path, id="n1", address="127.0.0.1:0", clients="127.0.0.1:0"),
    "LMDBStore": LMDBStore,
    "FileSnapshotStore": FileSnapshotStore,
}


@pytest.mark.parametrize("path", ["", " ", "\n"])
@pytest.mark.parametrize("opener", OPENERS)
def test_blank_path_is_rejected_before_anything_is_created(opener, path, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ConfigError, match="unset variable"):
        OPENERS[opener](path)
    assert [*tmp_path.iterdir()] == []


def test_working_directory_can_be_selected_explicitly(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    store = LMDBStore(".")
    store.close()
    assert store.directory == str(tmp_path)


@pytest.mark.parametrize("ending", ["\r", "\n", "\r\n", "\r/"])
def test_directory_with_a_line_ending_is_not_created(ending, tmp_path, monkeypatch):
    def behind_a_socket(path):
        Server(path, id="n1", address="127.0.0.1:0", clients=f"unix:{os.path.abspath(path)}/member.sock")

    monkeypatch.chdir(tmp_path)
    for opener in *OPENERS.values(), behind_a_socket, partial(embed, id="n1", address="127.0.0.1:1"):
        with pytest.raises(ConfigError, match=r"'data\\[rn].*line ending"):
            opener(f"data{ending}")
    assert [*tmp_path.iterdir()] == []


def test_existing_directory_with_a_line_ending_still_opens(tmp_path):
    (path := tmp_path / "data\r").mkdir()
    OPENERS["Server"](path).stop()
    assert [*path.iterdir()]
