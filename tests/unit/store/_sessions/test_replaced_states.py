"""A restart after each way of replacing a state, with every kind of state present."""

import io
import sqlite3
from contextlib import closing

import pytest

from pyraft import Configuration, Log, Raft, RaftError, Replicated, Sessions, command, command_context, query
from pyraft._fsm.capabilities import capture_digest
from pyraft.logstore import LMDBStore
from pyraft.recovery import recover_cluster
from pyraft.snapshots import FileSnapshotStore, SnapshotMeta
from pyraft.store import SqliteFSM, commands, encode_call, encode_migration, extensions, read_answer
from pyraft.store.domain.machine import class_version
from pyraft.store.domain.manifest import Manifest, checksum, pack_manifests
from pyraft.store.versions import MAX_VERSION, raise_version
from pyraft.transport import InmemNetwork, InmemTransport
from tests.support.clusters import WAIT_TIMEOUT, config, eventually
from tests.support.sessions_on_disk import entry, persisted


class InMemoryV1(Replicated, version=1):
    def __init__(self):
        self.names = []

    @command
    def add(self, name: str) -> str:
        self.names.append(name)
        return f"{len(self.names)} at {command_context().now}"

    @query
    def rows(self):
        return list(self.names)


class InMemory(InMemoryV1, version=2, previous=InMemoryV1, compatible_with=1):
    def migrate(self, old):
        self.names = [*old.names, "migrated"]


class OnDiskV1(SqliteFSM):
    schema = "CREATE TABLE names (name)"

    @command
    def add(self, name: str) -> str:
        count = self.db.execute("INSERT INTO names VALUES (?)", (name,)).lastrowid
        return f"{count} at {command_context().now}"

    @query
    def rows(self):
        return [name for (name,) in self.reader().execute("SELECT name FROM names")]


class OnDisk(OnDiskV1, version=2, previous=OnDiskV1, compatible_with=1):
    def migrate(self, old):
        self.db.execute("INSERT INTO names VALUES ('migrated')")


def parts_of(fsm):
    """Return each kind of state. A digest or a snapshot alone would hide a part that it omits."""
    table, store, inner = fsm._table, fsm.store, fsm.fsm
    version = inner._pyraft_cluster_version if type(inner) is OnDisk else inner._replicated.cluster_version
    return {
        "rows": inner.rows(),
        "class version": class_version(inner),
        "clock": inner._replicated.clock,
        "sessions": fsm.open,
        "results": sorted(table.capture()),
        "keys": [store.get(f"{kind}/{name}") for kind in ("key", "bound", "ttl") for name in "abc"],
        "locks and queues": {each.name: each for each in store._capture_semaphores()},
        "store": persisted(store.snapshot()),
        "is store enabled": fsm.is_store_enabled,
        "limits": (table.max_sessions, store._max_bytes),
        "cluster version": (fsm.cluster_version, store._cluster_version, version),
        "manifests": (table.manifests, inner._replicated.manifests),
        "digest": capture_digest(fsm)(),
    }


def without(parts, *names):
    return {name: part for name, part in parts.items() if name not in (*names, "digest")}


