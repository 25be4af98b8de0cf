"""Five processes lose three members. The two survivors have different logs, and are recovered with one file."""

import json
import shutil
import subprocess
import sys
from contextlib import ExitStack, contextmanager

import pytest

from pyraft import Client
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.ports import free_ports
from tests.support.project import PROJECT, environment
from tests.support.releases import PREVIOUS, code_of
from tests.support.serve_processes import Process, is_ready, pyraft

pytestmark = pytest.mark.nightly

ORDERS = """
from pyraft import FSM

class Orders(FSM):
    items = b""

    def apply(self, log):
        self.items += log.data
        return self.items

    def snapshot(self):
        return self.items

    def digest(self):
        return self.items

    def restore(self, source):
        self.items = source.read()
"""


@contextmanager
def serving(root, members, ids, code=PROJECT):
    """Yield the running processes by their IDs, and kill them afterward."""
    with ExitStack() as stack:
        servers = {id: Process(root, id, free_ports(1)[0], members, code) for id in ids}
        for server in servers.values():
            server.command += ["--fsm", "orders:Orders"]
            server.start()
            stack.callback(server.kill)
        eventually(lambda: all(map(is_ready, servers.values())), "all members are ready", pause=0.1)
        yield servers


def order(server, items):
    """Apply one command for each byte, and return all orders."""
    with Client(server.clients, timeout=WAIT_TIMEOUT, follow=False) as client:
        return [client.apply(bytes([item])).result() for item in items][-1]


def recover(root, id, members, code):
    file = root / "members.json"
    file.write_text(json.dumps([{"id": id, "address": f"127.0.0.1:{port}"} for id, port in members.items()]))
    command = [sys.executable, "-m", "pyraft", "recover", root / id, file, "--yes"]
    subprocess.run(command, env=environment(PYTHONPATH=str(code)), check=True, timeout=WAIT_TIMEOUT)


@pytest.mark.parametrize(("behind", "ahead"), [("n1", "n2"), ("n2", "n1")])
def test_survivors_keep_the_longer_log(tmp_path, monkeypatch, behind, ahead):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "orders.py").write_text(ORDERS)
    (lost := tmp_path / "lost").mkdir()
    members = {f"n{number}": port for number, port in enumerate(free_ports(5), 1)}
    mixed = (code_of(PREVIOUS), PROJECT) if ahead == "n1" else (PROJECT, code_of(PREVIOUS))
    # A new cluster takes the highest version of its code, which the earlier servers must support.
    with serving(lost, members, members, mixed[1]) as servers:
        order(servers[behind], range(10))
        for id in behind, "n5":  # Every further write needs the server that is ahead.
            servers[id].kill()
        order(servers[ahead], range(10, 100))

    survivors = {id: members[id] for id in ("n1", "n2")}
    for number, (command_code, server_code) in enumerate([(PROJECT, PROJECT), mixed]):
        root = shutil.copytree(
            lost, tmp_path / f"attempt-{number}", ignore=shutil.ignore_patterns("member.sock")
        )
        for id in survivors:
            recover(root, id, survivors, command_code)
        with serving(root, members, survivors, server_code) as servers:
            assert order(servers[behind], [100]) == bytes(range(101))
            assert "2 of 2 members have equal states" in pyraft("verify", servers=servers.values())
