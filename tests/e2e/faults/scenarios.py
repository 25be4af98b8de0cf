"""The faults, what is measured during each, and the targets."""

import signal
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from math import inf
from pathlib import Path
from statistics import median
from typing import NamedTuple

from tests.e2e.faults import network
from tests.e2e.faults.disk import Disk
from tests.e2e.faults.load import INTERVAL, Load, retry
from tests.e2e.faults.subjects import SUBJECTS, Member
from tests.support.clusters import WAIT_TIMEOUT, eventually

DURATION = 12.0
"""The minimum number of seconds for a lasting fault. It is longer than the TTL of the lock's session."""
PATIENCE = 30.0
"""The seconds after which a client that has not been served counts as never served."""


@dataclass
class Result:
    """The measurements of one scenario. Times are in seconds, and infinite if the wait never ended.

    Attributes:
        outages: For each round, the longest time in which no member acknowledged a write.
        gaps: The longest time for which each client was not served.
        elections: How far the term rose.
        has_lock: Whether the lock is still held, or None if the subject has no locks.
        reported: The time until the status named the hanging state machine.
        operations: The length of the checked history.
    """

    outages: list[float] = field(default_factory=list)
    gaps: dict[str, float] = field(default_factory=dict)
    elections: int = 0
    has_lock: bool | None = None
    reported: float | None = None
    operations: int = 0

    @property
    def outage(self) -> float:
        return median(self.outages)

    @property
    def slowest(self) -> float:
        return max(self.gaps.values())


class Trial:
    """A cluster and its clients during one scenario."""

    def __init__(self, subject: str, folder: Path, rounds: int) -> None:
        self.members = [SUBJECTS[subject](folder, id) for id in network.HOSTS]
        self.load = Load(self.members, folder)
        self.rounds = rounds
        self.result = Result()

    def start_members(self) -> None:
        for member in self.members:
            member.start()
        _, self._first_term = self.leader()

    def start_load(self) -> Member:
        """Start the clients, wait until they are served, and return the leader."""
        self.load.start(self.leader()[0])
        self.settle()
        return self.leader()[0]

    def settle(self) -> None:
        """Wait until every client is served."""
        start = time.monotonic()
        eventually(lambda: inf not in self.load.gaps(start).values(), "every client is served", pause=0.1)

    def leader(self) -> tuple[Member, int]:
        """Wait until every member serves reads, and return the leader and its term."""
        for member in self.members:
            retry(partial(member.get, "ready"), f"{member.id} serves reads")
        leaders = eventually(
            lambda: [(one, term) for one in self.members if (term := one.leading_term())], "a member leads"
        )
        return max(leaders, key=lambda pair: pair[1])

    def measure(self, start: float, faulty: Member | None = None, seconds: float = DURATION) -> None:
        """Wait until a fault has lasted for ``seconds`` and every client is served, and record the gaps."""
        time.sleep(max(start + seconds - time.monotonic(), 0.0))
        again = time.monotonic()  # A client that was served only at first has not recovered.
        wait(lambda: inf not in self.load.gaps(again, faulty).values())
        self.result.outages.append(inf if self.load.outage(again) == inf else self.load.outage(start))
        latest = self.load.gaps(again, faulty)
        for name, gap in self.load.gaps(start, faulty).items():
            self.result.gaps[name] = max(gap, latest[name], self.result.gaps.get(name, 0.0))

    def finish(self) -> Result:
        """Wait for the healed cluster, check the clients' results, and return the measurements."""
        self.result.elections = self.leader()[1] - self._first_term
        self.load.check()
        self.result.has_lock = None if self.load.hold is None else not self.load.hold.lost.done()
        self.result.operations = len(self.load.history.operations)
        return self.result


def wait(holds: Callable[[], bool], pause: float = 0.1) -> float:
    """Return the seconds until ``holds()`` is true, or infinity after ``PATIENCE``."""
    start = time.monotonic()
    while not holds():
        if time.monotonic() > start + PATIENCE:
            return inf
        time.sleep(pause)
    return time.monotonic() - start


def slow_links(trial: Trial) -> None:
    trial.start_members()
    leader, _ = trial.leader()
    with network.degraded(delay=0.2):
        time.sleep(DURATION)
        start = time.monotonic()
        trial.load.start(leader)
        trial.measure(start, seconds=0.0)


def slow_disks(trial: Trial) -> None:
    disk = Disk(trial.start_members)
    trial.start_load()
    disk.delay = 1.2
    trial.measure(time.monotonic())
    disk.delay = 0.0


def hung_disk(trial: Trial) -> None:
    disk = Disk(trial.start_members)
    leader = trial.start_load()
    trial.settle()  # A client's reads move to the leader only after their second response.
    with disk.hanging(leader.process.pid):
        trial.measure(time.monotonic(), leader)


def large_packets(trial: Trial) -> None:
    trial.start_members()
    trial.load.history.size = 2000
    leader = trial.start_load()
    with network.degraded(drops=lambda hosts, size: leader.id in hosts and size > 1400):
        trial.measure(time.monotonic(), leader)


