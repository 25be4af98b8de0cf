"""Lists of keys, dead letters, locks and queues that exceed a page, through ``Client``, HTTP and the CLI."""

import asyncio
import json
import re
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from itertools import pairwise
from types import SimpleNamespace

import msgpack
import pytest

from pyraft import Client, CommandFailedError, TransportError
from pyraft.cli.main import main
from pyraft.client.http import transport
from pyraft.client.http.codec import decode_listing
from pyraft.server.http import listings, protocol
from pyraft.store._encoding.codec import pack, unpack
from tests.support.clusters import WAIT_TIMEOUT
from tests.support.http_clusters import running, send_http
from tests.support.http_proxies import Proxy

pytestmark = pytest.mark.quick

COUNT = 1100
NAMES = [f"{number:04}" for number in range(COUNT)]
KEYS = [f"key/{name}" for name in NAMES]
WHOLE = pack([1, 0.0, 0, [["list", "key/", "", 1000, "ttl", "all", COUNT]]])


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with running(tmp_path_factory.mktemp("server"), 1) as (server,):
        yield server


@pytest.fixture(scope="module")
def client(server):
    with Client(server.clients, ttl=600, timeout=WAIT_TIMEOUT) as client:
        client.write(dict.fromkeys(KEYS, b"0" * 100)).result()
        client.put(KEYS[1050], b"expiring", ttl=600).result()
        client.put(KEYS[1051], b"ephemeral", bound=True).result()
        holds = [client.lock(f"lock/{name}").acquire() for name in NAMES]
        puts = [client.queue(f"queue/{name}").put(b"") for name in NAMES]
        for future in *holds, *puts:
            future.result()
        yield client


@contextmanager
def relay(server, before=lambda path, body: (path, body), after=lambda path, body: body):
    """Run a proxy that edits each request and the body of each response."""

    class Editing(Proxy):
        def respond(self, method, path, body, headers):
            status, content, kept = super().respond(method, *before(path, body), headers)
            if path.startswith("/v1/export"):
                kept |= {"pyraft-keys": str(content.count(b"\n")), "pyraft-index": "1"}
            return status, after(path, content), kept

    with Editing(server).running() as proxy:
        yield proxy.address


def listed(capsys, address, *arguments, code=0):
    assert main([*arguments, "--json", "--servers", address]) == code
    return [json.loads(line) for line in capsys.readouterr().out.splitlines()]


def as_previous_release(path, body):
    if path.startswith("/v1/read"):
        fields = unpack(body)
        body = pack([*fields[:3], [read[:5] for read in fields[3]]])
    return path.replace("limit=all", "limit=invalid"), body


def test_keys_that_change_between_two_responses_are_listed_as_of_one_index(server, client, capsys):
    def write(path, body):
        client.write({KEYS[0]: b"", KEYS[-1]: b""}).result()
        return body

    with relay(server, after=write) as address, Client(address, follow=False) as reader:
        entries, rows = reader.list("key/").result(), listed(capsys, address, "list", "key/")
    assert [entry.key for entry in entries] == [row["key"] for row in rows] == KEYS
    assert entries[0].revision == entries[-1].revision and rows[0]["revision"] == rows[-1]["revision"]
    assert [entry.key for entry in entries if entry.ttl] == [row["key"] for row in rows if "ttl" in row]
    assert 0 < entries[1050].ttl <= 600
    assert set(rows[1051]) == {"key", "revision", "value"}


@pytest.mark.parametrize("path", ["direct", "task"])
def test_a_long_list_honors_its_options_and_exceeds_the_limit_on_responses(client, monkeypatch, path):
    if path == "task":
        monkeypatch.setattr(protocol, "DIRECT_TARGET", re.compile(rb"(?!)"))
    limits, read_body = [], transport.Connection.read_body
    monkeypatch.setattr(
        transport.Connection, "read_body", lambda self, limit: limits.append(limit) or read_body(self, limit)
    )
    for limit in 1000, 1001, 1089, 1 << 70:
        entries = client.list("key/", after=KEYS[9], limit=limit, max_age=60).result()
        assert [entry.key for entry in entries] == KEYS[10:][:limit]
    assert max(limits) > 1 << 40


