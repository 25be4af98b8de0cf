"""``pyraft init DIR --from FILE``. The crashes are in tests/sim/safety/test_founding_from_backup.py."""

import os
import shutil
import sqlite3
import threading
from contextlib import ExitStack, closing
from math import inf
from types import SimpleNamespace

import pytest

from pyraft import Raft, ReadTimeoutError
from pyraft.raft import RaftInternals
from pyraft.server import Gateway, Server, serve_operators
from pyraft.transport import InmemNetwork, InmemTransport
from tests.support.clusters import SINGLE_SERVER_TIMEOUT, WAIT_TIMEOUT, config, eventually
from tests.support.http_clusters import send_http
from tests.support.prices import SqlCents, SqlEuros, call
from tests.support.serve_processes import pyraft
from tests.support.sums import Sums

pytestmark = pytest.mark.quick

GAP = 10**15
IDS = "n1", "n2", "n3"


@pytest.fixture
def start(tmp_path):
    """Return a function that starts a member, which waits unless its ID is "lost"."""
    network = InmemNetwork()
    with ExitStack() as stack:

        def start(id, fsm, members=IDS, **server):
            settings = {
                "id": id,
                "fsm": fsm,
                "bootstrap": {name: name for name in members},
                "transport": InmemTransport(network, id),
                "config": config(
                    0.2 if members[1:] else SINGLE_SERVER_TIMEOUT, allow_new_cluster=id == "lost"
                ),
            }
            if server:
                return stack.enter_context(Server(tmp_path / id, **settings, **server))
            raft = stack.enter_context(Raft.open(tmp_path / id, **settings))
            stack.enter_context(serve_operators(raft))
            return raft

        yield start


@pytest.fixture
def backup(start, tmp_path):
    lost = start("lost", Sums(), ["lost"])
    lost.apply(b"5 key", WAIT_TIMEOUT, forward=True).result()
    lost.backup(tmp_path / "backup").result()
    return tmp_path / "backup"


@pytest.fixture
def init(tmp_path, capsys):
    def init(file, *options, code=0, id="n1"):
        return pyraft("init", tmp_path / id, "--from", file, *options, code=code) + capsys.readouterr().err

    return init


def state(raft):
    return raft.read(lambda fsm: fsm.sums, timeout=WAIT_TIMEOUT).result()


def test_cluster_starts_with_the_backup_once_every_voter_runs(start, backup, init):
    rafts = [start(id, Sums()) for id in IDS[:2]]
    error = init(backup, "--timeout", "0.5", code=3)
    assert "waiting: the member needs a response from n3" in error and "Nothing was changed" in error
    rafts.append(start("n3", Sums()))

    output = init(backup)

    assert all(step in output for step in ("founding the cluster with the state", "uploaded", "done"))
    assert [state(raft) for raft in rafts] == [{"key": 5}] * 3
    assert all(raft.applied_index > GAP for raft in rafts)
    for id in IDS:
        assert "is not waiting" in init(backup, id=id, code=1)


def test_refused_file_leaves_the_member_waiting(start, backup, init, tmp_path):
    class Strict(Sums):
        is_pleased = False

        def restore(self, source):
            super().restore(source)
            assert self.is_pleased or not self.sums

    raft = start("n1", fsm := Strict(), ["n1"])
    (tmp_path / "cut").write_bytes(backup.read_bytes()[:-1])
    init(tmp_path / "cut", code=5)
    assert "cannot read this backup" in init(backup, code=5)
    assert (fsm.sums, raft.last_index) == ({}, 0)

    Strict.is_pleased = True
    init(backup, "--advance", 1000)
    assert state(raft) == {"key": 5} and 1000 < raft.applied_index < 1100


def test_piped_backup_is_refused_before_it_is_opened(start, init, tmp_path, capsys):
    start("n1", Sums(), ["n1"])
    os.mkfifo(tmp_path / "pipe")
    for file in tmp_path / "pipe", "-":
        assert "is not a regular file" in init(file, code=2)
        pyraft("restore", tmp_path / "n1", file, "--yes", code=2)
        assert "is not a regular file" in capsys.readouterr().err
    assert "is a directory" in init(tmp_path, code=2)
    assert "failed to read" in init(tmp_path / "missing", code=2)


def test_lack_of_space_gives_the_amount(start, backup, init, monkeypatch):
    start("n1", Sums(), ["n1"])
    monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(free=200_000_000))
    error = init(backup, code=3)
    assert "200 MB free" in error and "Free at least 69 MB more" in error and "transfer" not in error


def test_backup_and_restore_may_take_longer_than_a_minute(start, backup, tmp_path):
    pyraft("backup", tmp_path / "lost", backup, "--timeout", 120)
    pyraft("--timeout", "2h", "restore", tmp_path / "lost", backup, "--yes")


def test_options_of_a_restore_need_a_file(tmp_path):
    pyraft("init", tmp_path, "--advance", 5, code=2)


def test_client_port_cannot_found(start, backup):
    server = start("n1", Sums(), ["n1"], clients="127.0.0.1:0")
    response = send_http(server, "PUT", "/v1/found", backup.read_bytes())
    assert (response.status, server.raft.last_index) == (404, 0)


@pytest.mark.parametrize("version", [1, 2])
def test_voter_that_lacks_the_class_refuses_before_anything_changes(start, init, tmp_path, version):
    class OnlyCents(SqlCents, version=2, previous=None):
        schema = SqlEuros.schema

    with closing(sqlite3.connect(tmp_path / "prices.db")) as db:
        db.executescript(SqlEuros.schema)
        db.executescript("INSERT INTO prices VALUES (500)")
    wrong, clients = OnlyCents() if version == 1 else SqlEuros(), f"unix:{tmp_path}/n1/member.sock"
    first = start("n1", SqlCents(), IDS[:2], clients=clients)
    with start("n2", wrong, IDS[:2], clients="127.0.0.1:0") as second:
        error = init(tmp_path / "prices.db", "--class-version", version, code=2)
        assert f"class version {version}, which is missing on n2" in error
        assert [(each.raft.last_index, each.raft.failure) for each in (first, second)] == [(0, None)] * 2

    second = start("n2", SqlCents(), IDS[:2], clients="127.0.0.1:0")
    init(tmp_path / "prices.db", "--class-version", version)
    assert call(second, SqlCents.cents) == (50_000 if version == 1 else 500)


def test_stale_read_waits_for_the_first_snapshot(start, backup):
    class Slow(Sums):
        def restore(self, source):
            loading.set()
            may_finish.wait(WAIT_TIMEOUT)
            super().restore(source)

    loading, may_finish = threading.Event(), threading.Event()
    first, _, last = start("n1", Sums()), start("n2", Sums()), start("n3", Slow())
    with closing(Gateway(last, RaftInternals(last).fsm)) as gateway:
        try:
            first.found(backup).result(WAIT_TIMEOUT)
            eventually(lambda: loading.is_set() and last.commit_index, "the snapshot is loading")
            with pytest.raises(ReadTimeoutError):
                gateway.refresh(inf, 0.1).result()
        finally:
            may_finish.set()
        assert state(last) == {"key": 5}
