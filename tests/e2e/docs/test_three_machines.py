"""Follow the page that takes the quickstart to three machines."""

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
from tests.support.markdown import blocks_of
from tests.support.project import PROJECT

PAGE = (PROJECT / "docs/tutorial/1-replicated-counter.md").read_text(encoding="utf-8")


def follow(home):
    home = Path(home)
    create, start, init = re.findall(r"(?m)^\d\. .*?[Rr]un `(.*?)`", PAGE)
    block, *commands = blocks_of(PAGE, "run-on-three-machines.md")
    status, backup, add, replace = "".join(each.code for each in commands).splitlines()
    program = (PROJECT / "examples/quickstart.py").read_text().partition("\nmembers =")[0] + block.code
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
    (entry,), address = re.findall(r'add `("n4": .*?)`', PAGE), f"{HOSTS[first]}:7004"
    grown = program.replace("members = {", f"members = {{{entry}, ").replace("10.0.0.4:7000", address)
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


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("openssl") is None, reason="needs openssl")
def test_the_cluster_is_founded_grown_and_replaced(tmp_path):
    with_machines(follow, tmp_path)
