"""Stories of servers that lose their disk while others count on what it held."""

from __future__ import annotations

from dataclasses import replace
from itertools import combinations

import pytest

from pyraft.config import Config
from pyraft.core.node import Node
from pyraft.core.roles.follower import AskingAgain
from pyraft.core.rules.bootstrap import Standing
from pyraft.core.state.events import StandingHeard
from pyraft.errors import TransportError
from pyraft.testing import SimCluster, Violation
from pyraft.testing.faults.targeted import leads
from pyraft.testing.liveness.final import EndChecks
from pyraft.testing.sim_kv import encode_command
from tests.support.compiled_core import replaces_a_part

ONE_BY_ONE = Config(max_append_entries=1, max_inflight_appends=1, leader_lease_timeout=1.0)


class Story:
    """A cluster in which only some can reach each other."""

    def __init__(self, cluster):
        self.cluster = cluster
        cluster.network.conditions.knows_of_breaks = 1.0

    def connect(self, *pairs):
        """Leave only the links of these pairs."""
        servers = self.cluster.servers.values()
        kept = {(a.address, b.address) for pair in pairs for a, b in (pair, reversed(pair))}
        links = {(a.address, b.address) for a in servers for b in servers if a is not b}
        self.cluster.network.cut(self, sorted(links - kept))

    def until(self, condition):
        """Stop at the very step at which it comes true."""
        cluster = self.cluster
        assert cluster.scheduler.wait_until(condition, cluster.now + 20.0), cluster.describe()


def test_a_wiped_server_does_not_vote_before_it_has_what_an_unknown_leader_counts_it_for():
    """The leader was made a voter by a change that nobody whom the wiped server asks has heard of."""
    with SimCluster(5, 1, config=ONE_BY_ONE) as cluster:
        story, first = Story(cluster), cluster.leader()
        second, third, fourth, wiped = (s for s in cluster.servers.values() if s is not first)
        unknown = cluster.add_server()
        first.raft.add_nonvoter(unknown.id, unknown.address).result(5)
        cluster.apply(encode_command("x", ("put", "1")))
        everybody = cluster.servers.values()
        cluster.run_until(lambda: all(s.raft.applied_index == first.raft.last_index for s in everybody))

        # A change that gives `unknown` a vote reaches itself and the server that will be wiped.
        story.connect((first, wiped), (first, unknown))
        change = first.raft.last_index + 1
        cluster.scheduler.spawn(
            "operator", lambda: first.raft.add_voter(unknown.id, unknown.address), first.group
        )
        story.until(lambda: wiped.disk.last_index == unknown.disk.last_index == change)

        # Another leader's first entry takes its place with its proposer only.
        story.connect((second, third), (second, fourth))
        story.until(lambda: leads(second))
        story.connect((second, first))
        story.until(lambda: first.disk.entry(change).term == second.raft.term)

        # `unknown` wins by the change, and its first entry is acknowledged by one server, whose disk is lost.
        story.connect((unknown, wiped), (unknown, third), (unknown, fourth))
        story.until(lambda: leads(unknown))
        for slow in (third, fourth):
            cluster.network.slow(unknown.address, slow.address, 0.1)
        story.until(lambda: wiped.id in unknown.sessions)
        story.until(lambda: unknown.sessions[wiped.id].match_index == change + 1)
        assert third.disk.last_index == fourth.disk.last_index == change - 1
        asked = [(wiped, other) for other in (first, second, third, fourth)]
        story.connect((unknown, third), (unknown, fourth), *asked)
        cluster.wipe(wiped)
        cluster.restart(wiped)
        story.until(lambda: cluster.judge.seen(wiped.id).ballot.newborn is not None)
        assert cluster.judge.seen(wiped.id).ballot.newborn.target == change

        # That entry is committed by the old acknowledgement; the wiped server gets the one before it.
        story.connect((unknown, third), (unknown, fourth))
        story.until(lambda: unknown.raft.commit_index == change + 1)
        story.connect((unknown, wiped))
        story.until(lambda: cluster.judge.seen(wiped.id).commit == change)
        story.connect()
        cluster.run(0.05)
        cluster.crash(unknown)

        # With its vote `second`, who lacks a committed entry, would be elected.
        story.connect((second, first), (second, wiped))
        cluster.run(10)

        assert not leads(second, after_term=unknown.disk.entry(change + 1).term)
        cluster.network.mend(story)
        cluster.restart(unknown)
        cluster.apply(encode_command("x", ("put", "2")))
        cluster.run_until(lambda: all(s.fsm.data == {"x": "2"} for s in everybody))
        assert cluster.judge.seen(wiped.id).ballot.newborn is None


def wipe_beside_a_longer_log(story):
    """The wiped server hears of entries of a former leader that are never committed; then nothing is written."""
    cluster, former = story.cluster, story.cluster.leader()
    others = [server for server in cluster.servers.values() if server is not former]
    story.connect(others)
    for number in range(5):
        former.raft.apply(encode_command(f"lost.{number}", ("put", "1")))
    story.until(lambda: any(leads(server) for server in others))
    leader, wiped = sorted(others, key=leads, reverse=True)
    story.until(lambda: wiped.raft.commit_index == leader.raft.last_index)

    story.connect((wiped, leader), (wiped, former))
    cluster.wipe(wiped)
    cluster.restart(wiped)
    story.until(lambda: cluster.judge.seen(wiped.id).ballot.newborn is not None)
    assert cluster.judge.seen(wiped.id).ballot.newborn.target > leader.raft.last_index
    return former, leader, wiped


