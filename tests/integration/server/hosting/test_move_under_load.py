"""Three processes move from ``Raft.open`` to ``Server``, also beside released code."""

import itertools
import json
import os
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support import moving_member
from tests.support.clusters import eventually
from tests.support.ports import free_addresses
from tests.support.project import PROJECT
from tests.support.releases import PREVIOUS, code_of

pytestmark = pytest.mark.nightly
IDS = ["n1", "n2", "n3"]


class Members:
    def __init__(self, home):
        self.home = home
        self.addresses = json.dumps(dict(zip(IDS, free_addresses(3), strict=True)))
        self.processes = {}
        self.locks = {id: threading.Lock() for id in IDS}

    def start(self, id, way, code=PROJECT):
        with self.locks[id]:
            self.kill(id)
            self.processes[id] = subprocess.Popen(
                [sys.executable, "-P", moving_member.__file__, self.home / id, id, way, self.addresses],
                # Unbuffered output loses the rest of a long line if a signal interrupts the write.
                env={**os.environ, "PYTHONPATH": str(code), "PYTHONUNBUFFERED": ""},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
            )

    def kill(self, id):
        if process := self.processes.pop(id, None):
            process.kill()
            process.communicate()

    def ask(self, id, *request):
        with self.locks[id]:
            print(*request, file=self.processes[id].stdin, flush=True)
            return json.loads(self.processes[id].stdout.readline())

    def campaign(self):
        """Hold the first election without waiting for a timeout."""
        eventually(lambda: self.ask("n1", "campaign") is True, "a leader is elected", pause=0.2)

    def elect(self, leader):
        self.ask(leader, "items")  # A transfer to a member that is still starting would only time out.
        eventually(lambda: [self.ask(id, "lead", leader) for id in IDS] == [True] * 3, f"{leader} leads")
        for id in IDS:
            assert isinstance(self.ask(id, "items"), list)


@pytest.fixture
def members(tmp_path):
    members = Members(tmp_path)
    yield members
    for id in IDS:
        members.kill(id)


def test_a_move_under_load_applies_each_write_once_and_in_order(members):
    acknowledged, is_over = {id: [] for id in IDS}, threading.Event()

    def write(id):
        items = (f"{id}-{number}" for number in itertools.count())
        while not is_over.wait(0.005):
            acknowledged[id] += members.ask(id, "apply", *itertools.islice(items, 8))

    def await_writes():
        before = {id: len(acknowledged[id]) for id in IDS}
        eventually(lambda: all(len(acknowledged[id]) > before[id] + 50 for id in IDS), "every member writes")

    for id in IDS:
        members.start(id, "plain")
    members.campaign()
    with ThreadPoolExecutor(3) as pool:
        writers = [pool.submit(write, id) for id in IDS]
        try:
            await_writes()
            for id, unmoved in [("n1", "n2, n3"), ("n2", "n3"), ("n3", "")]:
                members.start(id, "server")
                members.elect(id)
                await_writes()
                assert members.ask(id, "verify") == [IDS, None]
                if unmoved:
                    assert f"on {unmoved} has no sessions" in members.ask("n1", "client", "early")["error"]
            assert members.ask("n1", "client", "late") is None
        finally:
            is_over.set()
    for writer in writers:
        writer.result()

    items = members.ask("n1", "items")
    assert len(items) == len(set(items))
    assert [item for item in items if not item.startswith("n")] == ["late"]
    for id in IDS:
        own = set(acknowledged[id])
        assert [item for item in items if item in own] == acknowledged[id]
        assert members.ask(id, "items") == items
        assert members.ask(id, "diverged") == []


def test_a_released_member_is_compared_and_blocks_only_while_it_lacks_sessions(members):
    members.start("n1", "server")
    members.start("n2", "server", code_of(PREVIOUS))
    members.start("n3", "plain", code_of(PREVIOUS))
    members.campaign()
    members.elect("n1")
    assert members.ask("n1", "verify") == [IDS, None]
    assert "on n3 has no sessions" in members.ask("n2", "client", "early")["error"]

    members.elect("n3")
    assert members.ask("n3", "verify") == [IDS, None]
    assert members.ask("n1", "diverged") == []

    members.elect("n1")
    members.start("n3", "sessions", code_of(PREVIOUS))
    assert members.ask("n3", "items") == []
    assert members.ask("n1", "client", "late") is None
    assert members.ask("n3", "items") == ["late"]
    members.elect("n1")
    assert members.ask("n1", "verify") == [IDS, None]
