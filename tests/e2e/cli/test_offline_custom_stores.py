"""Tests for ``pyraft log``, ``check`` and ``recover`` on a server with custom stores."""

import json
import shutil
import sys
from contextlib import ExitStack, closing, contextmanager
from itertools import combinations
from pathlib import Path

import pytest

from examples.sqlite_log_store import SqliteLogStore
from pyraft import Raft, Store
from pyraft.errors import CorruptStoreError
from pyraft.logstore import InmemStore
from pyraft.snapshots import FileSnapshotStore, InmemSnapshotStore
from pyraft.store import commands
from pyraft.transport import InmemNetwork, InmemTransport
from tests.support.clusters import WAIT_TIMEOUT, config, settle
from tests.support.offline_commands import directory_state, pyraft

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[3]
KINDS = {"log_store": SqliteLogStore, "stable_store": SqliteLogStore, "snapshot_store": FileSnapshotStore}
COMBINATIONS = [names for size in (1, 2, 3) for names in combinations(KINDS, size)]
COMMANDS = (["check"], ["log"], ["recover", "--yes"])
LOG = ["log_store"]


@pytest.fixture(autouse=True)
def own_path(monkeypatch):
    monkeypatch.setattr(sys, "path", [*sys.path, str(ROOT / "examples")])


def flag(name):
    return f"--{name.replace('_', '-')}"


def flags(names):
    return [f"{flag(name)}={KINDS[name].__module__}:{KINDS[name].__name__}" for name in names]


@contextmanager
def running(folder, names, network=None, **options):
    with ExitStack() as opened:
        stores = {name: KINDS[name](folder / name) for name in names}
        for name in stores.keys() - {"snapshot_store"}:
            opened.callback(stores[name].close)
        transport = InmemTransport(network or InmemNetwork(), folder.name)
        options |= {"transport": transport, "config": config(trailing_logs=1), **stores}
        yield opened.enter_context(Raft.open(folder, id=folder.name, fsm=Store(), **options))


def leader(*servers):
    return settle(servers)


def add(raft):
    return raft.apply(commands.add("count", 1)).result(WAIT_TIMEOUT)


def stopped(folder, names, writes=1, snapshot=True):
    with running(folder, names, bootstrap={folder.name: folder.name}) as raft:
        for _ in range(writes):
            add(leader(raft))
        if snapshot:
            raft.snapshot().result(WAIT_TIMEOUT)
        add(raft)
    return folder