def test_a_list_that_is_cut_anywhere_is_an_error(server, client):
    body = send_http(server, "POST", "/v1/read", WHOLE).body
    unpacker = msgpack.Unpacker()
    unpacker.feed(body)
    *boundaries, end = [unpacker.tell() for _ in unpacker]
    assert boundaries and end == len(body)
    for size in 0, 1, *boundaries, boundaries[0] + 1, end - 1:
        with pytest.raises(TransportError, match="cut off"):
            decode_listing("n1", SimpleNamespace(body=body[:size]))
    _, ((rows, has_more), _) = decode_listing("n1", SimpleNamespace(body=body))
    assert ([row[0] for row in rows], has_more) == (KEYS, False)


@pytest.mark.parametrize("part", ["limit=all", "/v1/locks"], ids=["whole list", "first page"])
def test_the_cli_prints_nothing_of_a_list_that_is_cut_off(server, client, capsys, part):
    with relay(server, after=lambda path, body: body[:-3] if part in path else body) as address:
        assert listed(capsys, address, "locks", code=3) == []


def test_queues_and_locks_that_change_between_two_responses_are_listed_as_of_one_index(
    server, client, capsys
):
    held = []

    def change(path, body):
        for name in NAMES[0], NAMES[-1]:
            client.queue(f"queue/{name}").put(b"").result()
            held.append(client.lock(f"lock/{name}/{len(held)}").acquire().result())
        return body

    with relay(server, after=change) as address:
        queues, locks = listed(capsys, address, "queue", "list"), listed(capsys, address, "locks")
    for hold in held:
        hold.release().result()
    assert [queue["name"] for queue in queues] == [f"queue/{name}" for name in NAMES]
    assert queues[0]["ready"] == queues[-1]["ready"] > 1
    first, last = ([lock for lock in locks if name in lock["name"]] for name in ("/0000", f"/{NAMES[-1]}"))
    assert len(first) == len(last) > 1


def test_dead_letters_beyond_a_page_are_listed_as_of_one_index(server, client, capsys):
    queue = client.queue("failing", max_attempts=1)

    def fill():
        for _ in range(5):
            queue.put(b"x" * 300_000).result()
            queue.take().result().requeue("failed").result()

    def purge(path, body):
        if len(body) > 300_000:
            queue.purge_dead().result()
        return body

    fill()
    ids = [letter.id for letter in queue.dead_letters().result()]
    assert len(ids) == 5 and ids == [
        row["id"] for row in listed(capsys, server.clients, "queue", "dead", "failing")
    ]
    assert [letter.id for letter in queue.dead_letters(limit=4).result()] == ids[:4]
    assert [letter.id for letter in queue.dead_letters(after=ids[0]).result()] == ids[1:]
    with relay(server, after=purge) as address, Client(address, follow=False) as reader:
        assert reader.queue("failing").dead_letters().result() == []
        fill()
        assert listed(capsys, address, "queue", "dead", "failing") == []
    with pytest.raises(CommandFailedError):
        client.queue("lock/0000").dead_letters().result()


def test_concurrent_listings_build_one_chunk_per_iteration_of_the_event_loop():
    events = []

    async def drain():
        return [chunk async for chunk in listings.paced(events.append(n) or b"x" for n in range(5))]

    async def serve():
        streams = asyncio.gather(*(drain() for _ in range(5)))
        while not streams.done():
            events.append("other")
            await asyncio.sleep(0)
        return streams.result()

    assert asyncio.run(serve()) == [[b"x"] * 5] * 5
    later = [event == "other" for event in events if event not in (0, 1)]
    assert all(map(any, pairwise(later)))


def test_short_exports_do_not_use_up_the_limit_on_running_ones(server, client):
    host, port = server.clients.split(":")
    connections = [HTTPConnection(host, int(port), timeout=WAIT_TIMEOUT) for _ in range(30)]
    with ExitStack() as stack:
        for connection in connections:
            stack.enter_context(closing(connection)).connect()
        for connection in connections:
            connection.request("GET", "/v1/export?prefix=key/000")
        assert {connection.getresponse().status for connection in connections} == {200}
