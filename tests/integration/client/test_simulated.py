"""Tests for the client under simulated faults: crashes, lost responses, and duplicated or delayed requests."""

from __future__ import annotations

import gc
import json
import random
from functools import partial
from urllib.parse import parse_qsl, urlsplit

import pytest

from pyraft import (
    Client,
    Config,
    ConflictError,
    LockLostError,
    NotAppliedError,
    OutcomeUnknownError,
    RaftError,
    SessionEndedError,
)
from pyraft.client.http.transport import HttpResponse, HttpTransport, RequestExpiredError
from pyraft.errors import NotDeliveredError, ReadTimeoutError, TransportError
from pyraft.server import Gateway
from pyraft.store import Sessions, Store
from pyraft.store.codec import pack, unpack
from pyraft.testing import Operation, SimCluster, check_linearizable
from pyraft.testing import faults as f
from pyraft.testing.sim.runtime import SimRuntime
from pyraft.testing.sim.tasks import TaskGroup

QUICK = Config(heartbeat_timeout=0.2, election_timeout=0.2, leader_lease_timeout=0.1)
STATUS = [
    (SessionEndedError, 410),
    (ReadTimeoutError, 503),
    (NotAppliedError, 503),
    (OutcomeUnknownError, 504),
]


class SimTransport(HttpTransport):
    """A transport that passes each request to a gateway, on a thread of that server's simulated process."""

    def __init__(self, cluster, gateways, cuts, runtime):
        self.cluster, self.gateways, self.cuts, self.runtime = cluster, gateways, cuts, runtime
        self.rng = runtime.random("wire")

    def request(self, endpoint, request, seconds):
        server = self.cluster.servers[endpoint.host]
        if self.is_cut_off():
            self.runtime.signal().wait(seconds)
            raise TransportError("no response")
        if not server.is_serving:
            raise NotDeliveredError("connection refused")
        if not request.should_send():
            raise RequestExpiredError
        over, found = self.runtime.signal(), []

        def work(pause=0.0):
            self.cluster.scheduler.sleep(pause)
            found.append(answer(self.gateway(server), request))
            over.set()

        spawn = partial(self.cluster.scheduler.spawn, f"user-{server.id}", group=server.group)
        roll = self.rng.random()
        if roll > 0.05:  # otherwise the request is lost
            spawn(run=work)
        if roll > 0.9 and request.method == "POST":  # the request is duplicated
            spawn(run=partial(work, self.rng.random() * 3))
        if roll > 0.95:  # the response is lost
            over = self.runtime.signal()
        if not over.wait(seconds):
            raise TransportError("no response")
        return found[0]

    def is_cut_off(self):
        """Return whether the client is partitioned, which happens periodically for longer than its TTL."""
        return self.cuts and (self.cluster.now + self.cuts) % 7 < 3.5

    def gateway(self, server):
        key = server.id, server.incarnation
        if key not in self.gateways:
            self.gateways[key] = Gateway(server.raft, server.fsm, runtime=server.raft._runtime)
        return self.gateways[key]

    def stream(self, endpoint, request, idle_timeout):
        session = int(request.target.split("/")[3])
        while True:
            self.runtime.signal().wait(0.2)
            server = self.cluster.servers[endpoint.host]
            if self.is_cut_off() or not server.is_serving or self.rng.random() < 0.02:
                raise TransportError("connection reset")
            loans = [loan._asdict() | {"item": ""} for loan in server.fsm.fsm.loans(session)]
            yield b"data: " + json.dumps({"loans": loans}).encode() + b"\n"

    def interrupt(self):
        pass

    def close(self):
        pass


