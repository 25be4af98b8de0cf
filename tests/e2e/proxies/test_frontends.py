"""Call the ``Frontend`` of three members through nginx and HAProxy, configured as in the deployment guide."""

import ast
import asyncio
import json
import re
from contextlib import ExitStack

import httpx2
import pytest
from fastapi import FastAPI, Request, WebSocket
from fastapi.responses import StreamingResponse
from websockets.sync.client import connect

from pyraft.server import AccessList, Frontend
from tests.e2e.proxies.proxies import GUIDE, documented_configuration, find_program, running_proxy
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.frontends import serving
from tests.support.http_clusters import running
from tests.support.raw_http import curl
from tests.support.tokens import line

pytestmark = pytest.mark.slow

TOKEN = {"Authorization": "Bearer shop"}
app = FastAPI()


@app.post("/write")
async def write(request: Request):
    await request.state.raft.read_index(WAIT_TIMEOUT)
    return [(await request.body()).decode(), request.client.host, request.client.port, request.url.scheme]


@app.get("/events")
async def events():
    async def first_event():
        yield "data: 1\n\n"
        await asyncio.Event().wait()

    return StreamingResponse(first_event(), media_type="text/event-stream")


@app.websocket("/socket")
async def echo(socket: WebSocket):
    await socket.accept()
    await socket.send_text(await socket.receive_text())


def for_frontends(name, address, members):
    """Follow the comment in the guide's configuration."""
    text = documented_configuration(name, address, members)
    return re.sub(r"/ready +# For a Frontend: (\S+)", r"\1", text)


@pytest.fixture(scope="module")
def members(tmp_path_factory):
    with running(tmp_path_factory.mktemp("cluster")) as servers:
        yield [server.raft for server in servers]


@pytest.fixture
def frontends(members):
    (options,) = re.findall(r"`http_options=(\{.*?\})`", GUIDE.read_text(encoding="utf-8"))
    options = ast.literal_eval(options.replace("10.0.0.9", "127.0.0.1"))
    callers = AccessList([line("shop", "write").split()])
    with ExitStack() as stack:
        yield [
            stack.enter_context(
                serving(
                    Frontend(raft, app, callers=callers),
                    host="http://0.0.0.0",
                    http_options=options,
                    drain=drain,
                )
            )
            for raft, drain in zip(members, [3600, 0, 0], strict=True)
        ]


@pytest.fixture
def proxy(request, frontends):
    try:
        if find_program(request.param) is None:
            pytest.skip(f"{request.param} is not installed")
        with running_proxy(request.param, [each.clients for each in frontends], for_frontends) as proxy:
            yield proxy
    finally:
        frontends[0].cancel()  # It would drain for an hour.


@pytest.mark.parametrize("proxy", ["nginx", "haproxy"], indirect=True)
def test_writes_streams_and_websockets_pass(proxy):
    url = f"http://{proxy.clients}"
    with httpx2.Client(base_url=url, headers=TOKEN, timeout=WAIT_TIMEOUT, trust_env=False) as client:
        forged = {"Origin": url, "X-Forwarded-For": "192.0.2.7", "X-Forwarded-Proto": "https"}
        for _ in range(3):  # A forwarded address has no port.
            assert client.post("/write", content="a", headers=forged).json() == ["a", "127.0.0.1", 0, "http"]
        assert client.post("/write", headers={"Origin": "https://other.example"}).status_code == 403
        assert client.post("/write", headers={"Authorization": "Bearer other"}).status_code == 401
        with client.stream("GET", "/events") as stream:
            assert next(stream.iter_lines()) == "data: 1"

    offered = curl("--http2", "--noproxy", "*", "-H", "Authorization: Bearer shop", "-d", "b", f"{url}/write")
    assert json.loads(offered)[0] == "b"
    with connect(f"ws://{proxy.clients}/socket", additional_headers=TOKEN, origin=url, proxy=None) as socket:
        socket.send("hello")
        assert socket.recv(WAIT_TIMEOUT) == "hello"


@pytest.mark.parametrize("proxy", ["haproxy"], indirect=True)
def test_a_draining_member_leaves_the_load_balancer_while_it_still_serves(proxy, frontends):
    up = dict.fromkeys(["n1", "n2", "n3"], ("UP", "L7OK"))
    eventually(lambda: proxy.health_checks() == up, "all members pass the check")

    frontends[0].stop()

    eventually(lambda: proxy.health_checks() == up | {"n1": ("DOWN", "L7STS")}, "n1 fails the check")
    assert frontends[0].send("POST /write", "shop").status_code == 200
