"""Selection of the faults for a run, drawn from its seed.

Nearly all bugs require commands to be in flight while something else happens, so a cluster that is down most
of the time reveals few of them. A *profile* is a mix of faults with a common theme, and with rates that let
the cluster make progress between injections. Two of the profiles include every fault in ``KINDS``.

``draw_scenario`` calls ``draw_faults``, and then each other ``draw_*`` function with a random stream of its own, so
that a change to one function leaves the other draws of a seed alone. A fault's arguments are ``(every, lasting)``.
"""

import random
from typing import NamedTuple

from ...errors import ConfigError
from . import disk, election, membership, network, process, replication, restore, snapshot, threads
from .base import Fault
from .corner_cases import CORNER_CASES, CrashAtPoint, CrashBetweenSteps, LateOrders, MinimalStore
from .episodes import Episodes, OneEpisode
from .foreign_logs import DifferingEntry, OtherClustersDisk
from .lease import LEASE_FAULTS, DriftingLease
from .recovering import LostMajority

KINDS: tuple[type[Fault], ...] = (
    network.BadNetwork,
    network.Partition,
    network.FlappingPartition,
    network.BridgePartition,
    network.HalfDeafLeader,
    network.FalseRefusals,
    network.DeadConnections,
    network.SlowLinks,
    process.Crash,
    process.CrashAll,
    process.RestartStorm,
    process.SlowRestart,
    process.Stop,
    process.Freeze,
    process.FreezeAll,
    process.StarveThreads,
    disk.SlowDisk,
    disk.FailingDisk,
    disk.LostDisk,
    disk.DamagedSnapshot,
    disk.AskForSnapshot,
    process.BadClocks,
    process.HeldAfterClockRead,
    process.SlowFsm,
    process.FailingFsm,
    process.RaisingFsm,
    membership.Churn,
    membership.Transfers,
    membership.Reads,
    membership.AskAtThaw,
    *replication.REPLICATION_FAULTS,
    *threads.THREAD_FAULTS,
    *election.ELECTION_FAULTS,
    *membership.MEMBERSHIP_FAULTS,
    *snapshot.SNAPSHOT_FAULTS,
)
"""The fault classes that profiles draw from."""

EXPERIMENTS: tuple[type[Fault], ...] = (disk.NoMetaSync, disk.NoSync)
"""Fault classes that no Raft cluster can survive. The checkers must report a violation."""

STANDALONE: tuple[type[Fault], ...] = (
    restore.Restores,
    LostMajority,
    process.SlowCallers,
    OtherClustersDisk,
    DifferingEntry,
    *LEASE_FAULTS,
    DriftingLease,
    *CORNER_CASES,
    membership.ChangeAtThaw,
    membership.CarefulChurn,
    CrashBetweenSteps,
    LateOrders,
    membership.VerifyStates,
    Episodes,
    OneEpisode,
    CrashAtPoint,
    MinimalStore,
)
"""Fault classes outside all profiles. The other ``draw_*`` functions add them, or they run alone."""


class Profile(NamedTuple):
    """A mix of faults with a common theme.

    Attributes:
        kinds: The fault classes to draw from. At least one is always chosen, and a class that is listed twice
            is chosen more often.
        every: Possible mean intervals between injections, in seconds.
        lasting: Possible mean durations of an injection, in seconds.
        share: The probability that each item of ``kinds`` is chosen.
        weight: The relative frequency of this profile among all profiles.
    """

    kinds: tuple[type[Fault], ...]
    every: tuple[float, ...]
    lasting: tuple[float, ...]
    share: float = 0.7
    weight: int = 1