class Pair:
    """The only voter n1 and the nonvoter n2, which need no timer to agree."""

    def __init__(self, path, kind):
        self.path, self.kind, self.network = path, kind, InmemNetwork()
        self.rafts, self.machines = {}, {}

    @property
    def leader(self):
        return self.rafts["n1"]

    def start(self, id):
        self.machines[id] = Sessions(self.kind(), store=True)
        self.rafts[id] = Raft.open(
            self.path / id,
            id=id,
            fsm=self.machines[id],
            bootstrap={id: id} if id == "n1" else None,
            config=config(trailing_logs=0, commit_timeout=0.002),
            transport=InmemTransport(self.network, id),
        )
        self.rafts[id].start()
        if id == "n1":
            self.leader.wait_for_leader(WAIT_TIMEOUT)

    def stop(self, id):
        self.rafts.pop(id).shutdown().result(WAIT_TIMEOUT)

    def close(self):
        for id in sorted(self.rafts):
            self.stop(id)

    def restart(self):
        self.close()
        self.start("n2")
        self.start("n1")

    def submit(self, *entries):
        futures = [self.leader.apply_log(Log(extensions=mark, data=data)) for mark, data in entries]
        return [read_answer(future.result(WAIT_TIMEOUT)) for future in futures]

    def populate(self, name):
        """Change every kind of state, in a way that depends on the letter ``name``."""
        manifest = Manifest(frozenset({("command", "add", 1)}), frozenset({("command", name, 0)}))
        replaced = checksum(self.machines["n1"]._table.manifests)
        *accepted, holder, waiter, ended = self.submit(
            (raise_version(MAX_VERSION), b""),
            (extensions.enable_store(), b""),
            (extensions.set_limit("sessions", 1000 + ord(name)), b""),
            (extensions.set_limit("store_bytes", 10**6 + ord(name)), b""),
            (extensions._encode("manifests", replaced, pack_manifests({1: manifest, 2: manifest})), b""),
            *[(extensions.open_session(600), b"")] * 3,
        )
        assert all(accepted)
        store = extensions.do_in_store
        self.submit(
            (extensions.do(holder, 1), encode_call(self.kind.__base__.add, name)),
            (store(), commands.write({f"key/{name}": b"1"})),
            (store(ttl=600), commands.write({f"ttl/{name}": b"2"}, bound=True)),
            (store(holder, 2), commands.write({f"bound/{name}": b"3"}, bound=True)),
            (store(ended, 1), commands.acquire(f"lock/{name}", 1)),
            (store(holder, 3), commands.acquire(f"lock/{name}", 1)),
            (store(waiter, 1), commands.acquire(f"lock/{name}", 1)),
            (store(), commands.enqueue(name, b"dead", max_attempts=1)),
            (store(), commands.enqueue(name, b"taken")),
            (store(), commands.enqueue(name, b"ready")),
            (store(), commands.enqueue(name, b"delayed", delay=600)),
            (store(ended, 2), commands.take_item(name)),
            (store(holder, 4), commands.take_item(name)),
            (extensions.end_session(ended), b""),
        )

    def state(self):
        """Return the state, which must be the same on all running servers."""
        self.leader.barrier().result(WAIT_TIMEOUT)
        index = self.leader.applied_index
        eventually(lambda: all(raft.applied_index >= index or raft.failure for raft in self.rafts.values()))
        first, *others = [parts_of(self.machines[id]) for id in sorted(self.rafts)]
        for other in others:
            assert other == first
        return first

    def restore(self, data):
        meta = SnapshotMeta("backup", 1, 1, Configuration(), 0, len(data))
        self.leader.restore(meta, io.BytesIO(data)).result(WAIT_TIMEOUT)


# Each way of replacing the state returns the parts that it must result in.


def installed_snapshot(pair):
    pair.stop("n2")
    migration(pair)
    pair.populate("b")
    expected = pair.state()
    pair.leader.snapshot().result(WAIT_TIMEOUT)
    pair.restart()  # The leader's cache would still have the entries.
    eventually(lambda: pair.rafts["n2"]._state.log.snapshot.index)
    return expected


def user_restore(pair):
    saved, backup = pair.state(), persisted(pair.machines["n1"].snapshot())
    pair.populate("b")
    manifests = migration(pair)["manifests"]
    pair.restore(backup)
    return without(saved, "sessions", "results", "locks and queues", "store") | {"manifests": manifests}


def rejected_restore(pair):
    backup = persisted(pair.machines["n1"].snapshot())
    pair.populate("b")
    expected = pair.state()
    with pytest.raises(RaftError, match="Nothing was changed"):
        pair.restore(backup[:-1])
    return expected


