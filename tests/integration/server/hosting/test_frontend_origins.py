"""What a ``Frontend`` does about the requests of web pages."""

import resource
from http.client import HTTPResponse

import pytest
from websockets.exceptions import InvalidStatus

from pyraft import ConfigError, NotAppliedError
from pyraft.server import Frontend
from pyraft.server.http.origins import checked_origins
from tests.support.frontends import serving
from tests.support.raw_http import connect

pytestmark = pytest.mark.quick

PAGE, OTHER = "https://shop.example", "https://other.example"
ASKING = {"Access-Control-Request-Method": "POST", "Access-Control-Request-Headers": "authorization"}


class App:
    """An ASGI app that records the methods of its calls. The query may name an error to raise."""

    def __init__(self):
        self.methods = []

    async def __call__(self, scope, receive, send):
        if scope["type"] == "websocket":
            await send({"type": "websocket.accept"})
        elif scope["type"] == "http":
            self.methods.append(scope["method"])
            if error := {b"503": NotAppliedError, b"bug": KeyError}.get(scope["query_string"]):
                raise error("the cause")
            own = [(b"Access-Control-Allow-Origin", b"*")] if scope["query_string"] == b"own" else []
            await send({"type": "http.response.start", "status": 200, "headers": iter(own)})
            await send({"type": "http.response.body"})


def seen(responses):
    return [(each.status_code, each.headers.get("access-control-allow-origin")) for each in responses]


@pytest.mark.parametrize(
    ("has_callers", "options", "listed", "foreign"),
    [
        (True, {}, 403, 403),
        (True, {"insecure": True}, 403, 403),
        (True, {"origins": [PAGE]}, 200, 403),
        (False, {}, 403, 403),
        (False, {"origins": [PAGE.upper()]}, 200, 403),
        (False, {"insecure": True, "origins": [PAGE]}, 200, 403),
        (False, {"insecure": True, "origins": []}, 403, 403),
        (False, {"insecure": True}, 200, 200),
    ],
)
def test_each_mode_checks_what_the_reference_says(member, lists, has_callers, options, listed, foreign):
    def open_websocket(origin):
        try:
            with served.connect("shop", Origin=origin):
                return 200
        except InvalidStatus as error:
            return error.response.status_code

    callers = lists["callers"] if has_callers else None
    with serving(Frontend(member(False), App(), callers=callers, **options)) as served:
        origins = PAGE, OTHER, f"http://{served.address}"
        writes = [served.send("POST /", "shop", Origin=origin).status_code for origin in origins]
        assert writes == [*map(open_websocket, origins)] == [listed, foreign, 200]
        assert served.send("GET /", "shop", Origin=OTHER).status_code == 200


def test_a_proxy_may_rewrite_the_host_and_only_the_first_refusal_is_logged(member, caplog):
    cases = [
        ({"Sec-Fetch-Site": "same-origin"}, 200),
        ({"X-Forwarded-Host": "shop.example"}, 200),
        ({"X-Forwarded-Host": "shop.example", "Sec-Fetch-Site": "same-site"}, 403),
        ({"X-Forwarded-Host": "other.example"}, 403),
    ]
    with serving(Frontend(member(), App(), insecure=True, origins=[])) as served:
        for headers, status in cases:
            assert served.send("POST /", Origin=PAGE, **headers).status_code == status, headers
    assert caplog.text.count("pass origins= to Frontend") == 1


def test_a_listed_origin_can_read_every_response_but_its_preflight_never_reaches_the_app(member, lists):
    with serving(Frontend(member(False), app := App(), origins=[PAGE], **lists)) as served:
        responses = [
            served.send("OPTIONS /", Origin=PAGE, **ASKING),
            served.send("POST /?503", "shop", Origin=PAGE),
            served.send("POST /", "shop", Origin=PAGE),
            served.send("POST /", Origin=PAGE),
            served.send("POST /", "viewer", Origin=PAGE),
            served.send("POST /?bug", "shop", Origin=PAGE),
            served.send("OPTIONS /", Origin=PAGE),
        ]
        others = [
            served.send("GET /?own", "shop", Origin=PAGE),
            served.send("OPTIONS /", Origin=OTHER, **ASKING),
            served.send("GET /", "shop", Origin=OTHER),
            served.send("GET /raft/v1/status", "operator", Origin=PAGE),
        ]
    assert seen(responses) == [(status, PAGE) for status in (204, 503, 200, 401, 403, 500, 401)]
    assert seen(others) == [(200, "*"), (403, None), (200, None), (200, None)]
    assert responses[0].headers["access-control-allow-headers"] == "authorization"
    assert "retry-after" in responses[1].headers["access-control-expose-headers"]
    assert others[2].headers["vary"] == "origin"
    assert "OPTIONS" not in app.methods


def test_a_listed_origin_can_read_the_errors_of_the_protocol(member, monkeypatch):
    def send_oversized(lines):
        with connect(served) as sock, HTTPResponse(sock) as response:
            sock.sendall(f"GET / HTTP/1.1\r\n{lines}".encode().ljust(64 * 1024 + 1, b"y"))
            response.begin()
            return response.status, response.headers["access-control-allow-origin"]

    with serving(Frontend(member(), app := App(), origins=[PAGE])) as served:
        assert send_oversized(f"Origin: {PAGE}\r\nCookie: ") == (431, PAGE)
        assert send_oversized(f"Origin: {OTHER}\r\nCookie: ") == (431, None)
        assert send_oversized("Authorization: ") == (431, "*")
        monkeypatch.setattr(resource, "getrlimit", lambda what: (8, 8))
        responses = [
            served.send("OPTIONS /", Origin=PAGE, **ASKING),
            served.send("POST /", Origin=PAGE),
            served.send("OPTIONS /", Origin=PAGE),
            served.send("OPTIONS /", Origin=OTHER, **ASKING),
        ]
    assert seen(responses) == [(204, PAGE), (503, PAGE), (503, PAGE), (503, None)]
    assert app.methods == []


@pytest.mark.parametrize("origins", ["*", ["*"], ["null"], [f"{PAGE}/"], [f"{PAGE}:443"], ["a.example"], 5])
def test_an_origin_that_could_never_match_is_refused(origins):
    with pytest.raises(ConfigError, match="origins must list"):
        checked_origins(origins)