def answer(gateway, question):
    """Handle a request as the server's HTTP routes do."""
    target = urlsplit(question.target)
    path, ttl = target.path.split("/")[2:], float(dict(parse_qsl(target.query)).get("ttl", 0))
    try:
        match question.method, path:
            case "POST", ["sessions"]:
                opened = gateway.open_session(ttl, 1.0).result(2)
                return HttpResponse(200, {}, pack([1, opened.id, opened.most_command_bytes]))
            case "POST", ["sessions", id]:
                found = gateway.do_packed(int(id), question.body, 1.0).result(2)
            case "DELETE", ["sessions", id]:
                gateway.end_session(int(id), 1.0, ttl).result(2)
                return HttpResponse(204, {}, b"")
            case "POST", ["read"]:
                _, max_age, seen, reads = unpack(question.body)
                gateway.refresh(max_age, 1.0, seen).result(2)
                found = gateway.answer_reads(reads)
            case _:
                return HttpResponse(404, {}, b"{}")
        return HttpResponse(200, {}, pack([1, found.index, found.answers]))
    except (RaftError, TimeoutError) as error:
        status = next((status for kind, status in STATUS if isinstance(error, kind)), 504)
        return HttpResponse(status, {}, b"{}")


@pytest.fixture(params=[0, pytest.param(1, marks=pytest.mark.slow)])
def simulation(request):
    faults = [f.BadNetwork(0.5, 1.0), f.Crash(1.0, 0.3), f.Partition(1.0, 0.5)]
    with SimCluster(3, request.param, fsm=lambda: Sessions(Store()), config=QUICK, faults=faults) as cluster:
        cluster.leader()
        gateways = {}

        def client(timeout, cuts=None):
            runtime = SimRuntime(cluster.scheduler)
            new_transport = partial(SimTransport, cluster, gateways, cuts, runtime)
            servers = [f"{id}:1" for id in cluster.servers]
            return Client.over(new_transport, runtime, servers=servers, timeout=timeout, ttl=2.0)

        yield cluster, client


def run(cluster, works, seconds=10):
    """Run each function on its own thread, first under faults and then without them until all have returned."""
    over, failed = [], []

    def guarded(work):
        try:
            work()
        except BaseException as error:
            failed.append(error)
            raise
        finally:
            over.append(1)

    for number, work in enumerate(works):
        cluster.scheduler.spawn(f"program-{number}", partial(guarded, work))
    cluster.run(seconds)
    cluster.stop_faults()
    cluster.run_until(lambda: len(over) == len(works), 300)
    works.clear()
    gc.collect()  # unreferenced clients must close while the simulation is still running
    assert failed == []


def test_commands_are_applied_exactly_once_and_in_order(simulation):
    cluster, new_client = simulation
    results = []

    def count(client):
        for _ in range(10):
            futures = [client.add("n") for _ in range(4)]
            answers = [future.result() for future in futures]
            assert answers == sorted(answers)
            results.extend(answers)

    run(cluster, [partial(count, new_client(300.0)) for number in range(2)])
    assert sorted(results) == [*range(1, 81)]


def test_error_type_indicates_whether_a_command_was_applied(simulation):
    cluster, new_client = simulation
    outcomes = {}

    def write(number, client):
        for turn in range(25):
            keys = [f"{number}/{turn}/{place}" for place in range(3)]
            for key, future in [(key, client.add(key)) for key in keys]:
                error = future.exception()
                outcomes[key] = type(error)
                if error is None:
                    assert future.result() == 1

    run(cluster, [partial(write, number, new_client(0.3)) for number in range(2)])
    cluster.run(5)
    found = {entry.key: entry.value for entry in cluster.leader().fsm.fsm.page().entries}
    assert {*found.values()} == {b"1"}
    for key, kind in outcomes.items():
        assert kind in (type(None), NotAppliedError, OutcomeUnknownError, SessionEndedError)
        assert kind is not type(None) or key in found
        assert kind is not NotAppliedError or key not in found
    assert {*outcomes.values()} >= {type(None), OutcomeUnknownError}


