"""Tests that the public API of ``pyraft.testing`` rejects invalid arguments immediately, with a clear
message.
"""

import random
from math import inf, nan

import pytest

from pyraft import FSM, ConfigError
from pyraft.testing import (
    KvFsm,
    Operation,
    SimCluster,
    SimulationError,
    check_linearizable,
    draw_faults,
)
from pyraft.testing.faults.network import Partition
from pyraft.testing.faults.process import Crash
from pyraft.testing.sim.policies import PriorityPolicy, RandomPolicy, StickyPolicy
from pyraft.testing.sim_kv import KvModel
from tests.sim.runner.state_machines import Adder
from tests.support.state_machines import Counter


class FsmWithRequiredArgument(KvFsm):
    def __init__(self, name):
        super().__init__()


@pytest.fixture
def cluster(start):
    return start(servers=3, seed=1)


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ({"servers": 0}, "servers must be a positive integer, got 0"),
        ({"servers": -1}, "servers must be .*, got -1"),
        ({"servers": 2.5}, "servers must be .*, got 2.5"),
        ({"servers": True}, "servers must be .*, got True"),
        ({"servers": ["n1", "n2"]}, "servers must be .*, got "),
        ({"seed": True}, "seed must be an integer, got True"),
        ({"seed": 1.5}, "seed must be .*, got 1.5"),
        ({"seed": "7"}, "seed must be .*, got '7'"),
        ({"seed": None}, "seed must be .*, got None"),
        ({"fsm": int}, "must return an instance of pyraft.FSM"),
        ({"fsm": KvFsm()}, "must be a state machine class or factory function, got the instance"),
        ({"fsm": FsmWithRequiredArgument}, "must be callable without arguments.*raised TypeError"),
        ({"fsm": lambda: 1 / 0}, "calling .* raised ZeroDivisionError"),
        ({"fsm": lambda same=KvFsm(): same}, "the same object twice"),  # noqa: B008
        ({"fsm": None}, "fsm must be callable without arguments, but calling None"),
        ({"fsm": FSM}, "calling .* raised TypeError.*abstract"),
        ({"config": {"election_timeout": 1}}, "config must be a pyraft.Config"),
        ({"faults": ["crash"]}, "must be an instance of a Fault class .*, got 'crash'"),
        ({"faults": "crash"}, "faults must be a list .*, got 'crash'"),
        ({"faults": 5}, "faults must be a list .*, got 5"),
        ({"faults": Crash()}, "faults must be a list"),
        ({"faults": [Crash]}, "must be an instance of a Fault class"),
        ({"policy": "random"}, "policy must be an instance .*, got 'random'"),
        ({"policy": RandomPolicy}, "must be an instance of a class in pyraft.testing.sim.policies"),
        ({"preempt_lines": 2.0}, "preempt_lines must be a probability between 0 and 1, got 2.0"),
        ({"preempt_lines": -0.1}, "preempt_lines must be .*, got -0.1"),
        ({"preempt_lines": nan}, "preempt_lines must be .*, got nan"),
        ({"preempt_lines": True}, "preempt_lines must be .*, got True"),
    ],
)
def test_constructor_rejects_invalid_arguments(arguments, text):
    with pytest.raises(ConfigError, match=text):
        SimCluster(**arguments)


