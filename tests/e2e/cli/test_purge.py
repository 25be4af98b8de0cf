"""``pyraft purge`` on real members: what it removes, what it refuses, and what it names."""

import io
import json
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from itertools import count

import pytest

from pyraft import Log, Raft, Store, command, dispatch
from pyraft.logstore import LMDBStore, LogCache
from pyraft.raft import RaftInternals
from pyraft.server import Server
from pyraft.snapshots import FileSnapshotStore
from pyraft.store import commands, encode_call
from pyraft.store.sqlite.purging import DatabaseCopy
from pyraft.testing.sim_kv import OnDiskKvFsm, encode_command
from tests.released import make_data
from tests.support import word_lists
from tests.support.clusters import WAIT_TIMEOUT, assert_no_thread_leak, config, eventually, settle
from tests.support.erasure import MARK, files_with_mark
from tests.support.offline_commands import pyraft
from tests.support.ports import free_addresses
from tests.support.releases import PREVIOUS, code_of
from tests.support.stopped_members import Member
from tests.support.word_lists import KINDS

ERASE = b"erase"
MARKED = [f"{number}{MARK}{'x' * 40 * number}" for number in range(6)]


class Erases:
    def apply(self, log):
        if log.data != ERASE:
            return super().apply(log)
        self.words = [word for word in self.words if MARK not in word]
        return 0


class ErasesInBatches(Erases):
    def apply_batch(self, logs):
        return [*map(self.apply, logs)]


class Plain(Erases, word_lists.Plain): ...


class Batching(ErasesInBatches, word_lists.Batching): ...


class Versioned(Erases, word_lists.Versioned, version=1): ...


class VersionedBatching(ErasesInBatches, word_lists.VersionedBatching, version=1): ...


class Dispatching(word_lists.Dispatching, version=1):
    @dispatch.since(1)
    def erase(self, log):
        self.places = {word: place for word, place in self.places.items() if MARK not in word}


class OnDisk(word_lists.OnDisk):
    def apply(self, log):
        if log.data != ERASE:
            return super().apply(log)
        kept = " ".join(word for word in self.words if MARK not in word)
        return OnDiskKvFsm.apply(self, Log(data=encode_command("words", ("put", kept)))) and None


class Objects(word_lists.Objects):
    @command
    def erase(self):
        self.words = [word for word in self.words if "erased" not in word]


class Rows(word_lists.Rows):
    @command
    def erase(self):
        self.db.execute("DELETE FROM words WHERE word LIKE '%erased%'")


ERASING = {
    "plain": (Plain, ERASE),
    "batching": (Batching, ERASE),
    "versioned": (Versioned, ERASE),
    "versioned batching": (VersionedBatching, ERASE),
    "dispatch": (Dispatching, dispatch.encode("erase-them-all", Dispatching.erase)),
    "on disk": (OnDisk, ERASE),
    "replicated": (Objects, encode_call(Objects.erase)),
    "sqlite": (Rows, encode_call(Rows.erase)),
    "store": (Store, commands.write(deletes=MARKED)),
}
"""A subclass of each kind, and its command that deletes the marked words. Other kinds use a restore."""

MERGED = {("plain", "raft"), ("dispatch", "raft"), ("on disk", "raft"), ("replicated", "server")}
MERGED |= {("store", "server"), ("sqlite", "server with store")}
ROWS = [
    pytest.param(name, host, marks=[] if (name, host) in MERGED else [pytest.mark.nightly])
    for name in KINDS
    for host in ["raft", "server", *["server with store"] * (name != "store")]
]


