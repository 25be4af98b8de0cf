"""Tests for ``/metrics``, the Prometheus collector, and the metric names in the dashboard and alert rules."""

import json
import re
import socket
from pathlib import Path

import pytest
from prometheus_client import REGISTRY, CollectorRegistry
from prometheus_client.parser import text_string_to_metric_families as parsed

from pyraft.metrics import HISTOGRAM, METRICS, STATUS_METRICS, collector, quantile
from pyraft.runtime.threads import ThreadRuntime
from pyraft.server.gateway.counters import RequestCounters
from pyraft.server.http.metrics import SERVER_METRICS
from pyraft.store import commands
from pyraft.store._encoding.codec import pack, unpack
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.http_clusters import agreed_leader, running, send_http

DOCS = Path(__file__).parents[4] / "docs"


@pytest.fixture
def servers(tmp_path, http_path):
    """A new cluster for each test, because its counters cannot be reset."""
    with running(tmp_path, size=2) as servers:
        yield servers


def samples(server):
    answer = send_http(server, "GET", "/metrics")
    assert answer.status == 200
    assert answer.headers["content-type"].startswith("text/plain")
    return [sample for family in parsed(answer.body.decode()) for sample in family.samples]


def value(found, name, **labels):
    (sample,) = [one for one in found if one.name == name and labels.items() <= one.labels.items()]
    return sample.value


def exported():
    """Yield the name of every exported time series."""
    for metric in (*METRICS, *STATUS_METRICS, *SERVER_METRICS):
        ends = ("_bucket", "_sum", "_count") if metric.kind == HISTOGRAM else ("",)
        yield from (f"pyraft_{metric.name}{end}" for end in ends)


def test_metrics_route_exports_every_declared_metric(servers):
    leader = agreed_leader(servers)
    send_http(leader, "PUT", "/v1/keys/a%20b", b"12")
    send_http(leader, "GET", "/v1/keys/none")
    found = samples(leader)
    assert {sample.name for sample in found} == set(exported()) - {"pyraft_oldest_entry_age_seconds"}
    assert {sample.labels["server"] for sample in found} == {leader.raft.status().id}
    assert value(found, "pyraft_is_leader") == 1
    assert value(found, "pyraft_keys") == 1
    assert value(found, "pyraft_requests_total", route="/v1/keys/*", code="204") == 1
    assert value(found, "pyraft_requests_total", route="/v1/keys/*", code="404") == 1
    assert value(found, "pyraft_request_seconds_count", route="/v1/keys/*") == 2
    (peer,) = [one.raft.status().id for one in servers if one is not leader]
    eventually(
        lambda: value(samples(leader), "pyraft_peer_behind_entries", peer=peer) == 0,
        "the follower has caught up",
    )


def test_retries_ended_sessions_and_restarted_watches_are_counted(servers):
    server = servers[0]
    before = samples(server)

    def grown(name, **labels):
        return value(samples(server), name, **labels) - value(before, name, **labels)

    _, session, _ = unpack(send_http(server, "POST", "/v1/sessions?ttl=60").body)
    lock = [pack([1, 1, 1, [commands.acquire("door", 1, b"me"), commands.acquire("door", 1, b"me, too")]])]
    for body in (*lock, *lock):
        assert send_http(server, "POST", f"/v1/sessions/{session}", body).status == 200
    eventually(lambda: grown("pyraft_commands_repeated_total") == 2, "the duplicates are counted")
    assert [grown(f"pyraft_{name}") for name in ("sessions", "loans", "waiting_for_loans")] == [1, 1, 1]
    assert send_http(server, "DELETE", f"/v1/sessions/{session}").status == 204
    assert send_http(server, "POST", "/v1/sessions?ttl=0.1").status == 200
    assert send_http(server, "PUT", "/v1/keys/soon%20gone?ttl=0.1", b"1").status == 204
    for why in ("client", "silence", "ttl"):
        eventually(lambda why=why: grown("pyraft_sessions_ended_total", why=why) == 1, f"{why} ended one")

    host, port = server.clients.rsplit(":", 1)
    with socket.create_connection((host, int(port)), timeout=WAIT_TIMEOUT) as watch:
        # A cursor from another cluster.
        watch.sendall(b"GET /v1/watch?after=4711 HTTP/1.1\r\nHost: localhost\r\n\r\n")
        eventually(lambda: grown("pyraft_watches_restarted_total") == 1, "the watch restarts with a snapshot")
        assert grown("pyraft_watchers") == 1
    eventually(lambda: grown("pyraft_watchers") == 0, "the watch is closed")


def test_collector_histogram_matches_raft_metrics(servers):
    assert send_http(servers[0], "PUT", "/v1/keys/logged", b"1").status == 204
    eventually(
        lambda: all(server.raft.metrics()["log_write_seconds_le_50"] for server in servers),
        "every server has timed a log write",
    )
    registry = CollectorRegistry()
    registry.register(collector(*(server.raft for server in servers)))
    for server in servers:
        id, numbers = server.raft.status().id, server.raft.metrics()
        name = "log_write_seconds"
        upto = registry.get_sample_value(f"pyraft_{name}_bucket", {"server": id, "le": "50"})
        # The server may write an entry of its own between the readings.
        assert 0 < numbers[f"{name}_le_50"] <= upto <= server.raft.metrics()[f"{name}_le_50"]
        assert quantile(numbers, name, 0.5) is not None
    with pytest.raises(ValueError, match="Duplicated"):  # Prometheus would reject the output
        registry.register(collector(servers[0].raft))
    assert not [family for family in REGISTRY.collect() if family.name.startswith("pyraft")]


def test_requests_can_be_counted_during_a_scrape():
    """In-process clients run their own event loops, so they count requests from other threads."""
    requests = RequestCounters(ThreadRuntime().lock())

    class Code(int):
        def __str__(self):
            requests.add("/v1/read", 200, 0.1)
            return super().__str__()

    for route in ("/v1/keys/*", "/v1/watch"):
        requests.add(route, Code(404), 0.1)
    counts, *_ = requests.families("n1")
    assert [sample.value for sample in counts.samples] == [1, 1]


def queries():
    board = json.loads((DOCS / "grafana.json").read_text(encoding="utf-8"))
    yield from (target["expr"] for panel in board["panels"] for target in panel["targets"])
    yield from (one["query"] for one in board["templating"]["list"])
    yield from re.findall(r"expr: (.+)", (DOCS / "alerts.yml").read_text(encoding="utf-8"))


def test_dashboard_and_alerts_use_only_exported_metrics():
    asked = {name for query in queries() for name in re.findall(r"\bpyraft_\w+", query)}
    assert len(asked) > 15
    assert asked <= set(exported())
