"""Short seeds: how they are drawn, that they pass, and that they find bugs which need an aimed fault."""

import sys
from dataclasses import replace
from itertools import chain, count, islice
from math import inf
from random import Random

import pytest

from pyraft import ConfigError
from pyraft.core.forwarding.backlog import Backpressure
from pyraft.core.identity.cluster_filter import ClusterFilter
from pyraft.core.leader.forwarded import ForwardedCommands
from pyraft.core.leader.give_way import GiveWay
from pyraft.core.leader.transfer import LeadershipTransfer
from pyraft.core.members.priority import LeaderPriority
from pyraft.core.reads.direct import DirectReads
from pyraft.core.reads.reader import ReadIndexThread
from pyraft.core.reads.rounds import ReadIndexRounds
from pyraft.core.roles.candidate import Candidate
from pyraft.core.roles.follower import Follower
from pyraft.core.state.events import CommandsForwarded
from pyraft.core.state.generations import KnownGenerations
from pyraft.core.state.lease_grant import LeaseGrant
from pyraft.testing import Scenario, SimCluster, run_scenario
from pyraft.testing.faults.episodes.scripts import SCRIPTS
from pyraft.transport import base
from tests.fuzz.aimed import wrong_address
from tests.fuzz.aimed.triggers import Rule, Triggers
from tests.fuzz.options import FuzzOptions
from tests.fuzz.scenarios import draw_scenario
from tests.fuzz.thresholds import LOW_THRESHOLDS, lowered


def drawn(fault, number, **options):
    scenarios = (draw_scenario(seed, long=0, **options) for seed in count())
    return islice((s for s in scenarios if [spec.kind for spec in s.faults] == [fault]), number)


def test_most_seeds_are_short_unless_an_option_replaces_what_they_draw():
    assert 900 < sum(FuzzOptions(seconds=5).scenario(seed).short for seed in range(1000)) < 1000
    for options in ({"long": 1}, {"faults": ("crash",)}, {"clients": 2}, {"config": ()}):
        assert not any(FuzzOptions(**options).scenario(seed).short for seed in range(20))
    with pytest.raises(ConfigError, match="long"):
        draw_scenario(1, long=2)


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("fault", "workload"),
    [
        ("ambush", "core"),
        ("ambush", "on-disk"),
        ("ambush", "service"),
        ("lasting fault", "core"),
        ("one episode", "core"),
        ("errands", "core"),
        ("priorities", "core"),
        ("overload", "on-disk"),
        ("wrong address", "core"),
        ("swapped disk", "core"),
        ("swapped disk", "on-disk"),
        ("rivals", "core"),
        ("maintenance", "core"),
        ("turnover", "core"),
        ("turnover", "on-disk"),
        ("first start", "core"),
    ],
)
def test_short_seed_passes_and_its_saved_scenario_repeats_the_run(fault, workload):
    (scenario,) = drawn(fault, 1, workload=workload, servers=3, seconds=1.0)
    result = run_scenario(scenario)

    assert result.failure is None and result.strikes
    assert run_scenario(Scenario.from_json(scenario.to_json())).digest == result.digest


@pytest.mark.nightly
@pytest.mark.parametrize("servers", [1, 2, 7])
def test_ambush_works_with_any_number_of_servers(servers):
    for scenario in drawn("ambush", 3, servers=servers, seconds=1.0):
        assert run_scenario(scenario).failure is None


@pytest.mark.parametrize("fault", ["errands", "priorities", "overload", "wrong address"])
def test_fault_with_tight_bounds_gets_its_settings_when_it_is_selected(fault):
    result = run_scenario(FuzzOptions(servers=3, faults=(fault,)).scenario(1))

    assert result.failure is None and len(result.strikes) == 1


@pytest.mark.nightly
def test_forwarded_command_may_time_out_on_a_member_whose_address_changed_after_the_faults():
    assert run_scenario(draw_scenario(30140)).failure is None


@pytest.mark.parametrize("onset", wrong_address._ONSETS)
def test_address_goes_wrong_at_every_kind_of_request(monkeypatch, onset):
    monkeypatch.setattr(wrong_address, "_ONSETS", [onset])
    fault, rng = wrong_address.WrongAddress(), Random(onset)
    with SimCluster(3, 1) as cluster:
        fault.begin(cluster, rng)
        fault.strike(cluster, rng)
        cluster.run(0.1)

        assert fault._route is not None


def test_rule_lets_heartbeats_pass_while_entries_are_lost():
    with SimCluster(3, 1) as cluster:
        leader, triggers = cluster.leader(), Triggers(cluster)
        follower = next(server for server in cluster.servers.values() if server is not leader)
        triggers.rules.append(Rule([(leader.address, follower.address)], ["entries"], inf))
        leader.raft.barrier().result(1.0)
        cluster.run(5.0)

        assert follower.raft.leader_id == leader.id and follower.raft.last_index < leader.raft.last_index


def test_held_responses_take_effect_only_when_they_are_released():
    with SimCluster(2, 1) as cluster:
        leader = cluster.leader()
        follower = next(server for server in cluster.servers.values() if server is not leader)
        cluster.run(0.5)
        cluster.network.hold_back(follower.address, leader.address)
        for release in (cluster.network.release, cluster.heal):
            barrier = leader.raft.barrier()
            cluster.run(0.1)
            assert not barrier.done()
            release()
            barrier.result(0.001)


