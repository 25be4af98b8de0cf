"""The checks that object to a wrong step before it does any harm. Each script passes until its bug is planted."""

from contextlib import nullcontext
from dataclasses import replace
from math import inf
from random import Random

import pytest

from pyraft import Config
from pyraft.core import rpc_handlers
from pyraft.core.apply.forwarded import ForwardedOutcomes
from pyraft.core.forwarding.duplicates import DuplicateFilter
from pyraft.core.reads import rounds as read_index
from pyraft.core.reads.reader import ReadIndexThread
from pyraft.core.rules import read_lease
from pyraft.core.snapshot import startup
from pyraft.core.state.lease_grant import LeaseGrant
from pyraft.errors import FSMFailedError, StorageError
from pyraft.runtime.limits import Limits
from pyraft.testing import SimCluster, Violation
from pyraft.testing.checkers.futures import ApiCallKind
from pyraft.testing.faults.network import links_between
from pyraft.testing.sim.stores import SimSnapshotStore
from tests.fuzz.aimed.errands import Errands
from tests.fuzz.aimed.false_start import false_start
from tests.fuzz.aimed.requests import Requests
from tests.fuzz.aimed.triggers import Rule, Triggers


class Script:
    """A settled cluster of three with the checks of aimed faults, but without any fault."""

    excess = 0

    def __init__(self, cluster):
        Errands().begin(cluster, Random(1))
        self.cluster, self.leader = cluster, cluster.leader()
        self.follower, self.other = (s for s in cluster.servers.values() if s is not self.leader)
        self.requests = Requests(cluster, Random(1))
        self.requests.timeouts = [None]
        cluster.run(0.3)

    def do(self, request, server):
        request(server)
        self.cluster.run(0.5)

    def read(self):
        self.do(self.requests.read, self.leader)
        self.do(self.requests.read, self.follower)

    def lose_leader(self):
        self.cluster.network.conditions.reset_probability = 1.0
        self.cluster.crash(self.leader)
        self.cluster.run(0.3)
        self.do(self.requests.campaign, self.follower)

    def depose_unnoticed(self):
        links = links_between(self.cluster, [self.follower, self.other], [self.leader])
        Triggers(self.cluster).rules.append(
            Rule(links, ["vote", "heartbeat", "entries", "commit"], inf, True)
        )
        self.do(self.requests.transfer, self.follower)

    def repeat_in_next_term(self):
        network, received = self.cluster.network, []
        network.on_receive = lambda *message: received.append(message)
        self.requests.write(self.follower, forward=True, count=1)
        self.cluster.run(0.1)
        (forwarded,) = (message for message in received if getattr(message[2], "data", b""))
        self.do(self.requests.transfer, self.other)
        network.deliver_again(*forwarded, 0.0)
        self.cluster.run(0.1)

    def overtake_in_next_term(self):
        self.cluster.use_limits(Limits(recent_entries=1, chunk_entries=0))
        triggers = Triggers(self.cluster)
        links = links_between(self.cluster, [self.leader, self.other], [self.follower])
        triggers.rules.append(Rule(links, ["entries", "commit"], inf))
        self.do(self.requests.forward, self.follower)
        self.do(self.requests.transfer, self.other)
        self.do(self.requests.snapshot, self.other)
        triggers.clear()
        self.cluster.run_until(lambda: self.requests.errors)

    def start_falsely(self):
        self.do(self.requests.snapshot, self.follower)
        false_start(self.cluster, self.follower)


def record_unproven(name):
    """Return a script in which the leader, if ``Script.excess`` is set, credits a silent follower with too much."""

    def script(self):
        self.cluster.network.hold_back(self.follower.address, self.leader.address)
        self.do(self.requests.write, self.leader)
        replication = self.leader.sessions[self.follower.id]
        setattr(replication, name, getattr(replication, name) + self.excess)
        self.do(self.requests.write, self.leader)

    return script


