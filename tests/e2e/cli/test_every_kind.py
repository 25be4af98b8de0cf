"""Every offline command and every repair, on every kind of state machine, with every past.

A row is a kind from ``tests/support/word_lists.py`` in one of its hosts, with one of the ``PASTS``. A column
is a test here, which gets its own copy of the row's directory, and ends by checking a running member or a
refusal. A merge runs the rows of ``MERGED``, and the others are nightly.
"""

import json
import shutil
import sqlite3
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from functools import cache

import pytest

from pyraft import Config, Configuration, CorruptStoreError, OnDiskFSM, WrongStateError, recover_cluster
from pyraft.cli.main import make_parser
from pyraft.core.state.node_state import save_verdict
from pyraft.core.state.verdict import Verdict
from pyraft.logstore import LMDBStore
from pyraft.raft import RaftInternals
from pyraft.recovery import recover_members
from pyraft.snapshots import FileSnapshotStore
from pyraft.store import SqliteFSM
from pyraft.transport import InmemNetwork, InmemTransport
from tests.support.clusters import WAIT_TIMEOUT, elect, eventually
from tests.support.offline_commands import directory_state, pyraft
from tests.support.stopped_members import Application, make_past
from tests.support.word_lists import KINDS

PASTS = {
    "log": "ant bee cat dog",
    "snapshot": "ant compact bee snapshot cat dog",
    "migration": "ant bee migrate cat dog",
    "snapshot, migration": "ant compact bee migrate cat dog",
    "migration, snapshot": "ant compact bee migrate cat snapshot dog",
    "migration, compaction": "ant migrate bee compact cat dog",
    "migration, no log": "ant bee migrate cat dog compact",
}
HOSTED = {"raft": KINDS, "server": KINDS, "server with store": ["dispatch", "replicated", "sqlite"]}
MERGED = {
    ("raft", "snapshot"): ["plain", "batching", "on disk"],
    ("raft", "migration, compaction"): KINDS,
    ("server", "snapshot"): ["store"],
    ("server", "migration, compaction"): ["replicated", "sqlite"],
    ("server", "snapshot, migration"): ["replicated", "sqlite"],
    ("server with store", "migration, snapshot"): ["dispatch"],
}
"""The kinds that a merge tests. After a compaction, no older snapshot can hide a refusal of the newest."""

NEEDS_NO_TEST_HERE = {
    *["serve", "dev", "status", "verify", "migrate", "members", "ca", "completion"],
    *["get", "put", "delete", "add", "list", "watch", "import", "lock", "locks", "queue"],
}
"""The commands that need a running cluster or no data. Any other needs a test named ``test_COMMAND``."""


def rows():
    for host, names in HOSTED.items():
        for name in names:
            migrates = len(KINDS[name].classes) > 1
            for past, steps in PASTS.items():
                if migrates or "migrate" not in steps:
                    marks = [] if name in MERGED.get((host, past), ()) else [pytest.mark.nightly]
                    yield pytest.param((name, host, past), id=f"{name}-{host}-{past}", marks=marks)


ROWS = [*rows()]


class Cell:
    """A copy of a row's directory, and the steps that the tests share."""

    def __init__(self, application, past, folder, capsys):
        self.application, self.past, self.folder, self._capsys = application, past, folder, capsys
        self.directory = shutil.copytree(past.directory, folder / "n1")
        self.is_on_disk = issubclass(application.kind.classes[0], OnDiskFSM)

    def pyraft(self, *arguments, code=0):
        return pyraft(self._capsys, *arguments, code=code)

    def inspect(self, command, *arguments, code=0):
        """Run a command that must not change the directory."""
        files = directory_state(self.directory)
        output = self.pyraft(command, self.directory, *arguments, code=code)
        assert directory_state(self.directory) == files
        return output

    def is_in_log(self, step):
        steps = self.past.steps
        return step in steps and "compact" not in steps[steps.index(step) :]

    def members_file(self, **addresses):
        file = self.folder / "members.json"
        file.write_text(json.dumps([{"id": id, "address": address} for id, address in addresses.items()]))
        return file

    def corrupt(self, snapshot):
        file = self.directory / "snapshots" / snapshot.id / "state.bin"
        file.write_bytes(bytes(byte ^ 1 for byte in file.read_bytes()))

    @contextmanager
    def started(self, directory=None, **options):
        with self.application.run(directory or self.directory, **options) as member:
            elect([member.raft])
            yield member

    def assert_starts(self, **options):
        with self.started(**options) as member:
            member.assert_serves(self.past.state)

    def assert_restores(self, backup, state):
        with self.started() as member:
            member.raft.restore(backup).result(WAIT_TIMEOUT)
            member.assert_serves(state)

    @contextmanager
    def with_second_voter(self):
        """Let an empty n2 copy the state from n1 and become a voter, and yield n2."""
        network = InmemNetwork()
        with (
            self.started(network=network) as first,
            self.application.run(self.folder / "n2", network, "n2", joins=True) as second,
        ):
            first.raft.add_voter("n2", "n2").result(WAIT_TIMEOUT)
            yield second

    @contextmanager
    def stores(self):
        with closing(LMDBStore(self.directory, server_id="n1")) as log:
            yield log, log, FileSnapshotStore(self.directory)


