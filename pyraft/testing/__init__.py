"""Testing tools: a deterministic simulator, and conformance checks for stores, transports and state machines."""

from __future__ import annotations

from .check_fsm import check_fsm
from .check_log_store import check_log_store
from .check_snapshot_store import check_snapshot_store
from .check_transport import check_transport
from .checkers.linearizability import Model, Operation, check_linearizable
from .cluster import Fault, SimCluster, SimServer
from .faults.profiles import draw_faults
from .scenario import Scenario, draw_scenario, load_scenario, run_scenario
from .sim.tasks import SimulationError
from .sim.violation import Violation
from .sim_kv import KvFsm

__all__ = [
    "Fault",
    "KvFsm",
    "Model",
    "Operation",
    "Scenario",
    "SimCluster",
    "SimServer",
    "SimulationError",
    "Violation",
    "check_fsm",
    "check_linearizable",
    "check_log_store",
    "check_snapshot_store",
    "check_transport",
    "draw_faults",
    "draw_scenario",
    "load_scenario",
    "run_scenario",
]