CALLS = {
    "run(-1)": (lambda c: c.run(-1), "seconds must be between 0 and .* seconds, got -1"),
    "run(nan)": (lambda c: c.run(nan), "seconds must be .*, got nan"),
    "run(inf)": (lambda c: c.run(inf), "seconds must be .*, got inf"),
    "run('5')": (lambda c: c.run("5"), "seconds must be .*, got '5'"),
    "run(True)": (lambda c: c.run(True), "seconds must be .*, got True"),
    "run_until(value)": (lambda c: c.run_until(True), "condition must be a function .*, got True"),
    "run_until(-1)": (lambda c: c.run_until(lambda: True, -1), "timeout must be .*, got -1"),
    "leader(nan)": (lambda c: c.leader(nan), "timeout must be .*, got nan"),
    "partition(unknown)": (lambda c: c.partition(["n9"]), "unknown server 'n9'; the servers are n1, n2, n3"),
    "partition(twice)": (lambda c: c.partition(["n1"], ["n1", "n2"]), "n1 is listed more than once"),
    "partition(number)": (lambda c: c.partition([1]), "unknown server 1"),
    "block(unknown)": (lambda c: c.block("n1", "n4"), "unknown server 'n4'"),
    "crash(unknown)": (lambda c: c.crash("N1"), "unknown server 'N1'"),
    "crash(None)": (lambda c: c.crash(None), "unknown server None"),
    "restart(unknown)": (lambda c: c.restart("n0"), "unknown server 'n0'"),
    "stop(unknown)": (lambda c: c.stop(""), "unknown server ''"),
    "stop(-1)": (lambda c: c.stop("n1", -1), "timeout must be .*, got -1"),
    "freeze(unknown)": (lambda c: c.freeze("n7"), "unknown server 'n7'"),
    "thaw(unknown)": (lambda c: c.thaw(["n1"]), "unknown server"),
    "wipe(unknown)": (lambda c: c.wipe("n7"), "unknown server 'n7'"),
    "slow_disk(unknown)": (lambda c: c.slow_disk("n7", 1), "unknown server 'n7'"),
    "slow_disk(-1)": (lambda c: c.slow_disk("n1", -1), "seconds must be .*, got -1"),
    "slow_disk(lasting=nan)": (lambda c: c.slow_disk("n1", 1, nan), "lasting must be .*, got nan"),
    "client(0)": (lambda c: c.client(0), "rate must be a positive number .*, got 0"),
    "client(-1)": (lambda c: c.client(-1), "rate must be .*, got -1"),
    "client(nan)": (lambda c: c.client(nan), "rate must be .*, got nan"),
    "client(inf)": (lambda c: c.client(inf), "rate must be .*, got inf"),
    "client('fast')": (lambda c: c.client("fast"), "rate must be .*, got 'fast'"),
    "client(keys=0)": (lambda c: c.client(keys=0), "keys must be a positive integer .*, got 0"),
    "client(burst=True)": (lambda c: c.client(burst=True), "burst must be .*, got True"),
    "client(burst=1.5)": (lambda c: c.client(burst=1.5), "burst must be .*, got 1.5"),
    "client(left_out=1)": (lambda c: c.client(left_out=1), "left_out must be a set .*, got 1"),
    "client(draw_command)": (
        lambda c: c.client(draw_command=b"1"),
        "draw_command must be a function .*, got b'1'",
    ),
    "apply(str)": (lambda c: c.apply("1"), "command must be bytes .*, got '1'"),
    "apply(-1)": (lambda c: c.apply(b"1", -1), "timeout must be .*, got -1"),
    "submit(unknown)": (lambda c: c.submit("n9", b"1", 1.0), "unknown server 'n9'"),
    "stop_clients(-1)": (lambda c: c.stop_clients(-1), "timeout must be .*, got -1"),
    "revive(unknown)": (lambda c: c.revive("n9"), "unknown server 'n9'"),
    "check(-1)": (lambda c: c.check(-1), "liveness must be .*, got -1"),
}


@pytest.mark.parametrize("call", CALLS)
def test_methods_reject_invalid_arguments_without_side_effects(call, cluster):
    function, text = CALLS[call]
    before = cluster.now, cluster.scheduler.digest

    with pytest.raises(ConfigError, match=text):
        function(cluster)

    assert (cluster.now, cluster.scheduler.digest) == before
    cluster.run(0.1)


def test_server_of_another_cluster_is_rejected(cluster):
    with (
        SimCluster(servers=1, seed=1) as other,
        pytest.raises(ConfigError, match="unknown server <SimServer"),
    ):
        cluster.crash(other.servers["n1"])


def test_crashing_a_stopped_server_and_restarting_a_running_one_are_allowed(cluster):
    cluster.crash("n1")
    cluster.crash("n1", power_loss=True)
    assert not cluster.servers["n1"].is_up
    cluster.restart("n1")
    first = cluster.servers["n1"].raft
    cluster.restart("n1")
    assert cluster.servers["n1"].raft is not first
    cluster.thaw("n1")
    cluster.check()


