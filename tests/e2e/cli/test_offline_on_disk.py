"""Tests for the offline commands and ``recover_cluster`` on a directory with a checkpoint and no snapshot."""

import errno
import itertools
import json
import os
import shutil
import sqlite3
import threading
from contextlib import closing
from random import Random

import pytest

from pyraft import (
    BatchingFSM,
    Config,
    ConfigError,
    Configuration,
    CorruptStoreError,
    Log,
    Raft,
    Store,
    recover_cluster,
)
from pyraft._fsm.capabilities import POSITION_KEY
from pyraft.configuration import encode_configuration
from pyraft.core.state.checkpoint import CHECKPOINT_KEY
from pyraft.core.state.node_state import HARD_STATE_KEY
from pyraft.log import LogType
from pyraft.logstore import LMDBStore
from pyraft.snapshots import FileSnapshotStore
from pyraft.store.sqlite.offline import read_stopped
from pyraft.transport import InmemNetwork, InmemTransport
from tests.support.clusters import WAIT_TIMEOUT, config, eventually
from tests.support.offline_commands import directory_state, pyraft
from tests.support.orders import Orders

ADDRESS = "10.0.0.1:7000"
ITEMS = [f"item {number}" for number in range(20)]


def open_server(folder, fsm, **settings):
    transport = InmemTransport(InmemNetwork(), ADDRESS)
    return Raft.open(
        folder, id="n1", fsm=fsm, transport=transport, bootstrap={"n1": ADDRESS}, config=config(**settings)
    )


def fill(folder, copy_while_running=None):
    settings = {"snapshot_threshold": 1, "snapshot_interval": 0.01, "trailing_logs": 0}
    with open_server(folder, Orders(), **settings) as raft:
        raft.wait_for_leader(timeout=WAIT_TIMEOUT)
        for item in ITEMS:
            raft.apply(item.encode()).result(WAIT_TIMEOUT)
        eventually(lambda: raft.status().snapshot_index == raft.last_index, "a checkpoint covers the log")
        if copy_while_running is not None:
            shutil.copytree(folder / "state", copy_while_running)


@pytest.fixture(scope="module")
def originals(tmp_path_factory):
    root = tmp_path_factory.mktemp("originals")
    fill(root / "n1", copy_while_running=root / "crashed")
    fill(root / "foreign")
    return root


@pytest.fixture
def folder(originals, tmp_path):
    return shutil.copytree(originals / "n1", tmp_path / "n1")


def lose_quorum(folder, capsys):
    """Append a configuration with two voters that do not exist, and a command that is not committed."""
    report = json.loads(pyraft(capsys, "check", folder, "--json").out)
    index, term = report["last_index"], report["last_term"]
    members = Configuration.of_voters({"n1": ADDRESS, "n2": "10.0.0.2:7000", "n3": "10.0.0.3:7000"})
    with closing(LMDBStore(folder, server_id="n1")) as store:
        configuration = Log(index + 1, term, LogType.CONFIGURATION, encode_configuration(members))
        store.store_logs([configuration, Log(index + 2, term, data=b"uncommitted")])


def recover_in_python(folder, fsm, **options):
    transport, members = InmemTransport(InmemNetwork(), ADDRESS), Configuration.of_voters({"n1": ADDRESS})
    with closing(LMDBStore(folder, server_id="n1")) as store:
        snapshots = FileSnapshotStore(folder)
        recover_cluster(Config(local_id="n1"), fsm, store, store, snapshots, transport, members, **options)


def items_after_a_start(folder):
    fsm = Orders()
    with open_server(folder, fsm) as raft:
        raft.wait_for_leader(timeout=WAIT_TIMEOUT)
        raft.barrier().result(WAIT_TIMEOUT)
        return fsm.items()


class OneByOne(Orders, BatchingFSM):
    def apply_batch(self, logs):
        assert len(logs) == 1
        return [self.apply(logs[0])]