class Cluster:
    """Members that talk over TCP, each with its directory in ``home``."""

    def __init__(self, home, capsys, name, host, size):
        self.home, self._capsys, self._host = home, capsys, host
        cls, self._erase = ERASING.get(name, (KINDS[name].classes[0], None))
        self.kind = replace(KINDS[name], classes=(cls,))
        self.addresses = {f"n{number}": each for number, each in enumerate(free_addresses(size), 1)}
        self.members, self._stacks = {}, {}

    def start(self, id, fsm=None, **options):
        stack = self._stacks[id] = ExitStack()
        options |= {"id": id, "address": self.addresses[id], "bootstrap": self.addresses}
        options |= {"fsm": fsm or self.kind.classes[0](), "config": config(4.0, verify_interval=0)}
        if self._host == "raft":
            member = Member(self.kind, stack.enter_context(Raft.open(self.home / id, **options)), None)
        else:
            options |= {"clients": "127.0.0.1:0", "store": self._host == "server with store"}
            server = stack.enter_context(Server(self.home / id, **options))
            server._transfer_leadership = lambda: None  # It would wait for a successor that is stopping too.
            member = Member(self.kind, server.raft, server)
        stack.enter_context(member.serving_operators())
        self.members[id] = member

    def start_all(self, **options):
        for id in self.addresses.keys() - self.members.keys():
            self.start(id, **options)
        return settle(self.rafts)

    def stop(self, *ids):
        for id in ids or [*self.members]:
            del self.members[id]
            self._stacks.pop(id).close()

    @property
    def rafts(self):
        return [member.raft for member in self.members.values()]

    def write_and_erase(self):
        """Leave the marked words in every member's log and snapshots, but not in the state."""
        member = self.members["n1"]
        member.write("kept", 1)
        member.raft.backup(backup := io.BytesIO()).result(WAIT_TIMEOUT)
        for word in MARKED:
            member.write(word, 1)
        self._use_store(lambda client: client.put("beside", MARK.encode()))
        for raft in self.rafts:
            raft.read_index(WAIT_TIMEOUT).result()
            raft.snapshot().result(WAIT_TIMEOUT)
        if self._erase is None:
            settle(self.rafts).restore(io.BytesIO(backup.getvalue())).result(WAIT_TIMEOUT)
        elif member.server is None:
            member.raft.apply(self._erase, WAIT_TIMEOUT, forward=True).result()
        else:
            with member.server.client(timeout=WAIT_TIMEOUT) as client:
                client.apply(self._erase).result()
        self._use_store(lambda client: client.delete("beside"))
        assert {name.partition("/")[0] for name in files_with_mark(self.home)} == set(self.members)

    def _use_store(self, call):
        if self._host == "server with store":
            with self.members["n1"].server.client(timeout=WAIT_TIMEOUT) as client:
                call(client).result()

    @contextmanager
    def writing(self):
        """Write through each member in turn, and yield the words that the state must have afterward."""
        words, is_done = ["kept"], threading.Event()

        def write():
            for number in count():
                [*self.members.values()][number % len(self.members)].write(f"word{number}", 1)
                words.append(f"word{number}")
                if is_done.wait(0.02):
                    return

        with ThreadPoolExecutor() as threads:
            writer = threads.submit(write)
            try:
                yield words
            finally:
                is_done.set()
            writer.result()

    def purge(self, *options, id="n1", code=0):
        return pyraft(self._capsys, "purge", self.home / id, "--yes", *options, code=code)

    def assert_has(self, words):
        assert [member.state().words for member in self.members.values()] == [tuple(words)] * len(
            self.members
        )

    def assert_refuses(self, id, reason, *options):
        assert f"nothing was purged because of {id} (" in (error := self.purge(*options, code=1).err)
        assert reason in error and "deletes the log" not in error
        assert {raft.status().first_index for raft in self.rafts} == {1}


@pytest.fixture
def new_cluster(tmp_path, capsys):
    with ExitStack() as stack:

        def new_cluster(name="plain", host="raft", size=3):
            stack.callback((cluster := Cluster(tmp_path, capsys, name, host, size)).stop)
            return cluster

        yield new_cluster


@pytest.mark.parametrize(("name", "host"), ROWS)
def test_no_file_of_any_member_keeps_deleted_data(new_cluster, name, host):
    cluster = new_cluster(name, host)
    cluster.start_all()
    cluster.write_and_erase()
    term, has_own_files = settle(cluster.rafts).term, issubclass(cluster.kind.classes[0], OnDiskKvFsm)

    def remaining():
        return [each for each in files_with_mark(cluster.home) if not (has_own_files and "/state/" in each)]

    with cluster.writing() as words:
        output = cluster.purge(id="n2", code=int(has_own_files))

    assert not remaining()
    assert output.out.count("except for the files of its custom state machine") == 3 * has_own_files
    assert {raft.term for raft in cluster.rafts} == {term}
    cluster.assert_has(words)

    follower = next(id for id, member in cluster.members.items() if member.raft.leader_id != id)
    cluster.stop(follower)
    shutil.rmtree(cluster.home / follower)
    cluster.start(follower)
    eventually(lambda: cluster.members[follower].raft._state.may_campaign, "the new disk is admitted")
    cluster.assert_has(words)
    cluster.stop()
    cluster.start_all()
    cluster.assert_has(words)
    assert not remaining()


@pytest.mark.parametrize("answer", ["no\n", "", "yes\n"])
def test_it_asks_for_confirmation(new_cluster, capsys, monkeypatch, answer):
    (cluster := new_cluster(size=1)).start_all()
    cluster.write_and_erase()
    monkeypatch.setattr("sys.stdin", io.StringIO(answer))

    output = pyraft(capsys, "purge", cluster.home / "n1", code={"no\n": 1, "": 2, "yes\n": 0}[answer])

    assert output.err.startswith("Unless a member is down")
    assert "deletes the log of n1, so no earlier write can be undone" in output.err
    assert bool(files_with_mark(cluster.home)) == (answer != "yes\n")


