"""Tests for clients that outlive a cluster that is recreated at the same addresses and reuses the same ids."""

import io
import shutil

import pytest

from pyraft import Client, SessionEndedError
from pyraft.server import Server
from tests.support.clusters import SINGLE_SERVER_TIMEOUT, WAIT_TIMEOUT, config, eventually
from tests.support.http_clusters import running, send_http
from tests.support.ports import free_ports

QUIET_TTL = 600
"""A TTL with which no keepalive tells a client of the new cluster before the test does.

Old and new clients share it, because different TTLs would be enough to tell their sessions apart.
"""


@pytest.fixture
def start(tmp_path):
    """A function that creates a single-server cluster, at the same addresses each time.

    With ``is_hidden``, the server uses a client port that existing clients do not know.
    """
    port, public, hidden = (f"127.0.0.1:{port}" for port in free_ports(3))

    def start(is_hidden=False):
        return Server(
            tmp_path / "n1",
            id="n1",
            address=port,
            clients=hidden if is_hidden else public,
            bootstrap={"n1": port},
            config=config(SINGLE_SERVER_TIMEOUT),
        )

    return start


def test_old_client_does_not_use_a_new_session_with_the_same_id(start, tmp_path):
    with start() as server:
        for number in range(10):
            send_http(server, "PUT", f"/v1/keys/old/{number}", b"")
        old = Client(server.clients, ttl=QUIET_TTL, timeout=WAIT_TIMEOUT)
        old.put("old", b"").result()
        session = old._context.session.id
    shutil.rmtree(tmp_path / "n1")
    with start() as server, old, Client(server.clients, ttl=QUIET_TTL, timeout=WAIT_TIMEOUT) as new:
        while send_http(server, "GET", "/v1/keys").json["index"] < session - 1:
            send_http(server, "POST", "/v1/keys/count")
        new.put("first", b"new").result()
        assert new._context.session.id == session, "both sessions must have the same id"

        with pytest.raises(SessionEndedError):
            old.put("second", b"old").result()
        for number in range(3):
            old.put(f"old/{number}", b"").result()
            new.put(f"new/{number}", b"").result()

        keys = [entry.key for entry in new.list().result()]
        assert keys == ["count", "first", "new/0", "new/1", "new/2", "old/0", "old/1", "old/2"]


def test_closing_an_old_client_does_not_release_a_new_clients_lock(start, tmp_path):
    with start() as server:
        for number in range(10):
            send_http(server, "PUT", f"/v1/keys/old/{number}", b"")
        old = Client(server.clients, ttl=QUIET_TTL, timeout=WAIT_TIMEOUT)
        old.put("old", b"").result()
        session = old._context.session.id
    shutil.rmtree(tmp_path / "n1")
    with start() as server, Client(server.clients, ttl=QUIET_TTL, timeout=WAIT_TIMEOUT) as new:
        while send_http(server, "GET", "/v1/keys").json["index"] < session - 1:
            send_http(server, "POST", "/v1/keys/count")
        with new.lock("report") as hold:
            assert new._context.session.id == session, "both sessions must have the same id"
            old.close()
            assert [holder.token for holder in new.lock("report").holders().result()] == [hold.token]


def test_releasing_an_old_hold_does_not_release_a_new_one(start, tmp_path):
    """Tickets are log indexes too, so both holds have the same ticket, client and lock name."""
    with start() as server:
        client = Client(server.clients, ttl=QUIET_TTL, timeout=WAIT_TIMEOUT)
        for number in range(10):
            send_http(server, "PUT", f"/v1/keys/old/{number}", b"")
        first = client.lock("report").acquire().result()
    shutil.rmtree(tmp_path / "n1")
    with start() as server, client:
        client._context.session.request_keepalive()
        first.lost.result(WAIT_TIMEOUT)
        while send_http(server, "GET", "/v1/keys").json["index"] < first._ticket - 2:
            send_http(server, "POST", "/v1/keys/count")
        second = client.lock("report").acquire().result()
        assert second._ticket == first._ticket
        first.release().result()
        assert [holder.token for holder in client.lock("report").holders().result()] == [second.token]


