"""Tests that a traced command has spans for the work of every member.

OpenTelemetry can be configured only once per process, so the traced cluster runs in a subprocess.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest

from pyraft.client.tracing import find_tracer
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.http_clusters import running

PROJECT = Path(__file__).parents[3]


def test_every_member_adds_spans_to_the_trace(tmp_path):
    pytest.importorskip("opentelemetry.sdk")
    done = subprocess.run(
        [sys.executable, "-m", "tests.integration.server.test_tracing", str(tmp_path)],
        cwd=PROJECT,
        env={**os.environ, "PYTHONPATH": str(PROJECT)},
        capture_output=True,
        text=True,
        timeout=2 * WAIT_TIMEOUT,
    )
    assert done.returncode == 0, done.stderr
    by_client, by_curl = json.loads(done.stdout.splitlines()[-1])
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
    page = (PROJECT / "docs" / "operations" / "monitor.md").read_text(encoding="utf-8")
    assert [name for name, _ in by_client if name.startswith("pyraft") and f"`{name}`" not in page] == []


def test_tracing_is_disabled_without_a_tracer_provider(tmp_path):
    assert find_tracer() is None
    with running(tmp_path, 1) as (server,):
        assert server.client()._context.session._tracing is None
        assert server.raft._node.context.metrics.on_entries is None


def main(folder: Path) -> None:
    """Print the span names of two traces, each with the name of its parent span."""
    from opentelemetry import trace
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import SimpleSpanProcessor
    from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

    from pyraft import Client

    exporter = InMemorySpanExporter()
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    trace.set_tracer_provider(provider)

    def names(trace_id, count):
        """Wait until the trace has ``count`` spans, and return their names and their parents' names."""

        def found():
            return [span for span in exporter.get_finished_spans() if span.context.trace_id == trace_id]

        eventually(lambda: len(found()) >= count, f"there are {count}")
        by_id = {span.context.span_id: span.name for span in found()}
        return [[span.name, by_id.get(span.parent.span_id) if span.parent else None] for span in found()]

    with running(folder) as servers:
        eventually(lambda: all(server.raft.leader_id for server in servers), "every server knows the leader")
        with Client([server.clients for server in servers]) as client:
            client.put("untraced", b"1").result()
            with trace.get_tracer("shop").start_as_current_span("order a book") as span:
                client.put("book", b"ordered").result()
            by_client = names(span.get_span_context().trace_id, 10)
        follower = next(one for one in servers if one.raft.leader_id != one.raft.status().id)
        header = {"traceparent": "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"}
        url = f"http://{follower.clients}/v1/keys/colour"
        urllib.request.urlopen(urllib.request.Request(url, b"red", header, method="PUT")).close()
        by_curl = names(0x0AF7651916CD43DD8448EB211C80319C, 8)
    print(json.dumps([by_client, by_curl]))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
