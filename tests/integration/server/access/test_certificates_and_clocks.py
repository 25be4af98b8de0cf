"""Tests for what ``pyraft status`` reports when a certificate has expired or a clock is wrong."""

import re

import pytest

from tests.support.certificates import make_tls, sign
from tests.support.clusters import eventually
from tests.support.ports import free_ports
from tests.support.project import PROJECT
from tests.support.serve_processes import Process, pyraft

TWO_HOURS_LATE = """
import time
now, now_ns = time.time, time.time_ns
time.time, time.time_ns = lambda: now() - 7200, lambda: now_ns() - 7200 * 10**9
"""


@pytest.mark.nightly
def test_status_reports_an_expired_certificate_and_then_clock_skew(tmp_path):
    make_tls(tmp_path, "cluster")
    sign(tmp_path, "n3.pem", days=-1)
    (tmp_path / "late").mkdir()
    (tmp_path / "late" / "sitecustomize.py").write_text(TWO_HOURS_LATE)
    ports = free_ports(6)
    members = dict(zip(("n1", "n2", "n3"), ports[:3], strict=True))
    servers = [Process(tmp_path, id, port, members) for id, port in zip(members, ports[3:], strict=True)]
    tls = ["--ca", str(tmp_path / "ca.pem"), "--key", str(tmp_path / "key.pem"), "--certificate"]
    for server in servers:
        server.command += [*tls, str(tmp_path / "cert.pem")]
    servers[2].command[-1] = str(tmp_path / "n3.pem")
    servers[2].code = f"{tmp_path / 'late'}:{PROJECT}"

    def status():
        return pyraft("status", *tls, str(tmp_path / "cert.pem"), servers=servers[:1], code=None)

    for server in servers:
        server.start()
    try:
        # Bootstrapping requires all members, so there is no leader yet.
        eventually(
            lambda: f"n3 (127.0.0.1:{ports[2]}) has been unreachable" in status(), "status names the member"
        )
        eventually(lambda: "certificate has expired" in status(), "status gives the reason")
        assert "Replace the peer's certificate" in status()
        sign(tmp_path, "n3.pem", days=2)  # no server is restarted
        eventually(
            lambda: "the clock of n3 is 2 hours behind the other members'" in status(),
            "the member has rejoined",
        )
        # n3 keeps reporting each peer as unreachable until it has reconnected to that peer.
        eventually(
            lambda: "certificate" not in re.sub("certificate validation|.*is not yet valid.*", "", status()),
            "no other certificate problem is reported",
        )
        eventually(
            lambda: "is not yet valid. Check its start date and the clock" in status(),
            "n3 reports its own certificate",
        )
        pyraft("put", "colour", "red", *tls, str(tmp_path / "cert.pem"), servers=servers)
    finally:
        for server in servers:
            server.kill()
