"""Add and remove Go and Python members while clients write, killing servers during the changes."""

import random
import shutil
import time
from pathlib import Path

import pytest

from tests.e2e.interop.clients import Writers
from tests.e2e.interop.clusters import TIMEOUT, Cluster, Member
from tests.e2e.interop.markers import MARKS, TRANSPORTS, extended
from tests.support.process_driver import OperationError, ServerExitedError

pytestmark = MARKS

_CHANGES = 8


class MembershipChurn:
    """A driver of random membership changes, one at a time, that keeps three to five members."""

    def __init__(self, cluster: Cluster, rng: random.Random) -> None:
        self._cluster = cluster
        self._rng = rng
        self._gone: list[Member] = []

    def change(self) -> None:
        cluster, rng = self._cluster, self._rng
        try:
            rng.choice(cluster.running()).request("snapshot")
        except OperationError:
            pass  # There is nothing new to snapshot, or the latest entry is a membership change.
        size = len(cluster.running())
        if size <= 3 or (size < 5 and rng.random() < 0.5):
            self._join()
        else:
            self._leave()

    def _join(self) -> None:
        cluster, rng = self._cluster, self._rng
        if self._gone and rng.random() < 0.5:  # Reuse an ID and address with an empty directory.
            new = self._gone.pop()
            shutil.rmtree(Path(new.settings["path"]))
            new.language = rng.choice(["go", "py"])
        else:
            new = cluster.create_member(rng.choice(["go", "py"]))
        cluster.start(new.id)
        if rng.random() < 0.5:
            self._change_with_crash("add_nonvoter", new)
        self._change_with_crash("add_voter", new)

    def _leave(self) -> None:
        cluster = self._cluster
        old = self._rng.choice(cluster.running())
        if cluster.leader() is old:
            cluster.change("remove", old)  # A removed leader shuts itself down.
        else:
            self._change_with_crash("remove", old)
        cluster.kill(old.id)
        self._gone.append(old)

    def _change_with_crash(self, do: str, member: Member) -> None:
        """Request a change, kill and restart some or all servers, and then complete the change."""
        cluster, rng = self._cluster, self._rng
        leader = cluster.leader()
        address = {"address": member.address} if do.startswith("add") else {}
        pending = leader.send(do, id=member.id, **address)
        time.sleep(rng.choice([0, 0.002, 0.01, 0.05, 0.2]))  # Vary when the crash interrupts the change.
        running = cluster.running()
        victims = rng.sample(running, rng.choice([1, 1, 2, len(running)]))
        print(f"{do} {member.id} by {leader.id}, without {[victim.id for victim in victims]}", flush=True)
        cluster.restart(*[victim.id for victim in victims])
        try:
            pending.result(TIMEOUT)
        except ServerExitedError, OperationError:
            pass  # The outcome is unknown, but the change is idempotent.
        cluster.change(do, member)


@extended
@TRANSPORTS
@pytest.mark.parametrize("seed", [1, 2])
def test_membership_changes_complete_while_servers_are_killed(go_server, tmp_path, transport, seed):
    rng = random.Random(seed)
    settings = {"trailing_logs": rng.choice([0, 5, 300]), "cached_logs": rng.choice([0, 64])}
    with Cluster(tmp_path, ("go", "py", "go"), transport, go_server, **settings) as cluster:
        cluster.start()
        cluster.bootstrap(cluster.members["n1"])
        cluster.leader()
        churn = MembershipChurn(cluster, rng)
        with Writers(cluster) as writers:
            for _ in range(_CHANGES):
                churn.change()
                writers.wait_for_more(5)
        cluster.converge()
