"""A test of export, import, mappings and the expiry callback that kills the leader's process in the middle."""

import asyncio
import json
import math
import select
import signal
import socket
import socketserver
import subprocess
import sys
import threading
from contextlib import contextmanager, suppress

import pytest

from pyraft import Client
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.http_clusters import send_http
from tests.support.project import environment
from tests.support.serve_processes import find_leader, is_ready, pyraft

KEYS = {f"data/{number:05}": f"{number}" * 20 for number in range(20_000)}

SERVICE = """
import sys
from pyraft import Client

client = Client(sys.argv[1], ttl="2s", timeout="1m")
client.on_session_expired(lambda: client.put("service", b"again", bound=True))
client.put("service", b"first", bound=True).result()
client.put("registered", b"")
sys.stdin.read()
"""


@contextmanager
def balancer_that_kills(victim, survivor):
    """Yield an address that leads to ``victim``, kills it early in the first large response, and then fails over.

    The rest of that response is dropped, because the kernel may have buffered all of it before the kill.
    """

    class Relay(socketserver.BaseRequestHandler):
        def handle(self):
            member = victim if victim.process.poll() is None else survivor
            host, port = member.clients.split(":")
            received = 0
            with suppress(OSError), socket.create_connection((host, int(port))) as upstream:
                while True:
                    source = select.select([self.request, upstream], [], [])[0][0]
                    if not (data := source.recv(65536)):
                        return
                    (self.request if source is upstream else upstream).sendall(data)
                    received += len(data) if source is upstream else 0
                    if member is victim and received > 200_000:
                        victim.kill()
                        return

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Relay) as balancer:
        thread = threading.Thread(target=balancer.serve_forever, args=(0.02,))
        thread.start()
        try:
            yield f"127.0.0.1:{balancer.server_address[1]}"
        finally:
            balancer.shutdown()
            thread.join()


@pytest.mark.nightly
def test_key_tools_survive_the_loss_of_the_leader(servers, tmp_path):
    urls = ",".join(f"http://{server.clients}/" for server in servers)
    options = ["--servers", urls, "--timeout", "1m"]
    file = tmp_path / "keys.jsonl"
    lines = (json.dumps({"key": key, "value": value}) for key, value in KEYS.items())
    file.write_text("\r\n".join(lines), encoding="utf-8-sig")

    with (
        Client(urls, ttl="1m", timeout=WAIT_TIMEOUT) as client,
        subprocess.Popen(
            [sys.executable, "-c", SERVICE, urls], stdin=subprocess.PIPE, env=environment()
        ) as service,
    ):
        eventually(lambda: client.get("registered").result(), "the service knows that it has registered")
        flags = client.mapping("flags/")
        flags["before"] = 1
        leader = eventually(lambda: find_leader(servers), "a member leads")
        service.send_signal(signal.SIGSTOP)
        try:
            command = [sys.executable, "-m", "pyraft", *options, "import", str(file)]
            with subprocess.Popen(command, env=environment(), stderr=subprocess.PIPE, text=True) as importer:
                eventually(lambda: client.get("data/00000").result(), "the import has started")

                leader.kill()

                async def write():
                    await (await flags.load()).put("after", 2)

                asyncio.run(write())
                assert importer.communicate(timeout=2 * WAIT_TIMEOUT)[1].endswith("imported 20000 keys\n")
            eventually(
                lambda: client.get("service").result() is None, "the paused service's session has expired"
            )
        finally:
            service.send_signal(signal.SIGCONT)
        eventually(
            lambda: getattr(client.get("service").result(), "value", b"") == b"again",
            "the idle service has registered again",
        )

    leader.start()
    eventually(lambda: all(map(is_ready, servers)), "the former leader has caught up")
    leader = eventually(lambda: find_leader(servers), "a member leads")
    second, last = (server for server in servers if server is not leader)
    with balancer_that_kills(leader, second) as address:
        export = subprocess.run(
            [sys.executable, "-m", "pyraft", "--servers", address, "--timeout", "1m", "export", "data/"],
            env=environment(),
            capture_output=True,
            text=True,
            timeout=4 * WAIT_TIMEOUT,
        )
    assert (export.returncode, "starting over" in export.stderr) == (0, True), export.stderr
    assert leader.process.poll() == -signal.SIGKILL
    exported = map(json.loads, export.stdout.splitlines())
    assert [(line["key"], line["value"]) for line in exported] == list(KEYS.items())

    # Without a quorum, the last member serves what it has.
    eventually(lambda: send_http(last, "GET", "/v1/keys/flags/after").status == 200, "it has caught up")
    second.kill()
    with Client(urls, timeout=WAIT_TIMEOUT) as client:
        assert dict(client.mapping("flags/", max_age=math.inf).items()) == {"before": 1, "after": 2}
    assert pyraft(*options, "export", "flags/", "--max-age", "inf").count("\n") == 2