@pytest.mark.parametrize(
    "use",
    [
        lambda c: c.run(1),
        lambda c: c.leader(),
        lambda c: c.apply(b"1"),
        lambda c: c.client(),
        lambda c: c.crash("n1"),
        lambda c: c.restart("n1"),
        lambda c: c.partition(["n1"]),
        lambda c: c.heal(),
        lambda c: c.check(),
    ],
)
def test_closed_cluster_raises_simulation_error(use):
    cluster = SimCluster(servers=1, seed=1)
    cluster.close()
    cluster.close()
    with pytest.raises(SimulationError, match="the cluster is closed; create a new SimCluster"):
        use(cluster)


def test_clients_of_a_custom_state_machine_require_draw_command():
    with SimCluster(servers=1, seed=1, fsm=Counter) as cluster:
        with pytest.raises(ConfigError, match="Pass draw_command=, a function that draws a command"):
            cluster.client()

        cluster.client(rate=20, draw_command=lambda rng: b"%d" % rng.randrange(1, 9))
        cluster.run(2)
        cluster.check()

        assert len(cluster.commands) > 10
        answers = [operation.output for operation in cluster.commands if operation.returned < inf]
        assert sorted(answers) == answers
        assert cluster.history == []


def test_clients_use_the_state_machines_own_draw_command():
    with SimCluster(servers=1, seed=1, fsm=Adder) as cluster:
        cluster.client(rate=20)
        cluster.run(2)
        cluster.check()
        assert len(cluster.commands) > 10


class CounterModel:
    def initial(self):
        return 0

    def step(self, state, input):
        return state + int(input), state + int(input)


@pytest.mark.nightly
def test_command_history_can_be_checked_against_a_custom_model():
    with SimCluster(servers=3, seed=5, fsm=Counter) as cluster:
        for _ in range(2):
            cluster.client(rate=20, draw_command=lambda rng: b"%d" % rng.randrange(1, 9))
        cluster.run(2)
        cluster.crash(cluster.leader())
        cluster.run(3)
        cluster.check()

        assert check_linearizable(cluster.commands, CounterModel()) is None
        first = cluster.commands[0]
        wrong = Operation("c9", None, b"1", first.output, first.call, first.returned)
        assert check_linearizable([*cluster.commands, wrong], CounterModel()) is not None


def test_draw_command_that_does_not_return_bytes_stops_the_simulation():
    with SimCluster(servers=1, seed=1, fsm=Counter) as cluster:
        cluster.client(draw_command=lambda rng: "1")
        with pytest.raises(Exception, match="command must be bytes .*, got '1'"):
            cluster.run(5)


@pytest.mark.parametrize("kind", [Crash, Partition])
@pytest.mark.parametrize("seconds", [0, -1, nan, inf, "5", True, None])
def test_fault_rejects_an_invalid_interval_or_duration(kind, seconds):
    with pytest.raises(ConfigError, match=f"every must be a positive number of seconds, got {seconds!r}"):
        kind(every=seconds)
    with pytest.raises(ConfigError, match=f"lasting must be a positive number of seconds, got {seconds!r}"):
        kind(lasting=seconds)


@pytest.mark.parametrize(
    ("make", "text"),
    [
        (lambda: StickyPolicy(1.0), "stay must be at least 0 and less than 1, got 1.0"),
        (lambda: StickyPolicy(nan), "stay must be .*, got nan"),
        (lambda: PriorityPolicy(0), "change_every must be .*, got 0"),
        (lambda: draw_faults(7), "rng must be a random.Random, .* got 7"),
        (lambda: check_linearizable(5, KvModel()), "history must be an iterable of Operation, .* got 5"),
        (lambda: check_linearizable([("put", 1)], KvModel()), r"history\[0\] must be an Operation"),
        (lambda: check_linearizable([], KvFsm()), "must implement initial"),
        (lambda: check_linearizable([], KvModel), "must be an instance, got the class"),
        (lambda: check_linearizable([], KvModel(), 0), "budget must be a positive integer .*, got 0"),
        (lambda: check_linearizable([Operation("c", "k", 1, 1, 2.0, 1.0)], KvModel()), "returned before"),
    ],
)
def test_policies_and_functions_reject_invalid_arguments(make, text):
    with pytest.raises(ConfigError, match=text):
        make()


def test_cluster_accepts_randomly_drawn_faults():
    with SimCluster(servers=3, seed=1, faults=draw_faults(random.Random(1))) as cluster:
        cluster.run(0.5)
