"""Tests for the queue options in the client, the HTTP API, the CLI and the metrics."""

import asyncio
import copy
import json
from datetime import timedelta

import pytest
from prometheus_client.parser import text_string_to_metric_families

from pyraft import Client, ConfigError, QueueFullError, SessionEndedError
from pyraft.client import QueueSize
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.http_clusters import send_http


def kill_items(client, name, *items):
    queue = client.queue(name, max_attempts=1)
    for item in items:
        queue.put(item).result()
        queue.take().result().requeue("it\nbroke").result()
    return queue


def test_grant_that_the_application_never_saw_uses_up_no_attempt(client):
    queue = client.queue("unseen", max_attempts=1)
    queue.put(b"job").result()
    taken = queue.take()
    eventually(taken.done, "the item is granted")
    del taken
    job = queue.take(WAIT_TIMEOUT).result()
    assert job.attempt == 1
    job.done().result()


@pytest.mark.parametrize("is_canceled", [False, True], ids=["waiting", "just canceled"])
def test_closing_a_client_uses_up_no_attempt_of_an_item_that_it_never_saw(server, client, is_canceled):
    queue = client.queue("closing", max_attempts=1)
    with Client(server.clients, timeout=WAIT_TIMEOUT) as worker:
        worker._first_tracker.on_grant = lambda grant: (
            None
        )  # The notification is still on its way at the close.
        waiting = worker.queue("closing").take()
        worker.put("closing/after-the-take", b"").result()
        queue.put(b"item").result()
        assert queue.size().result() == QueueSize(in_progress=1)
        if is_canceled:
            waiting.abandon()

    assert is_canceled or isinstance(waiting.exception(WAIT_TIMEOUT), SessionEndedError)
    assert queue.size().result() == QueueSize(ready=1)
    queue.purge().result()


def test_take_in_flight_at_the_close_uses_up_no_attempt(server, client):
    queue = client.queue("in flight", max_attempts=1)
    queue.put(b"item").result()
    with Client(server.clients, timeout=WAIT_TIMEOUT) as worker:
        tracker = worker._first_tracker
        on_result = tracker._on_acquire_result

        def after_the_close(*arguments):
            eventually(lambda: tracker._session._is_closing, "the client is closing")
            on_result(*arguments)

        tracker._on_acquire_result = after_the_close
        taking = worker.queue("in flight").take()

    assert isinstance(taking.exception(WAIT_TIMEOUT), SessionEndedError)
    assert queue.size().result() == QueueSize(ready=1)
    queue.purge().result()


def test_coroutine_uses_delays_limits_and_purge(client):
    async def use():
        queue = client.queue("async", max_size=1)
        await queue.put(b"later", delay=timedelta(hours=1))
        with pytest.raises(QueueFullError) as raised:
            await queue.put(b"more")
        assert copy.copy(raised.value).max_size == 1
        return await queue.take(timedelta(0)), await queue.size(), await queue.purge()

    assert asyncio.run(use()) == (None, QueueSize(delayed=1), 1)


def test_dead_letters_are_read_in_pages(client):
    queue = kill_items(client, "large", *(bytes([n]) * 400_000 for n in range(4)))
    letters = queue.dead_letters().result()
    assert [letter.item[0] for letter in letters] == [0, 1, 2, 3]
    assert queue.dead_letters(after=letters[0].id, limit=2).result() == letters[1:3]
    assert queue.purge_dead().result() == 4


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda client: client.queue("q", max_attempts=0), "max_attempts must be an integer between 1"),
        (lambda client: client.queue("q", max_size="9"), "max_size must be an integer between 1"),
        (lambda client: client.queue("q").put(b"", delay=timedelta(400)), "delay must be between 0 and"),
        (lambda client: client.queue("q", backoff=-1), "backoff must be between 0 and"),
        (lambda client: client.queue("q", backoff="5"), "backoff must be .* Text needs a unit"),
        (lambda client: client.queue("q").put(b"", delay=None), "delay must be between 0 and"),
        (lambda client: client.queue("q").requeue_dead(0), "id must be an integer between 1"),
        (lambda client: client.queue("q").dead_letters(limit=0), "limit must be an integer of at least 1"),
    ],
)
def test_invalid_argument_is_rejected_at_once(client, call, message):
    with pytest.raises(ConfigError, match=message):
        call(client)