def hanging_fsm(trial: Trial) -> None:
    def is_reported() -> bool:
        status = leader.request("GET", "/v1/status").json
        return not status["healthy"] and "member.py" in str(status["wrong"])

    trial.start_members()
    leader, start = trial.start_load(), time.monotonic()
    leader.process.send_signal(signal.SIGUSR1)
    trial.result.reported = wait(is_reported, pause=0.25)
    # With Raft.open, the followers serve even under this leader, so service does not imply a handover.
    wait(lambda: not leader.leading_term())
    trial.measure(start, leader)
    leader.process.send_signal(signal.SIGUSR2)


def black_hole(trial: Trial) -> None:
    trial.start_members()
    leader = trial.start_load()
    trial.settle()  # A follower's first response names no leader, so a client's reads move there after the second.
    with network.black_hole(leader.id):
        trial.measure(time.monotonic(), leader)


def forgotten_connections(trial: Trial) -> None:
    trial.start_members()
    for member in trial.members:
        retry(partial(member.put, "opens", b"connections"), f"{member.id} serves writes")
    leader, _ = trial.leader()
    with network.degraded(idle_seconds=5.0):  # Shorter than the interval of TCP keepalives.
        time.sleep(DURATION)
        start = time.monotonic()
        trial.load.start(leader)
        trial.measure(start, seconds=0.0)


def no_dns(trial: Trial) -> None:
    network.create_names()
    for member in trial.members:
        member.members = ",".join(f"{id}={id}.test:7000" for id in network.HOSTS)
    trial.start_members()
    leader = trial.start_load()
    with network.failing_lookups():
        start = time.monotonic()
        leader.process.kill()
        leader.process.wait(WAIT_TIMEOUT)
        trial.measure(start, leader, seconds=0.0)
    leader.start()


def stop_leader(how: signal.Signals, trial: Trial) -> None:
    trial.start_members()
    trial.start_load()
    load = trial.load
    for _ in range(trial.rounds):
        trial.settle()
        time.sleep(1.0)  # A restarted member may serve before the other follower has reconnected to it.
        leader, _ = trial.leader()
        load.targets, load.interval = [one for one in trial.members if one is not leader], 0.01
        time.sleep(2 * INTERVAL)  # The current pause of the writer ends.
        start = time.monotonic()
        leader.process.send_signal(how)
        leader.process.wait(WAIT_TIMEOUT)
        trial.measure(start, leader, seconds=0.0)
        load.targets, load.interval = trial.members, INTERVAL
        leader.start()


class Scenario(NamedTuple):
    """A row of the table. ``is_met`` takes pyraft's result and etcd's, and returns None if it lacks etcd's."""

    fault: str
    run: Callable[[Trial], None]
    target: str
    is_met: Callable[[Result, Result | None], bool | None]
    runs_alone: bool = False


SCENARIOS = {
    "slow-links": Scenario(
        "A round trip takes 400 ms; idle at first",
        slow_links,
        "No election",
        lambda ours, etcd: ours.elections == 0 and ours.slowest < inf,
    ),
    "slow-disks": Scenario(
        "Every fsync takes 1.2 s",
        slow_disks,
        "Serves; no lock lost",
        lambda ours, etcd: ours.slowest < inf and ours.has_lock is not False,
    ),
    "hung-disk": Scenario(
        "The leader's disk hangs",
        hung_disk,
        "3.5 s for every client; no lock lost",
        lambda ours, etcd: ours.slowest <= 3.5 and ours.has_lock is not False,
    ),
    "large-packets": Scenario(
        "The leader's large packets are dropped", large_packets, "3 s", lambda ours, etcd: ours.outage <= 3
    ),
    "hanging-fsm": Scenario(
        "The leader's FSM hangs",
        hanging_fsm,
        "Reported in 15 s; leadership moves",
        lambda ours, etcd: ours.reported <= 15 and ours.elections > 0 and ours.outage < inf,
    ),
    "black-hole": Scenario(
        "The leader is black-holed",
        black_hole,
        "2 s; 2.5 s for every client",
        lambda ours, etcd: ours.outage <= 2 and ours.slowest <= 2.5,
    ),
    "forgotten-connections": Scenario(
        "A NAT has forgotten the idle connections",
        forgotten_connections,
        "3 s for every client; no election",
        lambda ours, etcd: ours.slowest <= 3 and ours.elections == 0,
    ),
    "no-dns": Scenario(
        "The leader is killed while DNS is down",
        no_dns,
        "1 s",
        lambda ours, etcd: ours.outage <= 1 and ours.slowest < inf,
    ),
    "kill": Scenario(
        "The leader's process is killed",
        partial(stop_leader, signal.SIGKILL),
        "A tenth of etcd's",
        lambda ours, etcd: etcd and ours.slowest < inf and ours.outage <= etcd.outage / 10,
        runs_alone=True,
    ),
    "sigterm": Scenario(
        "The leader gets SIGTERM",
        partial(stop_leader, signal.SIGTERM),
        "Serves",
        lambda ours, etcd: ours.slowest < inf,
        runs_alone=True,
    ),
}
