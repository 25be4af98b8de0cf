"""The simulator's episode in which a slow follower receives newer snapshots while it still handles an older one.

``stage`` has the disruptions (stage.py). ``spawn_sender`` makes the leader take a snapshot and send it, and
``disk.closing`` lists the snapshots that the follower is making durable.
"""

import re
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from operator import is_
from random import Random

from ...harness.calls import spawn_sender
from .actions import request_snapshot
from .stage import REQUEST_SECONDS, Stage
lazy from ...cluster import SimServer
lazy from ...sim.tasks import SimTask

_STEP_SECONDS = 0.07  # virtual seconds in which a healthy disk creates and stores a snapshot
_SCHEDULE_SECONDS = 0.02  # the snapshot interval while the schedule is checked


def overtaking(stage: Stage, leader: SimServer, rng: Random) -> None:
    """Suspend a follower's persist, restore or transfer of a snapshot while newer snapshots arrive.

    The suspended threads resume in random order. The server must then catch up without a further command, and
    must still take snapshots on schedule.
    """
    cluster = stage.cluster
    cluster.clients_wait = True
    if len(stage.voters()) < 3:
        return  # the leader could not commit without the follower
    slow = rng.choice(stage.followers(leader))
    stalls = _Stalls(stage, slow)
    if rng.random() < 0.7:
        stage.command(leader, 1)
        stage.wait(lambda: slow.raft.applied_index > _snapshot_index(slow), _STEP_SECONDS)
        request_snapshot(stage, slow)
        stalls.suspend("-snap$", lambda: slow.disk.closing)
    restore_at = rng.choice([0, 0, 1, None])  # the round in which to suspend the FSM's restore, if any
    for number in range(rng.choice([3, 4])):
        index = _leave_behind(stage, leader, slow)
        if index is None:
            break
        slow.restore_delay = 0.001 if number == restore_at else 0.0
        copies = rng.choice([1, 1, 3])  # a leader that gets no response sends the snapshot again
        for _ in range(copies):
            spawn_sender(cluster, leader, slow)
        if rng.random() < 0.3:
            stage.release()  # the leader's replicator sends entries, or the snapshot as well
        if rng.random() < 0.3:
            stalls.suspend("^net-.*-snapshot-", lambda: slow.disk.closing)
        elif number == restore_at:
            stalls.suspend("-fsm$", lambda: slow.raft._node.context.fsm.user_code.name == "FSM.restore")
        else:
            stage.wait(lambda: _snapshot_index(slow) >= index, 2 * _STEP_SECONDS)  # noqa: B023
        if rng.random() < 0.1:
            request_snapshot(stage, slow)
    slow.restore_delay = 0.0
    if rng.random() < 0.5:
        stage.release()
    stalls.resume_all(rng)
    stage.release()
    stage.checks.check_quiescence(stage.healthy)
    stage.checks.check_running(slow)
    _check_schedule(stage, slow)


class _Stalls:
    """The suspended threads of one server."""

    def __init__(self, stage: Stage, server: SimServer) -> None:
        self._stage = stage
        self._server = server
        self._tasks: list[SimTask] = []

    def suspend(self, pattern: str, is_due: Callable[[], object]) -> None:
        """Wait until ``is_due``, then suspend the existing threads whose names match ``pattern``."""
        scheduler, server = self._stage.cluster.scheduler, self._server
        if not self._stage.wait(lambda: server.is_serving and is_due(), 2 * _STEP_SECONDS):
            return
        for task in scheduler.tasks(server.group):
            if re.search(pattern, task.name) and not task.holds:
                self._tasks.append(task)
                scheduler.hold(task, partial(is_, task))

    def resume_all(self, rng: Random) -> None:
        for task in rng.sample(self._tasks, len(self._tasks)):
            self._stage.sleep(rng.choice([0.0, 0.005]))
            self._stage.cluster.scheduler.unhold(task)


def _snapshot_index(server: SimServer) -> int:
    return int(server.raft._state.log.snapshot.index)


def _leave_behind(stage: Stage, leader: SimServer, slow: SimServer) -> int | None:
    """Apply entries that ``slow`` does not receive. Return the last index, or None if leadership was lost."""
    raft = leader.raft
    index: int = raft.last_index + 4
    stage.hold_entries(only_to=slow)
    stage.isolate_from(leader, [slow], allow_responses=True)
    stage.command(leader, 4)
    is_applied = stage.wait(lambda: raft.applied_index >= index, REQUEST_SECONDS)
    stage.release_links()
    return index if is_applied else None


def _check_schedule(stage: Stage, server: SimServer) -> None:
    """Make a snapshot due on ``server``, and require the server to take it without a request."""
    leader, raft = stage.cluster.current_leader(), server.raft
    if leader is None:
        return
    settings = raft.reloadable_config()
    raft.reload_config(replace(settings, snapshot_interval=_SCHEDULE_SECONDS, snapshot_threshold=1))
    stage.command(leader, 1)
    stage.wait(lambda: raft.applied_index > _snapshot_index(server), REQUEST_SECONDS)
    stage.checks.check_snapshot_taken(server)
    raft.reload_config(settings)