def partial_restore(pair):
    saved, backup = pair.state(), persisted(pair.machines["n1"].fsm.snapshot())
    pair.populate("b")
    expected = without(pair.state()) | {"rows": ["a"], "clock": saved["clock"]}
    pair.restore(backup)
    return expected


def sqlite_import(pair):
    with closing(sqlite3.connect(pair.path / "own.sqlite")) as db:
        db.executescript("CREATE TABLE names (name); INSERT INTO names VALUES ('imported')")
    expected = without(pair.state(), "clock") | {"rows": ["imported"], "class version": 2}
    pair.leader.restore(pair.path / "own.sqlite", class_version=2).result(WAIT_TIMEOUT)
    return expected


def migration(pair):
    before = pair.state()
    pair.submit((extensions.do(), encode_migration(pair.kind)))
    return without(before) | {"rows": [*before["rows"], "migrated"], "class version": 2}


def clock_reset(pair):
    before = pair.state()
    pair.submit((extensions._encode("clock", before["clock"], 1000), b""))
    return without(before) | {"clock": 1000}


def recovery(pair):
    """Without a gap, which is a restore and would close the sessions."""
    pair.leader.snapshot().result(WAIT_TIMEOUT)
    pair.populate("b")
    expected, members, path = pair.state(), pair.leader._state.configuration, pair.path / "n1"
    pair.close()
    fsm, transport = Sessions(pair.kind(), store=True), InmemTransport(InmemNetwork(), "n1")
    with closing(LMDBStore(path)) as store:
        recover_cluster(
            config(local_id="n1"), fsm, store, store, FileSnapshotStore(path), transport, members, advance=0
        )
    pair.restart()
    return expected


WAYS = [installed_snapshot, user_restore, rejected_restore, partial_restore, migration, recovery]


@pytest.mark.parametrize(
    ("way", "kind"),
    [
        *((way, kind) for way in WAYS for kind in (InMemory, OnDisk)),
        (sqlite_import, OnDisk),
        (clock_reset, OnDisk),
    ],
)
@pytest.mark.usefixtures("hidden_sessions")  # The duties would revise the manifests that the test plants.
def test_every_kind_of_state_survives_a_restart(way, kind, tmp_path):
    with closing(Pair(tmp_path, kind)) as pair:
        pair.restart()
        pair.leader.add_nonvoter("n2", "n2").result(WAIT_TIMEOUT)
        pair.populate("a")
        assert pair.state()["clock"]

        expected = way(pair)

        replaced = pair.state()
        assert {name: replaced[name] for name in expected} == expected
        pair.submit((extensions.do_in_store(), commands.add("after the replacement")))
        replaced = pair.state()
        pair.restart()
        assert pair.state() == replaced
        pair.populate("c")
        changed = pair.state()
        pair.leader.snapshot().result(WAIT_TIMEOUT)
        pair.restart()
        assert pair.state() == changed


CHANGES = {
    "cluster version": raise_version(MAX_VERSION),
    "store": extensions.enable_store(),
    "manifests": extensions._encode("manifests", checksum(b""), pack_manifests({1: Manifest()})),
    "session": extensions.open_session(600),
}


@pytest.mark.parametrize("is_in_backup", [False, True])
@pytest.mark.parametrize("count", range(len(CHANGES)), ids=list(CHANGES))
def test_stored_backup_has_the_restored_state_if_only_one_part_differs(count, is_in_backup):
    """With every kind of state present, each reason to rewrite a backup would hide the others."""
    source, leader, restarted = (Sessions(InMemory(), store=True) for _ in range(3))
    for fsm, is_ahead in (source, is_in_backup), (leader, not is_in_backup):
        for index, change in enumerate([*CHANGES.values()][: count + is_ahead], 1):
            fsm.apply(entry(index, change))
    stored = persisted(source.snapshot())

    if leader.restore_backup(io.BytesIO(stored), 10):
        stored = persisted(leader.snapshot())

    restarted.restore(io.BytesIO(stored))
    assert parts_of(restarted) == parts_of(leader)
