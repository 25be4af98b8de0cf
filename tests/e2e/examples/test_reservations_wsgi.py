"""Run the Flask applications of docs/how-to/run-under-gunicorn.md on the tutorial's state machine."""

import json
import logging
import os
import signal
import subprocess
import sys
from contextlib import closing, suppress
from textwrap import indent
from types import SimpleNamespace

import pytest

from pyraft import Client
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.embedded import kill_all, pid_of
from tests.support.http_clusters import running
from tests.support.releases import code_of
from tests.support.reservations import EXAMPLE, NAMES, Service, blocks, clients
from tests.support.serve_processes import run_cli

PAGE = "../how-to/run-under-gunicorn"
[MOUNT], [SAVE] = blocks(PAGE, "diff"), blocks("../operations/undo-a-bad-write", "bash")
ROUTES, QUERIES, WEB, HOOK, RUN_ALONE, NEW_QUERY, NEW_ROUTES, SWITCH_SCRIPT = blocks(PAGE, "python")
_, CHECK, SWITCH, START, RELOAD, _ = blocks(PAGE, "sh")

SEATS = (EXAMPLE / "seats.py").read_text()
FIRST = {"seats.py": SEATS, "queries.py": QUERIES, "web.py": WEB, "gunicorn.conf.py": HOOK}
RELEASES = {
    "1": FIRST,
    "careless": FIRST | {"seats.py": SEATS.replace("the seat is taken", "choose another seat")},
    "2": {
        "seats.py": (EXAMPLE / "release2/seats.py").read_text(),
        "queries.py": QUERIES + indent(NEW_QUERY, "    "),
        "web.py": WEB + NEW_ROUTES,
        "gunicorn.conf.py": HOOK,
        "switch.py": SWITCH_SCRIPT,
    },
}
OVERDUE_HOLD = json.dumps([None, 0, "v2/hold", ["late", "ann", 1]]).encode()
HOLD, REFUND, FREE = "/seats/a1/hold?owner=ann", "/seats/a1/refund?owner=ann", (200, {"state": "free"})


class Gunicorns(Service):
    """Three machines, each with its own releases, data directory and gunicorn."""

    def __init__(self, home):
        super().__init__(home)
        self.env["PYRAFT_SERVERS"] = ",".join(map(self.socket, NAMES))
        for name in NAMES:
            for release, files in RELEASES.items():
                (folder := home / name / "releases" / release).mkdir(parents=True)
                for file, code in files.items():
                    (folder / file).write_text(code)
            (home / name / "current").symlink_to("releases/1")

    def data(self, name):
        return self.home / name / "data"

    def socket(self, name):
        return f"unix:{self.data(name)}/member.sock"

    def on_machine(self, name, script):
        """Return the arguments of a process that runs ``script`` on one machine."""
        home = str(self.home / name)
        variables = {"MEMBER_ID": name, "DATA": str(self.data(name)), "HOME": home, "XDG_RUNTIME_DIR": home}
        variables["PATH"] = f"{self.home / 'bin'}:{os.path.dirname(sys.executable)}:{os.environ['PATH']}"
        return {
            "args": ["sh", "-c", script.replace("/srv/myapp", home)],
            "cwd": home,
            "env": self.env | variables,
        }

    def shell(self, name, script):
        return subprocess.run(**self.on_machine(name, script), capture_output=True, text=True)

    def launch(self, name):
        command = f"exec {START.strip()} --workers 2 --timeout 100 --bind 127.0.0.1:{self.ports[name]}"
        self.processes[name] = subprocess.Popen(**self.on_machine(name, command), start_new_session=True)

    def stop(self, name, number=signal.SIGKILL):
        with suppress(ProcessLookupError):
            os.killpg(self.processes[name].pid, number)
        self.processes[name].wait(WAIT_TIMEOUT)
        kill_all(self.data(name))

    def leader(self):
        return json.loads(run_cli(["status", "--json"], self.env)[1])["leader"]

    def check(self, name, release):
        """Check a release against a copy of a running member, and return the exit code."""
        variables = f"PID={pid_of(self.data(name), 'member')} DIR=$DATA COPY=$(mktemp -d -p $HOME)"
        done = self.shell(name, f"{variables}\ncd $COPY\n{SAVE}cd /srv/myapp/releases/{release}\n{CHECK}")
        assert done.stdout.startswith("copied\n") and not list(self.home.glob("*/*/saved"))
        return done.returncode

    def reload(self, name):
        """Deploy the second release, which must turn a refund away."""

        def is_refused():
            with suppress(json.JSONDecodeError):  # An old worker has no such route.
                return self.send_once(name, REFUND, "refund") == (503, {"error": "not enabled yet"})

        self.shell(name, RELOAD).check_returncode()
        eventually(is_refused, f"{name} runs the second release", pause=0.1)
        self.check_healthy()

    def switch(self, name, version=2):
        done = self.shell(name, f"cd current && {SWITCH.replace('2', str(version))}")
        assert bool(done.returncode) == ("not switched" in done.stderr), done.stderr
        return done.stdout + done.stderr

    def switch_when_healthy(self, name, version=2):
        return eventually(lambda: "--strict" not in (output := self.switch(name, version)) and output)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="the check reads /proc")
