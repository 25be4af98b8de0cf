"""The pages of the service's tutorial, and processes that run a copy of examples/reservations."""

import ast
import io
import json
import os
import re
import shlex
import shutil
import signal
import ssl
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import chdir, closing, contextmanager, suppress
from hashlib import sha256
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from itertools import count, cycle
from secrets import token_hex

import pytest

from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.markdown import blocks_of
from tests.support.ports import free_ports
from tests.support.project import PROJECT
from tests.support.serve_processes import run_cli

EXAMPLE = PROJECT / "examples" / "reservations"
NAMES = ("n1", "n2", "n3")


def blocks(page, language):
    text = (PROJECT / "docs" / "tutorial" / f"{page}.md").read_text()
    return [block.code for block in blocks_of(text, page) if block.language == language]


def definitions(*sources):
    """Return the statements of a module by the name that they define. A later one replaces an earlier one."""

    def visit(body, scope):
        for node in body:
            match node:
                case ast.ClassDef():
                    parts = *node.decorator_list, *node.bases, *node.keywords
                    yield node.name, [ast.unparse(each) for each in parts]
                    yield from visit(node.body, f"{node.name}.")
                case ast.FunctionDef() | ast.AsyncFunctionDef():
                    yield scope + node.name, ast.unparse(node)
                case ast.Assign():
                    yield scope + ast.unparse(node.targets[0]), ast.unparse(node)
                case ast.AnnAssign():
                    yield scope + ast.unparse(node.target), ast.unparse(node)
                case ast.ImportFrom():
                    yield from ((alias.name, node.module) for alias in node.names)
                case ast.Expr(ast.Constant()):
                    pass
                case _:
                    yield ast.unparse(node), ""

    return dict(visit(ast.parse("\n".join(sources)).body, ""))


def snapshot_of(fsm):
    fsm.snapshot().persist(sink := io.BytesIO())
    return sink.getvalue()


