"""``allow_new_cluster`` keeps an empty cluster closed, and ``advance`` keeps its replacement's numbers rising."""

import sqlite3
from contextlib import ExitStack, closing, contextmanager
from math import inf

import pytest

from pyraft import (
    CantBootstrapError,
    Config,
    ConfigError,
    Configuration,
    ConflictError,
    NothingNewToSnapshotError,
    NotVoterError,
    Raft,
    ReadTimeoutError,
    SnapshotFailedError,
    bootstrap_cluster,
    command,
    has_existing_state,
)
from pyraft.configuration import Server as Member
from pyraft.configuration import Suffrage
from pyraft.logstore import InmemStore
from pyraft.server import Server
from pyraft.snapshots import InmemSnapshotStore
from pyraft.store import SqliteFSM, Store
from pyraft.transport import InmemNetwork, InmemTransport
from tests.support.clusters import WAIT_TIMEOUT, config, eventually
from tests.support.fencing import numbers_of
from tests.support.http_clusters import send_http
from tests.support.ports import free_addresses
from tests.support.serve_processes import pyraft

pytestmark = pytest.mark.quick

GAP = 10**9
CLOSED = Config(allow_new_cluster=False)


def explains(text):
    return all(part in str(text) for part in ("first start", "Replace a lost cluster"))


def alone(directory, address=None, **options):
    address = address or free_addresses(1)[0]
    return Server(
        directory, id="n1", address=address, clients="127.0.0.1:0", bootstrap={"n1": address}, **options
    )


@contextmanager
def leading(directory, **options):
    with alone(directory, **options) as server:
        server.raft.read_index(WAIT_TIMEOUT).result()
        yield server


@pytest.mark.parametrize("joins", [False, True])
def test_empty_member_waits_and_says_why_until_it_is_told_to_found_a_cluster(tmp_path, joins):
    address, other = free_addresses(2)
    options = {"join": other} if joins else {}
    with Server(tmp_path / "n2", id="n2", address=other, clients="127.0.0.1:0", standby=True):
        with alone(tmp_path / "n1", address, config=CLOSED, **options) as server:
            eventually(lambda: any(map(explains, server.raft.status().problems)), "the member says why")
            assert explains(pyraft("status", servers=[server], code=1))
            for path in "/v1/ready", "/v1/backup", "/v1/backup?max_age=inf":
                response = send_http(server, "GET", path)
                assert response.status == 503 and explains(response.body.decode())
            with pytest.raises(NothingNewToSnapshotError) as caught:
                server.raft.backup(tmp_path / "empty.backup").result(WAIT_TIMEOUT)
            assert explains(caught.value)
            with server.client(timeout=0.2) as client, pytest.raises(ReadTimeoutError):
                client.get("key", max_age=inf).result()
            assert server.raft.status().last_index == 0
            pyraft("init", tmp_path / "n1")
            server.client(timeout=WAIT_TIMEOUT).put("key", b"1").result()
        with alone(tmp_path / "n1", address, config=CLOSED, **options) as server:
            assert server.client(timeout=WAIT_TIMEOUT).get("key").result().value == b"1"
            assert send_http(server, "GET", "/v1/ready").status == 200
            assert not any(map(explains, server.raft.status().problems))


def test_empty_member_without_the_setting_still_serves_stale_reads(tmp_path):
    with Server(tmp_path, id="n1", address="127.0.0.1:0", clients="127.0.0.1:0", standby=True) as server:
        assert server.client(timeout=WAIT_TIMEOUT).get("key", max_age=inf).result() is None
        assert not any(map(explains, server.raft.status().problems))


def first_list(*suffrages):
    return Configuration(Member(f"n{n}", f"n{n}", suffrage) for n, suffrage in enumerate(suffrages, 1))


VOTER, NONVOTER = Suffrage.VOTER, Suffrage.NONVOTER
FIRST_LISTS = {  # The member under test is the first, n1.
    "sole-voter": first_list(VOTER),
    "voter-with-non-voter": first_list(VOTER, NONVOTER),
    "three-voters": first_list(VOTER, VOTER, VOTER),
    "voters-with-non-voter": first_list(VOTER, VOTER, NONVOTER),
    "non-voter-with-voter": first_list(NONVOTER, VOTER),
    "non-voter-with-voters": first_list(NONVOTER, VOTER, VOTER),
}
ENTRY_POINTS = {
    "open": (Raft.open, {}),
    "open-joining": (Raft.open, {"joining": True}),
    "server": (Server, {"clients": "127.0.0.1:0"}),
    "server-join": (Server, {"clients": "127.0.0.1:0", "join": "n2"}),
}

