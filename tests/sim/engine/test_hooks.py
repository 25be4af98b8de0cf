"""The simulator's hooks do not disturb a state machine that serializes, copies or replaces its attributes."""

import copy
import json
import pickle

import pytest

from pyraft import FSM, BatchingFSM
from pyraft.testing import SimCluster
from pyraft.testing.faults.recovering import recover
from tests.support.simulated import QUICK

pytestmark = pytest.mark.quick


class Json(FSM):
    def __init__(self):
        self.count = 0

    def apply(self, log):
        self.count += 1
        return [self.count, *vars(self)]

    def snapshot(self):
        return json.dumps(vars(self)).encode()

    def restore(self, source):
        vars(self).clear()
        vars(self).update(json.load(source))

    def digest(self):
        return self.snapshot()


class Pickled(Json):
    def snapshot(self):
        return pickle.dumps(self.__dict__)

    def restore(self, source):
        self.__dict__ = pickle.loads(source.read())  # noqa: S301


class Batching(Json, BatchingFSM):
    def apply_batch(self, logs):
        return [Json.apply(self, log) for log in logs]


@pytest.mark.parametrize("kind", [Json, Pickled, Batching])
def test_all_attributes_survive_a_restart_and_a_recovery(kind):
    with SimCluster(3, 1, kind, QUICK) as cluster:
        assert cluster.apply(b"x") == [1, "count"]
        leader = cluster.leader()
        assert leader.raft.verify_state().result(10).outcome == "equal"
        for server in cluster.servers.values():
            server.raft.snapshot().result(10)
        cluster.restart(leader)
        assert cluster.apply(b"x") == [2, "count"]
        cluster.run(1)
        assert {"restore", "snapshot"} < vars(leader.fsm).keys()  # The checker still sees every call.

        recover(cluster)
        assert cluster.apply(b"x") == [3, "count"]


class Copying(Json):
    def digest(self):
        return copy.copy(self).snapshot


class Direct(Json):
    def digest(self):
        return json.dumps(vars(self)).encode()


@pytest.mark.parametrize("kind", [Copying, Direct])
def test_digest_captures_only_the_attributes_of_its_moment(kind):
    with SimCluster(1, 1, kind, QUICK) as cluster:
        compute = cluster.leader().raft._node.context.fsm.capabilities.capture_digest()
        cluster.apply(b"x")

        assert compute() == b'{"count": 0}'


def test_a_copy_takes_its_own_snapshot_and_a_method_that_a_test_assigns_is_kept():
    with SimCluster(1, 1, Json, QUICK) as cluster:
        fsm = cluster.leader().fsm
        twin = copy.deepcopy(fsm)
        fsm.snapshot = lambda: b"assigned"

        assert cluster.apply(b"x") == [1, "count", "snapshot"]
        assert (twin.snapshot(), fsm.snapshot()) == (b'{"count": 0}', b"assigned")