@pytest.fixture(scope="session")
def build(tmp_path_factory):
    @cache
    def build(kind, host, past):
        application = Application(KINDS[kind], host)
        return application, make_past(application, PASTS[past].split(), tmp_path_factory.mktemp("past"))

    return build


@pytest.fixture(params=ROWS)
def row(request):
    return request.param


@pytest.fixture
def cell(row, build, tmp_path, capsys):
    return Cell(*build(*row), tmp_path, capsys)


def test_each_offline_command_has_a_test():
    tested = {name.split("_")[1] for name in globals() if name.startswith("test_")}
    commands = {name.replace("-", "") for name in make_parser().commands.choices}
    assert not commands - tested - NEEDS_NO_TEST_HERE, "add test_COMMAND(cell) to this file"


def test_log(cell):
    texts = [json.loads(line)["text"] for line in cell.inspect("log", "--json", "--full").out.splitlines()]
    assert not [text for text in texts if text.startswith("unreadable")]
    assert any("dog" in text for text in texts) == cell.is_in_log("dog")
    assert ("migrate to class version 2" in texts) == cell.is_in_log("migrate")
    cell.assert_starts()


def test_check(cell):
    report = json.loads(cell.inspect("check", "--json").out)
    has_snapshot = bool({"snapshot", "compact"} & {*cell.past.steps})
    assert (bool(report["snapshots"]), report["first_index"] == 1) == (has_snapshot, cell.is_in_log("ant"))
    cell.inspect("check", *cell.application.fsm_option())
    cell.pyraft("check", cell.past.backup)
    cell.pyraft("check", cell.past.backup, *cell.application.fsm_option())
    cell.assert_starts()


def test_check_passes_the_first_release_only_before_the_migration(cell):
    is_migrated = cell.past.state.version > 1
    for path in cell.directory, cell.past.backup:
        output = cell.pyraft("check", path, *cell.application.fsm_option(1), code=5 if is_migrated else 0)
        assert not is_migrated or "version 2" in output.out


def test_accept(cell):
    with cell.stores() as (_, stable, _):
        save_verdict(stable, Verdict("no majority agrees", is_tie=True))
    with cell.application.run(cell.directory) as member, pytest.raises(WrongStateError):
        member.state()
    cell.pyraft("accept", cell.directory)
    cell.assert_starts()


@pytest.mark.parametrize("word", ["bee", "dog"])
def test_rewind(cell, word):
    (index, state), backup = cell.past.before[word], cell.folder / "rewound.backup"
    arguments = "rewind", backup, "--before", index
    if cell.application != Application(KINDS["store"], "server"):  # Only its directory names the class.
        arguments += cell.application.fsm_option()
    if not cell.is_in_log(word):
        assert "cannot" in cell.inspect(*arguments, code=1).err
        assert not backup.exists()
    else:
        cell.inspect(*arguments)
        cell.assert_restores(backup, state)


def test_rewind_from_a_backup(cell):
    with cell.started() as member:
        member.raft.backup(base := cell.folder / "base.backup").result(WAIT_TIMEOUT)
        member.write("good", cell.past.state.version)
        index = member.raft.barrier().result(WAIT_TIMEOUT) + 1
        for word in "bad", "worse":  # Two snapshots replace the one that the backup has left.
            member.write(word, cell.past.state.version)
            member.raft.snapshot().result(WAIT_TIMEOUT)
    options = "--before", index, "--backup", base, *cell.application.fsm_option()
    output = cell.inspect("rewind", backup := cell.folder / "rewound.backup", *options)
    assert base.name in output.out.splitlines()[0]
    cell.assert_restores(backup, cell.past.state.plus("good"))


def test_export(cell):
    if cell.application.has_keys:
        lines = cell.pyraft("export", "--backup", cell.past.backup).out.splitlines()
        keys = cell.past.state.keys or cell.past.state.words
        assert tuple(json.loads(line)["key"] for line in lines) == keys
    else:
        assert "has no keys" in cell.pyraft("export", "--backup", cell.past.backup, code=2).err


def test_recover(cell):
    cell.pyraft("recover", cell.directory, "--yes")
    with cell.started() as member:
        state = member.assert_serves(cell.past.state)
        assert member.raft.last_index > 10**15
    cell.inspect("check", *cell.application.fsm_option())
    with cell.started() as member:  # It starts from the snapshot that has made the gap.
        member.assert_serves(state)


def test_recover_at_a_new_address(cell):
    cell.pyraft(
        "recover", cell.directory, cell.members_file(n1="moved"), "--advance", 0, "--yes", "--no-copy"
    )
    cell.assert_starts(address="moved")


