"""Under overload, ``apply(forward=True)`` uses the state machine's capacity, and the excess is not applied."""

import random
from collections import Counter
from itertools import count, cycle

import pytest

from pyraft import FSM, BatchingFSM, NotAppliedError, OutcomeUnknownError
from pyraft.testing import SimCluster
from pyraft.testing.sim_kv import OnDiskKvFsm
from tests.support.simulated import roles

pytestmark = pytest.mark.slow

CAPACITY = 20  # Commands per second.
COST = 1 / CAPACITY
SUCCESS = type(None)


class Slow(FSM):
    """Each command is a number and the seconds that it takes."""

    def __init__(self):
        self.numbers, self.sleep = [], None

    def apply(self, log):
        number, seconds = log.data.split()
        if self.sleep and float(seconds):
            self.sleep(float(seconds))
        self.numbers.append(int(number))

    def snapshot(self):
        return b" ".join(b"%d" % number for number in self.numbers)

    def restore(self, source):
        self.numbers = list(map(int, source.read().split()))


class SlowBatches(Slow, BatchingFSM):
    batch_seconds = 0

    def apply_batch(self, logs):
        if self.batch_seconds:
            self.sleep(self.batch_seconds)
        return [self.apply(log) for log in logs]


class SlowCommits(OnDiskKvFsm):
    sleep = None

    def apply(self, log):
        pass

    def commit(self, metadata):
        if self.sleep:
            self.sleep(2 * COST)
        super().commit(metadata)


class Loaded(SimCluster):
    """A cluster whose members are numbered from 0, the first leader."""

    def __init__(self, fsm=Slow, size=3):
        super().__init__(size, 1, fsm=fsm)
        self.leader()
        self.run(0.5)
        self.nodes, self.calls, self.numbers = roles(self), [], count()
        for server in self.nodes:
            server.fsm.sleep = server.raft._runtime.sleep

    def submit(self, member, timeout=2, cost=COST, forward=True):
        number = next(self.numbers)
        future = self.nodes[member].raft.apply(b"%d %f" % (number, cost), timeout, forward=forward)
        self.calls.append(((member, forward), number, future))
        return future

    def offer(self, seconds, members, timeouts=(2,), costs=(COST,), rate=2 * CAPACITY):
        futures = []
        for _, *arguments in zip(range(seconds * rate), cycle(members), cycle(timeouts), cycle(costs)):
            futures.append(self.submit(*arguments))
            self.run(1 / rate)
        return futures

    def check_calls(self):
        """Check that every outcome is true, and that each member's commands were applied once and in order."""
        outcomes(future for _, _, future in self.calls)
        self.leader().raft.barrier().result(60)
        applied = self.leader().fsm.numbers
        for _, number, future in self.calls:
            if not isinstance(future.exception(), OutcomeUnknownError):
                assert applied.count(number) == (future.exception() is None)
        for caller in {caller for caller, _, _ in self.calls}:
            own = [number for number in applied if self.calls[number][0] == caller]
            assert own == sorted(own)


def outcomes(futures):
    return Counter(type(future.exception(60)) for future in futures)


def check_shedding(futures, capacity, unknown=0):
    found = outcomes(futures)
    assert found[SUCCESS] >= 0.8 * capacity
    assert found[SUCCESS] + found[NotAppliedError] >= len(futures) - unknown


