"""The rights that the routes for queues, locks and the set of voters require."""

import json
from hashlib import sha256

import pytest

from pyraft import Client, ConfigError
from pyraft.server import AccessList
from tests.support.clusters import WAIT_TIMEOUT
from tests.support.http_clusters import running, send_http

RIGHTS = ["read", "write", "admin"]
"""The rights in ascending order. Each is also the token that grants it."""


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    rights = AccessList([(right, right, sha256(right.encode()).hexdigest()) for right in RIGHTS])
    with running(tmp_path_factory.mktemp("server"), size=1, rights=rights) as (server,):
        yield server


@pytest.mark.parametrize(
    ("method", "path", "required"),
    [
        ("GET", "queues", "read"),
        ("GET", "queues/q", "read"),
        ("GET", "queues?name=q", "read"),
        ("POST", "queues/q", "write"),
        ("POST", "queues?name=q&delay=100", "write"),
        ("DELETE", "queues/q", "write"),
        ("DELETE", "queues?name=q", "write"),
        ("GET", "dead-letters/q", "read"),
        ("POST", "dead-letters/q", "write"),
        ("DELETE", "dead-letters?name=q", "write"),
        ("GET", "locks", "read"),
        ("POST", "migrate", "admin"),
        ("POST", "purge", "admin"),
        ("POST", "members", "admin"),
        ("POST", "members?dry_run=true", "admin"),
    ],
)
def test_route_admits_only_the_required_right_and_higher_ones(server, method, path, required):
    voters = {voter.id: voter.address for voter in server.raft.status().configuration.voters}
    body = json.dumps(voters) if path.startswith("members") else None

    def status(token):
        return send_http(server, method, f"/v1/{path}", body, Authorization=f"Bearer {token}").status

    assert (send_http(server, method, f"/v1/{path}", body).status, status("unknown")) == (401, 401)
    lower = RIGHTS.index(required)
    assert [status(right) for right in RIGHTS] == [403] * lower + [200] * (len(RIGHTS) - lower)


def test_client_with_the_read_right_can_inspect_a_queue_but_not_change_it(server, monkeypatch):
    monkeypatch.setattr("pyraft.client.http.retry._DENIAL_GRACE_SECONDS", 0.2)
    with Client(server.clients, token="read", timeout=WAIT_TIMEOUT) as client:
        queue = client.queue("inspected")
        assert (sum(queue.size().result()), queue.dead_letters().result()) == (0, [])
        for change in queue.take, queue.purge, queue.requeue_dead, queue.purge_dead, lambda: queue.put(b""):
            with pytest.raises(ConfigError, match="write"):
                change().result()