either_setting = pytest.mark.parametrize("is_allowed", [False, True], ids=["closed", "allowed"])


def parts_in_memory(network, id):
    store = InmemStore()
    return store, store, InmemSnapshotStore(), InmemTransport(network, id)


def assert_founded(raft, members):
    eventually(lambda: raft.status().last_index, "the member writes the first entry")
    assert raft.get_configuration().result(WAIT_TIMEOUT) == members
    if members.is_voter("n1"):
        eventually(lambda: raft.status().commit_index > 1, "the member commits an entry as the leader")


@either_setting
@pytest.mark.parametrize("entry_point", ENTRY_POINTS)
@pytest.mark.parametrize(
    ("shape", "peers"),
    [
        *((shape, "empty") for shape in FIRST_LISTS),
        # A peer without the setting writes the first entry by itself, which does not make a cluster yet.
        ("voter-with-non-voter", "bootstrapped"),
        ("three-voters", "bootstrapped"),
    ],
)
def test_first_list_founds_a_cluster_only_if_allowed(tmp_path, shape, peers, entry_point, is_allowed):
    members, network = FIRST_LISTS[shape], InmemNetwork()
    create, options = ENTRY_POINTS[entry_point]
    log, stable, snapshots, transport = parts_in_memory(network, "n1")
    with ExitStack() as stack:
        for id in "n2", "n3":
            settings, parts = config(10 * WAIT_TIMEOUT, local_id=id), parts_in_memory(network, id)
            if peers == "bootstrapped" and members.find(id):
                bootstrap_cluster(settings, *parts, members)
            stack.enter_context(Raft(settings, Store(), *parts))
        member = create(
            tmp_path,
            id="n1",
            fsm=Store(),
            bootstrap=members,
            config=config(0.05, allow_new_cluster=is_allowed),
            log_store=log,
            stable_store=stable,
            snapshot_store=snapshots,
            transport=transport,
            **options,
        )
        stack.enter_context(member)
        raft = member.raft if create is Server else member
        follows_a_voter = peers == "bootstrapped" and members.is_voter("n2")
        if is_allowed and (follows_a_voter or not options.keys() & {"join", "joining"}):
            assert_founded(raft, members)
            return
        # The status names the setting even before discovery begins. Only the main thread can refuse this call.
        assert isinstance(raft.bootstrap_cluster(members).exception(WAIT_TIMEOUT), CantBootstrapError)
        eventually(
            lambda: (status := raft.status()).last_index or any(map(explains, status.problems)),
            "the member decides",
        )
    assert log.last_index() == 0
    assert not has_existing_state(log, stable, snapshots)


@either_setting
@pytest.mark.parametrize("members", FIRST_LISTS.values(), ids=FIRST_LISTS)
def test_bootstrap_of_the_stores_is_refused_unless_allowed(members, is_allowed):
    settings, parts = (
        config(local_id="n1", allow_new_cluster=is_allowed),
        parts_in_memory(InmemNetwork(), "n1"),
    )
    if is_allowed:
        bootstrap_cluster(settings, *parts, members)
    else:
        with pytest.raises(CantBootstrapError, match="allow_new_cluster is false"):
            bootstrap_cluster(settings, *parts, members)
    assert has_existing_state(*parts[:3]) == is_allowed


@either_setting
@pytest.mark.parametrize("members", FIRST_LISTS.values(), ids=FIRST_LISTS)
def test_bootstrap_of_a_running_server_is_refused_unless_allowed(members, is_allowed):
    settings, parts = (
        config(local_id="n1", allow_new_cluster=is_allowed),
        parts_in_memory(InmemNetwork(), "n1"),
    )
    with Raft(settings, Store(), *parts) as raft:
        error = raft.bootstrap_cluster(members).exception(WAIT_TIMEOUT)
        assert any(map(explains, raft.status().problems)) != is_allowed
    if not members.is_voter("n1"):
        assert isinstance(error, NotVoterError)
    elif is_allowed:
        assert error is None
    else:
        assert isinstance(error, CantBootstrapError) and explains(error)
    assert has_existing_state(*parts[:3]) == (error is None)


@pytest.fixture(scope="module")
def lost(tmp_path_factory):
    """The backup of a lost cluster, and the highest numbers that it handed out afterward."""
    home = tmp_path_factory.mktemp("lost")
    with leading(home / "data") as server, server.client(timeout=WAIT_TIMEOUT) as client:
        for _ in range(10):
            client.put("kept", b"1").result()
        index = server.raft.backup(home / "night.backup").result(WAIT_TIMEOUT).index
        return home / "night.backup", index, [numbers_of(client) for _ in range(10)][-1]