def test_recover_several_voters(cell):
    with cell.with_second_voter() as second:
        assert second.state() == cell.past.state
    addresses, network = {"n1": "moved1", "n2": "moved2"}, InmemNetwork()
    for id in addresses:
        cell.pyraft("recover", cell.folder / id, cell.members_file(**addresses), "--yes", "--no-copy")
    with ExitStack() as stack:
        members = [
            stack.enter_context(cell.application.run(cell.folder / id, network, id, address))
            for id, address in addresses.items()
        ]
        elect(member.raft for member in members)
        members[1].assert_serves(members[0].assert_serves(cell.past.state))


def test_recover_cluster_in_python(cell):
    members, transport = Configuration.of_voters({"n1": "moved"}), InmemTransport(InmemNetwork(), "moved")
    with cell.stores() as stores:
        recover_cluster(Config(local_id="n1"), cell.application.new_fsm(), *stores, transport, members)
    cell.assert_starts(address="moved")


def test_recover_members_in_python(cell):
    with cell.stores() as stores:
        recover_members("n1", *stores, Configuration.of_voters({"n1": "moved"}))
    cell.assert_starts(address="moved")


def test_backup_and_restore(cell):
    with cell.started() as member, member.serving_operators():
        cell.pyraft("backup", cell.directory, backup := cell.folder / "today.backup")
        member.write("lost", cell.past.state.version)
        if len(cell.application.kind.classes) > 1:  # The restore must also undo a migration.
            member.raft.migrate(WAIT_TIMEOUT).result()
        cell.pyraft("restore", cell.directory, backup, "--yes")
        assert member.state() == cell.past.state
    cell.assert_starts()


def test_purge(cell):
    has_own_files = cell.is_on_disk and not issubclass(cell.application.kind.classes[0], SqliteFSM)
    with cell.started() as member, member.serving_operators():
        cell.pyraft("purge", cell.directory, "--yes", code=int(has_own_files))
        assert member.state() == cell.past.state
    assert "dog" not in cell.inspect("log", "--full").out
    cell.inspect("check", *cell.application.fsm_option())
    cell.assert_starts()


def test_restore_into_a_new_cluster(cell):
    shutil.rmtree(cell.directory)
    cell.assert_restores(cell.past.backup, cell.past.state)


@pytest.mark.parametrize("way", ["command", "python"])
def test_init_from_a_backup(cell, way):
    shutil.rmtree(cell.directory)
    with cell.application.run(cell.directory, allow_new_cluster=False) as member:
        eventually(lambda: RaftInternals(member.raft).founding_error() is None, "the member waits")
        if way == "command":
            with member.serving_operators():
                cell.pyraft("init", cell.directory, "--from", cell.past.backup)
        else:
            member.raft.found(cell.past.backup).result(WAIT_TIMEOUT)
    cell.assert_starts()


def test_a_rebuilt_member_copies_the_state(cell):
    with cell.with_second_voter() as second:
        second.assert_serves(cell.past.state)
    cell.pyraft("check", cell.folder / "n2", *cell.application.fsm_option())


def test_a_voter_with_a_new_disk_copies_the_state(cell):
    with cell.with_second_voter() as second:
        assert second.state() == cell.past.state
    shutil.rmtree(cell.folder / "n2")
    network = InmemNetwork()
    with (
        cell.application.run(cell.directory, network) as first,
        cell.application.run(cell.folder / "n2", network, "n2", joins=True) as second,
    ):
        elect([first.raft])
        second.assert_serves(cell.past.state)


@pytest.mark.parametrize("command", ["restore", "init"])
@pytest.mark.parametrize("row", [row for row in ROWS if row.values[0][0] == "sqlite"])
def test_a_database_is_imported(cell, command):
    current = cell.directory / "state" / (cell.directory / "state/CURRENT").read_text().strip()
    with closing(sqlite3.connect(current)) as database:
        database.execute("VACUUM INTO ?", [str(copy := cell.folder / "copy.db")])
    shutil.rmtree(cell.directory)
    run = cell.application.run(cell.directory, allow_new_cluster=command == "restore")
    with run as member, member.serving_operators():
        if command == "restore":
            elect([member.raft])
            cell.pyraft("restore", cell.directory, copy, "--yes")
        else:
            cell.pyraft("init", cell.directory, "--from", copy)
    with cell.started() as member:
        member.assert_serves(replace(cell.past.state, keys=()))  # An import brings back only the tables.


def test_a_member_falls_back_from_a_corrupt_snapshot(cell):
    with cell.started() as member:
        member.raft.snapshot().result(WAIT_TIMEOUT)
    cell.corrupt(FileSnapshotStore(cell.directory).list()[0])
    cell.inspect("check", code=5)
    cell.assert_starts()


def test_a_member_without_an_intact_snapshot_starts_only_if_it_needs_none(cell):
    for snapshot in (snapshots := FileSnapshotStore(cell.directory).list()):
        cell.corrupt(snapshot)
    cell.inspect("check", code=5 if snapshots else 0)
    if "compact" in cell.past.steps and not cell.is_on_disk:
        cell.pyraft("recover", cell.directory, "--yes", "--no-copy", code=5)
        with pytest.raises(CorruptStoreError):
            cell.assert_starts()
    else:
        cell.assert_starts()
