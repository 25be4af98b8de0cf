"""A rolling upgrade from the release while clients use every feature, and what happens to old members afterward."""

from __future__ import annotations

import inspect
import itertools
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from pyraft import Client, CommandFailedError, Replicated, command, query
from pyraft.cli.main import main
from tests.released.make_data import IDS
from tests.support.clusters import STABLE_TIMEOUT, WAIT_TIMEOUT, eventually
from tests.support.http_clusters import send_http
from tests.support.pacing import Pace
from tests.support.ports import free_addresses, free_ports
from tests.support.project import PROJECT
from tests.support.releases import code_of
from tests.support.serve_processes import Process, is_ready


class Ledger(Replicated):
    def __init__(self):
        self.entries = []

    @command
    def append(self, entry):
        self.entries.append(entry)
        return len(self.entries)

    @query
    def all(self):
        return self.entries


MEMBER = """
import sys
from pyraft import Config, Replicated, command, query
from pyraft.server import Server

{ledger}
root, id = sys.argv[1:]

def server(name, members, clients, **options):
    path = f"{{root}}/{{id}}-{{name}}"
    return Server(path, id=id, address=members[id], clients=clients[id], bootstrap=members, **options)

stable = Config(heartbeat_timeout={timeout}, election_timeout={timeout}, leader_lease_timeout={timeout})
with server("store", *{store!r}, config=stable), server("ledger", *{accounts!r}, fsm=Ledger()):
    sys.stdin.read()
"""


class Member(Process):
    """A process that is a member of two clusters: one with a ``Store`` and one with a ``Ledger``."""

    def __init__(self, root, id, script, clients, ledger_clients, code):
        self.id, self.code, self.clients, self.log = id, code, clients, root / f"{id}.log"
        self.ledger = SimpleNamespace(clients=ledger_clients)
        self.arguments = ["-c", script, str(root), id]

    def command_line(self):
        return [sys.executable, *self.arguments]

    def is_ready(self):
        return is_ready(self) and is_ready(self.ledger)


def make_members(root, code):
    addresses = iter(free_addresses(4 * len(IDS)))
    store, accounts = ([{id: next(addresses) for id in IDS} for _ in range(2)] for _ in range(2))
    script = MEMBER.format(
        ledger=inspect.getsource(Ledger), store=store, accounts=accounts, timeout=STABLE_TIMEOUT
    )
    return [Member(root, id, script, store[1][id], accounts[1][id], code) for id in IDS]


class Load:
    """One thread per feature. Each step verifies that the previous ones were applied exactly once."""

    def __init__(self, store, ledger):
        self.store, self.ledger = store, ledger
        self.stopping = threading.Event()
        self.pace = Pace(0.3)
        self.steps = dict.fromkeys([self.rewrite_keys, self.lock, self.use_queue, self.call], 0)

    def run(self, step):
        for number in itertools.count(1):
            if self.stopping.wait(0.02):
                return
            step(number)
            self.steps[step] = number
            self.pace.pause()

    def rewrite_keys(self, number):
        writes = [self.store.put(f"alive/{key % 10}", b"%d" % number, ttl=3600) for key in range(30)]
        writes.append(self.store.put(f"brief/{number % 3}", b"", ttl=0.2))
        for write in writes:
            write.result()

    def lock(self, number):
        with self.store.lock("counter"):
            assert self.store.add("counter").result() == number

    def use_queue(self, number):
        queue = self.store.queue("jobs")
        queue.put(b"%d" % number).result()
        with queue.take().result() as job:
            assert job.item == b"%d" % number

    def call(self, number):
        assert self.ledger.call(Ledger.append, number).result() == number


def status(server):
    return send_http(server, "GET", "/v1/status?alone").json


def state_of(server):
    """Return the member's sessions and state, without the metadata of the backup."""
    backup = send_http(server, "GET", "/v1/backup").body
    start = min(
        backup.index(line) for line in (b"pyraft-sessions-1", b"pyraft-replicated-1") if line in backup
    )
    return backup[start:].rpartition(b"crc64")[0]


def update_key_with_ttl(server):
    with Client(server.clients, timeout=WAIT_TIMEOUT) as client:
        client.put("lease", b"1", ttl=3600).result()
        client.update("lease", lambda _: b"2").result()


