"""A cluster gets a leader and keeps it, and what a former leader leaves behind does no harm."""

from dataclasses import replace

from pyraft.core.rules.election import CatchUpTarget
from pyraft.core.state.node_log import NodeLog
from tests.support.simulated_restores import hold
from tests.support.write_scripts import WriteScript, appends, entries_from, is_leading, pre_votes, votes


def test_requests_of_a_candidate_that_cannot_win_postpone_no_election():
    with WriteScript(timeout=1.0, pre_vote=True) as (script, n1, n2, n3):
        script.intercept("lose request", appends, n1, n3)
        script.write(n1, b"a")
        script.campaign(n3)
        script.crash(n1, power_loss=True)

        for _ in range(15):
            script.repeat(pre_votes, n2)
            script.run(0.2)

        assert is_leading(n2)


def test_only_server_that_can_win_learns_a_higher_term_from_a_rejected_pre_vote():
    with WriteScript(pre_vote=True) as (script, n1, n2, n3):
        script.isolate(n3)
        script.write(n1, b"a")
        script.crash(n1, power_loss=True)
        for pre_vote in False, False, True:
            n3.settings = n3.settings | {"pre_vote": pre_vote}
            script.restart(n3)
            script.campaign(n3)
        assert (n2.raft.term, n3.raft.term) == (2, 4)
        script.isolate()

        for _ in range(2):
            script.campaign(n2)

        assert is_leading(n2)


def test_voter_that_crashes_just_before_it_ends_its_catch_up_votes_after_the_restart():
    with WriteScript() as (script, n1, n2, n3):
        script.restart(n1)
        script.intercept("lose request", votes, n1, n3)  # A server that is catching up has not voted.
        script.elect(n1)
        script.write(n1, b"a")
        script.until(lambda: n3.fsm.commands)
        n3.raft.snapshot().result(1)
        script.crash(n1, power_loss=True)
        script.freeze(n3)
        state = n3.raft._state
        target = replace(state.hard_state, catch_up=CatchUpTarget(n3.raft.term, n3.raft.last_index))
        script.scheduler.spawn("save", lambda: state.save_hard_state(target)).join()
        script.crash(n3)
        script.restart(n3)

        script.campaign(n2)

        assert is_leading(n2)


def test_restarted_server_applies_the_entries_that_it_knew_to_be_committed():
    with WriteScript() as (script, n1, n2, _):
        for command in b"a", b"b":
            script.write(n1, command)
        script.isolate(n2)

        script.restart(n2)

        script.until(lambda: n2.fsm.commands[:1] == [b"a"], 1)


def test_peer_that_was_unreachable_keeps_an_idle_leader_in_office():
    with WriteScript(timeout=1.0, pre_vote=True, commit_timeout=1.0) as (script, n1, n2, n3):
        script.crash(n2)
        script.run(10)
        script.restart(n2)
        script.run(2)
        script.crash(n3)

        beats = script.intercept("lose response", appends, dst=n2, times=3)
        script.run(3)

        assert not beats.times and is_leading(n1) and n1.raft.term == 2


def test_status_shows_no_request_in_flight_to_a_peer_that_is_down():
    with WriteScript() as (script, n1, _, n3):
        script.intercept("hold request", entries_from(3), dst=n3)
        script.write(n1, b"a")
        assert n1.raft.status().peers[n3.id].in_flight == 1

        script.crash(n3)
        script.run(1)

        assert n1.raft.status().peers[n3.id].in_flight == 0


def test_slow_state_machine_of_a_former_leader_returns_the_results_of_its_commands(monkeypatch):
    with WriteScript() as (script, n1, n2, n3):
        hold(script, n2, "-fsm")
        monkeypatch.setattr(NodeLog, "is_in_memory", lambda *_: False)  # As with a large backlog.
        script.write(n1, b"a")
        n1.raft.leadership_transfer(n2.id).result(1)
        script.run(0.1)
        own = script.write(n2, b"b")
        n2.raft.leadership_transfer(n3.id).result(1)
        script.run(0.1)
        script.write(n3, b"c")

        script.scheduler.unhold("-fsm")

        assert own.result(1) == 2
        assert script.finish() == [b"a", b"b", b"c"]


class LostFirstLeader(WriteScript):
    """A cluster whose first leader is cut off before it replicates the entry that identifies the cluster."""

    def elect(self, candidate):
        lost = self.intercept("lose request", appends)
        super().elect(candidate)
        assert (candidate.raft.last_index, candidate.raft.commit_index) == (2, 0)
        self.isolate(candidate)
        self.release(lost)
        super().elect(self.servers["n2"])
        self.isolate()


def test_first_leader_follows_a_successor_that_replaced_its_first_entry():
    with LostFirstLeader() as (script, _, n2, _):
        script.write(n2, b"a")

        assert script.finish() == [b"a"]