def test_three_gunicorns_lose_nothing_through_a_killed_leader_and_the_second_release(tmp_path):
    with closing(Gunicorns(tmp_path / "service")) as service:
        for name in NAMES:
            service.launch(name)
        held, bought = service.send("n1", HOLD, "k1"), service.send("n2", "/seats/a1/buy?owner=ann", "k2")
        assert (held[0], service.send("n3", "/seats/a1")) == (200, bought)
        with Client(service.socket("n3"), timeout=WAIT_TIMEOUT) as client:
            assert client.apply(OVERDUE_HOLD).result()[0] == 200
        eventually(lambda: service.send("n3", "/seats/late") == FREE, "a worker ends the hold", pause=0.1)

        assert service.check("n3", "careless") == 1  # Too few commands, of which none shows the change.
        assert {service.send("n3", HOLD, f"refused {number}")[0] for number in range(110)} == {409}
        assert [service.check("n3", release) for release in ("careless", "2")] == [5, 0]

        with clients(service) as sold:
            service.stop(leader := eventually(service.leader))
            wanted = len(sold) + 3
            eventually(lambda: len(sold) >= wanted, "sales continue")
            service.launch(leader)
            service.check_healthy()

            service.reload("n1")
            for version in 1, 2:
                assert "the common version is 1" in service.switch_when_healthy("n1", version)
            service.reload("n2")
            service.stop("n3")
            assert "--strict` must succeed" in service.switch("n1")
            service.launch("n3")
            service.check_healthy()
            service.reload("n3")
            assert "{'active': 2}" in service.switch_when_healthy("n1")

        assert [service.send(name, REFUND, "refund") for name in NAMES] == [(200, {"refund": 1})] * 3
        assert [service.send(name, HOLD, "k1") for name in NAMES] == [held] * 3
        assert service.send("n1", "/seats/a1") == FREE
        service.check_healthy()


@pytest.mark.slow
def test_the_commands_of_the_class_with_queries_still_run_on_release_0_10(tmp_path):
    """That release raises if a command calls a marked method, so the page must mark none."""
    program = """
from pyraft import __version__
fsm = ReadableSeats()
print(__version__, fsm.hold(0, "a1", "ann", 5)[0], fsm.buy(1, "a1", "ann")[0], fsm.expire(9)[0])
"""
    (tmp_path / "seats.py").write_text(SEATS)
    env = os.environ | {"PYTHONPATH": str(code_of("480fa057"))}
    output = subprocess.check_output([sys.executable, "-c", QUERIES + program], cwd=tmp_path, env=env)
    assert output == b"0.10.0 200 200 200\n"


def patched(source, diff):
    for hunk in diff.split("@@\n"):
        lines = hunk.splitlines(keepends=True)
        old, new = ("".join(line[1:] for line in lines if line[0] != omitted) for omitted in "+-")
        assert source.count(old) == 1
        source = source.replace(old, new)
    return source


@pytest.mark.slow
def test_flask_is_mounted_beside_the_operators_routes(tmp_path):
    with closing(Service(tmp_path / "service", ["n1"])) as service:
        (service.home / "service.py").write_text(patched((EXAMPLE / "service.py").read_text(), MOUNT))
        (service.home / "routes.py").write_text(ROUTES)
        service.start("n1")

        assert service.send("n1", "/raft/v1/status")[0] == 401
        for command in OVERDUE_HOLD, json.dumps([None, 1e10, "v2/hold", ["a1", "ann", 1]]):
            assert service.operate("n1", "/raft/v1/apply", command)[0] == 200
        assert service.send("n1", "/seats/a1")[1]["state"] == "held"
        eventually(lambda: service.send("n1", "/seats/late") == FREE, "the leader ends the hold")
        assert service.stop("n1") == 0


def test_the_task_with_outside_effects_holds_the_lock_and_outlasts_an_error(tmp_path):
    def work(token):
        tokens.append(token)
        assert len(client.lock("mail").holders().result()) == 1
        raise SystemExit if len(tokens) > 1 else ValueError

    with running(tmp_path, 1) as (server,):
        client, tokens = server.client(timeout=WAIT_TIMEOUT), []
        names = {"client": client, "logging": logging, "time": SimpleNamespace(sleep=lambda seconds: None)}
        exec(RUN_ALONE, names)
        with pytest.raises(SystemExit):
            names["run_alone"]("mail", work)
    assert len(tokens) == 2 and tokens[0] < tokens[1]
