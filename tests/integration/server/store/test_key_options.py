"""Tests for ``delete_prefix``, counters with a TTL and the remaining TTL in the client, HTTP and the CLI."""

import asyncio
import copy
import io
import json
from datetime import timedelta
from hashlib import sha256

import pytest

from pyraft import Client, ConfigError
from pyraft.cli.entries import _describe_data
from pyraft.server import AccessList
from pyraft.store import Entry, commands
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.http_clusters import running, send_http


@pytest.fixture
def client(server):
    with Client(server.clients, timeout=WAIT_TIMEOUT) as client:
        client.delete_prefix("", confirm=True).result()
        yield client


def keys(client):
    return [entry.key for entry in client.list().result()]


def test_watch_receives_a_deleted_prefix_in_one_batch(client):
    doomed = [f"a/{number:04}" for number in range(3000)]
    client.write(dict.fromkeys([*doomed, "a", "a0"], b"")).result()
    client.put("a/ttl", b"", ttl=600).result()
    client.put("a/ephemeral", b"", bound=True).result()
    with client.watch("a") as watch:
        batches = iter(watch)
        next(batches)

        assert client.delete_prefix("a/").result() == 3002

        assert sorted(next(batches).deletes) == [*doomed, "a/ephemeral", "a/ttl"]
    assert (keys(client), client.delete_prefix("a/").result()) == (["a", "a0"], 0)


def test_empty_prefix_needs_confirmation(server, client, cli, monkeypatch):
    client.put("k", b"").result()
    for confirm in (False, "no", 1):
        with pytest.raises(ConfigError, match="confirm=True"):
            client.delete_prefix("", confirm=confirm)
    for query in (
        "",
        "/",
        "?prefix=",
        "?prefix",
        "?confirm=true",
        "?prefix=&confirm=false",
        "?prefix=&confirm",
    ):
        assert send_http(server, "DELETE", f"/v1/keys{query}").status == 400
    for answer, code in ("", 2), ("no\n", 1):
        monkeypatch.setattr("sys.stdin", io.StringIO(answer))
        assert "nothing was changed" in cli("delete", "--prefix", "", code=code)
    assert keys(client) == ["k"]

    assert send_http(server, "DELETE", "/v1/keys?prefix=&confirm=true").json == {"deleted": 1}
    client.put("k", b"").result()
    assert cli("delete", "--prefix", "", "--yes") == "1\n"


@pytest.mark.parametrize("prefix", [None, b"", b"a", "x" * 1025])
def test_invalid_prefix_is_rejected(client, prefix):
    with pytest.raises(ConfigError, match="prefix must be"):
        client.delete_prefix(prefix, confirm=True)


def test_prefix_is_deleted_over_http_and_from_the_cli(server, client, cli):
    client.write(dict.fromkeys(["é &/1", "é &/2", "b/1", "c"], b"")).result()

    assert send_http(server, "DELETE", "/v1/keys?prefix=%C3%A9%20%26").json == {"deleted": 2}
    assert json.loads(cli("delete", "b/", "--prefix", "--json")) == {"prefix": "b/", "deleted": 1}
    assert "--expect" in cli("delete", "--prefix", "c", "--expect", "1", code=2)
    assert send_http(server, "DELETE", "/v1/keys?prefix=c", **{"If-Match": '"1"'}).status == 400
    assert keys(client) == ["c"]


def test_read_token_cannot_delete_a_prefix(tmp_path):
    tokens = tmp_path / "tokens"
    tokens.write_text(
        "".join(f"{name} {name} {sha256(name.encode()).hexdigest()}\n" for name in ("read", "write"))
    )
    with (
        running(tmp_path, size=1, rights=AccessList.load(tokens)) as (server,),
        Client(server.clients, token="write", timeout=WAIT_TIMEOUT) as writer,
        Client(server.clients, token="read", timeout=WAIT_TIMEOUT) as reader,
    ):
        writer.put("a", b"").result()
        with pytest.raises(ConfigError, match="write right"):
            reader.delete_prefix("a").result()
        assert send_http(server, "DELETE", "/v1/keys?prefix=a", Authorization="Bearer read").status == 403
        assert writer.delete_prefix("a").result() == 1


def test_later_adds_keep_the_window(server, client, cli):
    assert client.add("n", ttl=timedelta(minutes=10)).result() == 1
    assert send_http(server, "POST", "/v1/keys/n?add=2&ttl=9000").body == b"3\n"
    assert (cli("add", "n", "--ttl", "9000"), client.add("n").result()) == ("4\n", 5)

    assert 300 < client.get("n").result().ttl <= 600
    assert list(server.fsm.open.values()).count(9000) == 0


def test_counter_starts_over_after_its_window(server, client, cli):
    async def count():
        return await client.add("client", ttl=0.1)

    for add in (
        lambda: asyncio.run(count()),
        lambda: int(send_http(server, "POST", "/v1/keys/http?ttl=0.1").body),
        lambda: int(cli("add", "cli", "--ttl", "0.1")),
    ):
        assert add() == 1
        eventually(lambda add=add: add() == 1, "the window ends although adds continue")


def test_permanent_counter_stays_permanent(client):
    client.add("n").result()

    assert (client.add("n", ttl=60).result(), client.get("n").result().ttl) == (2, None)


@pytest.mark.parametrize("ttl", ["0", "0.01", "1e9"])
def test_invalid_ttl_of_a_counter_is_rejected(server, client, cli, ttl):
    with pytest.raises(ConfigError, match="ttl must be"):
        client.add("n", ttl=float(ttl))
    assert send_http(server, "POST", f"/v1/keys/n?ttl={ttl}").status == 400
    assert "ttl must be" in cli("add", "n", "--ttl", ttl, code=2)
    assert keys(client) == []


def test_reads_report_a_ttl_only_for_keys_that_have_one(server, client, cli):
    client.put("ephemeral", b"", bound=True).result()
    client.put("plain", b"").result()
    client.put("/odd", b"", ttl=600).result()
    revision = client.put("ttl", b"v", ttl=600).result()
    eventually(lambda: client.get("ttl").result().ttl < 600, "the remaining TTL falls")
    names = keys(client)

    for ttls in (
        [client.get(key).result().ttl for key in names],
        [entry.ttl for entry in client.list().result()],
        [send_http(server, "GET", f"/v1/keys?key={key}").headers.get("pyraft-ttl") for key in names],
        [row.get("ttl") for row in send_http(server, "GET", "/v1/keys").json["keys"]],
        [json.loads(cli("get", key, "--json")).get("ttl") for key in names],
        [json.loads(line).get("ttl") for line in cli("list", "--json").splitlines()],
        [json.loads(line).get("ttl") for line in send_http(server, "GET", "/v1/export").body.splitlines()],
    ):
        assert [ttl and 300 < float(ttl) < 600 for ttl in ttls] == [True, None, None, True]
    entry = client.get("ttl").result()
    assert (entry, isinstance(entry, Entry)) == (("ttl", b"v", revision), True)
    assert copy.deepcopy(entry).ttl == entry.ttl


def test_log_describes_the_commands():
    assert _describe_data(commands.add("n", 2, bound=True)) == "add 2 to 'n', bound if new"
    assert _describe_data(commands.delete_prefix("a/")) == "delete all keys that start with 'a/'"
    assert _describe_data(commands._report_ttl_time(7, 1200)).endswith("TTL: 1.2 s since entry 7")
