"""Faults that can be injected into a simulated cluster. ``draw_faults`` picks a random selection."""

from __future__ import annotations

from .base import Fault, any_server
from .disk import (
    AskForSnapshot,
    DamagedSnapshot,
    FailingDisk,
    LostDisk,
    NoMetaSync,
    NoSync,
    SlowDisk,
    ask_for_snapshot,
)
from .network import (
    BadNetwork,
    BridgePartition,
    FlappingPartition,
    HalfDeafLeader,
    Partition,
    SlowLinks,
    links_between,
)
from .process import (
    BadClocks,
    Crash,
    CrashAll,
    FailingFsm,
    Freeze,
    FreezeAll,
    HeldAfterClockRead,
    RaisingFsm,
    RestartStorm,
    SlowCallers,
    SlowFsm,
    SlowRestart,
    StarveThreads,
    Stop,
)

__all__ = [
    "AskForSnapshot",
    "BadClocks",
    "BadNetwork",
    "BridgePartition",
    "Crash",
    "CrashAll",
    "DamagedSnapshot",
    "FailingDisk",
    "FailingFsm",
    "Fault",
    "FlappingPartition",
    "Freeze",
    "FreezeAll",
    "HalfDeafLeader",
    "HeldAfterClockRead",
    "LostDisk",
    "NoMetaSync",
    "NoSync",
    "Partition",
    "RaisingFsm",
    "RestartStorm",
    "SlowCallers",
    "SlowDisk",
    "SlowFsm",
    "SlowLinks",
    "SlowRestart",
    "StarveThreads",
    "Stop",
    "any_server",
    "ask_for_snapshot",
    "links_between",
]
