"""Tests of ``pyraft check --fsm``, which loads a stopped server's directory with new code."""

import json
import shutil
import sys

import pytest

from pyraft import Raft, Replicated, command
from pyraft.server import Server
from pyraft.store import SqliteFSM
from pyraft.store.calls import encode_call
from tests.support.clusters import WAIT_TIMEOUT, config
from tests.support.offline_commands import directory_state, pyraft
from tests.support.ports import free_addresses


class Shop(Replicated):
    def __init__(self):
        self.total = 0

    @command
    def place(self, units):
        print("this is not part of the report")
        self.total += units
        return self.total


class Limited(Shop):
    @command
    def place(self, units):
        self.total += min(units, 50)
        return self.total


class StopsLater(Shop):
    @command
    def place(self, units):
        if units == 7:
            raise MemoryError


class Removed(Replicated):
    pass


class Renamed(Replicated):
    def __init__(self):
        self.units = 0


class Extended(Shop):
    def __init__(self):
        self.total, self.notes = 0, []


class Lazy(Replicated):
    def __init__(self):
        self.notes = []

    @command
    def place(self, units):
        self.total = getattr(self, "total", 0) + units
        return self.total


class Retyped(Shop):
    def __init__(self):
        self.total, self.notes = "", []


class RenamedByMigration(Renamed, version=2, previous=Shop):
    def migrate(self, old):
        self.units = old.total


class Unreadable(Shop):
    def restore(self, source):
        raise KeyError("total")


class ReadsOnlyOld(Shop):
    def restore(self, source):
        super().restore(source)
        assert self.total == 1


class Migrates(Shop, version=2, previous=Shop):
    def migrate(self, old):
        self.total = old.total


class FailsToMigrate(Shop, version=2, previous=Shop):
    def migrate(self, old):
        raise ValueError(f"total is {old.total}")


class Table(SqliteFSM):
    schema = "CREATE TABLE orders (units INTEGER)"

    @command
    def place(self, units: int) -> None:
        self.db.execute("INSERT INTO orders VALUES (?)", (units,))


class WiderTable(Table, version=2, previous=Table):
    def migrate(self, old):
        self.db.execute("ALTER TABLE orders ADD COLUMN note TEXT")


class UniqueTable(Table, version=2, previous=Table):
    def migrate(self, old):
        self.db.execute("CREATE UNIQUE INDEX once ON orders (units)")


def options():
    (address,) = free_addresses(1)
    return {"id": "n1", "address": address, "bootstrap": {"n1": address}, "config": config()}


@pytest.fixture(scope="module", params=["Raft.open", "Server"])
def folder(request, tmp_path_factory):
    path = tmp_path_factory.mktemp("data")

    def fill(raft, place):
        raft.wait_for_leader(timeout=WAIT_TIMEOUT)
        for units in (1, 2, 5, 80, 7):
            place(units).result(WAIT_TIMEOUT)
            if units < 5:
                raft.snapshot().result(WAIT_TIMEOUT)

    if request.param == "Raft.open":
        with Raft.open(path, fsm=Shop(), **options()) as raft:
            fill(raft, lambda units: raft.apply(encode_call(Shop.place, units)))
        return path
    with Server(path, fsm=Shop(), store=True, clients="127.0.0.1:0", **options()) as server:
        with server.client() as client:
            client.put("key", b"value").result()
            fill(server.raft, lambda units: client.call(Shop.place, units))
        server.raft.shutdown().result()  # This leaves the commands in the log.
    return path


@pytest.fixture
def check(capsys, monkeypatch):
    monkeypatch.setattr(sys, "path", [*sys.path])

    def run(path, name, *flags, code=0):
        before = directory_state(path)
        capsys.readouterr()
        result = pyraft(capsys, "check", path, "--fsm", f"{__name__}:{name}", *flags, code=code)
        assert directory_state(path) == before
        return result

    return run


@pytest.mark.parametrize(
    ("name", "code", "texts"),
    [
        ("Shop", 0, ["restored the snapshot", "same outcomes"]),
        ("Migrates", 0, ["from class version 1 to 2"]),
        ("Extended", 0, ["same outcomes"]),
        ("Lazy", 0, ["same outcomes"]),
        ("Retyped", 0, ["same outcomes"]),
        ("RenamedByMigration", 0, ["from class version 1 to 2"]),
        ("Renamed", 5, ["hides stored data", "['total'], and adds ['units']", "migrate()"]),
        ("Limited", 5, ["replays differently", "place(80)"]),
        ("StopsLater", 5, ["replays differently", "place(5)"]),
        ("Removed", 5, ["stops at entry", "place(5)"]),
        ("Unreadable", 5, ["cannot restore the snapshot: KeyError"]),
        ("ReadsOnlyOld", 5, ["rejects the newest snapshot: AssertionError"]),
        ("FailsToMigrate", 5, ["cannot migrate", "total is 95"]),
    ],
)
def test_report_has_the_steps_and_the_first_difference(folder, check, name, code, texts):
    result, report = check(folder, name, code=code), json.loads(check(folder, name, "--json", code=code).out)

    for text in texts:
        assert text in result.out
        assert text in str(report["difference" if code else "checked"])


def test_replay_without_a_record_is_not_called_equal(folder, check, tmp_path):
    copy = shutil.copytree(folder, tmp_path / "copy", ignore=shutil.ignore_patterns("outcomes", "fsm.kind"))

    report = check(copy, "Limited").out

    assert "could not be compared" in report
    assert "same outcomes" not in report


def test_bad_class_or_a_file_is_a_usage_error(folder, check, capsys):
    for name in ("", "Missing", "options"):
        assert "--fsm" in check(folder, name, code=2).err
    assert "not a backup" in pyraft(capsys, "check", __file__, "--fsm", f"{__name__}:Shop", code=2).err


def test_state_on_disk_is_opened_in_a_copy(tmp_path, check):
    with Server(tmp_path, fsm=Table(), clients="127.0.0.1:0", **options()) as server:
        for _ in range(2):
            server.client().call(Table.place, 5).result()
    (tmp_path / "state").chmod(0o500)

    result = check(tmp_path, "WiderTable")

    assert ("migrated a copy" in result.out, "snapshot:" in result.out) == (True, False)
    assert "UNIQUE constraint" in check(tmp_path, "UniqueTable", code=5).out
    assert "keeps its state on disk" in check(tmp_path, "Shop", code=5).out
