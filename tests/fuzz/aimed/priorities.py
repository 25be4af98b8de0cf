"""Leader priorities in a healthy cluster: where leadership moves, when, and how often."""

from pyraft.testing.cluster import SimServer
from pyraft.testing.faults.targeted import _others
from pyraft.testing.sim.violation import Violation

from .base import AimedFault

_DELAY = 4  # election timeouts; long enough for a claim to lapse meanwhile


class Priorities(AimedFault):
    """Followers restart with priorities. Their claims are contested, interrupted or overruled by a transfer."""

    name = "priorities"

    def _inject(self, leader: SimServer) -> None:
        cluster, rng = self._cluster, self._rng
        if len(cluster.servers) < 3:
            return
        delay = _DELAY * cluster.config.election_timeout
        rival, best = rng.sample(_others(cluster, leader), 2)
        twist = rng.choice(["lower rival", "restart", "lapse"])
        cluster.scheduler.record("priorities", best.id, twist)
        if twist == "lower rival":
            self._prefer(rival, 1, delay)
            self._expect(leader, 0.3 * delay, "before any claim was due")
        self._prefer(best, 2, delay)
        if twist in ("restart", "lapse"):
            self._expect(leader, 0.6 * delay, "before any claim was due")
            if twist == "lapse":
                self._hold(best, "-priority")
                cluster.scheduler.sleep(0.6 * delay)
                self._heal()
            else:
                cluster.restart(best)
        self._expect(leader, 0.9 * delay, f"before the claim of {best.id} was due")
        # If the restart has lost a request with entries, the delay rightly begins again once that has timed out.
        self._expect(best, 0.7 * delay, f"when the claim of {best.id} was due", grace=0.25 * delay)
        self._prefer(rival, 2, delay)
        self._expect(best, 1.3 * delay, "although no member has a higher priority")
        if rng.random() < 0.5:
            self._requests.transfer(leader)
            self._expect(leader, 1.5 * delay, f"after a requested transfer to {leader.id}")

    def _prefer(self, server: SimServer, priority: int, delay: float) -> None:
        server.settings = {"leader_priority": priority, "leader_priority_delay": delay}
        self._cluster.restart(server)

    def _expect(self, leader: SimServer, seconds: float, situation: str, grace: float = 0.0) -> None:
        """Check that ``leader`` keeps or takes the leadership in the next ``seconds``, and that no other does."""
        cluster, leaders = self._cluster, self._cluster.checker.observed.leaders
        known, expected = len(leaders), [] if cluster.current_leader() is leader else [leader.id]
        cluster.scheduler.sleep(seconds)
        if grace and len(leaders) == known:
            cluster.scheduler.sleep(grace)
        if (elected := list(leaders.values())[known:]) != expected:
            raise Violation("office", f"the new leaders were {elected} instead of {expected} {situation}")
