"""Follow the tutorials that take the counter and the service to three machines."""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.e2e.faults.network import HOSTS, inside
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.machines import with_machines
from tests.support.project import PROJECT
from tests.support.reservations import EXAMPLE, NAMES, blocks

PAGE = (PROJECT / "docs/tutorial/1-replicated-counter.md").read_text(encoding="utf-8")


def follow(home):
    home = Path(home)
    create, start, init = re.findall(r"(?m)^\d\. .*?[Rr]un `(.*?)`", PAGE)
    counter, *_, member = blocks("1-replicated-counter", "python")
    status, backup = blocks("1-replicated-counter", "sh")[-1].splitlines()
    add, replace = "pyraft members data add n4 10.0.0.4:7000", "pyraft init data --from counter.backup"
    program = counter + member
    for number, host in enumerate(HOSTS.values(), 1):
        program = program.replace(f"10.0.0.{number}", host)
    (files := home / "files").mkdir()
    (files / "counter.py").write_text(program)
    early = subprocess.run([sys.executable, "counter.py", "n1"], cwd=files, capture_output=True, text=True)
    assert (early.returncode, early.stderr.count("\n")) == (1, 1)
    assert "`secret` is missing" in early.stderr
    subprocess.run(["sh", "-ec", create], cwd=files, check=True)

    def run(machine, command, folder=None):
        words = shlex.split(re.sub("^pyraft", "python -m pyraft", command))[1:]
        command = [*inside(machine), sys.executable, *words]
        variables = os.environ | {"PYTHONUNBUFFERED": "1"}
        return subprocess.Popen(
            command, cwd=home / (folder or machine), env=variables, stdout=subprocess.PIPE, text=True
        )

    def succeed(machine, command):
        output = (process := run(machine, command)).communicate(timeout=2 * WAIT_TIMEOUT)[0]
        assert process.returncode == 0, command
        return output

    def stop(members):
        for member in members:
            member.terminate()
        assert {member.wait(WAIT_TIMEOUT) for member in members} == {0}

    members = []
    for number, machine in enumerate(HOSTS, 1):
        shutil.copytree(files, home / machine)
        members.append(run(machine, start.replace("n1", f"n{number}")))
    eventually(lambda: all((home / machine / "data/snapshots").exists() for machine in HOSTS), pause=0.1)
    assert run(next(iter(HOSTS)), init).wait(WAIT_TIMEOUT) == 0

    assert {member.stdout.readline() for member in members} == {
        f"counter: {total}\n" for total in (5, 10, 15)
    }
    first, second, _ = HOSTS
    assert all(f"\n{id} " in succeed(second, status) for id in ("n1", "n2", "n3"))

    # The fourth member shares the first machine.
    address = f"{HOSTS[first]}:7004"
    grown = program.replace("members = {", f'members = {{"n4": "{address}", ')
    places = [*((machine, machine) for machine in HOSTS), (first, shutil.copytree(files, home / "new").name)]
    for _, folder in places:
        (home / folder / "counter.py").write_text(grown)
    members.append(run(first, start.replace("n1", "n4"), "new"))
    eventually((home / "new/data/member.sock").exists, pause=0.1)
    succeed(second, add.replace("10.0.0.4:7000", address))
    assert members[-1].stdout.readline() == "counter: 20\n"
    succeed(second, backup)

    stop(members)
    for _, folder in places:
        shutil.rmtree(home / folder / "data")
    members = [run(at, start.replace("n1", f"n{n}"), folder) for n, (at, folder) in enumerate(places, 1)]
    eventually((home / second / "data/member.sock").exists, pause=0.1)
    succeed(second, replace)
    assert {member.stdout.readline() for member in members} == {f"counter: {n}\n" for n in (25, 30, 35, 40)}
    stop(members)


@pytest.mark.promise
@pytest.mark.skipif(shutil.which("openssl") is None, reason="needs openssl")
def test_the_cluster_is_founded_grown_and_replaced(tmp_path):
    with_machines(follow, tmp_path)


CREATE, START, INIT, REQUEST, STATUS, BACK_UP, *_ = blocks("run-it-in-production", "sh")
CHECK, VERIFY, MIGRATE = blocks("release-a-change", "sh")


