"""Direct read index rounds: what confirms a read, and when it falls back to the regular rounds."""

from dataclasses import replace

import pytest

from pyraft import Config, RaftShutdownError, ReadTimeoutError, TransportError, UnsupportedProtocolError
from pyraft.core.reads.direct import ROUND_TIMEOUT, DirectReads
from pyraft.testing import SimCluster
from pyraft.testing.sim.network import SimTransport
from pyraft.testing.sim_kv import encode_command
from tests.support.simulated_restores import hold, restore

CONFIG = Config(heartbeat_timeout=1.0, election_timeout=1.0, leader_lease_timeout=1.0)
ROUND_TRIP = ROUND_TIMEOUT / 4


class Rounds:
    """A leader with open read pipelines. Their responses are held in ``held`` until the test delivers them."""

    def __init__(self, cluster, monkeypatch):
        self.cluster, self.held, self.is_holding = cluster, [], False
        self._on_response = DirectReads._on_response
        monkeypatch.setattr(DirectReads, "_on_response", lambda *arguments: self._receive(*arguments))
        cluster.apply(encode_command("k0", ("put", "written")))
        self.leader = cluster.leader()
        self.leader.raft.read_index().result(1.0)
        cluster.run(0.3)
        self.is_holding = True

    def _receive(self, *arguments):
        self.held.append(arguments) if self.is_holding else self._on_response(*arguments)

    def read(self, server=None, timeout=5.0):
        future = (server or self.leader).raft.read_index(timeout)
        self.cluster.run(ROUND_TRIP)
        return future

    def deliver(self, **changes):
        direct, channel, response = self.held.pop(0)
        self._on_response(direct, channel, replace(response, **changes))

    def asked(self):
        return [response.header.id for _, _, response in self.held]

    def hold(self, *threads):
        for thread in threads:
            hold(self.cluster, self.leader, thread)


@pytest.fixture
def rounds(request, monkeypatch):
    with SimCluster(getattr(request, "param", 3), 1, config=CONFIG) as cluster:
        yield Rounds(cluster, monkeypatch)


def test_read_needs_neither_the_read_nor_the_main_nor_the_fsm_thread(rounds):
    rounds.hold("-read", "-main", "-fsm")
    read = rounds.read()
    assert len(rounds.held) == 1 and not read.done()
    rounds.deliver()
    assert read.done() and read.result() == rounds.leader.raft.commit_index


@pytest.mark.parametrize("rounds", [4, 5], indirect=True)
def test_read_waits_for_a_quorum(rounds):
    read = rounds.read()
    rounds.cluster.run(ROUND_TRIP)
    assert len(set(rounds.asked())) == len(rounds.held) == 2
    rounds.deliver()
    assert not read.done()
    rounds.deliver()
    assert read.done()


def test_reads_that_arrive_during_a_round_share_the_next_one(rounds):
    first, second, third = rounds.read(), rounds.read(), rounds.read()
    rounds.deliver()
    assert first.done() and not second.done() and not third.done()
    rounds.cluster.run(ROUND_TRIP)
    rounds.deliver()
    assert second.done() and third.done() and not rounds.held


@pytest.mark.parametrize("field", ["term", "foreign", "header"])
def test_response_with_another_term_log_or_sender_does_not_confirm(rounds, field):
    read = rounds.read()
    response = rounds.held[0][2]
    wrong = {"term": response.term + 1, "foreign": True, "header": replace(response.header, id="other")}
    rounds.deliver(**{field: wrong[field]})
    assert not read.done()
    read.result(ROUND_TRIP)  # The regular round starts immediately.


def test_silent_peer_delays_one_read_and_its_late_response_confirms_no_other(rounds):
    rounds.read().result(ROUND_TIMEOUT + ROUND_TRIP)
    read = rounds.read()
    silent, other = rounds.asked()
    assert silent != other
    rounds.deliver()
    assert not read.done()
    rounds.deliver()
    assert read.done()

    rounds.is_holding = False
    rounds.cluster.run(0.5)
    rounds.is_holding = True
    rounds.read()
    assert rounds.asked() == [other]


def test_partitioned_leader_confirms_no_read(rounds):
    rounds.is_holding = False
    rounds.cluster.partition([rounds.leader])
    assert isinstance(rounds.read(timeout=0.2).exception(0.2), ReadTimeoutError)


