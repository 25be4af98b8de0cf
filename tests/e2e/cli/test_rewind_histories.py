"""Rewind generated histories to every entry, and compare each result with the state that the cluster had there."""

from contextlib import closing
from random import Random
from tempfile import mkdtemp

import pytest

from pyraft import Log, Replicated, Sessions, command
from pyraft._fsm.capabilities import disk_state
from pyraft.cli import main
from pyraft.logstore.offline import StoppedStore
from pyraft.snapshots import FileSnapshotStore
from pyraft.snapshots.backup_file import check_backup, read_backup
from pyraft.store import SqliteFSM, extensions
from pyraft.store.domain.calls import encode_call
from pyraft.store.domain.machine import class_version, holder_of
from pyraft.store.versions import LIMIT_NAME, MAX_VERSION
from tests.support.clusters import WAIT_TIMEOUT, Cluster, config


class FirstList(Replicated):
    def __init__(self):
        self.items = []

    @command
    def add(self, item: int) -> None:
        self.items.append(item)


class List(FirstList, version=2, previous=FirstList):
    def migrate(self, old):
        self.items = [-item for item in old.items]


class FirstTable(SqliteFSM):
    schema = "CREATE TABLE items (item INTEGER)"

    @command
    def add(self, item: int) -> None:
        self.db.execute("INSERT INTO items VALUES (?)", (item,))


class Table(FirstTable, version=2, previous=FirstTable):
    def migrate(self, old):
        self.db.execute("UPDATE items SET item = -item")


def state_of(fsm):
    fsm = fsm.fsm if isinstance(fsm, Sessions) else fsm
    if isinstance(fsm, Table):
        return class_version(fsm), fsm.reader().execute("SELECT item FROM items ORDER BY rowid").fetchall()
    return class_version(fsm), [*holder_of(fsm).items]


def state_in(path, kind):
    fsm = Sessions(kind())
    with open(path, "rb") as file:
        if (disk := disk_state(fsm)) is None:
            fsm.restore(read_backup(file)[1])
            return state_of(fsm)
        disk.open(mkdtemp(dir="."))
        with closing(disk):
            fsm.restore(read_backup(file)[1])
            disk.commit({})
            return state_of(fsm)


def make_history(rng, cluster, kind, has_sessions):
    """Return the state from each index at which it changed, and the backups by their indexes."""
    states, backups = {0: (1, [])}, {}
    if has_sessions:
        raising = Log(extensions=extensions.set_limit(LIMIT_NAME, MAX_VERSION))
        cluster.leader().raft.apply_log(raising).result(WAIT_TIMEOUT)
    steps = (
        ["write"] * 14
        + ["snapshot", "backup", "transfer"] * 3
        + ["migrate"] * 2
        + ["restore"] * rng.randrange(3)
    )
    rng.shuffle(steps)
    for number, step in enumerate(["write", "backup", *steps], 1):
        leader, member = cluster.settle().raft, rng.choice([*cluster.members.values()]).raft
        if step in ("write", "migrate"):
            is_new = step == "migrate" or states[max(states)][0] == 2
            data = encode_call((kind if is_new else kind.__base__).add, number)
            future = leader.apply_log(Log(data=data, extensions=extensions.do() if has_sessions else b""))
            future.result(WAIT_TIMEOUT)
            states[future.index] = leader.read(state_of).result(WAIT_TIMEOUT)
            assert states[future.index][0] == 1 + is_new
        elif step == "restore":
            index = leader.last_index + 1
            leader.restore(rng.choice([*backups.values()])).result(WAIT_TIMEOUT)
            states[index] = leader.read(state_of).result(WAIT_TIMEOUT)
        elif step == "backup":
            member.backup(path := f"{number}.backup").result(WAIT_TIMEOUT)
            backups[check_backup(path).index] = path
        elif step == "snapshot":
            member.snapshot().result(WAIT_TIMEOUT)
        else:
            leader.leadership_transfer().exception(WAIT_TIMEOUT)  # It may fail on a busy machine.
    cluster.settle()
    return states, backups


@pytest.mark.nightly
@pytest.mark.parametrize("seed", range(12))
def test_each_reachable_entry_gives_the_state_that_the_cluster_had(tmp_path, monkeypatch, capsys, seed):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    rng, kind, has_sessions = Random(seed), [List, Table][seed % 2], seed % 4 > 1
    settings = config(trailing_logs=[2, 10, 1000][seed % 3])
    with Cluster(
        root=tmp_path, fsm=lambda: Sessions(kind()) if has_sessions else kind(), settings=settings
    ) as cluster:
        states, backups = make_history(rng, cluster.start(), kind, has_sessions)

    rewound = 0
    for before in range(1, max(states) + 4):
        id, base = rng.choice([*cluster.members]), rng.choice([None, *(at for at in backups if at < before)])
        with closing(StoppedStore(id)) as store:
            log = set(range(store.first_index(), store.last_index() + 1))
        starts = [meta.index for meta in FileSnapshotStore(id, read_only=True).list()]
        starts += [0] * (1 in log) + [base] * bool(base)
        usable = [start for start in starts if start < before and log.issuperset(range(start + 1, before))]
        arguments = [
            "rewind",
            id,
            f"{before}.out",
            "--before",
            str(before),
            "--fsm",
            f"{__name__}:{kind.__name__}",
        ]
        code = main(arguments + (["--backup", backups[base]] if base else []))
        output = capsys.readouterr()
        assert code == (0 if usable else 1), output
        if usable:
            assert state_in(f"{before}.out", kind) == states[max(at for at in states if at < before)]
            assert (f"ends at entry {max(usable)} " if max(usable) else "the empty state") in output.out
            assert "could not be compared" not in output.err
            rewound += 1
    assert rewound