class Register:
    """A model of one key with read, write and compare-and-set. No value is written twice."""

    def initial(self):
        return None

    def step(self, state, input):
        match input:
            case ("put", new):
                return new, None
            case ("swap", old, new):
                return (new, None) if state == old else (state, "conflict")
        return state, state


def test_reads_and_writes_are_linearizable(simulation):
    cluster, new_client = simulation
    history = []

    def use(name, client, rng):
        known = {key: (None, 0) for key in "xy"}  # value and revision
        for turn in range(25):
            key, new = rng.choice("xy"), f"{name}.{turn}"
            old, revision = known[key]
            choice = rng.choice([("get",), ("get",), ("put", new), ("swap", old, new)])
            called, output = cluster.now, None
            try:
                if choice[0] == "get":
                    entry = client.get(key).result()
                    known[key] = (entry.value.decode(), entry.revision) if entry else (None, 0)
                    output = known[key][0]
                else:
                    expect = revision if choice[0] == "swap" else None
                    known[key] = new, client.put(key, new.encode(), expect=expect).result()
            except ConflictError:
                output = "conflict"
            except OutcomeUnknownError:
                history.append(Operation(name, key, choice, None, called))
                continue
            except (NotAppliedError, ReadTimeoutError):
                continue
            history.append(Operation(name, key, choice, output, called, cluster.now))

    clients = {f"c{number}": new_client(timeout) for number, timeout in enumerate([300.0, 300.0, 0.3, 1.0])}
    run(cluster, [partial(use, name, client, random.Random(name)) for name, client in clients.items()])
    assert check_linearizable(history, Register()) is None
    assert {operation.output for operation in history} >= {None, "conflict"}


def test_lock_is_exclusive_and_fencing_tokens_increase(simulation):
    cluster, new_client = simulation
    newest, lost = [0], []

    def work(client):
        for _ in range(2):
            try:
                with client.lock("x") as hold:
                    for _ in range(40):
                        hold.check()
                        assert hold.token >= newest[0]  # fails if a later holder has already used the lock
                        newest[0] = hold.token
                        cluster.scheduler.sleep(0.1)
            except (LockLostError, SessionEndedError, OutcomeUnknownError) as error:
                lost.append(type(error))

    run(cluster, [partial(work, new_client(300.0, cuts=1 + 2 * number)) for number in range(3)], 15)
    assert LockLostError in lost


@pytest.mark.parametrize("what", ["process", "machine"])
def test_paused_holder_finds_its_lock_lost_when_it_resumes(what):
    """When the entire machine is suspended, its monotonic clock stops too."""
    with SimCluster(3, 5, fsm=lambda: Sessions(Store()), config=QUICK) as cluster:
        cluster.leader()
        gateways, held, clocks = {}, [], []

        def take(group):
            runtime = SimRuntime(cluster.scheduler, group)
            clocks.append(runtime.clock)
            new_transport = partial(SimTransport, cluster, gateways, None, runtime)
            client = Client.over(
                new_transport, runtime, servers=["n1:1", "n2:1", "n3:1"], timeout=60.0, ttl=2.0
            )
            hold = client.lock("x").acquire().result()
            hold.check()
            held.append(hold)
            cluster.scheduler.sleep(1.0)
            try:
                hold.check()
                held.append("ours")
            except LockLostError:
                held.append("lost")

        sleeper = TaskGroup("sleeper")
        cluster.scheduler.spawn("sleeper", partial(take, sleeper), sleeper)
        cluster.run_until(lambda: held)
        cluster.scheduler.hold("asleep", lambda task: task.group is sleeper)
        slept_at = cluster.now
        cluster.scheduler.spawn("next", partial(take, None))
        cluster.run_until(lambda: len(held) == 3)
        if what == "machine":
            clocks[0].sleep(cluster.now - slept_at)
        cluster.scheduler.unhold("asleep")
        cluster.run_until(lambda: len(held) == 4)
        first, second, of_second, of_first = held
        assert first.token < second.token
        assert (of_first, of_second) == ("lost", "ours")