class Service:
    """The members share one directory. Shell commands from the pages run there, on this service's ports."""

    def __init__(self, home, names=NAMES, example=EXAMPLE):
        self.base, self.ports, self.processes = free_ports(15)[0], {}, {}
        self.home, self.host, self.tls, self.headers = shutil.copytree(example, home), "127.0.0.1", None, {}
        program = home / "bin" / "pyraft"
        program.parent.mkdir()
        program.write_text(f'#!/bin/sh\nexec {shlex.quote(sys.executable)} -m pyraft "$@"\n')
        program.chmod(0o755)
        self.env = os.environ | {"PYTHONPATH": str(PROJECT), "PATH": f"{program.parent}:{os.environ['PATH']}"}
        self.token = token_hex()
        (home / "tokens").write_text(f"operator admin {sha256(self.token.encode()).hexdigest()}\n")
        self.add(*names)
        servers = ",".join(f"http://127.0.0.1:{port}/raft" for port in self.ports.values())
        self.env |= {"PYRAFT_TOKEN": self.token, "PYRAFT_SERVERS": servers}

    def add(self, *names):
        self.ports |= {name: self.base + int(name[1]) for name in names}
        self.env["MEMBERS"] = json.dumps(
            {name: f"{self.host}:{port + 10}" for name, port in self.ports.items()}
        )

    def secure(self):
        """Enable TLS and authentication as the production page does."""
        if not (shutil.which("openssl") and shutil.which("curl")):
            pytest.skip("needs openssl and curl")
        create, start, *_ = blocks("run-it-in-production", "sh")
        self.source(create + start.partition("python -m")[0])
        self.token = self.env["OPERATOR_TOKEN"]
        servers = self.env["PYRAFT_SERVERS"].replace("http://127.0.0.1", "https://localhost")
        self.env |= {"PYRAFT_SERVERS": servers, "PYRAFT_TOKEN": self.token, "PYRAFT_CA": "ca.pem"}
        self.env["LISTEN"] = "127.0.0.1"
        self.host, self.tls = "localhost", ssl.create_default_context(cafile=self.home / "ca.pem")
        self.headers = {"Authorization": f"Bearer {self.env['SHOP_TOKEN']}"}
        self.add()  # The page lists three members.
        return self

    def localize(self, script):
        script = re.sub(r"n\d\.example", "localhost", script)
        return re.sub(r":([78])00(\d)\b", lambda n: f":{self.base + int(n[2]) + 10 * (n[1] == '7')}", script)

    def run(self, script):
        return subprocess.check_output(
            ["sh", "-ec", self.localize(script)],
            cwd=self.home,
            env=self.env,
            text=True,
            timeout=2 * WAIT_TIMEOUT,
        )

    def source(self, script):
        dump = shlex.join([sys.executable, "-c", "import json, os; print(json.dumps(dict(os.environ)))"])
        self.env = json.loads(self.run(script + dump))

    def launch(self, name):
        command = [sys.executable, "-m", "service", name, str(self.ports[name])]
        self.processes[name] = subprocess.Popen(command, cwd=self.home, env=self.env)

    def start(self, *names, ready="/raft/v1/ready"):
        for name in names:
            self.launch(name)
        for name in names:
            assert self.send(name, ready)[0] == 200

    def stop(self, name, number=signal.SIGTERM):
        self.processes[name].send_signal(number)
        return self.processes[name].wait(WAIT_TIMEOUT)

    def deploy(self, release, *names):
        """Install the code in the folder ``release``, and restart ``names`` one at a time."""
        shutil.rmtree(self.home / "__pycache__", ignore_errors=True)
        for file in release.glob("*.py"):
            shutil.copy(file, self.home)
        for name in names:
            self.stop(name)
            self.start(name)

    def connect(self, name):
        if self.tls:
            return closing(
                HTTPSConnection(self.host, self.ports[name], timeout=WAIT_TIMEOUT, context=self.tls)
            )
        return closing(HTTPConnection(self.host, self.ports[name], timeout=WAIT_TIMEOUT))

    def send_once(self, name, path, key=None, body=None, **headers):
        """Return the status and the body. A request with a key or a body is a POST."""
        headers = self.headers | headers | ({"Idempotency-Key": key} if key else {})
        with suppress(OSError, HTTPException), self.connect(name) as connection:
            connection.request("POST" if key or body is not None else "GET", path, body, headers)
            response = connection.getresponse()
            return response.status, json.load(response)
        return 503, None

    def send(self, name, path, *arguments, **options):
        """Repeat a request while its outcome is unknown."""

        def attempt():
            response = self.send_once(name, path, *arguments, **options)
            return response[0] != 503 and response

        return eventually(attempt, f"{name} answers {path}", pause=0.05)

    def operate(self, name, path, body=None):
        return self.send(name, path, body=body, Authorization=f"Bearer {self.token}")

    def leader(self):
        return self.operate("n1", "/raft/v1/status")[1]["leader"]

    def snapshot(self, name):
        assert self.operate(name, "/raft/v1/snapshot", "")[0] == 200

    def check_healthy(self):
        def is_healthy():
            with chdir(self.home):
                if run_cli(["status", "--strict"], self.env)[0]:
                    return False
                return "3 of 3 members have equal states" in run_cli(["verify"], self.env)[1]

        eventually(is_healthy, "the cluster is healthy", pause=0.2)

    def close(self):
        for name in self.processes:
            self.stop(name, signal.SIGKILL)


@contextmanager
def clients(service):
    """Hold and buy seats throughout the block. A doubled request would be refused, and a lost one shows at the end."""

    def send(members, path):
        def attempt():
            response = service.send_once(next(members), path, path)
            return response[0] != 503 and response

        response = eventually(attempt, path, pause=0.02)
        assert (response[0], eventually(attempt, path, pause=0.02)) == (200, response)
        return response[1]

    def run(owner):
        members = cycle(NAMES)
        for number in count():
            send(members, f"/seats/{owner}{number}/hold?owner={owner}&seconds=600")
            sold[f"{owner}{number}"] = send(members, f"/seats/{owner}{number}/buy?owner={owner}")
            if stopping.wait(0.3):
                return

    sold, stopping = {}, threading.Event()
    with ThreadPoolExecutor() as pool:
        futures = [pool.submit(run, owner) for owner in ("x", "y")]
        try:
            yield sold
        finally:
            stopping.set()
    for future in futures:
        future.result()
    assert {seat: service.send("n1", f"/seats/{seat}")[1] for seat in sold} == sold
