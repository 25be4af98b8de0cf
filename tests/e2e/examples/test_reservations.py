"""Run examples/reservations, and operate it as docs/tutorial/build-a-service.md does."""

from __future__ import annotations

import io
import json
import os
import runpy
import shutil
import signal
import subprocess
import sys
from contextlib import closing, suppress
from http.client import HTTPConnection
from textwrap import indent

import pytest

from pyraft import Log
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.markdown import blocks_of
from tests.support.ports import free_base
from tests.support.project import PROJECT

EXAMPLE = PROJECT / "examples" / "reservations"
SEATS, SERVICE = ((EXAMPLE / name).read_text() for name in ("seats.py", "service.py"))
BLOCKS = blocks_of((PROJECT / "docs" / "tutorial" / "build-a-service.md").read_text(), "build-a-service.md")
*SHOWN, NEW_COMMAND, NEW_ROUTE = (block.code for block in BLOCKS if block.language == "python")
START, INSPECT, BACK_UP = (block.code.splitlines() for block in BLOCKS if block.language == "sh")
STATE = runpy.run_path(str(EXAMPLE / "seats.py"))
NAMES = ("n1", "n2", "n3")


def apply(fsm, key, now, name, *arguments):
    return fsm.apply(Log(1, 1, data=json.dumps([key, now, name, arguments]).encode()))


def test_page_shows_the_whole_example():
    assert "".join(SHOWN).split() == "".join(code.partition("\n")[2] for code in (SEATS, SERVICE)).split()


def test_retry_gets_the_first_response_even_if_it_was_a_refusal():
    fsm = STATE["Seats"]()
    held = apply(fsm, "k2", 0, "hold", "a1", "ann", 5)
    assert apply(fsm, "k1", 1, "hold", "a1", "bob", 5)[0] == 409
    assert apply(fsm, "late", 5, "buy", "a1", "ann")[0] == 409
    apply(fsm, None, 5, "expire")

    assert apply(fsm, "k1", 6, "hold", "a1", "bob", 5)[0] == 409
    assert apply(fsm, "k2", 7, "hold", "a2", "ann", 5)[0] == 422
    assert apply(fsm, "k2", 8, "hold", "a1", "ann", 5) == held
    assert fsm.seats == {}


def test_restored_member_forgets_the_same_key():
    original, restored = STATE["Seats"](), STATE["Seats"]()
    for number in range(STATE["REMEMBERED"], 0, -1):
        apply(original, str(number), 0, "buy", "a1", "ann")
    restored.restore(io.BytesIO(original.snapshot()))
    for fsm in (original, restored):
        apply(fsm, "next", 0, "buy", "a1", "ann")

    assert len(restored.responses) == STATE["REMEMBERED"]
    assert restored.digest() == original.digest()


class Service:
    """Three processes that run a copy of the example."""

    def __init__(self, home):
        base = free_base()
        self.home, self.processes = shutil.copytree(EXAMPLE, home), {}
        self.ports = {name: base + number for number, name in enumerate(NAMES)}
        script = "\n".join([*START[:2], 'printf %s "$PYRAFT_TOKEN"'])
        self.token = subprocess.check_output(["sh", "-ec", script], cwd=home, text=True)
        self.env = os.environ | {
            "PYTHONPATH": str(PROJECT),
            "PYRAFT_TOKEN": self.token,
            "PYRAFT_SERVERS": ",".join(f"http://127.0.0.1:{port}/raft" for port in self.ports.values()),
            "MEMBERS": json.dumps({name: f"127.0.0.1:{port + 10}" for name, port in self.ports.items()}),
        }

    def launch(self, name):
        command = [sys.executable, "-m", "service", name, str(self.ports[name])]
        self.processes[name] = subprocess.Popen(command, cwd=self.home, env=self.env)

    def start(self, *names):
        for name in names:
            self.launch(name)
        for name in names:
            assert self.send(name, "/raft/v1/ready")[0] == 200

    def stop(self, name, number=signal.SIGTERM):
        self.processes[name].send_signal(number)
        return self.processes[name].wait(WAIT_TIMEOUT)

    def connect(self, name):
        return closing(HTTPConnection("127.0.0.1", self.ports[name], timeout=WAIT_TIMEOUT))

    def send(self, name, path, key=None, **headers):
        """Repeat a request while its outcome is unknown. A request with a key is a POST."""

        def attempt():
            with suppress(ConnectionError), self.connect(name) as connection:
                connection.request(
                    "POST" if key else "GET", path, None, {"Idempotency-Key": key} if key else headers
                )
                response = connection.getresponse()
                return response.status != 503 and (response.status, json.load(response))

        return eventually(attempt, f"{name} answers {path}", pause=0.05)

    def leader(self):
        return self.send("n1", "/raft/v1/status", Authorization=f"Bearer {self.token}")[1]["leader"]

    def run(self, command):
        subprocess.run(
            [sys.executable, "-m", *command.split()],
            cwd=self.home,
            env=self.env,
            check=True,
            timeout=WAIT_TIMEOUT,
        )

    def close(self):
        for name in self.processes:
            self.stop(name, signal.SIGKILL)


