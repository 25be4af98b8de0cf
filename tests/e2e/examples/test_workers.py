"""Run copies of examples/workers with the commands of docs/how-to/run-under-gunicorn.md."""

import json
import logging
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing, suppress
from hashlib import sha256
from textwrap import indent
from types import SimpleNamespace

import pytest

from pyraft import Client
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.embedded import kill_all, pid_of
from tests.support.http_clusters import running
from tests.support.ports import free_ports
from tests.support.project import PROJECT
from tests.support.releases import code_of
from tests.support.reservations import EXAMPLE, NAMES, Service, blocks, clients
from tests.support.serve_processes import run_cli

PAGE, WORKERS = "../how-to/run-under-gunicorn", PROJECT / "examples" / "workers"
VIEW, QUERY, RUN_ALONE = blocks(PAGE, "python")
COPY, DEVELOP, REQUEST, TEST, START, LINK, CHECK, DEPLOY, SWITCH = blocks(PAGE, "sh")

HOLD, REFUND, FREE = "/seats/a1/hold?owner=ann", "/seats/a1/refund?owner=ann", (200, {"state": "free"})
UNHEALTHY = "`pyraft status --strict` must succeed first"
OVERDUE_HOLD = json.dumps([None, 0, "v2/hold", ["late", "ann", 1]]).encode()
REFUND_ROUTES = {
    "flask_app.py": """
@app.post("/seats/<seat>/refund")
def refund(seat):
    return respond(*submit(retry_key(request.headers.get), Seats.refund, seat, request.args["owner"]))
""",
    "django_app/views.py": """
def refund(request, seat):
    return respond(*submit(retry_key(request.headers.get), Seats.refund, seat, request.GET["owner"]))

urlpatterns.append(path("seats/<seat>/refund", refund))
""",
}


def environment(home):
    programs = f"{os.path.dirname(sys.executable)}:{os.environ['PATH']}"
    variables = {
        "HOME": str(home),
        "XDG_RUNTIME_DIR": str(home),
        "PYTHONPATH": str(PROJECT),
        "PATH": programs,
    }
    return {name: value for name, value in os.environ.items() if not name.startswith("PYTEST")} | variables


def copy_project(home):
    subprocess.run(["sh", "-ec", COPY], cwd=PROJECT, env=environment(home), check=True)
    assert not (home / "seats/seats.py").is_symlink()
    shutil.rmtree(home / "seats/dev-data", ignore_errors=True)
    return home / "seats"


def edit(file, old, new):
    text = file.read_text()
    assert text.count(old) == 1
    file.write_text(text.replace(old, new))


def append(file, code):
    file.write_text(file.read_text() + code)


def test_the_page_quotes_the_project():
    assert VIEW in (WORKERS / "flask_app.py").read_text()
    assert indent(QUERY, "    ") in (WORKERS / "queries.py").read_text()


MORE_TESTS = """

import cluster
from queries import ReadableSeats
from seats import Seats

def test_a_forgotten_query_decorator_is_not_reported_as_an_outage(web, monkeypatch):
    assert web.get("/seats/a1", headers={"Authorization": "Bearer dev"}).json == {"state": "free"}
    monkeypatch.setattr(ReadableSeats, "lookup", ReadableSeats.lookup.__wrapped__)
    response = web.get("/seats/a1", headers={"Authorization": "Bearer dev"})
    assert (response.status_code, response.json) == (500, {"error": "internal error"})

def test_the_body_of_a_command_may_be_none(web, monkeypatch):
    def buy(self, now, seat, owner):
        return 200, None

    monkeypatch.setattr(Seats, "buy", buy)
    assert post(web, "/seats/a1/buy?owner=ann", "k1") == (200, None)

def test_the_key_is_bounded_and_keeps_its_form(web):
    assert post(web, "/seats/a1/hold?owner=ann", "k" * 65)[0] == 422
    first = cluster.submit('["developer", "k1"]', Seats.hold, "a1", "ann", 600)
    assert post(web, "/seats/a1/hold?owner=ann", "k1") == first and first[0] == 200

def test_an_outage_asks_for_a_retry(web, member):
    member.stop()
    assert post(web, "/seats/a1/hold?owner=ann", "k1")[0] == 503
"""


