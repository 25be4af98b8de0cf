"""A test of delays, dead letters and limits that kills the leader's process in the middle."""

import json
import time

import pytest

from pyraft import Client, QueueFullError
from pyraft.client import QueueSize
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.http_clusters import send_http
from tests.support.serve_processes import find_leader, is_ready, pyraft

DELAY = 3.0


@pytest.mark.nightly
def test_queue_keeps_its_items_attempts_and_limits_when_the_leader_is_killed(servers):
    def cli(*arguments):
        output = pyraft(*arguments, "--json", "--timeout", str(WAIT_TIMEOUT), servers=servers)
        return [json.loads(line) for line in output.splitlines()]

    # Raising the cluster version fails if a member is too busy to respond in time.
    eventually(
        lambda: send_http(servers[0], "DELETE", "/v1/queues/jobs").status == 200, "the version is raised"
    )
    addresses = [server.clients for server in servers]
    with (
        Client(addresses, ttl=2 * WAIT_TIMEOUT, timeout=WAIT_TIMEOUT) as client,
        client.lock("cron", note=b"me"),
    ):
        jobs, timers = client.queue("jobs", max_attempts=2, max_size=2), client.queue("timers")
        jobs.put(b"bad").result()
        jobs.put(b"tomorrow", delay=86_400).result()
        jobs.take().result().requeue("first error").result()
        job = jobs.take().result()
        leader = eventually(lambda: find_leader(servers), "a member leads")
        started = time.monotonic()
        timers.put(b"soon", delay=DELAY).result()

        leader.kill()

        with timers.take(2 * WAIT_TIMEOUT).result() as timer:
            assert (timer.item, time.monotonic() - started >= DELAY) == (b"soon", True)
        with pytest.raises(QueueFullError):
            jobs.put(b"too many").result()
        job.requeue(ValueError("last error")).result()
        (letter,) = cli("queue", "dead", "jobs")
        assert (letter["item"], letter["attempts"], letter["error"]) == ("bad", 2, "ValueError: last error")
        assert [lock["holders"][0]["note"] for lock in cli("locks")] == ["me"]
        assert cli("queue", "requeue", "jobs") == [{"name": "jobs", "requeued": 1}]
        assert jobs.size().result() == QueueSize(ready=1, delayed=1)

        leader.start()
        eventually(lambda: is_ready(leader), "the former leader has caught up")
        metrics = send_http(leader, "GET", "/metrics").body.decode().splitlines()
        assert [line for line in metrics if 'queue="jobs"' in line and line.endswith('"delayed"} 1.0')]
        assert jobs.purge().result() == 2
        assert cli("queue", "list") == []
