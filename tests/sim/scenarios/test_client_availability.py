"""Clients with default cluster settings under overload, slowness, a silent leader and churn."""

import gc
from collections import Counter, deque
from functools import partial
from math import inf
from statistics import mean

import pytest

from pyraft import Config, NotAppliedError, OutcomeUnknownError, Store
from pyraft.server.gateway.key_ages import CommitTimes
from pyraft.store import commands
from pyraft.store.changes import ChangeHistory
from tests.support.client_scripts import ClientScript

CAPACITY = 20  # Commands per second.
BOUNDED = ChangeHistory | CommitTimes  # These grow up to limits of their own.


class SlowStore(Store):
    pause = None

    def apply_batch(self, logs):
        for _ in logs if self.pause else ():
            self.pause()
        return super().apply_batch(logs)


class Service(ClientScript):
    def gateway(self, position):
        return self.resolve(self.ids[position]).app.gateway

    def slow_down(self, seconds=1 / CAPACITY):
        for server in self.servers.values():
            server.fsm.store.pause = partial(server.raft._runtime.sleep, seconds)

    def count(self):
        return int(self.leader().fsm.store.get("n").value)


@pytest.fixture
def service(monkeypatch):
    monkeypatch.setattr("tests.fuzz.service.frontend.Store", SlowStore)
    with Service(3, 1, Config()) as service:
        service.prepare()
        yield service


@pytest.mark.nightly
@pytest.mark.parametrize("member", [0, 1], ids=["leader", "follower"])
@pytest.mark.parametrize("count", [0, 1, 8], ids=["no session", "one client", "many clients"])
def test_overload_uses_the_capacity_and_rejects_the_rest(service, count, member):
    clients = [service.connect([member], follow=False) for _ in range(max(count, 1))]
    hold = service.call(lambda: clients[0].lock("door").acquire().result())
    write = partial(service.gateway(member).apply, commands.add("n"))
    service.slow_down()
    writes, reads, seconds = [], [], 20

    def load():
        for number in range(2 * CAPACITY * seconds):
            writes.append(clients[number % count].add("n") if count else write())
            if number % 100 == 0:
                reads.append(clients[0].get("n"))
            service.app.runtime.sleep(0.5 / CAPACITY)

    service.call(load)
    applied = service.count()
    service.run(10.5)

    errors = Counter(type(future.exception(0)) for future in writes)
    succeeded, unknown = errors[type(None)], errors[OutcomeUnknownError]
    assert succeeded + unknown + errors[NotAppliedError] == len(writes)
    assert succeeded <= service.count() <= succeeded + unknown
    # A follower forwards the batches of many sessions in one request, which can outlast one client's attempt.
    assert unknown <= (len(writes) / 20 if (count, member) == (8, 1) else 0)
    assert applied >= 0.8 * CAPACITY * seconds
    assert not any(future.exception(0) for future in reads)
    hold.check()


@pytest.mark.parametrize("quick", [0, 300])
def test_sudden_burst_of_slow_custom_commands_has_no_unknown_outcome(service, monkeypatch, quick):
    monkeypatch.setattr("pyraft.server.http.session_routes.is_store", lambda fsm: False)
    client, add = service.connect(), commands.add("n")
    service.call(lambda: [future.result() for future in [client.apply(add) for _ in range(quick)]])
    service.run(0.1)
    service.slow_down(0.1)

    writes = service.call(lambda: [client.apply(add) for _ in range(200)])
    service.run(10.5)

    applied = service.count() - quick
    errors = Counter(type(future.exception(0)) for future in writes)
    assert errors == {type(None): applied, NotAppliedError: 200 - applied}
    assert applied >= 70


def overload_with_very_slow_commands(service):
    """Send writes at twice the capacity, and return the number of successes and of unknown outcomes."""
    clients, writes = [service.connect() for _ in range(8)], []
    service.slow_down(0.5)

    def load():
        for number in range(120):
            writes.append(clients[number % 8].add("n"))
            service.app.runtime.sleep(0.25)

    service.call(load)
    service.run(10.5)

    errors = Counter(type(future.exception(0)) for future in writes)
    return errors[type(None)], len(writes) - errors[type(None)] - errors[NotAppliedError]


@pytest.mark.nightly
def test_overload_with_very_slow_commands_leaves_few_outcomes_unknown(monkeypatch):
    monkeypatch.setattr("tests.fuzz.service.frontend.Store", SlowStore)
    runs = []
    for seed in range(1, 9):
        with Service(3, seed, Config()) as service:
            service.prepare()
            succeeded, unknown = overload_with_very_slow_commands(service)
            assert succeeded <= service.count() <= succeeded + unknown
            runs.append((succeeded, unknown))

    # A command that is sent shortly before its deadline can still time out in flight. The schedule decides how
    # many do: about 2 on average, or about 7 if the leader rejects the retries of applied commands.
    assert mean(unknown for _, unknown in runs) <= 4, runs
    assert mean(succeeded for succeeded, _ in runs) >= 60, runs