def test_the_tests_of_a_copy_pass_with_both_frameworks_and_leave_no_state(tmp_path):
    project = copy_project(tmp_path)
    append(project / "test_web.py", MORE_TESTS)
    env = environment(tmp_path) | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(["sh", "-ec", TEST], cwd=project, env=env, capture_output=True, text=True)

    assert " 14 passed" in done.stdout and not done.returncode, done.stdout
    assert not (project / "dev-data").exists()


@pytest.mark.parametrize("after", ["run_tasks = true", 'id = "n1"', "stop_on_divergence = true"])
def test_a_mistyped_setting_fails_the_import_that_deploy_checks(tmp_path, after):
    settings = (project := copy_project(tmp_path)) / "settings.toml"
    edit(settings, "tls = [", "tls = []  # ")
    edit(settings, after, f"{after}\nmistyped = 1")
    env = environment(tmp_path) | {"SEATS_HOME": str(project)}
    done = subprocess.run(
        [sys.executable, "-m", "cluster"], cwd=project, env=env, capture_output=True, text=True
    )

    assert done.returncode and "'mistyped'" in done.stderr and not (project / "data").exists()


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("curl"), reason="needs curl")
@pytest.mark.parametrize("command", DEVELOP.splitlines(), ids=["flask", "django"])
def test_development_shows_the_state_machine_and_runs_the_task(tmp_path, command):
    def request(seat):
        script = REQUEST.replace("8000", port).replace("a1", seat).replace("k1", seat)
        return subprocess.run(["sh", "-c", script], capture_output=True, text=True).stdout

    project, port, output = copy_project(tmp_path), str(free_ports(1)[0]), tmp_path / "output"
    bugs = 'print("holding", seat)\nif seat == "pause":\n    breakpoint()\nassert seat != "bug"\n'
    first_line = "        if seat in self.seats:\n"
    edit(project / "seats.py", first_line, indent(bugs, " " * 8) + first_line)
    (tmp_path / "typed").write_text("p owner.upper()\ncontinue\n")
    with output.open("w") as terminal, (tmp_path / "typed").open() as typed:
        server = subprocess.Popen(
            command.replace("8000", port).split(),
            cwd=project,
            env=environment(tmp_path) | {"PYTHONUNBUFFERED": "1"},
            stdin=typed,
            stdout=terminal,
            stderr=terminal,
            start_new_session=True,
        )
    try:
        eventually(lambda: '"held"' in request("a1"), "the development server responds", pause=0.2)
        assert '"held"' in request("pause") and "internal error" in request("bug")
        with Client(f"unix:{project}/dev-data/member.sock", timeout=WAIT_TIMEOUT) as client:
            assert client.apply(OVERDUE_HOLD).result()[0] == 200
            # The same command succeeds again only after the task has ended the first hold.
            eventually(lambda: client.apply(OVERDUE_HOLD).result()[0] == 200, "the task runs", pause=0.2)
    finally:
        os.killpg(server.pid, signal.SIGKILL)
        server.wait()
        print(shown := output.read_text())
    assert "holding a1" in shown and "'ANN'" in shown and 'assert seat != "bug"' in shown


