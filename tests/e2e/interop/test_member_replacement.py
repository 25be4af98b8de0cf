"""Members of both languages come and go while clients write, and each change has a kill -9 in the middle."""

import random
import shutil
import time
from pathlib import Path

import pytest

from tests.e2e.interop.clients import Writers
from tests.e2e.interop.clusters import PATIENCE, Cluster, GoneError, Member, NotDoneError
from tests.e2e.interop.markers import MARKS, TRANSPORTS, at_length

pytestmark = MARKS

_CHANGES = 8


class Turnover:
    """Changes a cluster of three to five members, one change at a time."""

    def __init__(self, cluster: Cluster, rng: random.Random) -> None:
        self._cluster = cluster
        self._rng = rng
        self._gone: list[Member] = []

    def change(self) -> None:
        cluster, rng = self._cluster, self._rng
        try:
            rng.choice(cluster.running()).ask("snapshot")
        except NotDoneError:
            pass  # nothing new, or a change of members was the latest
        size = len(cluster.running())
        if size <= 3 or (size < 5 and rng.random() < 0.5):
            self._join()
        else:
            self._leave()

    def _join(self) -> None:
        cluster, rng = self._cluster, self._rng
        if self._gone and rng.random() < 0.5:  # under an old id and address, with an empty directory
            new = self._gone.pop()
            shutil.rmtree(Path(new.settings["path"]))
            new.language = rng.choice(["go", "py"])
        else:
            new = cluster.enrol(rng.choice(["go", "py"]))
        cluster.start(new.id)
        if rng.random() < 0.5:
            self._disturbed("add_nonvoter", new)
        self._disturbed("add_voter", new)

    def _leave(self) -> None:
        cluster = self._cluster
        old = self._rng.choice(cluster.running())
        if cluster.leader() is old:
            cluster.change("remove", old)  # it ends by itself
        else:
            self._disturbed("remove", old)
        cluster.kill(old.id)
        self._gone.append(old)

    def _disturbed(self, do: str, member: Member) -> None:
        """Ask for a change, kill some servers or all, start them again, and see the change through."""
        cluster, rng = self._cluster, self._rng
        leader = cluster.leader()
        address = {"address": member.address} if do.startswith("add") else {}
        asked = leader.send(do, id=member.id, **address)
        time.sleep(rng.choice([0, 0.002, 0.01, 0.05, 0.2]))  # somewhere in the change
        running = cluster.running()
        victims = rng.sample(running, rng.choice([1, 1, 2, len(running)]))
        print(f"{do} {member.id} by {leader.id}, without {[victim.id for victim in victims]}", flush=True)
        cluster.restart(*[victim.id for victim in victims])
        try:
            asked.result(PATIENCE)
        except (GoneError, NotDoneError):
            pass  # nobody knows whether it was made; twice is as good as once
        cluster.change(do, member)


@at_length
@TRANSPORTS
@pytest.mark.parametrize("seed", [1, 2])
def test_members_come_and_go_while_servers_are_killed(go_server, tmp_path, transport, seed):
    rng = random.Random(seed)
    settings = {"trailing_logs": rng.choice([0, 5, 300]), "cached_logs": rng.choice([0, 64])}
    with Cluster(tmp_path, ("go", "py", "go"), transport, go_server, **settings) as cluster:
        cluster.start()
        cluster.bootstrap(cluster.members["n1"])
        cluster.leader()
        turnover = Turnover(cluster, rng)
        with Writers(cluster) as writers:
            for _ in range(_CHANGES):
                turnover.change()
                writers.wait_for_more(5)
        cluster.converge()
