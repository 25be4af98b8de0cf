"""The keys of ``Client.call_once`` in a ``SqliteFSM`` follow its data through the operator's commands."""

import sqlite3
import warnings
from contextlib import closing, contextmanager
from uuid import UUID

import pytest

from pyraft import Client, ConfigError, Configuration, Replicated, command
from pyraft.server import Server
from pyraft.store import SqliteFSM
from tests.support.clusters import WAIT_TIMEOUT
from tests.support.serve_processes import pyraft

pytestmark = pytest.mark.quick

A, B, C, D = (UUID(int=number) for number in range(4))


class RefusedError(Exception):
    pass


def result_of(what):
    if what == "refusal":
        raise RefusedError(what, 7)
    return {"object": object(), "huge": "x" * (2 << 20), "tuple": (1, {2}), "none": None}[what]


class OnDisk(SqliteFSM, types=[RefusedError]):
    schema = "CREATE TABLE runs (id INTEGER PRIMARY KEY)"

    @command
    def add(self):
        return self.db.execute("INSERT INTO runs DEFAULT VALUES").lastrowid

    @command
    def give(self, what):
        return result_of(what)


class InMemory(Replicated, types=[RefusedError]):
    def __init__(self):
        self.runs = 0

    @command
    def add(self):
        self.runs += 1
        return self.runs

    @command
    def give(self, what):
        return result_of(what)


@contextmanager
def member(directory, fsm):
    with Server(directory, id="n1", address="127.0.0.1:0", clients="127.0.0.1:0", fsm=fsm) as server:
        members = Configuration.of_voters({"n1": server.raft.status().address})
        server.raft.bootstrap_cluster(members).result(WAIT_TIMEOUT)
        yield server


def add_once(server, *keys):
    with Client(server.clients, timeout=WAIT_TIMEOUT) as client:
        return [client.call_once(7, key, OnDisk.add).result() for key in keys]


def test_caller_gets_the_same_results_and_errors_from_both_kinds(tmp_path):
    def outcomes(kind):
        calls = [(A, kind.add), (A, kind.give, "none"), (None, kind.add)]
        calls += [(what * 4, kind.give, what) for what in ("refusal", "object", "huge", "tuple", "none")]
        with (
            member(tmp_path / kind.__name__, kind()) as server,
            server.client(timeout=WAIT_TIMEOUT) as client,
        ):
            for call in [*calls, *calls, (B, kind.add)]:
                try:
                    yield client.call_once(7, *call).result()
                except Exception as error:
                    yield [base.__name__ for base in type(error).__mro__], str(error)

    on_disk = [*outcomes(OnDisk)]
    assert on_disk == [*outcomes(InMemory)]
    assert (on_disk[:8], on_disk[-1]) == (on_disk[8:16], 2)


def test_member_with_its_own_snapshots_refuses_the_call(tmp_path):
    class Own(OnDisk):
        def snapshot(self):
            return super().snapshot()

    with member(tmp_path, Own()) as server, pytest.raises(ConfigError, match="cannot keep its keys"):
        add_once(server, A)


def test_keys_go_with_the_data_through_a_check_a_rewind_and_a_restore(tmp_path):
    data, backup, rewound, fsm = tmp_path / "data", tmp_path / "a", tmp_path / "b", f"{__name__}:OnDisk"
    with member(data, OnDisk()) as server:
        assert add_once(server, A) == [1]
        pyraft("backup", backup, "--timeout", WAIT_TIMEOUT, servers=[server])
        assert add_once(server, B, A) == [2, 1]
        mistake = server.raft.applied_index + 1
        assert add_once(server, C) == [3]
    pyraft("check", data, "--fsm", fsm, "--strict")
    pyraft("rewind", data, rewound, "--before", mistake, "--fsm", fsm, "--backup", backup)
    with member(tmp_path / "new", OnDisk()) as server:
        for file, expected in (rewound, [3, 4, 2, 1]), (backup, [2, 3, 4, 1]):
            pyraft("restore", file, "--yes", "--timeout", WAIT_TIMEOUT, servers=[server])
            assert add_once(server, D, C, B, A) == expected


def test_import_says_that_it_drops_the_keys(tmp_path, capsys):
    plain = tmp_path / "app.db"
    with closing(sqlite3.connect(plain)) as db:
        db.execute(OnDisk.schema)
    with member(tmp_path / "data", OnDisk()) as server:
        server.raft.wait_for_leader(WAIT_TIMEOUT)
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            server.raft.restore(plain).result(WAIT_TIMEOUT)
        assert [each for each in caught if "call_once" in str(each.message)] == []

        assert add_once(server, A) == [1]
        with pytest.warns(RuntimeWarning, match="drops the keys of call_once"):
            server.raft.restore(plain).result(WAIT_TIMEOUT)
        assert add_once(server, B, A) == [1, 2]

        pyraft("restore", plain, "--yes", "--timeout", WAIT_TIMEOUT, servers=[server])
        assert "drops its keys" in capsys.readouterr().err.partition("take a backup first")[0]
        assert add_once(server, A) == [1]
