"""Copies of examples/workers, and machines that run them with the commands of examples/workers/README.md."""

import json
import os
import re
import runpy
import shlex
import shutil
import signal
import subprocess
import sys
from contextlib import suppress
from hashlib import sha256
from xmlrpc.client import ServerProxy

from pyraft import dispatch
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.embedded import kill_all
from tests.support.project import PROJECT
from tests.support.reservations import EXAMPLE, NAMES, Service, blocks
from tests.support.serve_processes import run_cli

PAGE, WORKERS = "../../examples/workers/README", PROJECT / "examples" / "workers"
COPY, DEVELOP, REQUEST, TEST, *_PRODUCTION = blocks(PAGE, "sh")
SET_UP, START, STATUS, CHECK, DEPLOY, MIGRATE, BY_HAND, LINK, MOVE = _PRODUCTION

UNHEALTHY = "`pyraft status --strict` must succeed first"
STATE = runpy.run_path(str(WORKERS / "seats.py"))
OVERDUE_HOLD = dispatch.encode(None, STATE["Seats"].hold, "late", "ann", 0)
DIGEST = sha256(b"secret").hexdigest()
SUPERVISORD = """
[supervisord]
nodaemon = true
silent = true
[inet_http_server]
port = 127.0.0.1:{port}
[supervisorctl]
serverurl = http://127.0.0.1:{port}
[rpcinterface:supervisor]
supervisor.rpcinterface_factory = supervisor.rpcinterface:make_main_rpcinterface
[include]
files = supervisor.conf
"""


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
    """Return a copy that has a virtual environment, and a page that does not use the cluster."""
    subprocess.run(["sh", "-ec", COPY], cwd=PROJECT, env=environment(home), check=True)
    project = home / "seats"
    shutil.rmtree(project / "dev-data", ignore_errors=True)
    (project / "venv").symlink_to(sys.prefix)
    append(project / "flask_app.py", 'app.get("/login")(lambda: {})\n')
    append(project / "django_app/views.py", 'urlpatterns.append(path("login", lambda _: respond(200, {})))\n')
    return project


def holds_overdue_seat(client):
    """Hold the seat "late" for no time, and return whether it was free."""
    return isinstance(client.apply(OVERDUE_HOLD).result(), STATE["Seat"])


def install_second_release(project):
    for name in "seats.py", "test_commands.py":
        shutil.copy(EXAMPLE / "release2" / name, project)
    shutil.copytree(EXAMPLE / "release2/recordings", project / "recordings", dirs_exist_ok=True)


def edit(file, old, new):
    text = file.read_text()
    assert text.count(old) == 1
    file.write_text(text.replace(old, new))


def append(file, code):
    file.write_text(file.read_text() + code)


def fill_in(template, **values):
    """Return the text of a TOML template with other values."""
    lines = template.read_text().splitlines()
    return "".join(
        f"{key} = {values[key]}\n" if (key := x.split(" ")[0]) in values else f"{x}\n" for x in lines
    )