def contents(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.mark.parametrize("names", COMBINATIONS, ids="+".join)
def test_every_combination(names, tmp_path, capsys):
    folder = stopped(tmp_path / "n1", names)
    before = contents(folder)
    for name in names:
        for command in ["check"], ["recover", "--yes"]:
            assert flag(name) in pyraft(capsys, *command, folder, *flags({*names} - {name}), code=2).err
    assert "add 1 to 'count'" in pyraft(capsys, "log", folder, *flags(names), "--last", 99).out
    report = json.loads(pyraft(capsys, "check", folder, *flags(names), "--fsm=pyraft:Store", "--json").out)
    assert (report["id"], len(report["snapshots"]), report["replayed_commands"]) == ("n1", 1, 1)
    assert contents(folder) == before

    assert "copy does not include" in pyraft(capsys, "recover", folder, *flags(names), "--yes").out
    pyraft(capsys, "check", next(tmp_path.glob("n1.before-*")), *flags(names))
    with running(folder, names) as raft:
        assert add(leader(raft)) == 3


def test_runbooks(tmp_path, capsys, monkeypatch):
    monkeypatch.chdir(tmp_path)
    one, two, members = Path("data/n1"), Path("data/n2"), {"n1": "n1", "n2": "n2"}
    network = InmemNetwork()
    with (
        running(one, LOG, network, bootstrap=members) as a,
        running(two, LOG, network, bootstrap=members) as b,
    ):
        add(leader(a, b))
    shutil.rmtree(two)
    page = (ROOT / "docs/operations/recover-from-quorum-loss.md").read_text()
    for line in page.splitlines():
        if line.startswith("pyraft ") and "--log-store" in line:
            pyraft(capsys, *line.split()[1:])
    with running(one, LOG, network) as raft:
        for count in (2, 3):  # The second round replaces the disk of n2.
            with running(two, LOG, network, joining=True):
                leader(raft).add_voter("n2", "n2").result(WAIT_TIMEOUT)
                assert add(raft) == count
                raft.remove_server("n2").result(WAIT_TIMEOUT)
            assert "n2 is intact" in pyraft(capsys, "check", two, *flags(LOG)).out
            shutil.rmtree(two)


def test_no_factory_runs_beside_a_server_or_on_a_default_directory(tmp_path, capsys):
    default = stopped(tmp_path / "n2", [])
    before = directory_state(default)
    with running(tmp_path / "n1", LOG):
        (tmp_path / "n1/pyraft.lock").unlink()
        for command in COMMANDS:
            assert (
                "stop the server" in pyraft(capsys, *command, tmp_path / "n1", "--log-store=a:b", code=1).err
            )
            assert "omit --log-store" in pyraft(capsys, *command, default, *flags(LOG), code=2).err
    assert directory_state(default) == before


@pytest.mark.parametrize("other", ["n2", "another/n1"])
def test_store_of_another_server(other, tmp_path, capsys):
    folder = stopped(tmp_path / "n1", LOG)
    shutil.copy(stopped(tmp_path / other, LOG) / "log_store", folder)
    before = contents(tmp_path)
    for command in COMMANDS:
        assert "another data directory" in pyraft(capsys, *command, folder, *flags(LOG), code=2).err
    assert contents(tmp_path) == before


def test_wrong_or_empty_store(tmp_path, capsys):
    folder = stopped(tmp_path / "n1", KINDS)
    before = contents(tmp_path)
    for name in KINDS:
        empty = f"{__name__}:empty_{'snapshots' if name == 'snapshot_store' else 'log'}"
        for factory, text in (
            (empty, "is empty"),
            ("builtins:str", "must create"),
            ("absent:X", "cannot load"),
        ):
            for command in ["check"], ["recover", "--yes"]:
                error = pyraft(capsys, *command, folder, *flags(KINDS), flag(name), factory, code=2).err
                assert text in error and flag(name) in error
    assert contents(tmp_path) == before


@pytest.mark.parametrize("name", KINDS)
def test_class_of_another_kind_of_store_is_not_called(name, tmp_path, capsys):
    folder = stopped(tmp_path / "n1", KINDS)
    before = contents(tmp_path)
    wrong = "pyraft.logstore:LMDBStore" if name == "snapshot_store" else "pyraft.snapshots:FileSnapshotStore"
    error = pyraft(capsys, "check", folder, *flags(KINDS), flag(name), wrong, code=2).err
    assert f"{flag(name)} {wrong} must create" in error
    assert contents(tmp_path) == before


@pytest.mark.parametrize("command", COMMANDS, ids=" ".join)
@pytest.mark.parametrize("factory, code", [("pyraft.logstore:LMDBStore", 1), (f"{__name__}:corrupt_log", 5)])
def test_factory_that_cannot_open_the_store_is_named(command, factory, code, tmp_path, capsys):
    folder = stopped(tmp_path / "n1", LOG)
    error = pyraft(capsys, *command, folder, "--log-store", factory, code=code).err
    assert f"--log-store {factory} cannot open" in error


def test_error_of_a_factory_shows_its_line_and_its_argument(tmp_path, capsys):
    folder = stopped(tmp_path / "n1", LOG)
    for factory in expects_a_path, fails_in_a_library:
        error = pyraft(capsys, "check", folder, f"--log-store={__name__}:{factory.__name__}", code=2).err
        assert f"({__file__}, line {factory.__code__.co_firstlineno + 1})" in error
        assert f"called with the str '{folder / 'log_store'}'" in error
    for never_runs in "absent:X", "os:absent", "os:getpid":
        assert ", line " not in pyraft(capsys, "check", folder, "--log-store", never_runs, code=2).err


def expects_a_path(path):
    return SqliteLogStore(path / "log.db")


def fails_in_a_library(path):
    return json.loads(path)


def corrupt_log(path):
    raise CorruptStoreError("unknown file header")


def test_file_that_a_wrong_factory_creates_is_named(tmp_path, capsys):
    folder = stopped(tmp_path / "n1", LOG)
    error = pyraft(capsys, "check", folder, *flags([*LOG, "stable_store"]), code=2).err
    assert f"has created {folder / 'stable_store'}," in error
    assert error.count("has created") == 1


@pytest.mark.parametrize("names", [LOG, ["stable_store"]], ids="+".join)
def test_store_without_a_commit_index_is_explained(names, tmp_path, capsys):
    out = pyraft(capsys, "check", stopped(tmp_path / "n1", names), *flags(names)).out
    assert ("commit index is 0." in out, "need not store" in out) == (names == LOG,) * 2


def empty_log(path):
    return InmemStore()


def empty_snapshots(path):
    return InmemSnapshotStore()


def test_snapshot_of_another_server_never_replaces_the_log(tmp_path, capsys):
    folder, other = stopped(tmp_path / "n1", KINDS), stopped(tmp_path / "n2", KINDS, writes=9)
    shutil.copytree(other / "snapshot_store", folder / "snapshot_store", dirs_exist_ok=True)
    before = contents(tmp_path)
    assert "different clusters" in pyraft(capsys, "check", folder, *flags(KINDS), code=5).out
    assert "different clusters" in pyraft(capsys, "recover", folder, *flags(KINDS), "--yes", code=5).err
    assert contents(tmp_path) == before

    with closing(SqliteLogStore(folder / "stable_store")) as store:
        store.set(b"LogChecksum", b"")  # An earlier release has not saved the cluster's ID.
    before = contents(tmp_path)
    pyraft(capsys, "check", folder, *flags(KINDS))  # A crash during an installation leaves the same state.
    assert "another server" in pyraft(capsys, "recover", folder, *flags(KINDS), "--yes", code=2).err
    assert contents(tmp_path) == before


@pytest.mark.parametrize("snapshot", [False, True])
def test_forgotten_snapshot_store_outside_the_directory(snapshot, tmp_path, capsys):
    folder = stopped(tmp_path / "n1", ["snapshot_store"], snapshot=snapshot)
    outside = (folder / "snapshot_store").rename(tmp_path / "outside")
    error = pyraft(capsys, "recover", folder, "--yes", code=5 if snapshot else 0).err
    assert ("--snapshot-store" in error) == snapshot
    outside.rename(folder / "snapshot_store")
    with running(folder, ["snapshot_store"]) as raft:
        assert add(leader(raft)) == 3


class UnreachableSnapshots(FileSnapshotStore):
    def open(self, id):
        raise TimeoutError("the download timed out")


@pytest.mark.parametrize("command", [["check"], ["recover", "--yes"]], ids=" ".join)
def test_failed_download_is_not_corruption(command, tmp_path, capsys):
    folder = stopped(tmp_path / "n1", ["snapshot_store"])
    result = pyraft(capsys, *command, folder, f"--snapshot-store={__name__}:UnreachableSnapshots", code=1)
    assert "the download timed out" in result.out + result.err
    assert "move its data directory away" not in result.out + result.err
    assert command == ["check"] or ". Nothing was changed" in result.err
    pyraft(capsys, *command, folder, *flags(["snapshot_store"]))


def test_missing_entry_is_corruption(tmp_path, capsys):
    folder = stopped(tmp_path / "n1", LOG, snapshot=False)
    with closing(SqliteLogStore(folder / "log_store")) as store:
        store.delete_range(3, 3)
    for command in COMMANDS:
        assert "entry 3 is missing" in "".join(pyraft(capsys, *command, folder, *flags(LOG), code=5))
