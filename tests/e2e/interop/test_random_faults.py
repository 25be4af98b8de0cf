"""Inject random faults into mixed clusters while clients write, and check that no write is lost."""

import os
import random
import time

import pytest

from tests.e2e.interop.clients import Writers
from tests.e2e.interop.clusters import Cluster, Member
from tests.e2e.interop.markers import MARKS, TRANSPORTS, extended
from tests.support.process_driver import OperationError, ServerExitedError

pytestmark = MARKS

SECONDS = float(os.environ.get("INTEROP_FAULT_SECONDS", "30"))


class FaultInjector:
    """An injector of random faults that keeps a quorum of the servers available."""

    def __init__(self, cluster: Cluster, rng: random.Random) -> None:
        self._cluster = cluster
        self._rng = rng
        self._faulted: dict[str, str] = {}  # Server ID -> active fault.
        self.done: list[str] = []

    def step(self) -> None:
        """Inject or heal one fault."""
        minority = (len(self._cluster.members) - 1) // 2
        if self._faulted and (len(self._faulted) >= minority or self._rng.random() < 0.4):
            self.undo(self._rng.choice(sorted(self._faulted)))
            return
        here = sorted(self._cluster.members.keys() - self._faulted.keys())
        what = self._rng.choice(["kill", "cut", "pause", "transfer", "snapshot"])
        member = self._cluster.members[self._rng.choice(here)]
        self.done.append(f"{what} {member.id}")
        if what == "transfer":
            self._transfer(member)
        elif what == "snapshot":
            _try(member, "snapshot")
        else:
            self._faulted[member.id] = what
            if what == "kill":
                self._cluster.kill(member.id)
            elif what == "pause":
                self._cluster.pause(member.id)
            self._cut()

    def undo(self, id: str) -> None:
        what = self._faulted.pop(id)
        self.done.append(f"un{what} {id}")
        if what == "kill":
            self._cluster.start(id)
        elif what == "pause":
            self._cluster.resume(id)
        self._cut()

    def end(self) -> None:
        for id in sorted(self._faulted):
            self.undo(id)

    def _cut(self) -> None:
        self._cluster.links.partition(*[id for id, what in self._faulted.items() if what == "cut"])

    def _transfer(self, target: Member) -> None:
        for member in self._cluster.running():
            if self._faulted.get(member.id) != "pause" and member is not target:
                _try(member, "transfer", id=target.id, address=target.address)


def _try(member: Member, do: str, **arguments: str) -> None:
    try:
        member.send(do, **arguments).result(2)
    except ServerExitedError, OperationError, TimeoutError:
        pass


@extended
@TRANSPORTS
@pytest.mark.parametrize("seed", [1, 2])
def test_mixed_cluster_converges_after_random_faults(go_server, tmp_path, transport, seed):
    rng = random.Random(seed)
    with Cluster(
        tmp_path, ("go", "py", "go", "py", "py"), transport, go_server, trailing_logs=2000
    ) as cluster:
        cluster.start()
        cluster.bootstrap(cluster.members["n1"])
        cluster.leader()
        injector = FaultInjector(cluster, rng)
        try:
            with Writers(cluster, 4):
                end = time.monotonic() + SECONDS
                while time.monotonic() < end:
                    injector.step()
                    time.sleep(rng.uniform(0.1, 2.0))  # Let the fault take effect.
                injector.end()
        finally:
            print(", ".join(injector.done))
        cluster.write(20)
        cluster.converge()
        print(f"{len(cluster.acknowledged)} commands were acknowledged")
