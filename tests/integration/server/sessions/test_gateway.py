"""Tests for the gateway under simulated faults: forwarded commands apply at most once, and reads are fresh."""

from functools import partial
from math import inf

import pytest

from pyraft import NotAppliedError
from pyraft.server import Gateway
from pyraft.server.gateway.proposals import OK, UNKNOWN, ProposalOutcome, pack_outcomes
from pyraft.store import Sessions, Store, commands
from pyraft.store._encoding.codec import unpack
from pyraft.testing import SimCluster
from pyraft.testing import faults as f
from pyraft.testing.sim.runtime import SimSignal
from tests.support.simulated import QUICK


class Clients:
    """Clients that send each request to a random member, on a thread of that member's simulated process."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.gateways = {}
        self.rng = cluster.scheduler.random("clients")
        self.acknowledged = self.unknown = self.rejected = 0
        self.running = True
        self.stale = []

    def gateway(self, server):
        known = self.gateways.get(server.id)
        if known is None or known[0] != server.incarnation:
            runtime = server.raft._runtime
            known = server.incarnation, Gateway(server.raft, server.fsm, runtime=runtime)
            self.gateways[server.id] = known
        return known[1]

    def ask(self, server, request, timeout):
        """Return the result or exception of ``request(gateway)``, or a TimeoutError if there is no response."""
        if server.raft is None or not server.is_up:
            return NotAppliedError("connection refused")
        over, found = SimSignal(self.cluster.world), [TimeoutError()]

        def work():
            try:
                found[0] = request(self.gateway(server))
            except Exception as error:
                found[0] = error
            over.set()

        self.cluster.scheduler.spawn(f"user-{server.id}", work, server.group)
        over.wait(timeout)
        return found[0]

    def write(self):
        """Increment a counter repeatedly, and count the outcomes."""
        while self.running:
            server = self.rng.choice(list(self.cluster.servers.values()))
            add = partial(self.add, timeout=0.7)
            outcome = self.ask(server, add, 1.5)
            if isinstance(outcome, int):
                self.acknowledged += 1
            elif isinstance(outcome, NotAppliedError):
                self.rejected += 1
            else:
                self.unknown += 1
            self.cluster.scheduler.sleep(self.rng.random() * 0.05)

    @staticmethod
    def add(gateway, timeout):
        return gateway.apply(commands.add("n"), timeout).result(timeout + 0.5)

    def read(self, max_age):
        """Read the counter repeatedly, and record reads that miss a write acknowledged ``max_age`` seconds
        ago.
        """
        history = [(0.0, 0)]
        while self.running:
            server = self.rng.choice(list(self.cluster.servers.values()))
            history.append((self.cluster.now, self.acknowledged))
            since = self.cluster.now - max_age
            wanted = max((count for at, count in history if at <= since), default=0)

            def read_counter(gateway):
                gateway.refresh(max_age, 1.0).result(1.5)
                entry = gateway.store.get("n")
                return int(entry.value) if entry else 0

            found = self.ask(server, read_counter, 2.0)
            if isinstance(found, int) and found < wanted:
                self.stale.append((server.id, found, wanted))
            self.cluster.scheduler.sleep(self.rng.random() * 0.05)


def test_oversized_outcomes_do_not_affect_the_rest_of_the_batch():
    large, small = ProposalOutcome(OK, bytes(10 << 20)), ProposalOutcome(OK, b"\x92\x00\x01")
    packed = pack_outcomes([ProposalOutcome(OK, bytes(20 << 20)), large, large, small])
    assert len(packed) <= 16 << 20
    assert [kind for kind, _ in unpack(packed)] == [UNKNOWN, OK, UNKNOWN, OK]


@pytest.mark.nightly
@pytest.mark.parametrize("seed", range(4))
def test_forwarded_commands_apply_at_most_once_and_reads_are_fresh(seed):
    faults = [f.BadNetwork(0.5, 1.0), f.Crash(1.0, 0.3), f.Partition(1.0, 0.5)]
    with SimCluster(3, seed, fsm=lambda: Sessions(Store()), config=QUICK, faults=faults) as cluster:
        clients = Clients(cluster)
        for number in range(3):
            cluster.scheduler.spawn(f"writer-{number}", clients.write)
        for max_age in (0.0, 0.3):
            cluster.scheduler.spawn(f"reader-{max_age}", partial(clients.read, max_age))
        cluster.run(8)
        clients.running = False
        cluster.stop_faults()
        cluster.run(8)
        total = int(cluster.apply(commands.add("n", 0)))

        assert clients.stale == []
        assert clients.acknowledged > 10
        assert clients.acknowledged <= total <= clients.acknowledged + clients.unknown


@pytest.mark.nightly
def test_slow_membership_changes_do_not_block_writes():
    """Changes are slow when several servers join at once, or when the new servers are not running yet."""
    with SimCluster(3, 3, fsm=lambda: Sessions(Store()), config=QUICK) as cluster:
        leader = cluster.leader()
        gateways = {
            one.id: Gateway(one.raft, one.fsm, runtime=one.raft._runtime) for one in cluster.servers.values()
        }
        follower = next(gateway for id, gateway in gateways.items() if id != leader.id)
        changes = [follower.change("add", f"new{number}", f"new{number}:1", 60.0) for number in range(8)]
        cluster.run(0.2)
        written = follower.apply(commands.add("n"), 1.0)
        cluster.run_until(written.done)
        assert written.result() == 1
        assert not any(change.done() for change in changes)
        cluster.run_until(lambda: all(change.done() for change in changes))
        assert follower.store.get("n").value == b"1"


@pytest.fixture
def stale_follower():
    """The cluster, an up-to-date follower, its gateway, and a function that makes the follower stale.

    The function partitions the follower, commits a write without it, and returns the index of that write.
    """
    with SimCluster(3, 3, fsm=lambda: Sessions(Store()), config=QUICK) as cluster:
        leader = cluster.leader()
        member = next(server for server in cluster.servers.values() if server is not leader)
        gateway = Gateway(member.raft, member.fsm, runtime=member.raft._runtime)
        fresh = gateway.refresh()
        cluster.run_until(fresh.done)
        assert fresh.exception() is None

        def write_without():
            cluster.partition([member])
            return cluster.apply(commands.write({"x": b"1"}))

        yield cluster, member, gateway, write_without


@pytest.mark.promise
def test_max_age_counts_the_time_that_the_machine_was_suspended(stale_follower):
    cluster, member, gateway, write_without = stale_follower
    clock = member.raft._runtime.clock
    cluster.freeze(member)
    slept_at = clock.read()
    write_without()
    cluster.run(60)
    clock.sleep(slept_at)
    cluster.heal()
    cluster.thaw(member)
    fresh = gateway.refresh(max_age=30.0)
    cluster.run_until(fresh.done)
    assert gateway.store.get("x")


@pytest.mark.parametrize("is_cut_off", [True, False])
def test_read_with_infinite_max_age_needs_no_quorum(stale_follower, is_cut_off):
    cluster, _, gateway, write_without = stale_follower
    seen = write_without()
    if not is_cut_off:
        cluster.heal()
    read = gateway.refresh(inf, 10.0, seen)
    cluster.run_until(read.done)
    assert read.exception() is None
    assert bool(gateway.store.get("x")) != is_cut_off


def test_command_that_a_leader_rejects_during_a_transfer_is_forwarded_to_the_next_leader():
    with SimCluster(3, 3, fsm=lambda: Sessions(Store()), config=QUICK) as cluster:
        leader = cluster.leader()
        gateways = {
            one.id: Gateway(one.raft, one.fsm, runtime=one.raft._runtime) for one in cluster.servers.values()
        }
        cluster.run(0.2)
        transfer = leader.raft.leadership_transfer()
        written = gateways[leader.id].apply(commands.add("n"), 5.0)
        cluster.run_until(lambda: written.done() and transfer.done())
        assert written.result() == 1
        assert cluster.leader() is not leader
        assert cluster.apply(commands.add("n", 0)) == 1
