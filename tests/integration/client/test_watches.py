"""Tests for watches that are not read, or that no server serves."""

import logging
import random
import socket

import pytest

from pyraft import Client, ReadTimeoutError
from pyraft.client.recipes.watch import PendingChanges
from pyraft.server import Server
from pyraft.server.http import watch as server_watch
from pyraft.store import Changes, Entry
from tests.support.certificates import make_tls
from tests.support.clusters import EXPIRING_TIMEOUT, eventually
from tests.support.http_clusters import running


def batch(index, puts=(), deletes=(), is_full=False):
    return Changes(index, {key: Entry(key, b"", index) for key in puts}, [*deletes], is_full)


def applied(state, changes):
    kept = {} if changes.is_full else {key: state[key] for key in state.keys() - changes.deletes}
    return kept | changes.puts


def test_coalesced_batches_have_the_same_effect_as_the_separate_ones():
    rng, pending, expected, state = random.Random(1), PendingChanges(), {}, {}
    for index in range(1, 2000):
        keys, is_full = rng.sample("abcdef", 3), rng.random() < 0.05
        changes = batch(index, keys[:2], [] if is_full else keys[2:], is_full)
        expected = applied(expected, changes)
        pending.add(changes)
        if rng.random() < 0.2:
            taken = pending.take()
            state = applied(state, taken)
            assert (state, taken.index) == (expected, index)
            assert taken.puts.keys().isdisjoint(taken.deletes)
            assert not (taken.is_full and taken.deletes)
            assert pending.take() is None


@pytest.mark.parametrize("backlog", ["snapshot", "puts", "deletes"])
def test_change_does_not_touch_the_unread_backlog(backlog):
    hashes = []

    class Key(str):
        def __hash__(self):
            hashes.append(self)
            return super().__hash__()

    keys, pending = [Key(number) for number in range(1000)], PendingChanges()
    pending.add(batch(1, deletes=keys) if backlog == "deletes" else batch(1, keys, (), backlog == "snapshot"))
    hashes.clear()
    for index in range(2, 12):
        pending.add(batch(index, ["new"], ["old"]))

    assert len(hashes) == 0
    changes = pending.take()
    assert {*keys} < {*changes.puts, *changes.deletes}


def logged(caplog, level=logging.WARNING):
    return [
        record.getMessage()
        for record in caplog.records
        if record.name == "pyraft.client.http.events" and record.levelno == level
    ]


def first_warning(caplog):
    eventually(lambda: logged(caplog), "the watch logs a warning")
    return logged(caplog)[0]


@pytest.fixture
def closed_port():
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{reserved.getsockname()[1]}"


def test_watch_with_a_wrong_port_warns_and_names_the_address(closed_port, caplog):
    with Client(closed_port, timeout=EXPIRING_TIMEOUT) as client, client.watch("config/"):
        warning = first_warning(caplog)
    assert "'config/'" in warning and closed_port in warning


def test_mapping_that_cannot_load_names_the_address(closed_port):
    with (
        Client(closed_port, timeout=EXPIRING_TIMEOUT) as client,
        pytest.raises(ReadTimeoutError, match=closed_port),
    ):
        len(client.mapping("config/"))


def test_watch_with_tls_on_one_side_warns(tmp_path, caplog):
    with (
        running(tmp_path, size=1) as (server,),
        Client(server.clients, timeout=EXPIRING_TIMEOUT, tls=make_tls(tmp_path, "ca")) as client,
        client.watch(),
    ):
        assert "TLS" in first_warning(caplog).partition("Last error")[2]


def test_watch_rejected_by_a_full_member_warns_once_and_recovers(tmp_path, caplog, monkeypatch):
    caplog.set_level(logging.INFO, "pyraft.client")
    with running(tmp_path, size=1) as (server,), Client(server.clients, timeout=EXPIRING_TIMEOUT) as client:
        monkeypatch.setattr(server_watch, "MAX_WATCHES", 0)
        watch = client.watch()
        assert "open watches" in first_warning(caplog)
        monkeypatch.undo()
        assert next(watch).is_full
        assert len(logged(caplog)) == len(logged(caplog, logging.INFO)) == 1


def test_watch_on_a_member_without_a_leader_warns(tmp_path, caplog, monkeypatch):
    monkeypatch.setattr(server_watch, "_CONTACT_TIMEOUT", 0.05)
    with (
        Server(tmp_path, id="n1", address="127.0.0.1:0", clients="127.0.0.1:0") as server,
        Client(server.clients, timeout=EXPIRING_TIMEOUT) as client,
        client.watch(),
    ):
        assert "no leader" in first_warning(caplog)


def test_loaded_mapping_warns_once_all_servers_are_gone(tmp_path, caplog):
    with running(tmp_path, size=1) as (server,), Client(server.clients, timeout=EXPIRING_TIMEOUT) as client:
        server.client().put("config/size", b"7").result()
        config = client.mapping("config/")
        eventually(lambda: config._cache.is_ready, "the mapping is loaded")
        caplog.clear()
        server.stop()
        assert "'config/'" in first_warning(caplog)
        assert config["size"] == 7
