"""``Raft.found``: whatever interrupts it, one cluster starts with the backup's state, and none with an empty one."""

from functools import partial
from io import BytesIO
from itertools import count

import pytest

from pyraft import CantBootstrapError, ConfigError, Raft, RaftError
from pyraft.core.state.node_state import is_empty
from pyraft.raft import RaftInternals
from tests.support.disasters import PATIENCE, Disaster, voters


class Replacement(Disaster):
    """A cluster that has lost every disk after a backup, and whose new machines wait."""

    is_lost = False

    def lose_all(self, size=3):
        class ReportsEachCommit(self._store):
            def _commit(self, transaction):
                self._pass_point("before commit")
                super()._commit(transaction)
                self._pass_point("after commit")

        self._store = ReportsEachCommit
        self.bootstrap(1)
        self.write()
        self.backup, promised = self.back_up()
        self.write()
        self.crash(*self.members)
        self.is_lost, self._floor = True, self.last_index
        self.promised = dict.fromkeys(promised, (0, 0))
        self.members = [self._new_machine() for _ in range(size)]

    def _assemble(self, target, machine, *arguments):
        return super()._assemble(self._open_waiting if self.is_lost else target, machine, *arguments)

    def _open_waiting(self, *parts, runtime, state_directory):
        raft, members = Raft.__new__(Raft), voters(self.members)
        asked = members if is_empty(*parts[2:5]) else None
        raft._set_up(*parts, runtime, asked, state_directory=state_directory)
        raft._node.initial_configuration, raft._node.context.founding.allows_new_cluster = members, False
        return raft

    def found(self, machine):
        """Return True if the call succeeds, its error if it fails, and None if the machine crashes."""
        outcome = [None]

        def call():
            try:
                machine.raft.found(BytesIO(self.backup)).result(PATIENCE)
            except RaftError as error:
                outcome[0] = error
            else:
                outcome[0] = True

        self.scheduler.spawn("operator", call, machine.process).join()
        return outcome[0]

    def crash_at_write(self, machine, number):
        """Crash the machine at its ``number``-th point before or after a write, and return a list for that point."""
        passed, reached, group, scheduler = count(1), [], machine.process, self.scheduler

        def crash():
            scheduler.unhold(group)
            self.crash(machine)

        def at_point(point):
            if scheduler.current.group is group and next(passed) == number:
                reached.append(point)
                scheduler.hold(group, lambda task: task.group is group)
                scheduler.spawn("crash", crash)
                while True:
                    scheduler.park()

        machine.disk.at_point = at_point
        return reached

    def check_no_empty_read(self):
        for machine in self.members:
            if machine.raft and self.call(machine, Raft.read_index, seconds=0.5) is not None:
                assert machine.writes


@pytest.mark.parametrize("is_on_disk", [False, True], ids=["in memory", "on disk"])
@pytest.mark.parametrize("size", [3, pytest.param(1, marks=pytest.mark.slow)])
def test_crash_at_each_write_of_the_founder(tmp_path, size, is_on_disk):
    points, repeated = [], set()

    def story(number, world):
        world._is_on_disk = is_on_disk
        world.lose_all(size)
        world.start(*world.members)
        founder = world.members[0]
        reached = world.crash_at_write(founder, number)
        is_confirmed = world.found(founder) is True
        world.scheduler.wait_until(
            lambda: reached or (founder.raft.applied_index > 2**50 and founder.raft._state.recovery is None),
            world.scheduler.time + PATIENCE,
        )
        founder.disk.at_point = None
        world.scheduler.sleep(0.1)
        world.check_no_empty_read()
        world.start(founder)
        world.check_no_empty_read()

        # The operator repeats the command, on the same machine or on another.
        outcome = world.found(world.members[number // 2 % size])
        assert outcome is True or isinstance(outcome, CantBootstrapError), outcome
        assert not (is_confirmed and outcome is True), "a confirmed founding was lost"
        repeated.add(outcome is True)
        world.check()
        points.extend(reached or [None])

    for number in count(1):
        Replacement(number, tmp_path / str(number)).run(partial(story, number))
        if points[-1] is None:
            break
    assert {"before commit", "after commit"} < set(points) and len(points) > 6, points
    assert repeated == {True, False}


@pytest.mark.parametrize("seed", range(4))
def test_calls_on_all_voters_at_once_found_one_cluster(tmp_path, seed):
    def story(world):
        world.lose_all()
        world.start(*world.members)
        world.scheduler.sleep(2)  # Each voter has now found the others empty.
        for machine in world.members:
            machine.disk.conditions.commit_time = 0.05
        successes = []

        def operate(machine):
            while isinstance(outcome := world.found(machine), RaftError):
                if isinstance(outcome, CantBootstrapError):
                    return
                world.scheduler.sleep(world.rng.random())
            successes.append(machine)

        for task in [world.scheduler.spawn("terminal", partial(operate, each)) for each in world.members]:
            task.join()
        assert len(successes) == 1
        world.check()

    Replacement(seed, tmp_path).run(story)


@pytest.mark.parametrize("has_sessions", [False, True])
@pytest.mark.parametrize("down_for", [0, 3, None], ids=["just now", "for a while", "from the start"])
def test_voter_that_is_down_is_named_and_nothing_changes(tmp_path, down_for, has_sessions):
    def story(world):
        world._has_sessions = has_sessions
        world.lose_all()
        founder, _, absent = world.members
        world.start(*world.members[: 2 if down_for is None else 3])
        world.scheduler.sleep(2)
        world.crash(absent)
        world.scheduler.sleep(down_for or 0)

        error = world.found(founder)

        assert isinstance(error, RaftError if down_for == 0 else ConfigError) and absent.id in str(error)
        assert (founder.writes, founder.raft.last_index) == ([], 0)
        world.start(absent)
        assert world.found(founder) is True
        world.check()

    Replacement(1, tmp_path).run(story)


def test_existing_cluster_is_left_alone(tmp_path, monkeypatch):
    def story(world):
        world.lose_all()
        world.start(*world.members)
        assert world.found(world.members[0]) is True
        world.write()
        for machine in world.members:
            assert isinstance(world.found(machine), CantBootstrapError)
        # The cluster may also appear after the first check, while the file is verified.
        monkeypatch.setattr(RaftInternals, "founding_error", lambda _: None)
        assert "already has a cluster" in str(world.found(world.leader()))
        world.check()

    Replacement(1, tmp_path).run(story)