@pytest.mark.nightly
@pytest.mark.parametrize("fsm", [Slow, SlowBatches])
@pytest.mark.parametrize("members", [[0], [1], [0, 1, 2], [0, 1, 2, 3, 4]], ids=str)
def test_capacity_is_used_and_the_cluster_recovers(fsm, members):
    with Loaded(fsm, max(len(members), 3)) as cluster:
        futures = cluster.offer(8, members)
        cluster.run(2.1)
        assert all(future.done() for future in futures)
        cluster.submit(members[-1], 0.2).result(1)
        check_shedding(futures[len(futures) // 2 :], 4 * CAPACITY, unknown=2 * len(members))
        for member in range(len(members)):
            assert outcomes(futures[member :: len(members)])[SUCCESS] >= 4 * CAPACITY / len(members)
        cluster.check_calls()


@pytest.mark.nightly
@pytest.mark.parametrize(("timeout", "cost"), [(0.4, COST), (2, 0.5)])
def test_timeout_of_only_a_few_commands(timeout, cost):
    with Loaded() as cluster:
        futures = cluster.offer(int(80 * cost), [0, 1, 2], [timeout], [cost], int(2 / cost))
        check_shedding(futures, 80, unknown=8)


def test_short_timeouts_neither_fail_nor_reorder_longer_ones():
    with Loaded() as cluster:
        futures = cluster.offer(5, [0, 1, 2], [0.3, 20, 1, None])
        assert outcomes(futures[1::2]).keys() == {SUCCESS}
        cluster.check_calls()


@pytest.mark.parametrize("size", [70, 500])
def test_burst_on_a_new_cluster_fails_only_as_far_as_it_must(size):
    with Loaded() as cluster:
        found = outcomes([cluster.submit(1, 4) for _ in range(size)])
        assert found[SUCCESS] >= 70 and found[OutcomeUnknownError] <= 1


@pytest.mark.parametrize("fsm", [Slow, SlowBatches])
def test_flood_of_plain_commands_and_forwarded_ones_do_not_starve_each_other(fsm):
    with Loaded(fsm) as cluster:
        plain = [cluster.submit(0, None, forward=False) for _ in range(2 * CAPACITY)]
        patient, hasty = [], []
        for second in range(10):
            if second in (4, 5):
                hasty.append(cluster.submit(1, 1))
                patient += [cluster.submit(member, timeout) for member in (0, 1) for timeout in (None, 6)]
            plain += [cluster.submit(0, None, forward=False) for _ in range(CAPACITY)]
            cluster.run(1)
        assert all(future.done() for future in patient)
        assert outcomes(plain + patient).keys() == {SUCCESS}
        assert outcomes(hasty).keys() == {NotAppliedError}


def test_flood_without_timeouts_leaves_room_for_others():
    with Loaded() as cluster:
        flood = [cluster.submit(1, None) for _ in range(10 * CAPACITY)]
        cluster.run(2)
        cluster.submit(0, None, forward=False).result(1.5)
        cluster.submit(2).result(1.5)
        cluster.nodes[1].raft.read_index().result(1.5)
        assert outcomes(flood).keys() == {SUCCESS}


def test_follower_with_the_only_slow_state_machine_sheds_its_own_load():
    with Loaded() as cluster:
        cluster.nodes[0].fsm.sleep = cluster.nodes[2].fsm.sleep = None
        check_shedding(cluster.offer(6, [1]), 6 * CAPACITY, unknown=1)


def test_commands_of_very_different_costs():
    costs = random.Random(1).choices([0, 5 * COST], [4, 1], k=400)
    with Loaded() as cluster:
        check_shedding(cluster.offer(10, [0, 1, 2], costs=costs), 10 * CAPACITY, unknown=40)
        cluster.check_calls()


@pytest.mark.parametrize("seconds", [0.5, 1, 3])
@pytest.mark.parametrize("timeouts", [[1], [1, None]], ids=str)
def test_one_slow_command_does_not_fail_later_ones(seconds, timeouts):
    with Loaded() as cluster:
        cluster.submit(1, None, seconds).result(10)
        cluster.submit(1, 0.2, 0).result(1)
        assert outcomes([cluster.submit(1, timeout, 0) for timeout in timeouts * 30]).keys() == {SUCCESS}


@pytest.mark.parametrize("seconds", [0.3, 1])
def test_occasional_slow_command_does_not_throttle_a_distant_member(seconds):
    with Loaded() as cluster:
        cluster.network.conditions.delay = 0.075
        for _ in range(2):
            cluster.run(10 * seconds)
            cluster.submit(1, None, seconds).result(10)
            assert outcomes([cluster.submit(1, 2, 0) for _ in range(200)]).keys() == {SUCCESS}


def test_slow_commands_that_alternate_with_quick_ones_are_not_outliers():
    with Loaded() as cluster:
        for cost in [0.2, 0] * 10:
            cluster.submit(1, None, cost).result(5)
        check_shedding([cluster.submit(1, 4, cost) for cost in [0.2, 0] * 100], 40, unknown=2)


@pytest.mark.parametrize("seconds", [0.1, 0.6])
def test_batches_grow_if_their_size_costs_nothing(seconds):
    with Loaded(SlowBatches) as cluster:
        for server in cluster.nodes:
            server.fsm.batch_seconds = seconds
        for _ in range(5):
            cluster.submit(1, None, 0).result(5)
        assert outcomes([cluster.submit(1, 40 * seconds, 0) for _ in range(500)]).keys() == {SUCCESS}


def test_slow_commits_of_an_on_disk_state_are_shared_by_more_commands():
    with Loaded(SlowCommits) as cluster:
        futures = cluster.offer(6, [0, 1, 2])
        check_shedding(futures, len(futures), unknown=2)


@pytest.mark.parametrize("crashes", [False, True])
def test_leader_change_under_overload(crashes):
    with Loaded() as cluster:
        cluster.offer(3, [1, 2])
        if crashes:
            cluster.crash(cluster.nodes[0])
        else:
            cluster.nodes[0].raft.leadership_transfer()
        cluster.offer(3, [1, 2])
        assert cluster.leader() is not cluster.nodes[0]
        check_shedding(cluster.offer(3, [1, 2]), 3 * CAPACITY, unknown=2)
        cluster.check_calls()
