"""Run examples/reservations, and operate it as docs/tutorial/build-a-service.md does."""

from __future__ import annotations

import io
import json
import os
import re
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
from tests.support.ports import free_ports
from tests.support.project import PROJECT
from tests.support.releases import code_of

EXAMPLE = PROJECT / "examples" / "reservations"
SEATS, SERVICE = ((EXAMPLE / name).read_text() for name in ("seats.py", "service.py"))
BLOCKS = blocks_of((PROJECT / "docs" / "tutorial" / "build-a-service.md").read_text(), "build-a-service.md")
*SHOWN, NEW_COMMAND, NEW_ROUTE = (block.code for block in BLOCKS if block.language == "python")
CHECK = SHOWN.pop(1)
START, INSPECT, GROW, BACK_UP = (block.code.splitlines() for block in BLOCKS if block.language == "sh")
STATE = runpy.run_path(str(EXAMPLE / "seats.py"))
NAMES = ("n1", "n2", "n3")


def apply(fsm, key, now, name, *arguments):
    return fsm.apply(Log(1, 1, data=STATE["encode"](key, now, name, *arguments)))


def earlier_example():
    """Return the folder of the example in release 0.7, which kept its own table of responses."""
    return code_of("4ede6e94", "examples/reservations") / "examples" / "reservations"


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


@pytest.mark.parametrize("seat", ["12", 12])
def test_restored_member_keeps_seats_and_responses(seat):
    original, restored = STATE["Seats"](), STATE["Seats"]()
    held = apply(original, "k1", 0, "hold", seat, "ann", 5)
    apply(restored, "k2", 0, "hold", "other", "cy", 5)
    restored.restore(io.BytesIO(original.snapshot()))

    assert restored.digest() == original.digest()
    assert apply(restored, "k1", 1, "hold", seat, "ann", 5) == held
    assert apply(restored, "k2", 1, "hold", seat, "bob", 5)[0] == 409
    assert restored.digest() != original.digest()


@pytest.mark.parametrize("seats", [{"a1": {12: "ann"}}, {"a1": {"at": (1, 2)}}, {(1, 2): {}}])
def test_snapshot_rejects_a_state_that_json_would_change(seats):
    fsm = STATE["Seats"]()
    fsm.seats = seats
    with pytest.raises(TypeError):
        fsm.snapshot()


def test_key_value_example_rejects_a_key_that_json_would_change():
    encode_write = runpy.run_path(str(EXAMPLE.parent / "raftexample" / "kvstore.py"))["encode_write"]
    assert encode_write("12", b"red") == b'["12", "red"]\n'
    with pytest.raises(TypeError, match="must be a str"):
        encode_write(12, b"red")


def test_unlisted_method_cannot_be_submitted():
    with pytest.raises(ValueError, match="add 'overdue' to COMMANDS"):
        STATE["encode"]("k1", 0, "overdue")


@pytest.mark.parametrize("command", ["v2/overdue", "v3/expire", "expire"])
def test_unlisted_method_or_other_version_is_fatal(command):
    fsm = STATE["Seats"]()
    with pytest.raises(NotImplementedError, match=command) as raised:
        fsm.apply(Log(1, 1, data=json.dumps(["k1", 0, command, []]).encode()))
    assert fsm.is_fatal(raised.value)


@pytest.mark.slow
def test_earlier_example_stops_on_a_current_command():
    fsm = runpy.run_path(str(earlier_example() / "seats.py"))["Seats"]()
    with pytest.raises(NotImplementedError) as raised:
        apply(fsm, "k1", 0, "hold", "a1", "ann", 5)
    assert fsm.is_fatal(raised.value)


@pytest.mark.slow
def test_state_machine_passes_the_pages_check():
    env = os.environ | {"PYTHONPATH": str(PROJECT)}
    subprocess.run([sys.executable, "-c", CHECK], cwd=EXAMPLE, env=env, check=True, timeout=WAIT_TIMEOUT)


