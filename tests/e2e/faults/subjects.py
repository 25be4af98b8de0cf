"""The servers under test: how to start one with default settings, and how to use it over plain HTTP."""

import json
import shutil
import signal
import sys
from base64 import b64decode, b64encode
from pathlib import Path
from typing import Any

from benchmarks.stores import etcd_commands
from pyraft import NotAppliedError
from tests.e2e.faults.network import HOSTS, inside
from tests.support.http_clusters import HttpResult, send_http
from tests.support.serve_processes import Process

DATA = Path("/run/data")  # On the private tmpfs.
CLIENTS = {id: f"{address}:7100" for id, address in HOSTS.items()}
PEERS = {id: f"{address}:7000" for id, address in HOSTS.items()}
_PROGRAM = [sys.executable, "-m", "tests.e2e.faults.member"]


class Member(Process):
    """``pyraft serve`` on a host of its own. Requests are not retried."""

    has_sessions = True

    def __init__(self, folder: Path, id: str) -> None:
        super().__init__(folder, id, 0, {})
        self.id = id
        self.clients = CLIENTS[id]
        self.members = ",".join(f"{id}={address}" for id, address in PEERS.items())

    def command_line(self) -> list[str]:
        return [*inside(self.id), *self.program()]

    def program(self) -> list[str]:
        options = ["--id", self.id, "--clients", self.clients, "--members", self.members]
        return [
            *_PROGRAM,
            "serve",
            str(DATA / self.id),
            *options,
            "--insecure",
            "--no-tls",
            "--set=allow_new_cluster=true",
        ]

    def put(self, key: str, value: bytes) -> None:
        self.request("PUT", f"/v1/keys/{key}", value)

    def get(self, key: str) -> bytes:
        """Return the value of ``key``, which is empty if the key does not exist."""
        response = self.request("GET", f"/v1/keys/{key}")
        return b"" if response.status == 404 else response.body

    def leading_term(self) -> int:
        """Return the term in which this member leads, or 0."""
        status = self.request("GET", "/v1/status?alone").json
        return status["term"] if status["role"] == "leader" else 0

    def request(self, method: str, path: str, body: bytes | None = None) -> HttpResult:
        response = self._send(method, path, body)
        if response.status >= 300 and (method, response.status) != ("GET", 404):
            raise (NotAppliedError if response.status == 503 else OSError)(response.body.decode())
        return response

    def _send(self, method: str, path: str, body: bytes | str | None) -> HttpResult:
        code = self.process.poll()
        assert code in (None, 0, -signal.SIGKILL, -signal.SIGTERM), f"{self.id} exited with {code}"
        return send_http(self, method, path, body)


class GrpcMember(Member):
    """``Raft.open`` over gRPC."""

    has_sessions = False

    def program(self) -> list[str]:
        return [*_PROGRAM, "open", str(DATA / self.id), self.id, self.clients, self.members]


class EtcdMember(Member):
    """The etcd on the PATH, or else the one that the benchmarks build."""

    has_sessions = False

    def program(self) -> list[str]:
        command = etcd_commands(DATA, [*PEERS.values()], [*CLIENTS.values()])[[*HOSTS].index(self.id)]
        # Pre-vote is the default only from etcd 3.5.
        return [*(command[1:] if shutil.which("etcd") else command), "--pre-vote"]

    def put(self, key: str, value: bytes) -> None:
        self._call("kv/put", key=key.encode(), value=value)

    def get(self, key: str) -> bytes:
        found = self._call("kv/range", key=key.encode()).get("kvs")
        return b64decode(found[0]["value"]) if found else b""

    def leading_term(self) -> int:
        status = self._call("maintenance/status")
        return int(status["raftTerm"]) if status.get("leader") == status["header"]["member_id"] else 0

    def _call(self, path: str, **fields: bytes) -> Any:
        body = json.dumps({name: b64encode(value).decode() for name, value in fields.items()})
        response = self._send("POST", f"/v3/{path}", body)
        if response.status != 200:  # Even after a 503, etcd may apply the write.
            raise OSError(response.body.decode())
        return response.json


SUBJECTS = {"serve": Member, "grpc": GrpcMember, "etcd": EtcdMember}