class Gunicorns(Service):
    """Three machines, each with its own releases and gunicorn. n2 runs Django, and the others Flask."""

    def __init__(self, home):
        super().__init__(home)
        self.env["PYRAFT_SERVERS"] = ",".join(map(self.socket, NAMES))
        self.headers = {"Authorization": "Bearer secret"}
        members = ", ".join(f'{id} = "{address}"' for id, address in json.loads(self.env["MEMBERS"]).items())
        for name in NAMES:
            (home / name / "releases").mkdir(parents=True)
            self.add_releases(name)
            template = (WORKERS / "settings.toml").read_text().splitlines()
            own = {"tls": "[]", "id": f'"{name}"', "members": f"{{ {members} }}"}
            lines = [
                f"{key} = {own[key]}" if (key := line.split(" ")[0]) in own else line for line in template
            ]
            lines.append(f'shop = "{sha256(b"secret").hexdigest()}"')
            (home / name / "settings.toml").write_text("\n".join(lines))

    def add_releases(self, name):
        releases = self.home / name / "releases"
        first = copy_project(self.home / name).rename(releases / "1")
        if name == "n2":
            edit(first / "gunicorn.conf.py", '= "flask_app:app"', '= "django_app.wsgi:app"')
        second, careless, unreadable, broken = (
            shutil.copytree(first, releases / each) for each in ("2", "careless", "unreadable", "broken")
        )
        shutil.copy(EXAMPLE / "release2/seats.py", second)
        edit(careless / "seats.py", "the seat is taken", "choose another seat")
        edit(unreadable / "seats.py", "seats 2", "seats 3")
        for file, route in REFUND_ROUTES.items():
            append(second / file, route)
            append(broken / file, "import no_such_module\n")

    def data(self, name):
        return (self.home / name / "data").resolve()

    def socket(self, name):
        return f"unix:{self.home / name}/data/member.sock"

    def on_machine(self, name, script):
        """Return the arguments of a process that runs ``script`` on one machine."""
        home = self.home / name
        env = environment(home) | {"SEATS_HOME": str(home)}
        env["PATH"] = f"{self.home / 'bin'}:{env['PATH']}"
        return {"args": ["sh", "-ec", script.replace("/srv/seats", str(home))], "cwd": home, "env": env}

    def shell(self, name, script, release="2"):
        """Return the exit code and the output."""
        arguments = self.on_machine(name, script.replace("releases/2", f"releases/{release}"))
        done = subprocess.run(**arguments, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        print(done.stdout)
        return done.returncode, done.stdout

    def launch(self, name):
        command = START.strip().replace("\ngunicorn", "\nexec gunicorn")
        command += f" --timeout 100 --bind 127.0.0.1:{self.ports[name]}"
        self.processes[name] = subprocess.Popen(**self.on_machine(name, command), start_new_session=True)

    def stop(self, name, number=signal.SIGKILL):
        with suppress(ProcessLookupError):
            os.killpg(self.processes[name].pid, number)
        self.processes[name].wait(WAIT_TIMEOUT)
        kill_all(self.data(name))

    def leader(self):
        return json.loads(run_cli(["status", "--json"], self.env)[1])["leader"]

    def run_when_healthy(self, name, script, release="2"):
        """Repeat a script that has refused because a member was still catching up, or its copy was torn."""

        def attempt():
            result = self.shell(name, script, release)
            return UNHEALTHY not in result[1] and "usable copy" not in result[1] and result

        return eventually(attempt, f"{script} finds a healthy cluster", timeout=4 * WAIT_TIMEOUT)

    def check_refused(self, name, release, reason, run=None):
        before = pid_of(self.data(name), "member")
        code, output = (run or self.run_when_healthy)(name, DEPLOY, release)
        assert code and reason in output and "not deployed" in output
        assert (self.home / name / "current").resolve().name == "1" and pid_of(
            self.data(name), "member"
        ) == before
        assert self.send(name, "/seats/a1")[0] == 200

    def deploy(self, name):
        """Deploy the second release, which must turn a refund away."""

        def is_refused():
            with suppress(json.JSONDecodeError):  # An old worker has no such route.
                return self.send_once(name, REFUND, "refund") == (503, {"error": "not enabled yet"})

        before = pid_of(self.data(name), "member")
        code, output = self.run_when_healthy(name, DEPLOY)
        assert code == 0 and "3 of 3 members have equal states" in output
        pid_of(self.data(name), "member", other_than=before)
        eventually(is_refused, f"{name} runs the second release", pause=0.1)


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.skipif(sys.platform != "linux", reason="the scripts need flock")
def test_three_gunicorns_lose_nothing_through_a_killed_leader_and_the_second_release(tmp_path):
    with closing(Gunicorns(tmp_path / "service")) as service:
        for name in NAMES:
            service.launch(name)
        held, bought = service.send("n1", HOLD, "k1"), service.send("n2", "/seats/a1/buy?owner=ann", "k2")
        assert (held[0], service.send("n3", "/seats/a1")) == (200, bought)
        with Client(service.socket("n3"), timeout=WAIT_TIMEOUT) as client:
            assert client.apply(OVERDUE_HOLD).result()[0] == 200
        eventually(lambda: service.send("n3", "/seats/late") == FREE, "a worker ends the hold", pause=0.1)

        assert service.run_when_healthy("n3", CHECK, "careless")[0] == 1  # It compares too few commands.
        assert {service.send("n3", HOLD, f"refused {number}")[0] for number in range(110)} == {409}
        assert [service.run_when_healthy("n3", CHECK, release)[0] for release in ("careless", "2")] == [5, 0]
        service.check_refused("n3", "careless", "replays differently")
        service.check_refused("n3", "unreadable", "unknown snapshot format")
        service.check_refused("n2", "broken", "no_such_module")
        assert not [*service.home.glob("*/check.*")]

        with clients(service) as sold:
            service.stop(leader := eventually(service.leader))
            wanted = len(sold) + 3
            eventually(lambda: len(sold) >= wanted, "sales continue")
            service.check_refused("n2" if leader == "n1" else "n1", "2", UNHEALTHY, service.shell)
            # The member returns as if from an application that kept its data elsewhere.
            moved = service.data(leader).rename(tmp_path / "myapp")
            assert service.shell(leader, LINK.replace("/var/lib/myapp", str(moved)))[0] == 0
            service.launch(leader)
            service.check_healthy()

            service.deploy("n1")
            assert "the common version is 1" in service.run_when_healthy("n1", SWITCH)[1]
            service.deploy("n2")
            service.stop("n3")
            assert UNHEALTHY in service.shell("n1", SWITCH)[1]
            service.launch("n3")
            service.check_healthy()
            service.deploy("n3")
            assert service.run_when_healthy("n1", SWITCH) == (0, "[200, {'active': 2}]\n")

        assert [service.send(name, REFUND, "refund") for name in NAMES] == [(200, {"refund": 1})] * 3
        assert [service.send(name, HOLD, "k1") for name in NAMES] == [held] * 3
        assert service.send("n1", "/seats/a1") == FREE
        service.check_healthy()


@pytest.mark.slow
def test_the_commands_of_the_class_with_queries_still_run_on_release_0_10(tmp_path):
    """That release raises if a command calls a marked method, so the project must mark none."""
    program = """
from pyraft import __version__
from queries import ReadableSeats
fsm = ReadableSeats()
print(__version__, fsm.hold(0, "a1", "ann", 5)[0], fsm.buy(1, "a1", "ann")[0], fsm.expire(9)[0])
"""
    env = os.environ | {"PYTHONPATH": str(code_of("480fa057"))}
    output = subprocess.check_output([sys.executable, "-c", program], cwd=copy_project(tmp_path), env=env)
    assert output == b"0.10.0 200 200 200\n"


def test_the_task_with_outside_effects_holds_the_lock_and_outlasts_an_error(tmp_path):
    def work(token):
        tokens.append(token)
        assert len(client.lock("mail").holders().result()) == 1
        if len(tokens) == 1:
            raise ValueError

    with running(tmp_path, 1) as (server,):
        client, tokens = server.client(timeout=WAIT_TIMEOUT), []
        stopping = SimpleNamespace(is_set=lambda: len(tokens) > 1, wait=lambda seconds: len(tokens) > 1)
        names = {"client": lambda: client, "log": logging, "stopping": stopping, "Callable": Callable}
        exec(RUN_ALONE, names)
        names["run_alone"]("mail", work)
    assert len(tokens) == 2 and tokens[0] < tokens[1]
