"""When a failed queue item is retried, and which deliveries count as attempts."""

import asyncio
from datetime import timedelta

import pytest

from pyraft import Client, ConfigError, Log
from pyraft.client import QueueSize
from pyraft.store import extensions
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.http_clusters import running
from tests.support.shop import Shop


@pytest.fixture(scope="module", params=["store", "side store"])
def server(request, tmp_path_factory):
    options = {} if request.param == "store" else {"fsm": Shop(), "store": True}
    with running(tmp_path_factory.mktemp("server"), size=1, **options) as (server,):
        with Client(server.clients, timeout=WAIT_TIMEOUT) as client:
            assert client.queue("raises the version", backoff=1).take(0.01).result() is None
        yield server


def test_delay_replaces_the_backoff_and_one_in_the_past_means_now(client):
    async def use():
        queue = client.queue("retried", backoff="1h")
        await queue.put(b"job", delay=-0.001)
        for delay in timedelta(seconds=-1), "10ms", 0:
            async with await queue.take(WAIT_TIMEOUT) as job:
                with pytest.raises(ConfigError, match="delay must be"):
                    job.requeue(delay="soon")
                await job.requeue(delay=delay)
        assert (job.attempt, await queue.size()) == (3, QueueSize(ready=1))

    asyncio.run(use())


def test_backoff_applies_to_the_first_exception(client):
    queue = client.queue("raising", backoff=timedelta(hours=1))
    queue.put(b"job").result()
    with pytest.raises(OSError, match="down"), queue.take().result():
        raise OSError("down")
    assert queue.size().result() == QueueSize(delayed=1)


@pytest.mark.parametrize("route", ["stream", "poll", "none"])
def test_death_of_a_waiting_worker_counts_only_if_the_item_reached_it(server, client, route):
    queue = client.queue(route, max_attempts=1)
    with Client(server.clients, timeout=WAIT_TIMEOUT) as worker:
        tracker = worker._first_tracker
        if route != "stream":
            tracker._start_stream = lambda: None
        if route != "poll":
            tracker._poll_grants = lambda: None
        taken = worker.queue(route).take()
        worker.put("after the take", b"").result()
        queue.put(b"job").result()
        if route != "none":
            taken.result(WAIT_TIMEOUT)
        server.raft.apply_log(Log(extensions=extensions.end_session(tracker._session.id))).result(
            WAIT_TIMEOUT
        )
        assert queue.size().result() == (QueueSize(ready=1) if route == "none" else QueueSize(dead=1))
    taken.exception(WAIT_TIMEOUT)


def test_item_that_arrives_after_the_caller_stopped_waiting_survives_the_close(server, client):
    queue = client.queue("unclaimed", max_attempts=1)
    with Client(server.clients, timeout=WAIT_TIMEOUT) as worker:
        taken = worker.queue("unclaimed").take()
        with pytest.raises(TimeoutError):
            taken.result(0)
        queue.put(b"job").result()
        eventually(taken.done, "the item is granted")
    assert queue.size().result() == QueueSize(ready=1)