class Machines:
    """The commands of the last two tutorials, with a working directory on each machine."""

    def __init__(self, home):
        self.home, self.machines, self.members = Path(home), dict(zip(NAMES, HOSTS, strict=True)), {}
        self.variables = os.environ | {
            "PYTHONDONTWRITEBYTECODE": "1",
            "no_proxy": "*",
            "PYTHONPATH": str(PROJECT),
        }
        self.variables["PATH"] = f"{os.path.dirname(sys.executable)}:{self.variables['PATH']}"
        shutil.copytree(EXAMPLE, self.home / "n1")
        tokens = self.run("n1", CREATE + 'echo "$OPERATOR_TOKEN" "$SHOP_TOKEN"').split()
        self.variables |= zip(["OPERATOR_TOKEN", "SHOP_TOKEN"], tokens, strict=True)
        for name in NAMES[1:]:
            shutil.copytree(self.home / "n1", self.home / name)
        for name in NAMES:
            self.launch(name)
        sockets = [self.home / name / f"data/{name}/member.sock" for name in NAMES]
        eventually(lambda: all(map(Path.exists, sockets)), pause=0.1)
        assert self.run("n1", INIT) is not None

    def spawn(self, name, script, **options):
        script = re.sub(r"(n\d)\.example", lambda host: HOSTS[self.machines[host[1]]], script)
        script = f'pyraft() {{ python -m pyraft "$@"; }}\n{script}'
        command = [*inside(self.machines[name]), "sh", "-ec", script]
        return subprocess.Popen(command, cwd=self.home / name, env=self.variables, text=True, **options)

    def run(self, name, script):
        """Return the output if the script succeeds."""
        process = self.spawn(name, script, stdout=subprocess.PIPE)
        output = process.communicate(timeout=2 * WAIT_TIMEOUT)[0]
        return None if process.returncode else output

    def launch(self, name):
        script = START.replace("n1 8001", f"{name} 800{name[1]}")
        self.members[name] = self.spawn(name, script.replace("python", "exec python"))

    def stop(self, name):
        self.members[name].terminate()
        assert self.members[name].wait(WAIT_TIMEOUT) == 0

    def post(self, path, key):
        """Repeat a request until it succeeds."""
        command = REQUEST.replace("curl", f"curl -s -X POST -H 'Idempotency-Key: {key}'")
        command = command.replace("/seats/a1", f"'/seats/{path}'")
        return json.loads(eventually(lambda: self.run("n2", command), path, pause=0.2))

    def roll(self, install):
        """Restart each member after a call of ``install`` with its name, and verify it."""
        for name in "n2", "n1", "n3":
            self.stop(name)
            install(name)
            self.launch(name)
            eventually(
                lambda name=name: self.run(name, VERIFY.replace("n2", name)), f"{name} agrees", pause=0.2
            )


def follow_the_service(home):
    machines = Machines(home)
    run, post = machines.run, machines.post
    post("a1/hold?owner=ann", "k1")
    sold = post("a1/buy?owner=ann", "k2")
    eventually(lambda: run("n1", STATUS), "the cluster is healthy", pause=0.2)
    assert "3 of 3" in run("n1", BACK_UP)

    machines.stop("n3")
    shutil.rmtree(machines.home / "n3/data")
    machines.launch("n3")
    eventually(lambda: run("n3", STATUS.replace("n1", "n3")), "the disk is replaced", pause=0.2)

    def install(name):
        shutil.copytree(EXAMPLE / "release2", machines.home / name, dirs_exist_ok=True)
        assert name != "n2" or run(name, CHECK.replace("100", "2"))

    machines.roll(install)
    assert run("n1", MIGRATE)
    assert post("a1/buy?owner=ann", "k2") == sold
    assert post("a1/refund?owner=ann", "k3")["id"] > sold["ticket"]


@pytest.mark.nightly
@pytest.mark.skipif(not (shutil.which("openssl") and shutil.which("curl")), reason="needs openssl and curl")
def test_the_service_is_founded_backed_up_repaired_and_released(tmp_path):
    with_machines(follow_the_service, tmp_path)
