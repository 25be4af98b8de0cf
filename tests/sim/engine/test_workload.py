"""Tests for simulated clients: omitted operations, bursts, short timeouts and rejected commands."""

import pytest

from pyraft import FSM, BatchingFSM
from pyraft.config import Config
from pyraft.errors import ConfigError
from pyraft.log import Log
from pyraft.testing import KvFsm, SimCluster, check_linearizable
from pyraft.testing.sim_kv import encode_command
from tests.support.simulated import check_outcome


def commands_of(left_out):
    with SimCluster(servers=1, seed=3) as cluster:
        cluster.leader()
        cluster.client(rate=20, left_out=left_out)
        cluster.run(3)
        check_outcome(cluster)
        return [(operation.key, operation.input[0]) for operation in cluster.history]


def test_leaving_operations_out_does_not_change_the_others():
    everything = commands_of(left_out=())

    some = commands_of(left_out={1, 4})

    assert some == [everything[1], everything[2], *everything[4:]]


def test_kv_fsm_accepts_a_bytearray_command():
    fsm = KvFsm()

    fsm.apply(Log(1, 1, data=bytearray(encode_command("k", ("put", "v")))))

    assert fsm.apply(Log(2, 1, data=encode_command("k", ("get",)))) == "v"


def test_burst_keeps_many_commands_in_flight_and_records_every_response():
    with SimCluster(servers=3, seed=4) as cluster:
        leader = cluster.leader()
        cluster.client(rate=2, burst=100)
        cluster.run_until(lambda: leader.raft.last_index > leader.raft.commit_index + 20)
        cluster.run_until(lambda: len(cluster.history) > 100)
        check_outcome(cluster)

        assert all(o.call <= o.returned for o in cluster.history)


@pytest.mark.nightly
def test_burst_ends_when_its_server_crashes():
    with SimCluster(servers=3, seed=6) as cluster:
        leader = cluster.leader()
        cluster.client(rate=100, burst=50)
        cluster.partition([leader])
        cluster.run_until(lambda: leader.raft.last_index > leader.raft.commit_index + 9)
        cluster.crash(leader)

        cluster.check()  # The client continues, so the log outgrows the checkers' caches.
        assert any(o.returned == float("inf") for o in cluster.history)


def test_command_sent_to_a_paused_server_may_be_applied_after_it_resumes():
    with SimCluster(servers=1, seed=8) as cluster:
        leader = cluster.leader()
        cluster.freeze(leader)
        outcome = cluster.submit(leader, encode_command("x", ("put", "1")), 1.0)

        assert isinstance(outcome.error, TimeoutError)
        assert not outcome.certain

        cluster.thaw(leader)
        cluster.run_until(lambda: leader.fsm.data == {"x": "1"}, 1.0)
        check_outcome(cluster)


def test_clients_with_short_timeouts_hit_full_queues_without_causing_a_violation():
    config = Config(max_proposals=2)
    with SimCluster(servers=3, seed=7, config=config) as cluster:
        cluster.leader()
        cluster.client(rate=5, burst=20, haste=1.0)
        cluster.client(rate=50, haste=1.0)
        cluster.run(3)
        check_outcome(cluster)

        reached = cluster.checker.coverage
        assert reached["refused: queue full"] and reached["answer after the caller gave up"]
        assert any(o.returned == float("inf") for o in cluster.history)


@pytest.mark.parametrize("arguments", [{"rate": 0}, {"burst": 0}, {"burst": 1.5}, {"haste": 2}])
def test_client_rejects_invalid_arguments(arguments):
    with SimCluster(servers=1, seed=1) as cluster, pytest.raises(ConfigError, match=next(iter(arguments))):
        cluster.client(**arguments)


class Tickets(FSM):
    """A state machine that issues consecutive numbers. Every third command raises but still consumes its
    number.
    """

    def __init__(self):
        self.last = 0

    def apply(self, log):
        self.last += 1
        if self.last % 3 == 0:
            raise ValueError(f"{self.last} is not given out")
        return self.last

    def snapshot(self):
        return str(self.last).encode()

    def restore(self, source):
        self.last = int(source.read())


class TicketsInBatches(Tickets, BatchingFSM):
    def apply_batch(self, logs):
        answers = []
        for log in logs:
            try:
                answers.append(self.apply(log))
            except ValueError as error:
                answers.append(error)
        return answers


class TicketModel:
    def initial(self):
        return 0

    def step(self, last, command):
        number = last + 1
        return number, ValueError(f"{number} is not given out") if number % 3 == 0 else number


class TicketModelWithoutErrors(TicketModel):
    def step(self, last, command):
        return last + 1, last + 1


@pytest.mark.parametrize("fsm", [Tickets, TicketsInBatches])
def test_commands_that_raise_in_the_state_machine_are_checked_for_linearizability(fsm):
    with SimCluster(servers=3, seed=7, fsm=fsm) as cluster:
        cluster.client(rate=10, burst=4, draw_command=lambda random: b"next")
        cluster.run(2)
        cluster.crash(cluster.leader())
        cluster.run(2)
        check_outcome(cluster)

        refused = [one.output for one in cluster.commands if isinstance(one.output, ValueError)]
        assert len(refused) > 3
        assert check_linearizable(cluster.commands, TicketModel()) is None
        assert check_linearizable(cluster.commands, TicketModelWithoutErrors()) is not None