def echo_stale_term(node, request, handle=rpc_handlers.on_append_entries):
    response = handle(node, request)
    return replace(response, term=request.term, success=True) if request.is_heartbeat else response


def trust_any_snapshot(
    self, placement, indexes, applied, restored, settle=ForwardedOutcomes._settle_answered
):
    return settle(self, placement, indexes, applied, replace(restored, term=placement.term))


def overlook_modified_fsm(*args, restore=startup._restore):
    try:
        restore(*args)
    except FSMFailedError as error:
        raise StorageError("unreadable") from error


def list_intact(self):
    return [stored.meta for stored in self._disk.snapshots if not stored.is_damaged]


def read_own_commit_index(self):
    return self._node.state.commit_index


LEASES, NO_TAIL = {"lease_reads": True}, {"trailing_logs": 0}
CASES = {
    "call on .* without responses": (Script.read, {}, (read_index, "quorum_contact", max)),
    "without a lease": (Script.read, LEASES, (ReadIndexThread, "_request_read_index", read_own_commit_index)),
    "has not acknowledged": (record_unproven("match_index"), {}, (Script, "excess", 1)),
    "no response proves": (record_unproven("contact"), {}, (Script, "excess", 0.001)),
    "a longer lease": (Script.read, LEASES, (read_lease, "CLOCK_DRIFT_FACTOR", 0.85)),
    "before its grant": (Script.lose_leader, LEASES, (LeaseGrant, "forbids", lambda *_: False)),
    "in another term": (Script.depose_unnoticed, {}, (rpc_handlers, "on_append_entries", echo_stale_term)),
    "two responses": (Script.repeat_in_next_term, {}, (DuplicateFilter, "_record", lambda *args: args[-1])),
    "no snapshot of its term": (
        Script.overtake_in_next_term,
        NO_TAIL,
        (ForwardedOutcomes, "_settle_answered", trust_any_snapshot),
    ),
    "restore had failed": (Script.start_falsely, {}, (startup, "_restore", overlook_modified_fsm)),
    "started without entry": (Script.start_falsely, NO_TAIL, (SimSnapshotStore, "list", list_intact)),
}


@pytest.mark.parametrize("message", CASES)
def test_check_objects_only_to_the_bug(monkeypatch, message):
    script, settings, bug = CASES[message]
    config = Config(leader_lease_timeout=1.0, **settings)
    with SimCluster(3, 1, config=config) as cluster:
        script(Script(cluster))

    with SimCluster(3, 1, config=config) as cluster:
        settled = Script(cluster)
        monkeypatch.setattr(*bug)
        with pytest.raises(Violation, match=message):
            script(settled)


def test_slow_start_does_not_count_as_a_missed_election():
    with SimCluster(3, 1) as cluster:
        script = Script(cluster)
        script.do(script.requests.snapshot, script.follower)
        script.follower.restore_delay = 3.0
        cluster.block(script.leader, script.follower)

        script.do(cluster.restart, script.follower)


@pytest.mark.parametrize("is_applied", [False, True])
def test_read_may_miss_a_commit_only_until_the_leader_acts_on_it(monkeypatch, is_applied):
    with SimCluster(3, 1) as cluster:
        script = Script(cluster)
        script.read()
        raft, calls = script.leader.raft, cluster.checker.api_calls
        node, before = raft._node.context, raft.commit_index

        def advance_and_stall(index, advance=node.state.advance_commit):
            advance(index)
            if is_applied:
                node.fsm.committed_up_to(index)
            node.runtime.sleep(0.3)

        monkeypatch.setattr(node.state, "advance_commit", advance_and_stall)
        script.requests.write(script.leader, count=1)
        cluster.run(0.1)
        assert raft.commit_index > before

        with pytest.raises(Violation, match="committed before the call") if is_applied else nullcontext():
            calls.track(calls.prepare(script.leader, ApiCallKind.READ), read := raft.read_index())
            cluster.run(0.1)
        assert read.result(0) == before
