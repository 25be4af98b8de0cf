"""Tests that, under faults, each session command is applied exactly once and its response never changes."""

import msgpack
import pytest

from pyraft import FSM, Config, Log, Sessions, Store
from pyraft.store import commands, read_answer
from pyraft.store.extensions import do, open_session
from pyraft.testing import SimCluster
from tests.sim.scenarios.session_workload import SessionWorkload
from tests.support.simulated import check_outcome

SMALL_LOGS = Config(snapshot_threshold=40, snapshot_interval=1.0, trailing_logs=20)


class Names(FSM):
    """A state machine that appends each command to a list and returns its one-based position."""

    def __init__(self):
        self.names = []

    def apply(self, log):
        self.names.append(log.data)
        return len(self.names)

    def snapshot(self):
        return msgpack.packb(self.names)

    def restore(self, source):
        self.names = msgpack.unpackb(source.read())


def run(seed, with_session=True, seconds=4.0):
    fsm = lambda: Sessions(Names())  # noqa: E731
    with SimCluster(servers=3, seed=seed, fsm=fsm, config=SMALL_LOGS) as cluster:
        workload = SessionWorkload(cluster, seed, str.encode, with_session=with_session, seconds=seconds)
        workload.run()
        names = list(cluster.leader().fsm.fsm.names)
        check_outcome(cluster)
    return workload, names


@pytest.mark.nightly
@pytest.mark.parametrize("seed", [1, 2])
def test_commands_are_applied_once_in_order_and_retries_get_the_same_response(seed):
    workload, names = run(seed)

    positions = {name: position for position, name in enumerate(names, 1)}
    assert len(positions) == len(names), "a command was applied twice"
    for client in workload.clients:
        sent = list(client.sent.values())
        assert len(sent) > 10
        assert [name for name in names if name in set(sent)] == sent
        for number, answers in client.answers.items():
            (value,) = {read_answer(answer) for answer in answers if answer[1:2] == b"\x00"}
            assert value == positions[client.sent[number]]


def test_same_faults_duplicate_commands_without_a_session():
    _, names = run(1, with_session=False, seconds=2.0)

    assert len(set(names)) < len(names)


@pytest.mark.nightly
def test_simulated_cluster_accepts_entries_with_extensions():
    def draw_command(rng):
        key = rng.choice("abc")
        return Log(data=commands.write({key: b"%d" % rng.randrange(99)}), extensions=do())

    fsm = lambda: Sessions(Store())  # noqa: E731
    with SimCluster(servers=3, seed=5, fsm=fsm, preempt_lines=0.003) as cluster:
        session = read_answer(cluster.apply(Log(extensions=open_session(10))))
        put = Log(data=commands.add("n"), extensions=do(session, 1, 1))
        assert [read_answer(cluster.apply(put)) for _ in range(3)] == [1, 1, 1]
        cluster.client(draw_command=draw_command)
        cluster.run(0.3)
        cluster.stop_clients()
        cluster.check()
        assert any(read_answer(operation.output) for operation in cluster.commands)