PROFILES: dict[str, Profile] = {
    "crashes": Profile(
        (
            process.Crash,
            process.RestartStorm,
            process.SlowRestart,
            process.Stop,
            replication.CrashWithUncommitted,
            replication.CrashBeforeAck,
        ),
        every=(2.0, 4.0),
        lasting=(0.1, 0.5, 1.5),
    ),
    "partitions": Profile(
        (
            network.Partition,
            network.FlappingPartition,
            network.BridgePartition,
            network.HalfDeafLeader,
            network.FalseRefusals,
            network.SlowLinks,
            process.SlowFsm,
            replication.CutNewLeader,
        ),
        every=(2.0, 4.0),
        lasting=(0.5, 1.5, 3.0),
    ),
    "two logs": Profile(
        (
            replication.TwoLogs,
            replication.TwoLogs,
            replication.CutNewLeader,
            replication.CrashWithUncommitted,
        ),
        every=(0.5, 1.0),
        lasting=(3.0, 8.0),
        share=0.5,
        weight=2,
    ),
    "clocks and freezes": Profile(
        (
            process.BadClocks,
            process.HeldAfterClockRead,
            process.Freeze,
            process.FreezeAll,
            replication.ThawAtCommit,
        ),
        every=(2.0, 4.0),
        lasting=(0.5, 1.5, 3.0),
    ),
    "disks": Profile(
        (
            disk.SlowDisk,
            disk.FailingDisk,
            disk.LostDisk,
            process.SlowRestart,
            replication.CrashBeforeAck,
            process.CrashAll,
        ),
        every=(2.0, 5.0),
        lasting=(0.3, 1.0),
    ),
    "snapshots": Profile(
        (
            disk.AskForSnapshot,
            snapshot.NeedlessSnapshot,
            replication.CrashInSnapshot,
            process.SlowFsm,
            disk.DamagedSnapshot,
            process.Crash,
            process.Freeze,
            network.Partition,
            disk.SlowDisk,
            disk.LostDisk,
        ),
        every=(1.0, 2.0),
        lasting=(0.3, 1.0, 2.0),
    ),
    "snapshots sent": Profile(
        (
            snapshot.NeedlessSnapshot,
            snapshot.ContradictingSnapshot,
            snapshot.SnapshotInTheMiddle,
            replication.CrashInSnapshot,
            membership.Churn,
        ),
        every=(0.5, 1.0),
        lasting=(3.0, 8.0),
        share=0.5,
    ),
    "threads": Profile(
        (
            process.StarveThreads,
            replication.StarveAtQueue,
            replication.OldSessionReplies,
            process.RaisingFsm,
            threads.HeldReplicator,
        ),
        every=(1.0, 3.0),
        lasting=(0.5, 2.0),
    ),
    "ends": Profile(
        (
            process.Stop,
            replication.StopUnderLoad,
            threads.StopBeforeCommands,
            threads.StopWithBacklog,
            process.FailingFsm,
            process.RaisingFsm,
        ),
        every=(1.0, 3.0),
        lasting=(0.5, 2.0),
    ),
    "old sessions": Profile(
        (
            replication.OldSessionReplies,
            replication.OldSessionReplies,
            threads.OldStreamReplies,
            threads.HeldReplicator,
            replication.LateEntries,
            process.StarveThreads,
        ),
        every=(0.5, 1.0),
        lasting=(3.0, 8.0),
        share=0.5,
        weight=2,
    ),
    "network": Profile(
        (
            network.BadNetwork,
            network.DeadConnections,
            network.SlowLinks,
            network.FlappingPartition,
            replication.LateEntries,
            replication.CutNewLeader,
        ),
        every=(1.0, 3.0),
        lasting=(1.0, 3.0),
    ),
    "members": Profile(
        (
            membership.Churn,
            membership.Churn,
            membership.Transfers,
            membership.Reads,
            threads.CutWithChange,
            threads.CutWithChange,
            membership.CutWithNonvoters,
            membership.DemotesItself,
            process.Crash,
            network.Partition,
            process.Freeze,
            disk.SlowDisk,
            disk.AskForSnapshot,
        ),
        every=(1.0, 2.0),
        lasting=(1.0, 3.0),
        share=0.6,
        weight=2,
    ),
    "elections": Profile(
        (
            election.LateVotes,
            election.AskNewLeader,
            election.AskFormerLeader,
            replication.CutNewLeader,
            membership.Transfers,
        ),
        every=(0.5, 1.0),
        lasting=(3.0, 8.0),
        share=0.5,
        weight=2,
    ),
    "reads": Profile(
        (
            membership.Reads,
            membership.AskAtThaw,
            membership.AskAtThaw,
            election.AskNewLeader,
            election.AskFormerLeader,
            membership.Transfers,
            process.Freeze,
            network.Partition,
            process.HeldAfterClockRead,
            process.Crash,
        ),
        every=(1.0, 2.0),
        lasting=(1.0, 3.0),
        share=0.6,
    ),
    "everything, rarely": Profile(KINDS, every=(20.0, 40.0), lasting=(0.3, 1.0, 3.0), share=0.6),
    "everything, often": Profile(KINDS, every=(5.0, 10.0), lasting=(0.1, 0.5, 1.0), share=0.5),
}