class Machines(Service):
    """Machines with their own releases, supervisord and gunicorn. n2 runs Django, and the others Flask."""

    def __init__(self, home, names=NAMES):
        super().__init__(home, names)
        self.env["PYRAFT_SERVERS"] = ",".join(map(self.socket, names))
        self.headers, self.supervisors = {"Authorization": "Bearer secret"}, []
        self.members = self.env["MEMBERS"].replace('": ', '" = ')
        control = f"{shlex.quote(sys.executable)} -m supervisor.supervisorctl"
        self.add_program("supervisorctl", f'exec {control} -c "$SEATS_HOME/supervisord.conf" "$@"')
        for name in names:
            (home / name / "releases").mkdir(parents=True)
            copy_project(home / name).rename(self.release(name))
            settings = fill_in(WORKERS / "member.toml", tls=[], id=repr(name), bootstrap=self.members)
            (home / name / "member.toml").write_text(settings)
            (home / name / "callers").write_text(f"shop {DIGEST}\n")

    def add_program(self, name, script):
        (self.home / "bin" / name).write_text(f"#!/bin/sh\n{script}\n")
        (self.home / "bin" / name).chmod(0o755)

    def release(self, name, release="1"):
        return self.home / name / "releases" / release

    def add_release(self, name, release):
        return shutil.copytree(self.release(name), self.release(name, release), symlinks=True)

    def deployed(self, name):
        return (self.home / name / "member").resolve().name

    def socket(self, name):
        return f"unix:{self.home / name}/data/member.sock"

    def spawn(self, name, script, release="2", **options):
        home = self.home / name
        env = environment(home) | {"SEATS_HOME": str(home)}
        env["PATH"] = f"{self.home / 'bin'}:{env['PATH']}"
        script = script.replace("releases/2", f"releases/{release}").replace("/srv/seats", str(home))
        return subprocess.Popen(["sh", "-ec", script], cwd=home, env=env, start_new_session=True, **options)

    def shell(self, name, script, release="2"):
        """Return the exit code and the output."""
        process = self.spawn(
            name, script, release, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )
        print(output := process.communicate()[0])
        return process.returncode, output

    def run_when_healthy(self, name, script, release="2"):
        """Repeat a script that has refused because a member was still catching up, or its copy was torn."""

        def attempt():
            result = self.shell(name, script, release)
            return UNHEALTHY not in result[1] and "usable copy" not in result[1] and result

        return eventually(attempt, f"{script} finds a healthy cluster", timeout=4 * WAIT_TIMEOUT)

    def supervise(self, name, script=SET_UP):
        """Start supervisord, and then add the member to it with ``script``."""
        home = self.home / name
        (home / "supervisord.conf").write_text(SUPERVISORD.format(port=self.ports[name] + 4))
        self.supervisors.append(self.spawn(name, "exec python -m supervisor.supervisord -c supervisord.conf"))
        eventually(lambda: not self.shell(name, "supervisorctl pid")[0], "supervisord responds", pause=0.2)
        program = re.sub(r"user = .*\n", "", (WORKERS / "supervisor.conf").read_text())
        (home / "supervisor.conf").write_text(program.replace("/srv/seats", str(home)))
        assert self.shell(name, script)[0] == 0

    def control(self, name, method="getProcessInfo"):
        with ServerProxy(f"http://127.0.0.1:{self.ports[name] + 4}") as proxy:
            return getattr(proxy.supervisor, method)("seats-member")

    def launch(self, name, command=START):
        command = command.replace("flask_app", "django_app.wsgi") if name == "n2" else command
        options = f"--timeout 100 --bind 127.0.0.1:{self.ports[name]}"
        self.processes[name] = self.spawn(name, f"exec {command.strip()} {options}")

    def stop(self, name, number=signal.SIGKILL):
        with suppress(ProcessLookupError):
            os.killpg(self.processes[name].pid, number)
        self.processes[name].wait(WAIT_TIMEOUT)

    def deploy_web(self, name):
        self.stop(name, signal.SIGTERM)
        assert self.shell(name, "ln -sfn releases/2 current")[0] == 0
        self.launch(name)
        assert self.send(name, "/login") == (200, {})

    def leader(self):
        return json.loads(run_cli(["status", "--json"], self.env)[1])["leader"]

    def check_only_the_feature_is_down(self, name):
        assert self.send_once(name, "/seats/a1") == (
            503,
            {"error": "outcome unknown; repeat the same request"},
        )
        assert self.send_once(name, "/login", Authorization="") == (200, {})

    def check_refused(self, name, release, reason, run=None):
        before = self.deployed(name), self.control(name)["pid"]
        code, output = (run or self.run_when_healthy)(name, DEPLOY, release)
        assert code and reason in output and "not deployed" in output
        assert (self.deployed(name), self.control(name)["pid"]) == before
        assert self.send(name, "/seats/a1")[0] == 200

    def close(self):
        super().close()
        for supervisor in self.supervisors:
            supervisor.terminate()
        for supervisor in self.supervisors:
            supervisor.wait(2 * WAIT_TIMEOUT)
        for name in self.ports:
            kill_all((self.home / name / "data").resolve())
        for log in self.home.glob("*/member.log"):
            print(log, log.read_text()[-5000:])