@pytest.mark.parametrize("way", ["method", "command"])
def test_replacement_continues_above_the_lost_numbers(tmp_path, lost, way, capsys):
    backup, index, highest = lost
    address = free_addresses(1)[0]
    with leading(tmp_path, address=address) as server:
        if way == "method":
            server.raft.restore(backup, advance=GAP).result(WAIT_TIMEOUT)
        else:
            pyraft("restore", backup, "--advance", GAP, "--yes", "--timeout", WAIT_TIMEOUT, servers=[server])
            assert f"continue above {index + GAP}" in capsys.readouterr().err
        assert server.raft.status().snapshot_index == index + GAP + 1
    with (
        leading(tmp_path, address=address, config=CLOSED) as server,
        server.client(timeout=WAIT_TIMEOUT) as client,
    ):
        assert min(*numbers_of(client), next(server.raft.leaderships()).token) > index + GAP > max(highest)
        assert client.get("kept").result().value == b"1"
        with pytest.raises(ConflictError):
            client.put("page", b"overwritten", expect=highest[0]).result()


def test_command_announces_the_gap_unless_it_is_given_one(tmp_path, lost, capsys):
    backup, index, _ = lost
    with leading(tmp_path) as server:
        pyraft("restore", backup, "--advance", 0, "--yes", "--timeout", WAIT_TIMEOUT, servers=[server])
        assert server.raft.status().snapshot_index == index + 1
        assert "16 digits" not in capsys.readouterr().err
        pyraft("restore", backup, "--yes", "--timeout", WAIT_TIMEOUT, servers=[server])
        assert server.raft.status().snapshot_index > 10**15
        assert "16 digits" in capsys.readouterr().err


def test_command_announces_no_gap_for_an_older_backup_of_the_same_cluster(tmp_path, lost, capsys):
    foreign, index, _ = lost
    with leading(tmp_path / "data") as server:
        server.raft.backup(own := tmp_path / "own.backup").result(WAIT_TIMEOUT)
        while server.raft.commit_index <= index:
            server.raft.barrier().result(WAIT_TIMEOUT)
        for backup in own, foreign:
            pyraft("restore", backup, "--yes", "--timeout", WAIT_TIMEOUT, servers=[server])
            has_gap = server.raft.status().snapshot_index > 10**15
            assert has_gap == ("16 digits" in capsys.readouterr().err) == (backup is foreign)


def test_bad_advance_changes_nothing(tmp_path, lost):
    backup = lost[0]
    with leading(tmp_path / "data") as server:
        for advance in -1, 1.5, True, "1", 2**61 + 1:
            with pytest.raises(ConfigError, match="advance must be an integer"):
                server.raft.restore(backup, advance=advance)
        with pytest.raises(SystemExit, match="2"):
            pyraft("restore", backup, "--advance", 2**61 + 1, "--yes", servers=[server])
        assert server.raft.status().snapshot_index == 0

        pyraft("restore", backup, "--advance", 2**61, "--yes", "--timeout", WAIT_TIMEOUT, servers=[server])
        index = server.raft.backup(tmp_path / "high.backup").result(WAIT_TIMEOUT).index
        with pytest.raises(SnapshotFailedError, match="with the advance is too large"):
            server.raft.restore(tmp_path / "high.backup", advance=2**61).result(WAIT_TIMEOUT)
        assert server.raft.status().snapshot_index <= index


class Orders(SqliteFSM):
    schema = "CREATE TABLE orders (id INTEGER PRIMARY KEY)"

    @command
    def place(self):
        return self.db.execute("INSERT INTO orders DEFAULT VALUES").lastrowid


def test_database_is_advanced_by_the_method_and_refused_by_the_command(tmp_path, capsys):
    database = tmp_path / "app.db"
    with closing(sqlite3.connect(database)) as db:
        db.execute(Orders.schema).execute("INSERT INTO orders VALUES (7)")
        db.commit()
    with leading(tmp_path / "data", fsm=Orders()) as server:
        pyraft("restore", database, "--advance", GAP, "--yes", servers=[server], code=2)
        assert "take a backup, and restore that" in capsys.readouterr().err
        server.raft.restore(database, advance=GAP).result(WAIT_TIMEOUT)
        assert server.client(timeout=WAIT_TIMEOUT).call(Orders.place).result() == 8
        assert server.raft.applied_index > GAP