class Service:
    """Processes that run a copy of the example."""

    def __init__(self, home, names=NAMES):
        base = free_ports(15)[0]
        self.home, self.processes = shutil.copytree(EXAMPLE, home), {}
        self.ports = {name: base + number for number, name in enumerate(names)}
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

    def send(self, name, path, key=None, body=None, **headers):
        """Repeat a request while its outcome is unknown. A request with a key or a body is a POST."""
        if key:
            headers["Idempotency-Key"] = key

        def attempt():
            with suppress(ConnectionError), self.connect(name) as connection:
                connection.request("POST" if key or body is not None else "GET", path, body, headers)
                response = connection.getresponse()
                return response.status != 503 and (response.status, json.load(response))

        return eventually(attempt, f"{name} answers {path}", pause=0.05)

    def leader(self):
        return self.send("n1", "/raft/v1/status", Authorization=f"Bearer {self.token}")[1]["leader"]

    def snapshot(self, name):
        assert self.send(name, "/raft/v1/snapshot", body="", Authorization=f"Bearer {self.token}")[0] == 200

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
        listed = SEATS.replace("COMMANDS = [", 'COMMANDS = ["refund", ')
        (home / "seats.py").write_text(listed + indent(NEW_COMMAND, "    "))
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

        # The cluster grows with the page's commands, on this test's ports.
        base = service.ports["n1"]
        export, *_, change = (
            re.sub(r":700(\d)", lambda n: f":{base + 9 + int(n[1])}", line) for line in GROW
        )
        service.env["MEMBERS"] = export.split("'")[1]
        service.ports |= {"n4": base + 3, "n5": base + 4}
        service.launch("n4")
        service.launch("n5")
        service.run(change)
        assert service.stop("n1") == service.stop("n2") == 0  # The quorum now needs both new members.
        assert send("n5", "/seats/a1/buy?owner=bob", "k3") == sold

        # A bug in the leader's task ends the process. A cluster of one makes that process the leader.
        service.close()
        shutil.rmtree(home / "data")
        service.env["MEMBERS"] = json.dumps({"n1": json.loads(service.env["MEMBERS"])["n1"]})
        (home / "service.py").write_text(SERVICE.replace("fsm.overdue(time.time())", "1 / 0"))
        service.launch("n1")
        assert service.processes["n1"].wait(WAIT_TIMEOUT) == 1
        errors = capfd.readouterr().err
        assert "ZeroDivisionError" in errors and "unknown command 'v2/refund'" in errors


@pytest.mark.slow
def test_service_stops_on_the_earlier_examples_data_and_leaves_it_intact(tmp_path, capfd):
    with closing(Service(tmp_path / "service", ["n1"])) as service:
        request = "n1", "/seats/a1/hold?owner=ann&seconds=3600", "k1"

        def deploy(example):
            shutil.copytree(example, service.home, dirs_exist_ok=True)
            service.launch("n1")

        deploy(earlier_example())
        held = service.send(*request)
        for problem in ("unknown command 'hold'", "unknown snapshot format"):
            if "snapshot" in problem:
                service.snapshot("n1")
            assert service.stop("n1") == 0
            deploy(EXAMPLE)
            assert service.processes["n1"].wait(WAIT_TIMEOUT) == 1
            assert re.search(f"{problem}.*run the release that wrote it", capfd.readouterr().err)
            deploy(earlier_example())
            assert service.send(*request) == held

        # A backup of that data is refused, and the member continues.
        service.run(BACK_UP[0])
        service.close()
        shutil.rmtree(service.home / "data")
        deploy(EXAMPLE)
        held = service.send(*request)
        with pytest.raises(subprocess.CalledProcessError):
            service.run(BACK_UP[1])
        assert "unknown snapshot format" in capfd.readouterr().err
        assert service.send(*request) == held


@pytest.mark.slow
def test_member_keeps_serving_after_bad_requests(tmp_path):
    with closing(Service(tmp_path / "service", ["n1"])) as service:
        service.start("n1")
        token = {"Authorization": f"Bearer {service.token}"}
        for path in ("sessions?ttl=5", "keys/a?add=1", "queues/a"):
            assert service.send("n1", f"/raft/v1/{path}", body="", **token)[0] == 501
        for seconds in ("0", "nan", "1e999", "9" * 5000):
            assert service.send("n1", f"/seats/a1/hold?owner=ann&seconds={seconds}", "k1")[0] == 422
        for key in (" ", "k" * 65):
            assert service.send("n1", "/seats/a1/hold?owner=ann", key)[0] == 422
        for number, text in enumerate(["%00", "%ff", "%ed%a0%80", "%22%5c", "x" * 5000]):
            assert service.send("n1", f"/seats/{text}/hold?owner={text}", f"\xff{number}")[0] == 200

        service.snapshot("n1")
        for path in ("/raft/", "/raft/metrics"):
            with service.connect("n1") as connection:
                connection.request("GET", path, None, token)
                assert connection.getresponse().status == 200
        assert service.stop("n1") == 0