def test_check_rebuilds_a_state_within_any_batch_limit(tmp_path, capsys):
    settings = {"max_append_entries": 1, "snapshot_threshold": 1, "snapshot_interval": 0.01}
    with open_server(tmp_path, OneByOne(), **settings) as raft:
        for item in ITEMS[:3]:
            raft.apply(item.encode(), timeout=WAIT_TIMEOUT, forward=True).result()
        eventually(lambda: raft.status().snapshot_index == raft.last_index, "a checkpoint covers the log")
    shutil.rmtree(tmp_path / "state")

    assert "opened a copy" in pyraft(capsys, "check", tmp_path, "--fsm", f"{__name__}:OneByOne").out


def replace_state(folder, source):
    shutil.rmtree(folder / "state")
    shutil.copytree(source, folder / "state")


@pytest.mark.parametrize("has_crashed", [False, True])
def test_check_and_log_read_the_checkpoint_and_the_state_and_change_nothing(
    originals, folder, capsys, has_crashed
):
    if has_crashed:  # All of the data is still in the write-ahead log.
        replace_state(folder, originals / "crashed")
    before = directory_state(folder)
    report = json.loads(pyraft(capsys, "check", folder, "--json").out)
    assert (report["snapshots"], report["members"]) == ([], {"n1": ADDRESS})
    assert report["checkpoint"] == report["state_index"] == report["last_index"] > len(ITEMS)
    assert (
        f"state on disk: the state after entry {report['last_index']}\n"
        in pyraft(capsys, "check", folder).out
    )
    pyraft(capsys, "log", folder)
    assert directory_state(folder) == before


@pytest.mark.parametrize("seed", range(60))
def test_offline_read_agrees_with_the_server_whatever_is_left_of_unsynced_files(originals, tmp_path, seed):
    random, state = Random(seed), shutil.copytree(originals / "crashed", tmp_path / "state")
    for path in sorted(state.glob("*.sqlite-*")):
        data = path.read_bytes()
        cut = random.choice([0, 8, 20, 32, 33, 512, 4096, random.randrange(len(data)), len(data)])
        lost = random.choice([bytes, random.randbytes])(random.choice([4, 512, len(data) - cut]))
        path.write_bytes(data[:cut] + random.choice([b"", lost + data[cut + len(lost) :]]))
        if random.random() < 0.2:
            path.unlink()
    before = directory_state(state)
    metadata = read_stopped(state, verify=True)
    assert directory_state(state) == before
    with closing(Orders()) as fsm:
        assert metadata == fsm.open(str(state))


def test_offline_read_rolls_back_the_interrupted_creation_of_a_database(tmp_path):
    (tmp_path / "live").mkdir()
    with closing(sqlite3.connect(tmp_path / "live/state-1.sqlite")) as db:
        db.executescript("PRAGMA cache_size = 1; BEGIN; CREATE TABLE t AS SELECT zeroblob(100000)")
        state = shutil.copytree(tmp_path / "live", tmp_path / "state")
    (state / "CURRENT").write_text("state-1.sqlite\n")
    before = directory_state(state)
    assert read_stopped(state, verify=True) == {}
    assert directory_state(state) == before


def test_check_and_log_accept_a_crash_before_any_sync_of_a_first_run(tmp_path, capsys, monkeypatch):
    folder, copies, fsync = tmp_path / "n1", [], os.fsync

    def copy_and_sync(fd):
        if threading.current_thread() is threading.main_thread() and any(folder.iterdir()):
            copies.append(shutil.copytree(folder, tmp_path / str(len(copies))))
        fsync(fd)

    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", copy_and_sync)
        with open_server(folder, Orders()):
            patch.undo()
    assert len(copies) > 5
    for copy in copies:
        before = directory_state(copy)
        pyraft(capsys, "check", copy)
        pyraft(capsys, "log", copy)
        assert directory_state(copy) == before


@pytest.mark.parametrize("command", [["check"], ["recover", "--yes", "--no-copy"]])
@pytest.mark.parametrize(
    "name", ["state", "state/CURRENT", "state/*.sqlite", "snapshots", "data.mdb", "*.journal"]
)
def test_file_that_cannot_be_read_is_not_called_corrupt(folder, capsys, command, name):
    (path,) = folder.glob(name)
    path.rename(folder.parent / "moved")
    path.symlink_to(path)  # Unlike a missing permission, a loop also stops root.
    output = pyraft(capsys, *command, folder, code=1)
    assert not output.out and "empty" not in output.err


