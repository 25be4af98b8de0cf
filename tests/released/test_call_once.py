"""``Client.call_once`` in a cluster that also has members without it."""

import subprocess
import sys
from uuid import uuid4

import pytest

from pyraft import Client, ClusterUnavailableError
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.ports import free_ports
from tests.support.project import PROJECT, environment
from tests.support.releases import code_of
from tests.support.serve_processes import Process, find_leader, is_ready, pyraft, settled
from tests.support.web_page import site  # noqa: F401  (a fixture)

pytestmark = pytest.mark.slow

WITHOUT_KEYS = "a7ec4a15"  # A development version of 0.12, which lacks ``call_once``.
DESCRIBE_STATES = """
import pyraft, seats, seats2, shop
from pyraft.store import encode_call

print(hasattr(pyraft.Client, "call_once"))
for kind, call in [
    (shop.Shop, encode_call(shop.Shop.add, 2)),
    (seats.Seats, encode_call(seats.Seats.hold, "a1", "ann")),
    (seats2.Seats, encode_call(seats2.Seats.hold, "a1", "ann")),
]:
    state = kind()
    print(state.snapshot(), state.digest()())
    state.apply(pyraft.Log(1, data=call, appended_at=10**15))
    print(call, state.snapshot(), state.digest()())
"""


@pytest.mark.usefixtures("site")
def test_class_without_keys_has_the_same_snapshot_and_digest():
    old, new = (
        subprocess.check_output(
            [sys.executable, "-c", DESCRIBE_STATES],
            env=environment(PYTHONPATH=str(code)),
            text=True,
            timeout=WAIT_TIMEOUT,
        ).splitlines()
        for code in (code_of(WITHOUT_KEYS), PROJECT)
    )
    assert (old[0], new[0]) == ("False", "True")
    assert old[1:] == new[1:]


def test_old_member_blocks_keys_while_it_runs_and_stops_if_it_missed_one(site, tmp_path):  # noqa: F811
    peers = {f"n{number}": port for number, port in enumerate(free_ports(3), 1)}
    members = [Process(tmp_path, id, free_ports(1)[0], peers, code_of(WITHOUT_KEYS)) for id in peers]
    for member in members:
        member.command += ["--fsm=shop:Shop", "--stop-on-divergence"]
    old, key, addresses = members[2], uuid4(), [member.clients for member in members]

    def stop(member):
        member.process.terminate()
        member.process.communicate(timeout=WAIT_TIMEOUT)

    def start_upgraded(member):
        member.code = PROJECT
        member.start()
        eventually(lambda: all(map(is_ready, members)), "all members are ready", pause=0.1)

    def lead(id, member):
        if eventually(lambda: find_leader(members), "there is a leader") is not member:
            pyraft("members", "lead", id, "--timeout", WAIT_TIMEOUT, servers=members)
        eventually(lambda: find_leader(members) is member, f"{id} leads")

    def add_once():
        return client.call_once(1, key, site.Shop.add).result()

    with settled(members), Client(addresses, timeout=WAIT_TIMEOUT, fail_fast=True) as client:
        assert client.call(site.Shop.add).result() == 1
        for member in members[:2]:
            stop(member)
            start_upgraded(member)
        for id, leader in ("n3", old), ("n1", members[0]):
            lead(id, leader)
            with pytest.raises(ClusterUnavailableError, match="once"):
                add_once()
            assert client.call(site.Shop.count).result() == 1
        assert "3 of 3" in pyraft("verify", "--timeout", WAIT_TIMEOUT, servers=members)

        stop(old)
        assert [add_once(), add_once()] == [2, 2]
        old.log.write_text("")
        old.start()
        assert old.process.wait(WAIT_TIMEOUT) != 0
        old.process.stdin.close()
        assert "(once)" in old.log.read_text()

        start_upgraded(old)
        lead("n3", old)
        assert add_once() == client.call(site.Shop.count).result() == 2
        assert "3 of 3" in pyraft("verify", "--timeout", WAIT_TIMEOUT, servers=members)
