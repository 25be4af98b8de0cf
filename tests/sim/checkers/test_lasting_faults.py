"""Tests that the cluster passes the check of lasting faults, and that each of its demands can fail."""

import json
from dataclasses import replace

import pytest

from pyraft.core.leader import check_quorum
from pyraft.core.leader.transfer import LeadershipTransfer
from pyraft.testing import Violation
from pyraft.testing.scenario import Scenario, run_scenario
from pyraft.testing.sim.network import SimTransport
from tests.fuzz.liveness.lasting import TIMEOUTS, LastingFault, LastingFaultCheck
from tests.fuzz.service.cluster import ServiceCluster

STALLS = [LastingFault.HUNG_DISK, LastingFault.HUNG_FSM, LastingFault.LARGE_MESSAGES_LOST]


@pytest.fixture
def cluster():
    with ServiceCluster(3, 1) as cluster:
        yield cluster


def check(cluster, fault, on_all=True, timeouts=None, request=None):
    lasting = LastingFaultCheck(cluster, request or cluster.request)
    lasting.restart_with(timeouts or {}, 60.0)
    lasting.check(fault, on_all)


def reporting(cluster, healthy):
    """Return a function that sends requests, and falsifies the status."""

    def request(server, request):
        response = cluster.request(server, request)
        return response and replace(response, body=json.dumps({"healthy": healthy}))

    return request


@pytest.mark.parametrize("on_all", [False, True])
@pytest.mark.parametrize("fault", LastingFault)
def test_cluster_with_default_timeouts_passes(cluster, fault, on_all):
    check(cluster, fault, on_all)


@pytest.mark.parametrize("timeouts", TIMEOUTS, ids="+".join)
def test_cluster_with_raised_timeouts_passes(cluster, timeouts):
    check(cluster, LastingFault.SLOW_LINKS, timeouts=timeouts)

    assert {name: getattr(cluster.leader().raft.config, name) for name in timeouts} == timeouts


@pytest.mark.parametrize(
    ("fault", "timeouts"), [(LastingFault.SLOW_LINKS, {}), (LastingFault.SLOW_FSM, TIMEOUTS[0])]
)
def test_quorum_check_with_a_fixed_timeout_is_detected(cluster, fault, timeouts, monkeypatch):
    monkeypatch.setattr(check_quorum, "check_quorum_timeout", lambda config: config.leader_lease_timeout)

    with pytest.raises(Violation, match=r"office: .* a leader lost its role"):
        check(cluster, fault, timeouts=timeouts)


@pytest.mark.parametrize("fault", STALLS[1:])
def test_stalled_leader_that_stays_is_detected(cluster, fault, monkeypatch):
    monkeypatch.setattr(LeadershipTransfer, "_send_timeout_now", lambda transfers, target: None)

    with pytest.raises(Violation, match=r"I14: .* on the leader n\d, no write succeeded for 20 s"):
        check(cluster, fault, on_all=False)


def test_flapping_leadership_is_detected(cluster):
    def request(server, request):
        server.raft.leadership_transfer()
        return cluster.request(server, request)

    with pytest.raises(Violation, match=r"office: .*elections allowed: 1"):
        check(cluster, LastingFault.HUNG_FSM, on_all=False, request=request)


def test_election_that_never_ends_on_slow_disks_is_detected(cluster, monkeypatch):
    call = SimTransport.call
    monkeypatch.setattr(SimTransport, "call", lambda self, peer, request, _: call(self, peer, request, 1.0))

    with pytest.raises(Violation, match=r"I14: .* no write succeeded after the leader failed"):
        check(cluster, LastingFault.SLOW_DISK)


@pytest.mark.nightly
def test_writes_that_do_not_resume_are_detected(cluster, monkeypatch):
    monkeypatch.setattr(cluster, "heal", lambda: None)

    with pytest.raises(Violation, match=r"I14: .* no write succeeded after the fault ended"):
        check(cluster, LastingFault.LARGE_MESSAGES_LOST)


@pytest.mark.parametrize("fault", STALLS)
def test_health_during_a_stall_is_detected(cluster, fault):
    with pytest.raises(Violation, match=r"health: .* health is reported 15 s into a stall"):
        check(cluster, fault, request=reporting(cluster, True))


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("fault", "text"), [(LastingFault.SLOW_FSM, "writes succeed"), (LastingFault.HUNG_FSM, "the fault ended")]
)
def test_false_alarm_is_detected(cluster, fault, text):
    with pytest.raises(Violation, match=f"health: .*{text}"):
        check(cluster, fault, request=reporting(cluster, False))


def test_service_workload_ends_with_a_lasting_fault(monkeypatch):
    monkeypatch.setattr(ServiceCluster, "request", lambda cluster, server, request: None)

    assert "no write succeeded" in str(run_scenario(Scenario(1, 3, 0.1, (), workload="service")).failure)