def test_a_member_that_is_down_is_named_and_nothing_changes(new_cluster):
    leader = (cluster := new_cluster()).start_all()
    cluster.write_and_erase()
    cluster.stop(down := "n2" if leader.leader_id == "n3" else "n3")

    cluster.assert_refuses(down, "Fix that, and repeat the command")

    cluster.start_all()
    result = json.loads(cluster.purge("--json").out)
    assert result == {
        "index": result["index"],
        "started": True,
        "purged": {id: [] for id in cluster.members},
        "failed": {},
    }


def test_a_member_whose_erasure_had_no_effect_is_named_and_nothing_changes(new_cluster):
    class Forgetful(Rows):
        @command
        def erase(self): ...

    cluster = new_cluster("sqlite")
    cluster.start("n3", Forgetful())
    cluster.start_all()
    cluster.write_and_erase()

    cluster.assert_refuses("n3", "diverged")


def test_a_member_of_the_previous_release_is_named_and_can_open_a_purged_directory(new_cluster):
    cluster = new_cluster()

    @contextmanager
    def old_member():
        old = make_data.Server("n3", cluster.home / "n3", cluster.addresses, code=code_of(PREVIOUS))
        with old.process:
            yield old
            old.process.kill()

    for id in "n1", "n2":
        cluster.start(id, make_data.Ledger())
    with old_member() as old:
        settle(cluster.rafts).apply(b"first", forward=True).result(WAIT_TIMEOUT)
        old.ask("wait", 1)
        cluster.assert_refuses("n3", "its release lacks this request")
    cluster.start("n3", make_data.Ledger())
    settle(cluster.rafts)
    cluster.purge()
    cluster.stop("n3")
    with old_member() as old:
        settle(cluster.rafts).apply(b"second", forward=True).result(WAIT_TIMEOUT)
        assert old.ask("wait", 2) == 2


class MirroredLog(LMDBStore): ...


class MirroredSnapshots(FileSnapshotStore): ...


@pytest.mark.parametrize(
    ("log", "snapshots", "named"),
    [
        (LMDBStore, FileSnapshotStore, []),
        (MirroredLog, FileSnapshotStore, ["log store"]),
        (LMDBStore, MirroredSnapshots, ["snapshot store"]),
    ],
)
def test_a_custom_store_is_named(new_cluster, log, snapshots, named):
    cluster = new_cluster(size=1)
    with closing(log(cluster.home / "n1/own")) as store:
        stores = {"log_store": LogCache(16, store), "stable_store": store}
        cluster.start_all(**stores, snapshot_store=snapshots(cluster.home / "n1/own"))
        cluster.write_and_erase()

        assert json.loads(cluster.purge("--json", code=len(named)).out)["purged"] == {"n1": named}
        assert not files_with_mark(cluster.home)
        cluster.stop()


@pytest.mark.parametrize("name", ["plain", "sqlite"])
def test_unreadable_and_half_deleted_snapshots_are_removed(new_cluster, name):
    (cluster := new_cluster(name, size=1)).start_all()
    cluster.write_and_erase()
    for folder in "1-2-3", "1-3-4.tmp":
        (path := cluster.home / "n1/snapshots" / folder).mkdir()
        (path / "meta.json").write_text(MARK)

    cluster.purge()

    assert not files_with_mark(cluster.home)


def test_the_snapshot_of_a_rejected_restore_is_removed(new_cluster):
    leader = (cluster := new_cluster(size=1)).start_all(retain=3)
    term, members = leader.term, leader.status().configuration
    cluster.stop()
    cluster.start_all(retain=3)
    cluster.members["n1"].write("later", 1)
    cluster.stop()
    (sink := FileSnapshotStore(cluster.home / "n1", 3).create(1, 5000, term, members, 1, None)).write(
        MARK.encode()
    )
    sink.close()
    cluster.start_all(retain=3)

    cluster.purge()

    assert not files_with_mark(cluster.home)


def test_a_class_that_prepares_each_connection_itself_keeps_it_and_is_named(new_cluster):
    class Preparing(Rows):
        def open(self, directory):
            metadata = super().open(directory)
            self.prepared = id(self.db)
            return metadata

    (cluster := new_cluster("sqlite", size=1)).start_all(fsm=(fsm := Preparing()))
    cluster.write_and_erase()

    assert json.loads(cluster.purge("--json", code=1).out)["purged"] == {"n1": ["state machine"]}
    assert cluster.rafts[0].read(lambda _: id(fsm.db), WAIT_TIMEOUT).result() == fsm.prepared


def test_a_lone_member_can_still_fall_back_from_a_corrupt_snapshot(new_cluster):
    (cluster := new_cluster(size=1)).start_all()
    cluster.write_and_erase()
    cluster.purge()
    cluster.stop()
    newest = FileSnapshotStore(cluster.home / "n1").list()[0]
    (cluster.home / "n1/snapshots" / newest.id / "state.bin").write_bytes(b"kepT")

    cluster.start_all()

    cluster.assert_has(["kept"])


