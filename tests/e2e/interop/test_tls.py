"""Tests for TLS between Python and Go servers."""

import io
import os
import subprocess
from contextlib import closing, contextmanager

import pytest

from pyraft.configuration import Server
from pyraft.errors import TransportError
from pyraft.transport import TcpTransport, Tls
from tests.e2e.interop.clusters import Cluster
from tests.e2e.interop.markers import MARKS, TRANSPORTS, built_or_skip
from tests.support.certificates import make_tls
from tests.support.rpcs import GRANTED, VOTE, Answering, append, snapshot

pytestmark = MARKS


@pytest.fixture(scope="module")
def authority(tmp_path_factory):
    """Return a function that creates TLS credentials, with a new CA for each call."""
    return lambda name: make_tls(tmp_path_factory.mktemp(name), name)


@pytest.fixture(scope="module")
def go_program(tmp_path_factory):
    program = tmp_path_factory.mktemp("go") / "tls"
    built_or_skip("goldens", "./tls", program)
    return program


@contextmanager
def go_peer(program, home, tls, address):
    """Run the Go peer, and yield the result of its calls and a ``Server`` with its address."""
    home.mkdir()
    for name, data in (("cert.pem", tls.certificate), ("key.pem", tls.private_key), ("ca.pem", tls.ca)):
        (home / name).write_bytes(data)
    with subprocess.Popen(
        [program, home, address], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        try:
            reported = process.stdout.readline().strip()
            yield reported, Server("go", process.stdout.readline().removeprefix("at ").strip())
        finally:
            process.stdin.close()
            process.wait(60)


def test_go_and_python_call_each_other_over_tls(go_program, authority, tmp_path):
    ours, foreign = authority("ours"), authority("foreign")
    handler = Answering()
    with closing(TcpTransport("127.0.0.1:0", tls=ours)) as transport:
        transport.serve(handler)
        with go_peer(go_program, tmp_path / "ours", ours, transport.local_address) as (reported, go):
            assert reported == "granted true installed true <nil>"
            assert handler.read == 1_000_000
            assert transport.call(go, VOTE, 30).granted is GRANTED.granted
            assert transport.call(go, append(5, size=300_000), 30).last_log == 1
            offered = snapshot(2_000_000)
            assert transport.install_snapshot(
                go, offered, io.BytesIO(bytes(2_000_000)), 30, lambda: False
            ).success
        with go_peer(go_program, tmp_path / "foreign", foreign, transport.local_address) as (reported, go):
            assert reported.startswith("refused")
            with pytest.raises(TransportError):
                transport.call(go, VOTE, 30)


@TRANSPORTS
def test_a_go_member_follows_and_leads_in_a_cluster_with_a_secret(go_server, tmp_path, transport):
    tls = Tls.from_secret(secret := os.urandom(32).hex())
    values = {name: getattr(tls, name).decode() for name in ("certificate", "private_key", "ca")}
    with Cluster(tmp_path, ("py", "go"), transport, go_server, secret=secret, tls=values) as cluster:
        cluster.settle()
        cluster.lead(cluster.of("go"))
        cluster.write(3)
        assert cluster.converge()["count"] >= 4
