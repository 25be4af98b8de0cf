"""Tests that a cluster works while OpenTelemetry instruments sqlite3 and gRPC.

Instrumentation affects the whole process, so the cluster runs in a subprocess. Its spans stay in memory.
"""

import os
import shutil
import sqlite3
import subprocess
import sys
from contextlib import ExitStack, closing
from pathlib import Path

import grpc
import pytest

from pyraft import Client, cli
from pyraft.server import Server
from pyraft.transport import GrpcTransport, Tls
from tests.support.certificates import make_tls
from tests.support.clusters import WAIT_TIMEOUT, config, eventually
from tests.support.http_clusters import agreed_leader, any_follower
from tests.support.orders import Orders
from tests.support.ports import free_addresses
from tests.support.project import PROJECT

# Like opentelemetry-instrument, this patches the libraries before pyraft is imported.
PROGRAM = """
from opentelemetry.instrumentation.grpc import GrpcInstrumentorClient, GrpcInstrumentorServer
from opentelemetry.instrumentation.sqlite3 import SQLite3Instrumentor

for instrumentor in (GrpcInstrumentorClient, GrpcInstrumentorServer, SQLite3Instrumentor):
    instrumentor().instrument()

from tests.integration.server.hosting.test_instrumentation import main

main()
"""
OWN_RPC = "/RaftAdmin/LastIndex"


@pytest.mark.nightly
def test_instrumented_cluster_works_and_the_application_stays_traced(tmp_path):
    pytest.importorskip("opentelemetry.instrumentation.grpc")
    pytest.importorskip("opentelemetry.instrumentation.sqlite3")
    make_tls(tmp_path, "members")
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM, str(tmp_path)],
        cwd=PROJECT,
        env={name: value for name, value in os.environ.items() if not name.startswith("OTEL_")},
        capture_output=True,
        text=True,
        timeout=4 * WAIT_TIMEOUT,
    )
    assert done.returncode == 0, done.stderr


def main() -> None:
    from opentelemetry import trace
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import SimpleSpanProcessor
    from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

    exporter, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    trace.set_tracer_provider(provider)

    with trace.get_tracer("shop").start_as_current_span("operate"):
        operate_cluster(Path(sys.argv[1]))

    spans = exporter.get_finished_spans()
    documented = {"pyraft send", "POST /v1/sessions/*", "pyraft commit", "pyraft write", "pyraft apply"}
    missing = documented - {span.name for span in spans}
    assert not missing, missing
    # Only the application's connections are traced. In some versions, a traced channel's streams lack cancel().
    calls = {span.name for span in spans if span.kind is trace.SpanKind.CLIENT} - documented
    assert calls == {"CREATE", OWN_RPC}, calls


def operate_cluster(folder: Path) -> None:
    """Take three members through the routine operations, and then restart them with TLS."""
    members = dict(zip(("n1", "n2", "n3"), free_addresses(3), strict=True))
    stack = ExitStack()

    def start(id, tls=None):
        server = Server(
            folder / id,
            id=id,
            clients="127.0.0.1:0",
            bootstrap=members,
            fsm=Orders(),
            config=config(trailing_logs=1),
            transport=GrpcTransport(members[id], tls=tls, admin=True),
        )
        return stack.enter_context(server)

    with closing(sqlite3.connect(folder / "own.db")) as own:
        own.cursor().execute(Orders.schema)

    with stack:
        servers = [start(id) for id in members]
        run_command(servers, "restore", str(folder / "own.db"), "--yes")
        order(servers, "tea", after=[])
        with grpc.insecure_channel(members["n1"]) as channel:
            channel.unary_unary(OWN_RPC)(b"", timeout=WAIT_TIMEOUT)

        eventually(
            lambda: agreed_leader(servers).raft.leadership_transfer().exception(WAIT_TIMEOUT) is None,
            "leadership is transferred",
        )
        order(servers, "milk", after=["tea"])

        for server in servers:  # This compacts the logs, so that an empty member needs a snapshot.
            server.raft.snapshot().result(WAIT_TIMEOUT)
        lost = any_follower(servers)
        id = lost.raft.config.local_id
        lost.stop()
        shutil.rmtree(folder / id)
        servers[servers.index(lost)] = start(id)
        order(servers, "honey", after=["tea", "milk"])

        verification = agreed_leader(servers).raft.verify_state(WAIT_TIMEOUT).result()
        assert verification.outcome == "equal" and not verification.unchecked, verification
        run_command(servers, "backup", str(folder / "backup"))

    with stack:
        tls = Tls(*((folder / file).read_bytes() for file in ("cert.pem", "key.pem", "ca.pem")))
        order([start(id, tls) for id in members], "lemon", after=["tea", "milk", "honey"])


def order(servers: list[Server], item: str, after: list[str]) -> None:
    """Write ``item``, and check that every member returns it after the earlier items."""
    with Client([server.clients for server in servers], timeout=WAIT_TIMEOUT) as client:
        client.apply(item.encode()).result()
    for server in servers:
        with Client(server.clients, timeout=WAIT_TIMEOUT) as client:
            assert client.call(Orders.items).result() == [*after, item]


def run_command(servers: list[Server], *arguments: str) -> None:
    options = ["--servers", agreed_leader(servers).clients, "--timeout", str(WAIT_TIMEOUT)]
    assert cli.main([*arguments, *options]) == 0