def test_http_routes(server, client):
    def send(method, path, body=None, status=200):
        response = send_http(server, method, f"/v1/{path}", body)
        assert response.status == status, response.body
        return response.json

    kill_items(client, "http/a", b"text", b"\xff")
    assert send("POST", "queues/http/a?delay=3600&max_attempts=2", b"later") > 0
    assert "max_size=1" in send("POST", "queues?name=http/a&max_size=1", b"more", 507)["error"]
    assert "max_attempts" in send("POST", "queues/http/a?max_attempts=0", b"", 400)["error"]
    send("POST", "queues/http/b", b"now")
    size = {"name": "http/a", "ready": 0, "delayed": 1, "in_progress": 0, "dead": 2}
    assert send("GET", "queues/http/a") == size
    assert send("GET", "queues?prefix=http/&limit=1") == {"queues": [size], "after": "http/a"}
    id = send("GET", "dead-letters/http/a?limit=1")["after"]
    (letter,) = send("GET", f"dead-letters/http/a?after={id}")["dead_letters"]
    assert letter == {"id": letter["id"], "attempts": 1, "error": "it\nbroke", "item_base64": "/w=="}
    assert send("POST", f"dead-letters/http/a?id={id}") == 1
    assert [send("DELETE", "dead-letters/http/a"), send("DELETE", "queues/http/a")] == [1, 2]
    with client.lock("http/lock", note=b"me"):
        (lock,) = send("GET", "locks?prefix=http/")["locks"]
        assert (lock["name"], lock["held"], lock["holders"][0]["note"]) == ("http/lock", 1, "me")
        assert "in use by a lock" in send("GET", "queues/http/lock", status=409)["error"]


def test_cli_commands(cli, client):
    name = "cli//../q"
    queue = kill_items(client, name, b"one", b"two")
    assert cli("queue", "put", name, "later", "--delay", "3600") == ""
    assert "is full" in cli("queue", "put", name, "more", "--max-size", "1", code=3)
    assert cli("queue", "size", name).splitlines()[1].split() == [name, "0", "1", "0", "2"]
    assert cli("queue", "list", "cli/") == cli("queue", "size", name)
    assert name in cli("queue")
    id, *cells = cli("queue", "dead", name).splitlines()[1].split()
    assert cells == ["1", "one", "it\\nbroke"]
    assert cli("queue", "requeue", name, "--id", id) == "requeued 1 item\n"
    assert "no dead letter" in cli("queue", "requeue", name, "--id", id, code=1)
    assert "requires --dead" in cli("queue", "purge", name, "--id", id, code=2)
    assert json.loads(cli("queue", "purge", name, "--dead", "--yes", "--json")) == {"name": name, "purged": 1}
    assert cli("queue", "purge", name, "--yes") == "purged 2 items\n"
    assert queue.size().result() == QueueSize()
    with client.lock("cli/lock", slots=2, note=b"cron"):
        assert cli("locks", "cli/").splitlines()[1].split() == ["cli/lock", "2", "1", "0", "cron"]


def test_metrics_name_only_the_largest_queues_and_escape_their_names(server, client):
    odd = 'a "b"\\\n'
    puts = [client.queue(name).put(b"") for name in [odd] * 9 + [f"many/{n}" for n in range(120)]]
    assert all(put.result() for put in puts)
    families = text_string_to_metric_families(send_http(server, "GET", "/metrics").body.decode())
    (family,) = [family for family in families if family.name == "pyraft_queue_items"]
    ready = {one.labels["queue"]: one.value for one in family.samples if one.labels["state"] == "ready"}
    total = sum(queue["ready"] for queue in send_http(server, "GET", "/v1/queues").json["queues"])
    assert (len(ready), ready[odd], sum(ready.values())) == (101, 9, total)
