"""Collect the JSON keys and metric names that a running cluster serves.

    PYTHONPATH=CHECKOUT python tests/released/http_keys.py tests/released/http.json

Uses only the public API and the checkout's test support, so that it also runs against a new release.
"""

import json
import re
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import msgpack

from pyraft import Log, LogType
from pyraft.metrics import METRICS, STATUS_METRICS
from pyraft.server import Server
from pyraft.store import commands, extensions, read_answer
from tests.support.clusters import config, settle
from tests.support.ports import free_addresses

IDS = ["n1", "n2", "n3"]
TIMEOUT = 30.0
Keys = dict[str, set[str]]


def collect(folder: Path, is_complete: Callable[[Keys], bool]) -> Keys:
    """Query a healthy cluster, then one with a stopped member until ``is_complete`` or a timeout."""
    found: Keys = defaultdict(set)
    members = dict(zip(IDS, free_addresses(len(IDS)), strict=True))
    options = {"clients": "127.0.0.1:0", "bootstrap": members, "config": config()}
    with ExitStack() as stack:
        servers = {
            id: stack.enter_context(Server(folder / id, id=id, address=members[id], **options)) for id in IDS
        }
        leader = servers.pop(settle(server.raft for server in servers.values()).leader_id)
        session = populate(leader)
        query_store(leader, session, found)
        query_cluster(leader, found)
        query_streams(leader, session, found)
        servers.popitem()[1].stop()
        deadline = time.monotonic() + TIMEOUT
        while not is_complete(found) and time.monotonic() < deadline:
            request(leader, "PUT", "/v1/keys/text", b"again")
            query_cluster(leader, found)
    return found


def populate(leader: Server) -> int:
    """Create keys, a contended lock and a queue with a waiter. Return the session that holds the lock."""
    for key, value in {"binary": b"\xff", "text": b"hello", "third": b""}.items():
        request(leader, "PUT", f"/v1/keys/{key}", value)

    def apply(data: bytes, extension: bytes) -> Any:
        log = Log(type=LogType.COMMAND, data=data, extensions=extension)
        return read_answer(leader.raft.apply_log(log).result(TIMEOUT))

    sessions = [apply(b"", extensions.open_session(600.0)) for _ in range(4)]
    apply(commands.enqueue("queue", b"item"), extensions.do())
    for session in sessions:
        apply(commands.acquire("lock", 1, b"note"), extensions.do(session, 1))
        apply(commands.acquire("queue"), extensions.do(session, 2))
    request(leader, "DELETE", f"/v1/sessions/{sessions[3]}")
    return sessions[0]


def query_store(leader: Server, session: int, found: Keys) -> None:
    for method, path in [
        ("GET", "/v1/keys?limit=2"),
        ("GET", "/v1/keys/absent"),
        ("GET", "/v1/sessions/999999/news"),
        ("POST", "/v1/snapshot"),
        ("POST", "/v1/migrate"),
    ]:
        found[f"{method} {path}"] |= set(key_paths(json.loads(request(leader, method, path))))
    conflict = request(leader, "PUT", "/v1/keys/text", b"", {"If-None-Match": "*"})
    found["PUT /v1/keys/text, conflict"] |= set(key_paths(json.loads(conflict)))
    invalid = request(leader, "POST", f"/v1/sessions/{session}", msgpack.packb([1, 3, 3, [b"invalid"]]))
    found["POST /v1/sessions/{}, invalid command"] |= set(key_paths(json.loads(invalid)))


def query_streams(leader: Server, session: int, found: Keys) -> None:
    """Collect the first event of each stream, and the one that reports the end of a session."""
    for path in ("/v1/watch", "/v1/watch?after=999999"):
        with closing(events(leader, path)) as watch:
            found[f"GET {path}"] |= set(key_paths(json.loads(next(watch))))
    with closing(events(leader, f"/v1/sessions/{session}/news")) as news:
        found["GET /v1/sessions/{}/news"] |= set(key_paths(json.loads(next(news))))
        request(leader, "DELETE", f"/v1/sessions/{session}")
        found["GET /v1/sessions/{}/news, closed session"] |= set(key_paths(json.loads(next(news))))


def query_cluster(leader: Server, found: Keys) -> None:
    for name in ["status", "status?alone", "members", "health", "ready"]:
        found[f"GET /v1/{name}"] |= set(key_paths(json.loads(request(leader, "GET", f"/v1/{name}"))))
    with closing(events(leader, "/v1/overview")) as overview:
        found["GET /v1/overview"] |= set(key_paths(json.loads(next(overview))))
    text = request(leader, "GET", "/metrics")
    found["GET /metrics"] |= set(re.findall(r"^# TYPE (.*)", text, re.M))
    for name, labels in re.findall(r"^(\w+)\{(.*)\}", text, re.M):
        found["GET /metrics"] |= {f"{name}{{{label}}}" for label in re.findall(r'(\w+)="', labels)}
    found["Raft.metrics()"] |= set(leader.raft.metrics())
    found["METRICS"] |= {metric.name for metric in (*METRICS, *STATUS_METRICS)}


def request(server: Server, method: str, path: str, body: bytes = b"", headers: Any = None) -> str:
    with closing(HTTPConnection(server.clients, timeout=TIMEOUT)) as connection:
        connection.request(method, path, body, headers or {})
        with connection.getresponse() as response:
            return response.read().decode()


def events(server: Server, path: str) -> Generator[bytes]:
    with closing(HTTPConnection(server.clients, timeout=TIMEOUT)) as connection:
        connection.request("GET", path)
        with connection.getresponse() as response:
            yield from (line[6:] for line in response if line.startswith(b"data: "))


def key_paths(value: Any, prefix: str = "") -> Iterator[str]:
    """Yield paths such as ``members[].id``. A key that is a server id becomes ``*``."""
    if isinstance(value, list):
        for item in value:
            yield from key_paths(item, f"{prefix}[]")
    elif isinstance(value, dict):
        for key, item in value.items():
            path = f"{prefix}.{'*' if key in IDS else key}".removeprefix(".")
            yield path
            yield from key_paths(item, path)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        keys = collect(Path(temporary), lambda found: False)
    Path(sys.argv[1]).write_text(json.dumps({name: sorted(keys[name]) for name in keys}, indent=1) + "\n")
