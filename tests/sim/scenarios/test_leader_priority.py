"""``Config.leader_priority`` in a simulated cluster."""

from dataclasses import replace

import pytest

from pyraft import Config, ConfigError, TransportError
from pyraft.testing import SimCluster
from pyraft.testing import faults as f
from tests.support.simulated import QUICK, roles

DELAY = 0.5
CONFIG = replace(QUICK, leader_priority_delay=DELAY)


@pytest.fixture
def cluster(start):
    return start(3, 1, config=CONFIG)


def prefer(cluster, server, priority=1):
    server.settings = {"leader_priority": priority}
    cluster.crash(server)
    cluster.restart(server)


def seconds_until_it_leads(cluster, server):
    started_at = cluster.now
    cluster.run_until(lambda: cluster.current_leader() is server, 60)
    return cluster.now - started_at


def stays_leader(cluster, seconds):
    leader = cluster.leader()
    term = leader.raft.term
    cluster.run(seconds)
    return (cluster.current_leader(), leader.raft.term) == (leader, term)


def test_leadership_returns_to_the_preferred_server_after_its_delay(cluster):
    _, preferred, _ = roles(cluster)
    cluster.client(rate=20)
    prefer(cluster, preferred)
    assert DELAY < seconds_until_it_leads(cluster, preferred) < 3 * DELAY

    cluster.crash(preferred)
    cluster.leader()
    cluster.restart(preferred)
    assert DELAY < seconds_until_it_leads(cluster, preferred) < 3 * DELAY
    assert stays_leader(cluster, 2)


def test_equal_priorities_never_move_leadership():
    with SimCluster(3, 1, config=replace(CONFIG, leader_priority=5)) as cluster:
        assert stays_leader(cluster, 6 * DELAY)


def test_leadership_moves_straight_to_the_highest_priority(cluster):
    leader, good, best = roles(cluster)
    term = leader.raft.term
    prefer(cluster, good, 1)
    cluster.run(DELAY / 2)
    prefer(cluster, best, 2)
    seconds_until_it_leads(cluster, best)
    assert best.raft.term == term + 1


def test_a_server_that_keeps_restarting_does_not_get_leadership(cluster):
    leader, preferred, _ = roles(cluster)
    term = leader.raft.term
    for _ in range(6):
        prefer(cluster, preferred)
        cluster.run(0.8 * DELAY)
    assert leader.raft.term == term


def test_a_server_whose_state_machine_lags_does_not_get_leadership(cluster):
    _, preferred, _ = roles(cluster)
    prefer(cluster, preferred)
    preferred.fsm_delay = 0.5
    cluster.client(rate=20)
    assert stays_leader(cluster, 6 * DELAY)


def test_a_non_voter_does_not_get_leadership(cluster):
    leader, preferred, _ = roles(cluster)
    leader.raft.demote_voter(preferred.id).result(5)
    prefer(cluster, preferred)
    assert stays_leader(cluster, 4 * DELAY)


def test_the_delay_doubles_each_time_that_leadership_does_not_last(cluster):
    _, preferred, _ = roles(cluster)
    prefer(cluster, preferred)
    for doublings in range(3):
        assert seconds_until_it_leads(cluster, preferred) > DELAY * 2**doublings
        cluster.partition([preferred])
        cluster.run_until(lambda: cluster.current_leader() not in (None, preferred))
        cluster.heal()


def test_failed_transfers_back_off(cluster):
    leader, preferred, _ = roles(cluster)
    prefer(cluster, preferred)
    call = leader.raft._transport.call

    def lose_timeout_now(peer, request, timeout):
        if type(request).__name__ == "TimeoutNowRequest":
            attempts.append(cluster.now)
            raise TransportError("lost")
        return call(peer, request, timeout)

    attempts = []
    leader.raft._transport.call = lose_timeout_now
    cluster.run_until(lambda: len(attempts) == 3)
    assert attempts[1] - attempts[0] > 2 * DELAY
    assert attempts[2] - attempts[1] > 4 * DELAY


@pytest.mark.parametrize("restarts", [False, True])
def test_an_operators_choice_is_respected_for_a_while(cluster, restarts):
    chosen, preferred, _ = roles(cluster)
    prefer(cluster, preferred)
    seconds_until_it_leads(cluster, preferred)
    preferred.raft.leadership_transfer(chosen.id).result(5)
    cluster.run(0.1)
    if restarts:
        prefer(cluster, preferred)
    assert 29 * DELAY < seconds_until_it_leads(cluster, preferred) < 34 * DELAY


def test_a_transfer_before_a_restart_does_not_delay_the_return(cluster):
    _, preferred, _ = roles(cluster)
    prefer(cluster, preferred)
    seconds_until_it_leads(cluster, preferred)
    preferred.raft.leadership_transfer().result(5)
    assert stays_leader(cluster, 6 * DELAY)
    prefer(cluster, preferred)
    assert seconds_until_it_leads(cluster, preferred) < 3 * DELAY


def test_a_leaving_leader_hands_over_to_the_preferred_new_voter(cluster):
    leader, other, preferred = roles(cluster)
    prefer(cluster, preferred)
    target = {server.id: server.address for server in (other, preferred)}
    steps = leader.raft.change_members(target, dry_run=True).result(5)
    assert str(steps[0]) == f"transfer leadership to {preferred.id}"


def test_priorities_are_safe_under_faults_and_prevail_afterward():
    with SimCluster(3, 2, config=CONFIG, faults=[f.Crash(1.5, 0.3), f.Partition(1.5, 0.5)]) as cluster:
        for priority, server in enumerate(cluster.servers.values()):
            prefer(cluster, server, priority)
        cluster.client(rate=10)
        cluster.run(8)
        cluster.stop_faults()
        seconds_until_it_leads(cluster, cluster.servers["n3"])
        cluster.stop_clients()
        cluster.check_history()


@pytest.mark.parametrize("setting", [{"leader_priority": -1}, {"leader_priority_delay": 0}])
def test_invalid_settings_are_rejected(setting):
    with pytest.raises(ConfigError, match="leader_priority"):
        Config(**setting)