def test_recover_discards_its_copy_and_changes_nothing_if_any_sync_of_the_copy_fails(
    folder, capsys, monkeypatch
):
    before = directory_state(folder)
    for failing in range(len(before) + 1):  # The last sync is that of the parent directory.
        calls = itertools.count(-failing)

        def fail_once(fd, calls=calls):
            if not next(calls):
                raise OSError(errno.EIO, "Input/output error")

        monkeypatch.setattr(os, "fsync", fail_once)
        assert "saved" not in pyraft(capsys, "recover", folder, "--yes", code=1).out
        assert (directory_state(folder), [*folder.parent.iterdir()]) == (before, [folder])


@pytest.mark.parametrize("key", [HARD_STATE_KEY, CHECKPOINT_KEY, POSITION_KEY])
def test_record_of_a_newer_release_is_not_called_corrupt(folder, capsys, key):
    with closing(LMDBStore(folder)) as store, closing(Orders()) as fsm:
        if key in (metadata := fsm.open(str(folder / "state"))):
            fsm.commit({key: b"\x63" + metadata[key][1:]})
        else:
            store.set(key, b"\x63" + store.get(key)[1:])
    assert "newer" in pyraft(capsys, "check", folder, code=1).err


def overwrite_a_page(folder, _):
    with next((folder / "state").glob("*.sqlite")).open("r+b") as file:
        file.seek(-4096, 2)
        file.write(b"\xff" * 4096)


@pytest.mark.parametrize(
    ("damage", "finding"),
    [
        (lambda folder, _: shutil.rmtree(folder / "state"), "is missing or empty"),
        (lambda folder, _: (folder / "state" / "CURRENT").unlink(), "names the database file"),
        (lambda folder, originals: replace_state(folder, originals / "foreign/state"), "another cluster"),
        (overwrite_a_page, "is corrupt"),
    ],
)
def test_check_reports_a_state_that_cannot_be_used(originals, folder, capsys, damage, finding):
    damage(folder, originals)
    before = directory_state(folder)
    assert finding in pyraft(capsys, "check", folder, code=5).out
    assert directory_state(folder) == before


def test_check_says_that_it_cannot_read_the_state_of_another_state_machine(folder, capsys):
    shutil.rmtree(folder / "state")
    (folder / "state").mkdir()
    (folder / "state" / "data.mdb").write_bytes(b"opaque")
    assert "state on disk: not checked" in pyraft(capsys, "check", folder).out


@pytest.mark.parametrize("how", ["command", "function", "function with a directory"])
def test_recovery_keeps_the_state_and_commits_the_rest_of_the_log(folder, capsys, how):
    lose_quorum(folder, capsys)
    if how == "command":
        pyraft(capsys, "recover", folder, "--yes")
    else:
        recover_in_python(
            folder, Orders(), **({} if how == "function" else {"state_directory": folder / "state"})
        )
    assert not FileSnapshotStore(folder).list()
    assert items_after_a_start(folder) == [*ITEMS, "uncommitted"]


def test_recovery_rejects_a_foreign_state_and_a_plain_state_machine(originals, folder, capsys):
    replace_state(folder, originals / "foreign/state")
    before = pyraft(capsys, "log", folder).out, directory_state(folder)
    assert "another cluster" in pyraft(capsys, "recover", folder, "--yes", code=5).err
    assert directory_state(folder) == before[1]
    with pytest.raises(CorruptStoreError, match="another cluster"):
        recover_in_python(folder, Orders())
    with pytest.raises(ConfigError, match="not an OnDiskFSM"):
        recover_in_python(folder, Store())
    assert pyraft(capsys, "log", folder).out == before[0]


@pytest.mark.quick
def test_check_of_the_code_does_not_copy_the_lost_and_found_of_a_volume(tmp_path, capsys):
    fill(tmp_path)
    (tmp_path / "state" / "lost+found").mkdir()
    os.mkfifo(tmp_path / "state" / "lost+found" / "#12")  # Not even root can copy it.
    pyraft(capsys, "check", tmp_path, "--fsm", "tests.support.orders:Orders")
