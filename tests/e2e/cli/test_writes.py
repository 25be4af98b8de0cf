"""Tests that each write of the CLI has the same outcome with a session and at the session limit."""

import json

import pytest

from pyraft import Client, Log
from pyraft.cli.main import main
from pyraft.store import extensions
from tests.support.clusters import WAIT_TIMEOUT
from tests.support.http_clusters import running

pytestmark = pytest.mark.quick


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with running(tmp_path_factory.mktemp("servers"), size=1) as (server,):
        yield server


@pytest.fixture(scope="module")
def client(server):
    with Client(server.clients, ttl=600, timeout=WAIT_TIMEOUT) as client:
        yield client


@pytest.fixture(params=[100, 1], ids=["session", "no session"])
def session_limit(request, server, client):
    client.delete_prefix("", confirm=True).result()  # This also occupies one session.
    server.raft.apply_log(Log(extensions=extensions.set_limit("sessions", request.param))).result(
        WAIT_TIMEOUT
    )
    return request.param


@pytest.fixture
def run(server, session_limit, capsys):
    def run(line, code=0):
        assert main([*line.split(), "--json", "--servers", server.clients, "--timeout", "30"]) == code
        return json.loads(capsys.readouterr().out or "null")

    return run


@pytest.mark.parametrize("key", ["key", "a//b?add=1"])
def test_put_and_delete(run, client, key):
    revision = run(f"put {key} one --expect 0")["revision"]
    assert client.get(key).result().revision == revision
    run(f"put {key} two --expect 0", code=1)
    run(f"put {key} two --ttl 0.01", code=2)
    run(f"put {key} two --expect {revision} --ttl 600")
    run(f"delete {key} --expect {revision}", code=1)
    entry = client.get(key).result()
    assert entry.value == b"two" and 0 < entry.ttl <= 600
    assert run(f"delete {key}") == {"key": key, "deleted": True}
    run(f"delete {key}", code=1)


def test_delete_prefix(run, client):
    client.write({"old/a": b"", "old/b": b"", "new": b""}).result()
    assert [run("delete --prefix old/")["deleted"] for _ in range(2)] == [2, 0]
    assert [entry.key for entry in client.list().result()] == ["new"]


def test_add(run, client):
    assert [run(f"add hits {rest}")["value"] for rest in ("--ttl 600", "-1", "-2")] == [1, 0, -2]
    assert 0 < client.get("hits").result().ttl <= 600
    client.put("text", b"text").result()
    run("add text", code=1)


def test_queue_put_and_purge(run):
    assert run("queue put jobs a")["index"] < run("queue put jobs b --delay 600")["index"]
    run("queue put jobs c --max-size 2", code=3)
    assert [run("queue purge jobs --yes")["purged"] for _ in range(2)] == [2, 0]


def test_dead_letters(run, client):
    def fail_job():
        with pytest.raises(ValueError), client.queue("failing").take().result():
            raise ValueError

    run("queue put failing a --max-attempts 1")
    fail_job()
    run("queue requeue failing --id 1", code=1)
    run("queue purge failing --dead --id 1", code=1)
    assert run("queue requeue failing")["requeued"] == 1
    fail_job()
    assert run("queue purge failing --dead --yes")["purged"] == 1


def test_import_needs_a_session_and_writes_nothing_without_one(run, client, session_limit, tmp_path):
    (tmp_path / "keys").write_text('{"key": "a", "value": "1"}\n')
    has_session = session_limit > 1
    run(f"import {tmp_path / 'keys'}", code=0 if has_session else 3)
    assert (client.get("a").result() is not None) == has_session
