"""Each offline command works on the directory that each kind of member leaves when it is killed."""

import subprocess
import sys
from contextlib import ExitStack

import pytest

from pyraft import Client
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.embedded import kill_all, wait_until_gone
from tests.support.offline_commands import pyraft
from tests.support.ports import free_addresses
from tests.support.project import PROJECT, environment

pytestmark = pytest.mark.slow

WORKERS = PROJECT / "examples" / "workers"
OPEN = """
import pathlib, sys, pyraft
with pyraft.Raft.open("data", id="n1", address="{0}", bootstrap=dict(n1="{0}"), fsm=pyraft.Store()) as raft:
    raft.apply(pyraft.store.commands.write(dict(colour=b"red")), 60, forward=True).result()
    raft.barrier().result()
    pathlib.Path("written").touch()
    sys.stdin.read()
"""
EMBED = 'import sys, pyraft; client = pyraft.embed("data", id="n1", members=dict(n1="{0}")); sys.stdin.read()'
SERVE = "-m pyraft serve data --id n1 --members n1={0} --clients unix:data/member.sock"
MEMBERS = {
    "Raft.open": ["-c", OPEN],
    "pyraft serve": SERVE.split(),
    "embed": ["-c", EMBED],
    "web project": [str(WORKERS / "member.py")],
}


@pytest.fixture(scope="module", params=MEMBERS)
def killed(request, tmp_path_factory):
    """The kind and the directory of a member that was killed after it had stored the key ``colour``."""
    home, (address,) = tmp_path_factory.mktemp("killed"), free_addresses(1)
    (data := home / "data").mkdir(0o700)
    (home / "member.toml").write_text(f'id = "n1"\nbootstrap = {{ n1 = "{address}" }}\ntls = []\n')
    command = [sys.executable, *(each.format(address) for each in MEMBERS[request.param])]
    with ExitStack() as stack:
        stack.callback(kill_all, data)
        options = {"cwd": home, "env": environment(SEATS_HOME=str(home)), "stdin": subprocess.PIPE}
        stack.callback(stack.enter_context(subprocess.Popen(command, **options)).kill)
        if request.param == "Raft.open":
            eventually((home / "written").exists, "the key is stored")
        else:
            with Client(f"unix:{data}/member.sock", timeout=WAIT_TIMEOUT) as client:
                client.put("colour", b"red").result()
    wait_until_gone(data)
    return request.param, data


@pytest.fixture
def data(killed, tmp_path):
    """A copy of that directory, including its sockets."""
    subprocess.run(["cp", "-a", killed[1], tmp_path], check=True)
    return tmp_path / "data"


def index_of_the_write(capsys, data):
    (line,) = (
        line for line in pyraft(capsys, "log", data).out.splitlines() if "put 'colour' = 'red'" in line
    )
    return int(line.split()[0])


def test_check(data, capsys):
    assert "n1 is intact" in pyraft(capsys, "check", data).out


def test_log(data, capsys):
    assert index_of_the_write(capsys, data) > 2


def test_rewind(killed, data, capsys):
    before, backup = str(index_of_the_write(capsys, data) + 1), data.with_name("backup")
    code = {"Raft.open": ["--fsm=pyraft:Store"], "web project": ["--fsm=queries:ReadableSeats"]}.get(
        killed[0], []
    )
    command = [sys.executable, "-m", "pyraft", "rewind", data, backup, "--before", before, *code]
    subprocess.run(command, cwd=WORKERS, env=environment(), check=True, timeout=WAIT_TIMEOUT)
    assert b"colour" in backup.read_bytes()


def test_recover(data, capsys):
    log = pyraft(capsys, "log", data).out
    pyraft(capsys, "recover", data, "--yes")

    (copy,) = data.parent.glob("data.before-*")
    assert pyraft(capsys, "log", copy).out == log != pyraft(capsys, "log", data).out
    assert "n1 is intact" in pyraft(capsys, "check", data).out