def test_a_wiped_server_does_not_wait_for_entries_that_nobody_has_any_more():
    with SimCluster(3, 1, config=ONE_BY_ONE) as cluster:
        story = Story(cluster)
        _, leader, wiped = wipe_beside_a_longer_log(story)
        last = leader.raft.last_index

        cluster.network.mend(story)
        story.until(lambda: cluster.judge.holds_its_past(wiped))

        assert leader.raft.last_index == last
        cluster.crash(leader)
        cluster.apply(encode_command("x", ("put", "1")))


@replaces_a_part
def test_one_that_does_wait_for_them_is_noticed_at_rest(monkeypatch):
    monkeypatch.setattr(AskingAgain, "look", lambda self: None)
    with SimCluster(3, 1, config=ONE_BY_ONE) as cluster:
        story = Story(cluster)
        wipe_beside_a_longer_log(story)
        cluster.network.mend(story)

        with pytest.raises(Violation, match=r"rest: .* n\d lost its disk and cannot vote yet"):
            EndChecks(cluster).check_rest()


@replaces_a_part
def test_it_reaches_a_leader_that_gives_a_wrong_address_for_itself(monkeypatch):
    receive = Node.receive

    def receive_through_a_gateway(node, rpc):
        if node.id == wiped.id and rpc.request.header.id == leader.id:
            rpc.request = replace(rpc.request, header=replace(rpc.request.header, addr="inside:7000"))
        receive(node, rpc)

    with SimCluster(3, 1, config=ONE_BY_ONE) as cluster:
        story = Story(cluster)
        _, leader, wiped = wipe_beside_a_longer_log(story)
        cluster.crash(wiped)
        monkeypatch.setattr(Node, "receive", receive_through_a_gateway)
        cluster.restart(wiped)

        story.until(lambda: cluster.judge.holds_its_past(wiped))

        assert wiped.raft._state.leader == (leader.id, "inside:7000")


def test_it_does_not_wait_for_them_either_while_commands_trickle_and_who_had_them_is_gone():
    with SimCluster(3, 1, config=ONE_BY_ONE) as cluster:
        story = Story(cluster)
        former, leader, wiped = wipe_beside_a_longer_log(story)
        cluster.crash(former)

        for number in range(3):
            cluster.apply(encode_command(f"x.{number}", ("put", "1")))
            cluster.run(0.9)

        assert leader.disk.last_index < former.disk.last_index
        assert cluster.judge.holds_its_past(wiped)


@replaces_a_part
@pytest.mark.parametrize("seed", range(1, 4))
def test_it_waits_for_what_it_acknowledged_though_the_leader_is_wiped_as_well(seed, monkeypatch):
    """Of five servers only one is left with a committed entry, and the first that was wiped does not hear it."""
    lacking, receive = {}, Node.receive

    def receive_all_but_one_entry(node, rpc):
        if any(entry.index == lacking.get(node.id) for entry in getattr(rpc.request, "entries", ())):
            rpc.respond(TransportError("lost"))
        else:
            receive(node, rpc)

    monkeypatch.setattr(Node, "receive", receive_all_but_one_entry)
    with SimCluster(5, seed, config=ONE_BY_ONE) as cluster:
        story, leader = Story(cluster), cluster.leader()
        wiped, keeper, *others = (server for server in cluster.servers.values() if server is not leader)
        cluster.apply(encode_command("x", ("put", "1")))
        index = leader.raft.last_index + 1
        lacking.update({server.id: index for server in (keeper, *others)})
        future = leader.raft.apply(encode_command("x", ("put", "2")))
        story.until(lambda: leader.sessions[wiped.id].match_index == index)
        lacking[wiped.id] = index
        cluster.wipe(wiped)
        cluster.restart(wiped)
        story.until(lambda: wiped.raft.commit_index == index - 1)
        cluster.run(5)

        story.connect((leader, keeper), *combinations([leader, wiped, *others], 2))
        del lacking[keeper.id]
        future.result(20)
        cluster.wipe(leader)
        cluster.restart(leader)
        cluster.run(8)

        assert not cluster.judge.holds_its_past(wiped)
        lacking.clear()
        cluster.network.mend(story)
        cluster.run_until(lambda: all(s.fsm.data == {"x": "2"} for s in cluster.servers.values()))


@replaces_a_part
def test_only_the_answer_of_its_leader_counts(monkeypatch):
    """Another one may come late, from its arrival; a follower does not know what the leader counts on."""
    monkeypatch.setattr(AskingAgain, "look", lambda self: None)
    with SimCluster(3, 1, config=ONE_BY_ONE) as cluster:
        story = Story(cluster)
        former, leader, wiped = wipe_beside_a_longer_log(story)
        story.until(lambda: wiped.raft.commit_index == leader.raft.last_index)
        standing = Standing(leader.raft.term, leader.raft.last_index)

        for sender in (former, leader):
            wiped.raft._node.context.inbox.put(StandingHeard(sender.id, standing))
            cluster.run(0.1)
            assert cluster.judge.holds_its_past(wiped) is (sender is leader)


def test_it_asks_nobody_again_once_it_votes():
    with SimCluster(3, 1, config=ONE_BY_ONE) as cluster:
        story = Story(cluster)
        _, _, wiped = wipe_beside_a_longer_log(story)
        cluster.network.mend(story)
        story.until(lambda: cluster.judge.holds_its_past(wiped))
        cluster.run(1)

        def is_asking():
            return any("-ask-" in task.name for task in cluster.scheduler.tasks(wiped.group))

        assert not cluster.scheduler.wait_until(is_asking, cluster.now + 10.0)