_EXTRA_FAULT_PROBABILITY = 0.3  # probability of adding a fault from outside the profile
_QUORUM_LOSS_PROBABILITY = 0.05  # probability that the cluster periodically suffers a permanent quorum loss
_RESTORE_PROBABILITY = 0.1  # probability that operators perform user restores
_FOREIGN_LOG_PROBABILITY = 0.1  # probability that servers with foreign logs are added
_LEASE_PROBABILITY = 0.15  # probability that leaders serve lease reads
_DRIFTING_LEASE_PROBABILITY = 0.15  # probability that they do so under DriftingLease instead
_CORNER_CASE_PROBABILITY = 0.3  # probability of adding one of CORNER_CASES
_VERIFY_PROBABILITY = 0.3  # probability that operators verify the state
_CAREFUL_CHURN_PROBABILITY = 0.5  # probability that the members change in a run that loses disks
_EXTRA_DRAW_PROBABILITY = 0.2  # probability of each fault in draw_extra_faults (halved for LateOrders)
_SLOW_CALLERS_PROBABILITY = 0.25  # probability that leaders wait for slow callers

_CHANGE_MEMBERS: tuple[type[Fault], ...] = (
    membership.Churn,
    threads.CutWithChange,
    snapshot.ContradictingSnapshot,
    *membership.MEMBERSHIP_FAULTS,
)
_LOSE_DISKS: tuple[type[Fault], ...] = (disk.LostDisk, disk.DamagedSnapshot)
"""Faults that are combined with no membership changes but those of ``CarefulChurn``.

The other changes could leave the cluster waiting for an operator, as when it has shrunk to two voters and needs both.
"""


def draw_faults(rng: random.Random, profile: str | None = None) -> list[Fault]:
    """Draw a list of faults, with random rates, from a profile.

    Args:
        rng: The source of all random choices.
        profile: The name of the profile. By default, a profile is chosen at random.

    Raises:
        ConfigError: ``rng`` is not a ``random.Random``, or the profile does not exist.
    """
    if not isinstance(rng, random.Random):
        raise ConfigError(f"rng must be a random.Random, such as random.Random(7), got {rng!r}")
    if profile is None:
        weights = [mix.weight for mix in PROFILES.values()]
        profile = rng.choices(list(PROFILES), weights)[0]
    if profile not in PROFILES:
        raise ConfigError(f"unknown profile {profile!r}; choose from {', '.join(PROFILES)}")
    mix = PROFILES[profile]
    drawn = [kind for kind in mix.kinds if rng.random() < mix.share] or [rng.choice(mix.kinds)]
    chosen = list(dict.fromkeys(drawn))
    if rng.random() < _EXTRA_FAULT_PROBABILITY:
        extra = rng.choice(KINDS)
        if extra not in chosen:
            chosen.append(extra)
    if any(kind in chosen for kind in _CHANGE_MEMBERS):
        chosen = [kind for kind in chosen if kind not in _LOSE_DISKS]
    return [_draw(rng, kind, mix) for kind in chosen]