@pytest.mark.slow
def test_service_survives_a_leader_kill_and_the_operators_steps(tmp_path, capfd):
    with closing(Service(tmp_path / "service")) as service:
        send, home = service.send, service.home
        service.start(*NAMES)
        assert send("n1", "/raft/v1/status")[0] == 401
        leader = eventually(service.leader)
        first, second = (name for name in NAMES if name != leader)

        # A retry, a long poll and the expiry all outlast the leader.
        held = send(leader, "/seats/a1/hold?owner=ann&seconds=2", "k1")
        assert held[0] == 200
        with service.connect(first) as poll:
            poll.request("GET", "/seats/a1?seen=held")
            service.stop(leader, signal.SIGKILL)
            assert json.load(poll.getresponse()) == {"state": "free"}
        assert send(second, "/seats/a1/hold?owner=ann&seconds=2", "k1") == held
        send(first, "/seats/a1/hold?owner=bob&seconds=3600", "k2")
        sold = send(second, "/seats/a1/buy?owner=bob", "k3")
        assert sold == (200, {"state": "sold", "owner": "bob"})

        shutil.rmtree(home / "data" / leader)
        service.start(leader)
        assert send(leader, "/seats/a1") == sold

        service.run(BACK_UP[0])
        assert send(first, "/seats/a2/hold?owner=cy", "k4")[0] == 200
        service.run(BACK_UP[1])
        for name in NAMES:
            assert send(name, "/seats/a2") == (200, {"state": "free"})

        with service.connect("n1") as poll:
            poll.request("GET", "/seats/a1?seen=sold")
            assert send("n1", "/seats/a1") == sold  # The earlier request has now arrived too.
            assert service.stop("n1") == 0
            assert poll.getresponse().status == 503

        # The deployment misses n3, which must stop instead of diverging.
        (home / "seats.py").write_text(SEATS + indent(NEW_COMMAND, "    "))
        service.start("n1")
        (home / "service.py").write_text(SERVICE.replace("async def main", NEW_ROUTE + "async def main"))
        assert service.stop("n2", signal.SIGINT) == 0
        service.start("n2")
        assert send("n2", "/seats/a1/refund?owner=bob", "k5") == (200, {"state": "free"})
        assert service.processes["n3"].wait(WAIT_TIMEOUT) == 1
        service.start("n3")
        assert send("n3", "/seats/a1") == (200, {"state": "free"})
        for command in INSPECT:
            service.run(command)

        # A bug in the leader's task ends the process. A cluster of one makes that process the leader.
        service.close()
        shutil.rmtree(home / "data")
        service.env["MEMBERS"] = json.dumps({"n1": json.loads(service.env["MEMBERS"])["n1"]})
        (home / "service.py").write_text(SERVICE.replace("fsm.overdue(time.time())", "1 / 0"))
        service.launch("n1")
        assert service.processes["n1"].wait(WAIT_TIMEOUT) == 1
        errors = capfd.readouterr().err
        assert "ZeroDivisionError" in errors and "unknown command 'refund'" in errors
