"""A member with few file descriptors or thousands of callers, and the stop of a busy ``pyraft.run``."""

import re
import resource
import socket
import ssl
import subprocess
import sys
from contextlib import ExitStack, contextmanager, suppress
from http.client import HTTPConnection, HTTPSConnection
from types import SimpleNamespace

import pytest

from pyraft.transport import Tls
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.ports import free_addresses
from tests.support.project import environment
from tests.support.raw_http import connect, read_response
from tests.support.serve_processes import run_cli
from tests.support.tokens import SECRET

MEMBER = """
import asyncio, hashlib, logging, resource, sys
from pyraft import Raft, Store, run
from pyraft.server import AccessList, Frontend, Server
from pyraft.transport import Tls

kind, address, clients, secret, soft, hard, grace = sys.argv[1:]
resource.setrlimit(resource.RLIMIT_NOFILE, (int(soft), int(hard)))
logging.basicConfig()
options = {"id": "n1", "bootstrap": f"n1={address}", "tls": Tls.from_secret(secret) if secret else False}
polls, release = [], asyncio.Event()

async def app(scope, receive, send):
    if scope["type"] == "lifespan":
        await receive()
        await send({"type": "lifespan.startup.complete"})
        await receive()
        print("the lifespan ends", flush=True)
        return await send({"type": "lifespan.shutdown.complete"})
    if scope["path"] == "/poll":
        polls.append(1)
        await release.wait()
    elif scope["path"] == "/release":
        release.set()
    await send({"type": "http.response.start", "status": 200})
    while scope["path"] == "/endless":
        await send({"type": "http.response.body", "body": b"more", "more_body": True})
        await asyncio.sleep(0.05)
    await send({"type": "http.response.body", "body": b"%d" % len(polls)})

async def serve(raft, stopping):
    await Frontend(raft, app, insecure=True).serve(clients, stopping)

if kind == "frontend":
    run(lambda: Raft.open("data", fsm=Store(), **options), serve, grace=float(grace))
else:
    rights = AccessList([("shop", "read", hashlib.sha256(b"shop").hexdigest())])
    with Server("data", clients=clients, rights=rights, **options):
        sys.stdin.read()
"""


@pytest.fixture(autouse=True)
def many_files():
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if 0 <= hard < 4096:
        pytest.skip("needs 4,096 file descriptors")
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, 4096), hard))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


@contextmanager
def started(home, kind, limits, secret="", grace=5):
    def get(path):
        tls = secret and ssl.create_default_context(cadata=Tls.from_secret(secret).ca.decode())
        options = {"context": tls} if tls else {}
        connection = (HTTPSConnection if tls else HTTPConnection)(clients, timeout=WAIT_TIMEOUT, **options)
        with ExitStack() as stack, suppress(OSError):
            stack.callback(connection.close)
            connection.request("GET", path)
            response = connection.getresponse()
            return response.status == 200 and response.read()

    address, clients = free_addresses(2)
    command = [sys.executable, "-c", MEMBER, kind, address, clients, secret, *map(str, (*limits, grace))]
    prefix, log = "/raft" if kind == "frontend" else "", home / "log"
    options = {"cwd": home, "env": environment(), "stdin": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with (
        log.open("w") as output,
        subprocess.Popen(command, stdout=output, **options) as process,
    ):
        try:
            eventually(lambda: get(f"{prefix}/v1/ready"), "the member is ready", pause=0.1)
            yield SimpleNamespace(clients=clients, get=get, prefix=prefix, log=log, process=process)
        finally:
            process.kill()


def request(path):
    return f"GET {path} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer shop\r\n\r\n".encode()


def operate(directory, start):
    with socket.socket(socket.AF_UNIX) as operator:
        operator.settimeout(WAIT_TIMEOUT)
        operator.connect(f"{directory}/member.sock")
        operator.sendall(f"{start} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
        return read_response(operator)


@pytest.mark.nightly(promises=["frontend-polls", "server-handshakes"])
@pytest.mark.parametrize("callers", ["polls", "handshakes"])
@pytest.mark.parametrize("kind", ["frontend", "server"])
def test_ten_times_as_many_callers_as_descriptors_harm_neither_member_nor_operator(tmp_path, kind, callers):
    directory = str(tmp_path / "data")
    with (
        started(tmp_path, kind, (200, 200), SECRET * (callers == "handshakes")) as member,
        ExitStack() as stack,
    ):
        for _ in range(2000):
            with suppress(ConnectionError):
                caller = stack.enter_context(connect(member))
                if callers == "polls":
                    caller.sendall(request("/poll" if kind == "frontend" else "/v1/watch"))
        eventually(
            lambda: "rejecting new client connections" in member.log.read_text(), "the limit is logged"
        )

        code, output = run_cli(["status", directory, "--timeout", WAIT_TIMEOUT], {})
        assert code == 0, output
        assert b" 200 " in operate(directory, "POST /v1/snapshot")
        assert member.get(f"{member.prefix}/v1/health")
        metrics = operate(directory, "GET /metrics")
        count = re.search(rb"\npyraft_connections_over_limit_total\S+ (\S+)", metrics)[1]
        assert float(count) > 1800
        assert member.log.read_text().count("ulimit -n") == 1
        assert "Traceback" not in member.log.read_text()


@pytest.mark.nightly
def test_run_raises_the_limit_so_that_thousands_of_long_polls_are_served(tmp_path):
    with started(tmp_path, "frontend", (1024, 4096)) as member, ExitStack() as stack:
        polls = [stack.enter_context(connect(member)) for _ in range(3000)]
        for poll in polls:
            poll.sendall(request("/poll"))
        eventually(lambda: member.get("/count") == b"3000", "all polls wait", pause=0.1)
        member.get("/release")
        assert {read_response(poll) for poll in polls} == {b"HTTP/1.1 200 OK\r\n\r\n3000"}


@pytest.mark.promise
def test_run_raises_the_limit_and_ends_the_lifespan_beside_an_endless_stream(tmp_path):
    with started(tmp_path, "frontend", (256, 4096), grace=2.5) as member, connect(member) as stream:
        if sys.platform == "linux":
            assert resource.prlimit(member.process.pid, resource.RLIMIT_NOFILE) == (4096, 4096)
        stream.sendall(request("/endless"))
        assert stream.recv(12) == b"HTTP/1.1 200"
        member.process.terminate()
        assert member.process.wait(WAIT_TIMEOUT) == 0
    assert "the lifespan ends" in member.log.read_text()
    assert "Cancel" not in member.log.read_text(), "the stream has ended before serve was canceled"
