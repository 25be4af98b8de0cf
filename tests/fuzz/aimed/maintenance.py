"""An operator's action on a cluster that is slow but healthy. It must succeed, and cause no election."""

import json
from collections.abc import Callable
from concurrent.futures import Future
from enum import StrEnum
from io import BytesIO
from typing import Any

from pyraft.configuration import Configuration
from pyraft.raft import Raft
from pyraft.snapshots.base import SnapshotMeta
from pyraft.testing.checkers.futures import ApiCallKind
from pyraft.testing.checkers.linearizability import Restored
from pyraft.testing.cluster import SimServer
from pyraft.testing.faults.recovering import recover
from pyraft.testing.faults.targeted import _others
from pyraft.testing.sim.violation import Violation
from pyraft.testing.sim_kv import kv_inside

from ..liveness.lasting import LINK_DELAY, SLOW_SECONDS
from ..purges import purge
from .base import AimedFault

_DEADLINE = 60.0  # virtual seconds for one action
_WRITE_INTERVAL = 2.0  # virtual seconds; long enough for a slow disk to keep up
_QUIET_SECONDS = 3.0  # Longer than any election timer that the action may have started.


class Action(StrEnum):
    """What the operator does."""

    ADD = "add a voter"
    REMOVE = "remove a voter"
    PROMOTE = "promote a non-voter"
    REPLACE_DISK = "replace a disk"
    RESTORE = "restore"
    RECOVER = "recover"
    VERIFY = "verify"
    BACK_UP = "back up"
    PURGE = "purge"


class Slowness(StrEnum):
    """What is slow. A disk takes longer for each commit than the election timeout."""

    DISKS = "slow disks"
    LEADERS_DISK = "a slow disk on the leader"
    FOLLOWERS_DISKS = "slow disks on the followers"
    LINKS = "slow links"


class Maintenance(AimedFault):
    """Makes the disks or the links slow, and then takes one action, with or without load."""

    name = "maintenance"

    def _inject(self, leader: SimServer) -> None:
        cluster, rng = self._cluster, self._rng
        if len(cluster.checker.members.voters) >= 3 and kv_inside(leader.fsm) is not None:
            actions = [each for each in Action if each is not Action.RECOVER or not cluster.is_on_disk]
            self.check(leader, rng.choice(actions), rng.choice(list(Slowness)), has_load=rng.random() < 0.6)

    def check(self, leader: SimServer, action: Action, slowness: Slowness, *, has_load: bool) -> None:
        """Take ``action``, and raise a Violation if it fails or if the leader changes."""
        cluster = self._cluster
        self._leader, self._slowness, self._has_load = leader, slowness, has_load
        self._situation = f"{action} with {slowness}" + (" under load" if has_load else "")
        cluster.scheduler.record("maintenance", self._situation)
        cluster.clients_wait, delay = True, cluster.network.conditions.delay
        follower = self._rng.choice(_others(cluster, leader))
        self._term, self._write_at = leader.raft.term, cluster.now
        if action is Action.PROMOTE:
            self._call(ApiCallKind.CHANGE, lambda raft: raft.demote_voter(follower.id))
        elif action is Action.ADD:
            follower = cluster.add_server()
        self._slow_down()
        self._pass(_QUIET_SECONDS * self._rng.random())
        self._act(action, follower)
        self._pass(_QUIET_SECONDS)
        cluster.network.conditions.delay = delay

    def _slow_down(self) -> None:
        cluster, slowness = self._cluster, self._slowness
        if slowness is Slowness.LINKS:
            cluster.network.conditions.delay = LINK_DELAY * self._timeout
            return
        for server in cluster.servers.values():
            own_kind = Slowness.LEADERS_DISK if server is self._leader else Slowness.FOLLOWERS_DISKS
            cluster.slow_disk(server, SLOW_SECONDS if slowness in (Slowness.DISKS, own_kind) else 0.0)

    def _act(self, action: Action, follower: SimServer) -> None:
        cluster = self._cluster
        match action:
            case Action.ADD | Action.PROMOTE:
                self._add(follower)
            case Action.REMOVE:
                self._call(ApiCallKind.CHANGE, lambda raft: raft.remove_server(follower.id))
            case Action.REPLACE_DISK:
                cluster.wipe(follower, joining=self._rng.random() < 0.5)
                cluster.restart(follower)
                self._wait(lambda: cluster.checker.has_intact_state(follower))
            case Action.RESTORE:
                state, called_at = {"aimed": "restored"}, cluster.now
                data = json.dumps(state).encode()
                meta = SnapshotMeta("outside", 1, 1, Configuration(), 0, len(data))
                self._call(ApiCallKind.RESTORE, lambda raft: raft.restore(meta, BytesIO(data)))
                cluster.restores.append(Restored(state, called_at, cluster.now))
            case Action.RECOVER:
                self._recover()
            case Action.VERIFY:
                self._call(ApiCallKind.VERIFY_STATE, lambda raft: raft.verify_state(_DEADLINE))
            case Action.BACK_UP:
                self._call(ApiCallKind.SNAPSHOT, lambda raft: raft.backup(BytesIO()))
            case Action.PURGE:
                self._purge(follower)

    def _purge(self, asked: SimServer) -> None:
        cluster, results = self._cluster, []
        cluster.scheduler.spawn(
            f"operator-{asked.id}", lambda: results.append(purge(cluster, asked, _DEADLINE)), asked.group
        )
        self._wait(lambda: bool(results))
        if results[0] is None or results[0].failed:
            raise Violation("I14", f"{self._situation}: it ended with {results[0]}")

    def _add(self, server: SimServer) -> None:
        self._call(ApiCallKind.CHANGE, lambda raft: raft.add_voter(server.id, server.address))

    def _recover(self) -> None:
        """Recover one survivor, which needs one election, and add the other servers again."""
        cluster = self._cluster
        survivor = recover(cluster)
        assert survivor is not None
        self._leader = survivor
        self._slow_down()
        cluster.scheduler.wait_until(lambda: cluster.current_leader() is survivor, cluster.now + _DEADLINE)
        self._term = survivor.raft.term
        for server in _others(cluster, survivor)[:2]:
            self._add(server)

    def _call(self, kind: ApiCallKind, call: Callable[[Raft], Future[Any]]) -> None:
        leader, calls, futures = self._leader, self._cluster.checker.api_calls, list[Future[Any]]()

        def work() -> None:
            prepared = calls.prepare(leader, kind, None)
            futures.append(future := call(leader.raft))
            calls.track(prepared, future)

        self._cluster.scheduler.spawn(f"operator-{leader.id}", work, leader.group)
        self._wait(lambda: bool(futures) and futures[0].done())
        if (error := futures[0].exception(0)) is not None:
            raise Violation("I14", f"{self._situation}: the call failed with {error!r}")

    def _pass(self, seconds: float) -> None:
        end = self._cluster.now + seconds
        self._wait(lambda: self._cluster.now >= end)

    def _wait(self, is_done: Callable[[], bool]) -> None:
        cluster, leader = self._cluster, self._leader
        deadline = cluster.now + _DEADLINE
        while True:
            if cluster.current_leader() is not leader or leader.raft.term != self._term:
                raise Violation("office", f"{self._situation}: {leader.id} has lost its leadership")
            if is_done():
                return
            if cluster.now > deadline:
                raise Violation("I14", f"{self._situation}: it did not end within {_DEADLINE:g} s")
            if self._has_load and cluster.now >= self._write_at:
                self._write_at = cluster.now + _WRITE_INTERVAL
                self._requests.write(leader, count=1)
            cluster.scheduler.sleep(self._timeout / 4)