def test_consecutive_seeds_take_every_script_in_turn():
    scenarios = [draw_scenario(seed, long=0) for seed in range(150)]
    kinds = {scenario.seed: scenario.faults[0].kind for scenario in scenarios}

    assert {"ambush", "lasting fault", "errands", "priorities", "overload"} <= set(kinds.values())
    assert len({seed % len(SCRIPTS) for seed in kinds if kinds[seed] == "one episode"}) == len(SCRIPTS)


def test_seeds_of_a_merge_draw_the_rare_sizes_and_settings():
    scenarios = [draw_scenario(seed, long=0) for seed in range(400)]

    def of(fault):
        return [scenario for scenario in scenarios if scenario.faults[0].kind == fault]

    assert {scenario.servers for scenario in scenarios} == {1, 2, 3, 4, 5, 6}
    assert any(scenario.config.get("restore_committed_logs") is False for scenario in of("ambush"))
    for fault in "swapped disk", "rivals", "turnover", "first start":
        assert {scenario.config["pre_vote"] for scenario in of(fault)} == {False, True}
    assert {(2, False), (3, False)} <= {(each.servers, each.config["pre_vote"]) for each in of("turnover")}


@pytest.mark.parametrize("other", ["restores", "other cluster's disk"])
def test_long_seeds_change_the_members_beside(other):
    mixes = ({fault.kind for fault in draw_scenario(seed, long=1).faults} for seed in range(400))

    assert any({other, "careful churn"} <= kinds for kinds in mixes)


def test_thresholds_are_lowered_in_every_module_that_imports_them_and_then_restored():
    def values(name):
        modules = [module for path, module in sys.modules.items() if path.startswith("pyraft.core.")]
        return {vars(module)[name] for module in modules if name in vars(module)}

    names = {name for group in LOW_THRESHOLDS.values() for low in group.values() for name in low}
    defaults = {name: values(name) for name in names if not name.startswith("_")}
    with lowered(LOW_THRESHOLDS):
        assert [name for name in defaults if max(values(name)) >= min(defaults[name])] == []
    assert {name: values(name) for name in defaults} == defaults


def give_way_only_once(self, successors, can_commit, transfer=GiveWay._transfer):
    transfer(self, [] if self._retry_at and can_commit else successors, can_commit=can_commit)


def reuse_channels_that_owe_a_response(self, abort=DirectReads._abort):
    for channel in self._channels.values():
        channel.sent_at = None
    return abort(self)


def forget_forwarded_requests(self, request, add=ForwardedCommands.add):
    self._latest.clear()
    add(self, request)


def accept_any_term(self, request, add=ForwardedCommands.add):
    add(
        self, CommandsForwarded(request.respond, self._term, request.sender, request.number, request.commands)
    )


def forget_grant_with_leader(self, candidate, forbids=LeaseGrant.forbids):
    return self._state.leader is not None and forbids(self, candidate)


def outlast_rejected_rival(self, rpc, on_rpc=Candidate._on_rpc):
    transition = on_rpc(self, rpc)
    has_rejected = transition and not transition.pending_rpc and not self._node.state.hard_state.voted_for
    return None if has_rejected else transition


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("owner", "name", "bug", "fault", "invariant", "first"),
    [
        (ForwardedCommands, "add", forget_forwarded_requests, "ambush", "I11", 0),
        (LeaseGrant, "forbids", forget_grant_with_leader, "ambush", "I13", 1),
        (ReadIndexRounds, "fail_all", lambda *_: None, "ambush", "rest", 2),
        (LeadershipTransfer, "advance", lambda *_: None, "lasting fault", "I14", 9),
        (ForwardedCommands, "add", accept_any_term, "ambush", "I11", 25),
        (GiveWay, "_transfer", give_way_only_once, "lasting fault", "I14", 12),
        (DirectReads, "_abort", reuse_channels_that_owe_a_response, "ambush", "I13", 122),
        (Backpressure, "room", lambda *_: 100, "overload", "latency", 0),
        (LeaderPriority, "_is_held", lambda _: False, "priorities", "office", 2),
        (Follower, "_on_leader_gone", lambda *_: None, "errands", "latency", 0),
        (Candidate, "_on_rpc", outlast_rejected_rival, "ambush", "I1", 36),
        (ClusterFilter, "rejection", lambda *_: None, "wrong address", "log", 1),
        (ReadIndexThread, "_check_address", lambda *_: None, "wrong address", "health", 4),
        (base, "check_sender", lambda *_: None, "wrong address", "lease", 0),
        (KnownGenerations, "is_own_superseded", lambda *_: False, "swapped disk", "I4", 1),
    ],
)
def test_short_seeds_find_the_bug(monkeypatch, owner, name, bug, fault, invariant, first):
    """Search 150 seeds, beginning with the one at position ``first``, which is known to find the bug.

    A change of the schedule can outdate ``first``. That only makes the search slower.
    """
    monkeypatch.setattr(owner, name, bug)
    scenarios = chain(islice(drawn(fault, 150), first, None), drawn(fault, first))
    results = (run_scenario(replace(scenario, preempt_lines=0.0)) for scenario in scenarios)

    assert any(result.invariant == invariant for result in results)