def draw_standalone_faults(rng: random.Random, chosen: list[Fault]) -> list[Fault]:
    """Draw standalone faults to add to ``chosen``.

    Faults that replace state or disks are not combined with each other or with membership changes. A user
    restore counts as replacing a disk: a server whose restore was never committed has diverged and needs a
    new disk.
    """
    every, lasting = rng.choice([1.0, 3.0]), rng.choice([1.0, 3.0])
    roll = rng.random()
    callers: list[Fault] = [process.SlowCallers(1.0, 5.0)] if rng.random() < _SLOW_CALLERS_PROBABILITY else []
    if _has(chosen, *_CHANGE_MEMBERS, *_LOSE_DISKS):
        return callers
    if roll < _RESTORE_PROBABILITY:
        # Add readers, to check that none of them observes a restored state before it is committed.
        readers: list[Fault] = [membership.Reads(1.0, 3.0)]
        return [
            restore.Restores(every, lasting),
            *(readers if not _has(chosen, membership.Reads) else []),
            *callers,
        ]
    if roll < _RESTORE_PROBABILITY + _FOREIGN_LOG_PROBABILITY:
        return [OtherClustersDisk(every, lasting), DifferingEntry(every, lasting), *callers]
    if roll > 1.0 - _QUORUM_LOSS_PROBABILITY:
        return [LostMajority(4 * every, lasting), *callers]
    return callers


def draw_lease_faults(rng: random.Random, chosen: list[Fault]) -> list[Fault]:
    """Draw lease faults to add to ``chosen``. An empty list means that the run does not use lease reads."""
    roll = rng.random()
    if roll >= _LEASE_PROBABILITY:
        return [DriftingLease(0.5, 8.0)] if roll < _LEASE_PROBABILITY + _DRIFTING_LEASE_PROBABILITY else []
    drawn = [kind for kind in LEASE_FAULTS if rng.random() < 0.5] or [rng.choice(LEASE_FAULTS)]
    every, lasting = rng.choice([0.5, 1.0, 3.0]), rng.choice([3.0, 8.0])
    readers: list[Fault] = [] if _has(chosen, membership.Reads) else [membership.Reads(1.0, 3.0)]
    return [*(kind(every, lasting) for kind in drawn), *readers]


def draw_corner_case(rng: random.Random, chosen: list[Fault]) -> list[Fault]:
    """Draw at most one corner-case fault to add to ``chosen``."""
    if rng.random() > _CORNER_CASE_PROBABILITY or _has(
        chosen, LostMajority, restore.Restores, OtherClustersDisk
    ):
        return []
    return [rng.choice(CORNER_CASES)(rng.choice([1.0, 3.0]), rng.choice([0.5, 2.0]))]


def draw_extra_faults(rng: random.Random, chosen: list[Fault]) -> list[Fault]:
    """Draw each of the remaining standalone faults independently, to add to ``chosen``."""
    every, lasting = rng.choice([0.5, 2.0]), rng.choice([2.0, 5.0])
    adds_thaw, adds_crash = rng.random() < _EXTRA_DRAW_PROBABILITY, rng.random() < _EXTRA_DRAW_PROBABILITY
    has_standalone = _has(chosen, LostMajority, restore.Restores, OtherClustersDisk, DifferingEntry)
    drawn: list[Fault] = []
    if adds_thaw and not has_standalone and not _has(chosen, *_LOSE_DISKS):
        drawn.append(membership.ChangeAtThaw(every, lasting))
    if adds_crash and not has_standalone:
        drawn.append(CrashBetweenSteps(every, lasting))
    if rng.random() < _EXTRA_DRAW_PROBABILITY / 2 and not has_standalone:
        drawn.append(LateOrders(every, lasting))
    if rng.random() < _VERIFY_PROBABILITY:
        drawn.append(membership.VerifyStates(every, lasting))
    if rng.random() < _EXTRA_DRAW_PROBABILITY:
        drawn.append(MinimalStore(4 * every, lasting))
    if rng.random() < _CAREFUL_CHURN_PROBABILITY and _has(chosen, *_LOSE_DISKS):
        drawn.append(membership.CarefulChurn(every, lasting))
    return drawn


def _has(faults: list[Fault], *kinds: type[Fault]) -> bool:
    return any(isinstance(fault, kinds) for fault in faults)


def _draw(rng: random.Random, kind: type[Fault], mix: Profile) -> Fault:
    every, lasting = rng.choice(mix.every), rng.choice(mix.lasting)
    # Inject these rarely, or the cluster would never make progress.
    if kind in (process.CrashAll, process.FreezeAll):
        every, lasting = 4 * every, min(lasting, 1.0)
    return kind(every, lasting)
