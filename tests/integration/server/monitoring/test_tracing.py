"""Tests that a traced command has spans for the work of every member.

OpenTelemetry can be configured only once per process, so the traced cluster runs in a subprocess.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from pyraft.client.tracing import find_tracer
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.http_clusters import running, send_http
from tests.support.mounted_apps import running_apps
from tests.support.project import PROJECT

SCOPES = ("pyraft", "shop")


@pytest.mark.nightly
@pytest.mark.parametrize("kind", ["Server", "App"])
def test_every_member_adds_spans_to_the_trace(tmp_path, kind):
    pytest.importorskip("opentelemetry.sdk")
    done = subprocess.run(
        [sys.executable, "-m", "tests.integration.server.monitoring.test_tracing", str(tmp_path), kind],
        cwd=PROJECT,
        env={**os.environ, "PYTHONPATH": str(PROJECT)},
        capture_output=True,
        text=True,
        timeout=2 * WAIT_TIMEOUT,
    )
    assert done.returncode == 0, done.stderr
    by_client, by_curl, states, failures, sent = json.loads(done.stdout.splitlines()[-1])
    everywhere = [["pyraft apply", "pyraft commit"], ["pyraft write", "pyraft commit"]] * 3
    assert sorted(by_client) == sorted(
        [
            ["order a book", None],
            ["pyraft send", "order a book"],
            ["POST /v1/sessions/*", "pyraft send"],
            ["pyraft commit", "POST /v1/sessions/*"],
            *everywhere,
        ]
    )
    assert sorted(by_curl, key=str) == sorted(
        [["PUT /v1/keys/*", None], ["pyraft commit", "PUT /v1/keys/*"], *everywhere], key=str
    )
    assert states == ["shop=7,a-b=c-d"], "every span of both traces keeps the tracestate"
    assert [(span["status"], span["is_error"]) for span in failures] == [
        (404, False),
        (409, False),
        (410, False),
        (412, False),
        (503, True),
    ]
    assert not any(span["events"] or "secret" in span["json"] for span in failures)
    assert (
        failures[0]["attributes"].items()
        >= {"http.request.method": "GET", "http.route": "/v1/keys/*", "url.scheme": "http"}.items()
    )
    assert sent == {
        "http.request.method": "POST",
        "url.template": "/v1/sessions/*",
        "http.response.status_code": 200,
    }
    page = (PROJECT / "docs" / "operations" / "monitor.md").read_text(encoding="utf-8")
    assert [name for name, _ in by_client if name.startswith("pyraft") and f"`{name}`" not in page] == []


def test_tracing_is_disabled_without_a_tracer_provider(tmp_path):
    assert find_tracer() is None
    with running(tmp_path, 1) as (server,):
        assert server.client()._context.session._tracing is None
        assert server.raft._node.context.metrics.on_entries is None


def main(folder: Path, kind: str) -> None:
    """Print the spans of two traces with their parents, their trace states, and the spans of failed requests."""
    from opentelemetry import trace
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import SimpleSpanProcessor
    from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

    from pyraft import Client

    started = {}

    class Recorder(SimpleSpanProcessor):
        def on_start(self, span, parent_context=None):
            started[span.context.span_id] = span

    exporter = InMemorySpanExporter()
    provider = TracerProvider()
    provider.add_span_processor(Recorder(exporter))
    trace.set_tracer_provider(provider)

    tracestate = "shop=7,a-b=c-d"
    states = set()

    def finished():
        """Return the finished spans, without those that the mounting web framework adds."""
        spans = exporter.get_finished_spans()
        return [span for span in spans if span.instrumentation_scope.name in SCOPES]

    def failed_request(server, method, path, **headers):
        """Send a request, and describe its span."""
        exporter.clear()
        send_http(server, method, path, **headers)
        (span,) = (span for span in finished() if span.kind is trace.SpanKind.SERVER)
        return {
            "status": span.attributes["http.response.status_code"],
            "is_error": not span.status.is_ok,
            "attributes": dict(span.attributes),
            "events": len(span.events),
            "json": span.to_json(),
        }

    def parent_name(span):
        """Return the name of the nearest ancestor that is not a span of the web framework."""
        parent = started.get(span.parent.span_id) if span.parent else None
        if parent is None:
            return None
        return parent.name if parent.instrumentation_scope.name in SCOPES else parent_name(parent)

    def names(trace_id, count):
        """Wait until the trace has ``count`` spans, and return their names and their parents' names."""

        def found():
            return [span for span in finished() if span.context.trace_id == trace_id]

        eventually(lambda: len(found()) >= count, f"there are {count}")
        states.update(span.context.trace_state.to_header() for span in found())
        return [[span.name, parent_name(span)] for span in found()]

    with (running if kind == "Server" else running_apps)(folder) as servers:
        with Client([server.clients for server in servers]) as client:
            client.put("untraced", b"1").result()
            caller = trace.SpanContext(
                1, 1, True, trace.TraceFlags(1), trace.TraceState.from_header([tracestate])
            )
            context = trace.set_span_in_context(trace.NonRecordingSpan(caller))
            with trace.get_tracer("shop").start_as_current_span("order a book", context) as span:
                client.put("book", b"ordered").result()
            by_client = names(span.get_span_context().trace_id, 10)
        (sent,) = (
            dict(span.attributes) for span in exporter.get_finished_spans() if span.name == "pyraft send"
        )
        assert f"{sent.pop('server.address')}:{sent.pop('server.port')}" in [one.clients for one in servers]
        follower = next(one for one in servers if one.raft.leader_id != one.raft.status().id)
        header = {"traceparent": "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"}
        send_http(follower, "PUT", "/v1/keys/secret", b"red", tracestate=tracestate, **header)
        by_curl = names(0x0AF7651916CD43DD8448EB211C80319C, 8)
        failures = [
            failed_request(follower, "GET", "/v1/keys/secret/missing"),
            failed_request(follower, "POST", "/v1/keys/secret?add=1"),
            failed_request(follower, "POST", "/v1/sessions/999999"),
            failed_request(follower, "DELETE", "/v1/keys/secret", If_Match='"1"'),
        ]
        for server in servers:
            if server is not follower:
                server.stop()
        failures.append(failed_request(follower, "GET", "/v1/keys/secret?timeout=0.05"))
    print(json.dumps([by_client, by_curl, sorted(states), failures, sent]))


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2])