def test_round_that_spans_a_configuration_change_falls_back(rounds):
    read = rounds.read()
    rounds.leader.raft.demote_voter(rounds.asked()[0])
    rounds.cluster.run_until(lambda: len(rounds.leader.raft.get_configuration().configuration.voters) == 2)
    rounds.deliver()
    assert not read.done()
    read.result(1.0)


def test_round_that_spans_the_start_of_a_user_restore_falls_back(rounds):
    read = rounds.read()
    rounds.hold("-fsm")
    restore(rounds.leader)
    rounds.cluster.run(ROUND_TRIP)
    rounds.deliver()
    assert not read.done()
    rounds.read()
    assert not rounds.held


def test_confirmed_read_waits_for_the_fsm_and_still_times_out(rounds):
    rounds.hold("-fsm")
    rounds.leader.raft.apply(encode_command("k0", ("put", "later")))
    rounds.cluster.run(0.1)
    read = rounds.read(timeout=0.2)
    rounds.deliver()
    assert "has not applied it yet" in str(read.exception(0.2))


def test_callbacks_and_read_functions_run_on_the_fsm_thread(rounds):
    rounds.is_holding, threads = False, []

    def record(_):
        threads.append(rounds.cluster.scheduler.current.name.rpartition("-")[2])

    rounds.leader.raft.read_index().add_done_callback(record)
    rounds.leader.raft.read(record)
    rounds.cluster.run(0.1)
    assert threads == ["fsm", "fsm"]


@pytest.mark.parametrize("rounds", [4, 5], indirect=True)
def test_follower_read_needs_neither_main_thread_of_the_leader_nor_its_own_fsm_thread(rounds):
    follower = next(server for server in rounds.cluster.servers.values() if server is not rounds.leader)
    rounds.hold("-main")
    hold(rounds.cluster, follower, "-fsm")
    read = rounds.read(follower)
    rounds.cluster.run(2 * ROUND_TRIP)
    rounds.deliver()
    assert not read.done()
    rounds.deliver()
    assert read.result(ROUND_TRIP) == rounds.leader.raft.commit_index


def test_shutdown_fails_the_reads_of_the_current_and_the_next_round(rounds):
    reads = [rounds.read(timeout=None), rounds.read(timeout=None)]
    rounds.leader.raft.shutdown()
    assert all(isinstance(read.exception(1.0), RaftShutdownError) for read in reads)


def test_transport_without_a_second_pipeline_uses_the_regular_rounds(monkeypatch):
    monkeypatch.setattr(SimTransport, "allows_second_pipeline", lambda self, peer: False)
    with SimCluster(3, 1, config=CONFIG) as cluster:
        rounds = Rounds(cluster, monkeypatch)
        assert rounds.read().done() and not rounds.held


@pytest.mark.parametrize(("error", "is_retried"), [(UnsupportedProtocolError, False), (TransportError, True)])
def test_only_a_peer_without_support_gets_its_next_pipeline_late(rounds, error, is_retried):
    rounds.read()
    direct, channel, _ = rounds.held.pop()
    rounds.is_holding = False
    direct._on_error(channel, error("failed"))
    direct._on_error(channel)  # A send fails too.
    rounds.hold("-main", "-give-way")  # They would react to the leaps of the clock.
    rounds.cluster.run(0.3)
    rounds.leader.clock.leap(20.0)
    rounds.cluster.run(0.3)
    assert (channel.replication in direct._channels) == is_retried
    rounds.read()
    rounds.leader.clock.leap(11.0)
    rounds.cluster.run(0.5)
    assert direct._channels[channel.replication].is_prompt


def test_no_pipeline_is_opened_while_heartbeats_are_slower_than_a_round(monkeypatch):
    opened = []
    monkeypatch.setattr(SimTransport, "_pipeline_for_reads", lambda *arguments: opened.append(arguments))
    with SimCluster(3, 1, config=CONFIG) as cluster:
        with monkeypatch.context() as slow:
            slow.setattr("pyraft.core.reads.direct.ROUND_TIMEOUT", 1e-9)
            assert Rounds(cluster, slow).read().done() and not opened
        cluster.run(0.3)
        assert opened