def test_a_disk_without_room_for_the_copy_fails_the_purge_but_not_the_member(new_cluster, monkeypatch):
    raft = (cluster := new_cluster("sqlite", size=1)).start_all()
    cluster.write_and_erase()

    with monkeypatch.context() as patch, cluster.writing() as words:
        patch.setattr(type(raft._runtime), "disk_room", lambda *_: (64 << 20, 1 << 40))
        error = cluster.purge(code=1).err

    assert "the purge is incomplete because of n1" in error
    assert "lacks room for 1 MiB more" in error
    assert raft.status().first_index == 1
    cluster.assert_has(words)


@contextmanager
def held_in(monkeypatch, step):
    """Make the copy of a database wait before ``step``, and yield a function that waits until it is there."""
    original, is_there, may_go_on = getattr(DatabaseCopy, step), threading.Event(), threading.Event()

    def wait_and_run(self):
        is_there.set()
        may_go_on.wait(WAIT_TIMEOUT)
        original(self)

    monkeypatch.setattr(DatabaseCopy, step, wait_and_run)
    try:
        yield lambda: eventually(is_there.is_set, f"the copy has reached {step}")
    finally:
        may_go_on.set()


@pytest.mark.parametrize("step", ["write", "compare"])
def test_writes_reads_and_backups_do_not_wait_for_the_copy(new_cluster, monkeypatch, step):
    raft = (cluster := new_cluster("sqlite", "server with store", size=1)).start_all()
    cluster.write_and_erase()

    with held_in(monkeypatch, step) as wait:
        purges = [RaftInternals(raft).purge(WAIT_TIMEOUT) for _ in range(2)]
        wait()
        cluster.members["n1"].write("during", 1)
        cluster.assert_has(["kept", "during"])
        raft.backup(io.BytesIO()).result(WAIT_TIMEOUT)
        raft.snapshot().result(WAIT_TIMEOUT)

    assert [purge.result(WAIT_TIMEOUT).failed for purge in purges] == [{}, {}]
    assert not files_with_mark(cluster.home)
    cluster.stop()
    cluster.start_all()
    cluster.assert_has(["kept", "during"])


@pytest.mark.parametrize("step", ["write", "compare"])
@pytest.mark.parametrize("event", ["stop", "restore"])
def test_a_stop_or_a_restore_ends_the_purge(new_cluster, monkeypatch, event, step):
    with assert_no_thread_leak():
        raft = (cluster := new_cluster("sqlite", size=1)).start_all()
        cluster.write_and_erase()
        raft.backup(backup := io.BytesIO()).result(WAIT_TIMEOUT)

        with held_in(monkeypatch, step) as wait:
            purge = RaftInternals(raft).purge(WAIT_TIMEOUT)
            wait()
            if event == "stop":
                cluster.stop()
            else:
                raft.restore(io.BytesIO(backup.getvalue())).result(WAIT_TIMEOUT)

        assert "a restore or a stop has ended the copy" in purge.result(WAIT_TIMEOUT).failed["n1"]
        cluster.start_all()
        cluster.purge()
        cluster.assert_has(["kept"])
        assert not files_with_mark(cluster.home)
        cluster.stop()


def test_a_class_with_a_temporary_table_is_purged_too(new_cluster):
    class Caching(Rows):
        __transient__ = ("temp",)

        def configure(self, db):
            db.execute("CREATE TEMP TABLE cache (value)")

    (cluster := new_cluster("sqlite", size=1)).start_all(fsm=Caching())
    cluster.write_and_erase()

    with cluster.writing() as words:
        cluster.purge()

    assert not files_with_mark(cluster.home)
    cluster.assert_has(words)


@pytest.mark.parametrize("name", ["plain", "sqlite"])
def test_a_backup_that_has_not_opened_its_snapshot_yet_can_still_do_so(new_cluster, monkeypatch, name):
    raft = (cluster := new_cluster(name, size=1)).start_all()
    cluster.write_and_erase()
    (taken := RaftInternals(raft).snapshot_for_backup()).result(WAIT_TIMEOUT)
    cluster.members["n1"].write("later", 1)
    member, streams = raft._node.purger._member, []

    def open_when_awaited(condition, seconds, wait_until=member._wait_until):
        if "backups" in condition.__code__.co_freevars and not condition():
            streams.append(taken.open())
        return wait_until(condition, seconds)

    monkeypatch.setattr(member, "_wait_until", open_when_awaited)
    cluster.purge()

    with streams.pop() as stream:
        assert b"kept" in stream.read()
    assert not files_with_mark(cluster.home)