def test_new_client_of_a_stalled_member_finds_the_others(service):
    stalled = service.servers[service.ids[1]]
    stalled.fsm.store.pause = partial(stalled.raft._runtime.sleep, 60)
    service.call(lambda: service.gateway(0).apply(commands.add("n")).result())
    client = service.connect([1])

    assert service.call(lambda: client.get("n").result()).value == b"1"


def start_burst(service, member):
    """Submit commands for four seconds of work, once the leader has measured their cost."""
    service.slow_down()
    write = partial(service.gateway(member).apply, commands.add("n"))
    service.call(lambda: [future.result() for future in [write() for _ in range(64)]])
    return service.call(lambda: [write() for _ in range(4 * CAPACITY)])


@pytest.mark.parametrize("member", [0, 1], ids=["leader", "follower"])
def test_burst_that_fits_into_the_timeout_succeeds(service, member):
    writes = start_burst(service, member)
    service.run(10)
    assert sorted(future.result(0) for future in writes) == [*range(65, 65 + len(writes))]


def test_closing_the_gateway_rejects_the_commands_that_wait_for_room(service):
    writes, gateway = start_burst(service, 0), service.gateway(0)
    service.call(gateway.close)
    assert isinstance(writes[-1].exception(0), NotAppliedError)
    assert isinstance(gateway.apply(commands.add("n")).exception(0), NotAppliedError)


@pytest.mark.parametrize("seconds", [2.5, 4.9])
def test_slow_commands_succeed_and_the_lock_is_kept(service, seconds):
    client = service.connect(timeout=60)
    hold = service.call(lambda: client.lock("door").acquire().result())
    service.slow_down(seconds)
    assert service.call(lambda: [client.add("n").result() for _ in range(4)]) == [1, 2, 3, 4]
    hold.check()


@pytest.mark.parametrize("member", [0, 1], ids=["leader", "follower"])
def test_writes_succeed_with_slow_follower_disks(service, member):
    for id in service.ids[1:]:
        service.servers[id].disk.slow_until, service.servers[id].disk.slow_by = inf, 1.2
    clients = [service.connect([member], follow=False), service.connect()]
    holds = [service.call(lambda c=c: c.lock("door", slots=2).acquire().result()) for c in clients]
    for _ in range(6):
        service.call(lambda: [future.result() for future in [client.add("n") for client in clients]])
    assert service.count() == 12
    assert not any(hold.is_lost for hold in holds)


def test_reads_succeed_while_every_command_is_slow(service):
    client, write = service.connect(), partial(service.gateway(0).apply, commands.add("n"))
    service.slow_down(3.5)
    writes = service.call(lambda: [write() for _ in range(2)])
    service.run(0.1)
    assert service.call(lambda: client.get("n").result()).value == b"2"
    assert writes[0].result(1) == 1


def test_read_leaves_a_leader_whose_state_machine_is_stuck(service):
    client = service.connect(timeout=5)
    service.leader().fsm_delay = 60.0
    service.call(partial(service.gateway(0).apply, commands.add("n")))
    service.run(0.1)
    assert service.call(lambda: client.get("n").result()).value == b"1"


@pytest.mark.parametrize("fault", ["silent", "cut off"])
def test_every_client_is_served_soon_after_the_leader_is_lost(service, fault):
    clients = [
        service.connect(order, follow, ttl=600, timeout=600)
        for order in [(0, 1, 2), (1, 0, 2), (1, 2, 0), (2, 0, 1)]
        for follow in (True, False)
    ]
    watches = service.call(lambda: [client.watch("n") for client in clients])
    service.call(lambda: [(next(w), c.add("warm").result()) for w, c in zip(watches, clients, strict=True)])
    if fault == "silent":
        service.freeze(service.ids[0])
    else:
        service.partition(service.ids[0])

    futures = service.call(lambda: [call("n") for client in clients for call in (client.add, client.get)])
    futures += service.call(lambda: [watch._stream.next() for watch in watches])
    service.run(4)

    assert [number for number, future in enumerate(futures) if not future.done() or future.exception()] == []


def retained_items(app):
    """Count the items in the containers of a server's HTTP layer, gateway and store, except bounded ones."""
    seen, pending, items = {}, [app], 0
    while pending:
        value = pending.pop()
        is_container = isinstance(value, dict | list | set | tuple | deque)
        is_ours = type(value).__module__.startswith(("pyraft.server", "pyraft.store"))
        if id(value) not in seen and (is_container or is_ours) and not isinstance(value, BOUNDED):
            seen[id(value)] = value
            items += len(value) if is_container else 0
            pending += gc.get_referents(value)
    return items


@pytest.mark.nightly
def test_client_churn_leaves_nothing_behind(service):
    def visit(client, name):
        with client, client.watch(name) as watch, client.lock(f"{name}-lock"):
            next(watch)
            client.put(name, b"", ttl=0.5).result()
            client.queue(name).put(b"").result()
            client.queue(name).take().result().done().result()

    def churn(numbers):
        for number in numbers:
            service.call(partial(visit, service.connect([number % 3], follow=False), f"churn{number}"))
        service.run(3)
        return sum(retained_items(service.resolve(id).app) for id in service.ids)

    before = churn(range(6))
    assert churn(range(6, 36)) - before < 15
