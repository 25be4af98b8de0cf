"""A session lasts for its TTL after each keepalive, and a gateway reports only outcomes that it knows."""

import pytest

from pyraft import OutcomeUnknownError
from pyraft.server.gateway.session_expiry import TICK_SECONDS
from pyraft.store import commands
from tests.support.gateways import TTL, followers, scenario


def test_no_session_expires_early_wherever_its_keepalive_falls_between_two_ticks():
    ttl = TTL - TICK_SECONDS / 4  # With a whole number of ticks, a rounding error can add a tick.
    with scenario() as sim:
        sessions, renewed_at = [sim.open_session(ttl) for _ in range(4)], {}
        sim.cluster.run(2 * TICK_SECONDS)
        for session in sessions:
            sim.cluster.run(TICK_SECONDS / len(sessions))
            renewed_at[session] = sim.cluster.now
            sim.ask(session, ttl=ttl)

        sim.cluster.run_until(lambda: len(sim.ends) == len(sessions), 2 * TTL)

        assert min(sim.ends[session][0] - renewed_at[session] for session in sessions) >= ttl


def test_keepalive_that_arrives_while_the_leader_prepares_the_expiry_cancels_it(monkeypatch):
    def verify_after_keepalive():
        monkeypatch.undo()
        keepalives.append(sim.ask(session))
        raft._runtime.sleep(TICK_SECONDS / 2)
        return raft.verify_leader()

    with scenario() as sim:
        session, raft, keepalives = sim.open_session(), sim.cluster.leader().raft, []
        monkeypatch.setattr(raft, "verify_leader", verify_after_keepalive)
        sim.cluster.run_until(lambda: keepalives, 2 * TTL)
        sim.wait(keepalives[0])

        sim.cluster.run(TTL / 2)

        assert session not in sim.ends


def test_deposed_leader_does_not_report_a_replicated_command_as_unapplied():
    with scenario() as sim:
        session, leader, others = sim.open_session(60), sim.cluster.leader(), followers(sim)
        sim.cluster.run(0.1)
        index = leader.raft.last_index + 1
        outcome = sim.gateway().do(session, 1, 1, [commands.add("key")], timeout=2)
        sim.cluster.scheduler.wait_until(lambda: any(other.raft.last_index == index for other in others))
        sim.cluster.partition([leader.id])

        with pytest.raises(OutcomeUnknownError):
            sim.wait(outcome)

        sim.cluster.run_until(lambda: all(other.fsm.store.get("key") for other in others), 5)