def fill(server, name, count):
    for number in range(count):
        send_http(server, "PUT", f"/v1/keys/k/{name}/{number}", b"1")


def recreate_cluster(start, tmp_path):
    """Recreate the cluster and advance it past the old log indexes before any old client can reach it."""
    shutil.rmtree(tmp_path / "n1")
    with start(is_hidden=True) as server:
        fill(server, "new", 30)


def follow_old_keys(start):
    """Return a client and its mapping of ten keys in the cluster that is about to be recreated."""
    with start() as server:
        client = Client(server.clients, timeout=WAIT_TIMEOUT)
        fill(server, "old", 10)
        table = client.mapping("k/")
        assert len(table) == 10
    return client, table


def assert_follows_new_cluster(start, client, table):
    with start() as server, client:
        send_http(server, "PUT", "/v1/keys/k/last", b"1")
        eventually(lambda: "last" in table, "the mapping is up to date")
        assert set(table) == {"last", *(f"new/{number}" for number in range(30))}


def test_mapping_drops_the_keys_of_the_old_cluster(start, tmp_path):
    client, table = follow_old_keys(start)
    recreate_cluster(start, tmp_path)
    assert_follows_new_cluster(start, client, table)


def test_mapping_drops_its_local_writes_and_deletes_from_the_old_cluster(start, tmp_path):
    """This includes changes that the watch has not confirmed and that have a higher index than the new
    cluster.
    """
    client, table = follow_old_keys(start)
    table._cache.record_write({"k/lost": b"1"}, [], 1000)
    table._cache.record_write({}, ["k/new/0"], 1000)
    recreate_cluster(start, tmp_path)
    assert_follows_new_cluster(start, client, table)


def test_watch_receives_a_full_snapshot_of_the_new_cluster(start, tmp_path):
    with start() as server:
        client = Client(server.clients, timeout=WAIT_TIMEOUT)
        fill(server, "old", 10)
        watch = client.watch()
        assert len(next(watch).puts) == 10
        cursor = watch.cursor
    recreate_cluster(start, tmp_path)
    with start(), client:
        for changes in (next(watch), next(client.watch(after=cursor))):
            assert changes.is_full
            assert set(changes.puts) == {f"k/new/{number}" for number in range(30)}


def test_watch_resumes_after_a_server_restart(start):
    with start() as server:
        client = Client(server.clients, timeout=WAIT_TIMEOUT)
        fill(server, "old", 10)
        watch = client.watch()
        assert len(next(watch).puts) == 10
    with start(is_hidden=True) as server:
        fill(server, "new", 3)
    with start(), client:
        keys = set()
        while len(keys) < 3:
            changes = next(watch)
            assert not changes.is_full
            keys.update(changes.puts)
        assert keys == {"k/new/0", "k/new/1", "k/new/2"}


def test_watch_resets_after_restoring_a_foreign_backup_at_the_same_index(tmp_path):
    """The two clusters have the same indexes, but different commands at those indexes."""
    with running(tmp_path / "ours", 1) as (ours,), running(tmp_path / "theirs", 1) as (theirs,):
        for server in (ours, theirs):
            send_http(server, "PUT", "/v1/keys/x", server.clients.encode())
        assert ours.fsm.fsm.index == theirs.fsm.fsm.index
        backup = io.BytesIO()
        theirs.raft.backup(backup).result(WAIT_TIMEOUT)
        with Client(ours.clients, timeout=WAIT_TIMEOUT) as client, client.watch() as watch:
            assert next(watch).puts["x"].value == ours.clients.encode()
            backup.seek(0)
            ours.raft.restore(backup).result(WAIT_TIMEOUT)
            changes = watch._stream.next().result(WAIT_TIMEOUT)
            assert changes.is_full
            assert watch._stream.mark_delivered(changes).puts["x"].value == theirs.clients.encode()
            send_http(ours, "PUT", "/v1/keys/y", b"")
            assert [*watch._stream.next().result(WAIT_TIMEOUT).puts] == ["y"]