def lead(server, id):
    eventually(lambda: main(["members", "lead", id, "--servers", server.clients]) == 0, f"{id} leads")


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_all_members_end_with_the_same_state_and_the_version_rises_after_the_last_one(tmp_path):
    members = make_members(tmp_path, code_of("3a9a34c"))
    with ExitStack() as stack:
        for member in members:
            member.start()
            stack.callback(member.kill)
        eventually(lambda: all(member.is_ready() for member in members), "both clusters are ready")
        store, ledger = (
            stack.enter_context(Client([server.clients for server in servers], timeout=WAIT_TIMEOUT, ttl=120))
            for servers in (members, [member.ledger for member in members])
        )
        # Enough overwritten TTLs that every new leader tries to raise the version.
        for write in [store.put("alive/0", b"", ttl=3600) for _ in range(1100)]:
            write.result()
        load = Load(store, ledger)
        pool = stack.enter_context(ThreadPoolExecutor(len(load.steps)))
        stack.callback(load.stopping.set)
        workers = [pool.submit(load.run, step) for step in load.steps]

        def wait_for_progress():
            before = dict(load.steps)
            with load.pace.full_speed():
                eventually(
                    lambda: (
                        any(
                            worker.done() and worker.result() for worker in workers
                        )  # Raises a worker's error.
                        or all(load.steps[step] > count + 2 for step, count in before.items())
                    ),
                    "every client makes progress",
                )

        for position, member in enumerate(members):
            wait_for_progress()
            assert [status(server).get("cluster_version", 1) for server in members] == [1, 1, 1]
            member.kill()
            member.code = PROJECT
            member.start()
            eventually(member.is_ready, "the upgraded member is ready")
            if outdated := ", ".join(IDS[position + 1 :]):
                for leader, advice in ((IDS[-1], "the leader"), (member.id, f"{outdated}$")):
                    lead(member, leader)
                    with pytest.raises(CommandFailedError, match=f"upgrade pyraft on {advice}"):
                        update_key_with_ttl(member)
                lead(member.ledger, member.id)
        eventually(lambda: all(status(server)["cluster_version"] == 2 for server in members), "version 2")
        wait_for_progress()
        load.stopping.set()
        for worker in workers:
            worker.result()

        assert ledger.call(Ledger.all).result() == list(range(1, load.steps[load.call] + 1))
        eventually(lambda: not store.list("brief/").result(), "the short TTLs expire")
        assert len(store.list("alive/").result()) == 10
        for servers in (members, [member.ledger for member in members]):
            first, *others = [state_of(server) for server in servers]
            assert len(first) > 50 and others == [first, first]
        assert len(state_of(members[0])) < 10_000, "the overwritten TTLs are gone"


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_rollback_works_until_the_version_is_raised_and_then_stops_with_advice(tmp_path):
    old, (peer, port) = code_of("3a9a34c"), free_ports(2)
    server = Process(tmp_path, "n1", port, {"n1": peer})

    def run(code, work):
        server.code = code
        server.start()
        try:
            eventually(lambda: is_ready(server), "the server is ready")
            with Client(server.clients, timeout=WAIT_TIMEOUT) as client:
                return work(client).result()
        finally:
            server.kill()

    def run_old_release():
        server.code = old
        server.log.write_text("")
        server.start()
        try:
            assert server.process.wait(WAIT_TIMEOUT) != 0
        finally:
            server.kill()
        return server.log.read_text()

    def snapshot_and_read(client):
        assert send_http(server, "POST", "/v1/snapshot").status < 300
        return client.get("a")

    run(old, lambda client: client.put("a", b"0"))
    run(PROJECT, lambda client: (client.put("a", b"1", ttl=3600).result(), snapshot_and_read(client))[1])
    assert run(old, lambda client: client.get("a")).value == b"1"

    run(PROJECT, lambda client: client.update("a", lambda _: b"2"))
    assert "update this server" in run_old_release()
    assert run(PROJECT, snapshot_and_read).value == b"2"
    assert "upgrade-pyraft" in run_old_release()
    assert run(PROJECT, lambda client: client.get("a")).value == b"2"
