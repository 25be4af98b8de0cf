"""The project's workloads and faults. Importing this module adds them to the tables of ``pyraft.testing.scenario``."""

from typing import Any

from pyraft.errors import ConfigError
from pyraft.testing import scenario as public
from pyraft.testing.cluster import Fault, SimCluster
from pyraft.testing.faults.episodes import OneEpisode
from pyraft.testing.harness.cluster import FsmFactory
from pyraft.testing.harness.trace import Recorder
from pyraft.testing.scenario import KIND_OF, RunResult, Scenario, Workload
from pyraft.testing.sim_kv import on_disk_with_sessions

from .aimed.ambush import Ambush
from .aimed.errands import Errands
from .aimed.first_start import FirstStart
from .aimed.lasting import Lasting
from .aimed.maintenance import Maintenance
from .aimed.overload import Overload
from .aimed.priorities import Priorities
from .aimed.rivals import Rivals
from .aimed.swapped_disk import SwappedDisk
from .aimed.turnover import Turnover
from .aimed.wrong_address import WrongAddress
from .divergence.cluster import DivergenceCluster
from .leases.cluster import WorkerCluster
from .purges import Purges
from .releases.careless import CarelessCluster
from .releases.cluster import ReleaseCluster
from .releases.faults import RELEASE_FAULTS, OlderBackups
from .service.beside import BESIDE
from .service.cluster import ServiceCluster
from .service.faults import CORE_FAULTS, SERVICE_FAULTS
from .thresholds import LOW_THRESHOLDS, lowered

_AIMED_FAULTS: tuple[type[Fault], ...] = (
    Ambush,
    Lasting,
    Errands,
    Overload,
    Priorities,
    WrongAddress,
    SwappedDisk,
    Rivals,
    Maintenance,
    Turnover,
    FirstStart,
)

SCRIPTS_IN_TURN = (Priorities.name, Overload.name, Errands.name)
STAND_INS = (WrongAddress.name, SwappedDisk.name, Rivals.name, Maintenance.name)
SCRIPTS = (*SCRIPTS_IN_TURN, *STAND_INS, Turnover.name, FirstStart.name)
"""The aimed faults that are injected once, under the default settings."""


class Core(Workload):
    """Commands go directly to ``Raft``.

    Unlike the published workloads, this one and its subclasses accept ``Scenario.low_thresholds``. It names groups
    in ``LOW_THRESHOLDS``, which are lowered in the entire process while the scenario runs.
    """

    _own_fsm = ""  # A description of the state machine, if it cannot be replaced.

    def supports(self, fault: str) -> bool:
        """Return whether the workload can run with the named fault."""
        return KIND_OF[fault] not in (OlderBackups, *SERVICE_FAULTS)

    def check(self, scenario: Scenario) -> None:
        groups: object = scenario.low_thresholds  # A file may hold any value.
        known = tuple(LOW_THRESHOLDS)
        if not isinstance(groups, tuple) or not all(group in known for group in groups):
            raise ConfigError(f"low_thresholds must list only the groups {', '.join(known)}, got {groups!r}")
        if scenario.fsm:
            self._check_accepts_fsm(scenario)
        if scenario.beside != "" and not (
            scenario.workload == "service" and scenario.beside in tuple(BESIDE)
        ):
            raise ConfigError(
                f"beside must be {' or '.join(BESIDE)} and requires the service workload, got {scenario.beside!r}"
            )
        for spec in scenario.faults:
            if not self.supports(spec.kind):
                raise ConfigError(
                    f"the {scenario.workload} workload does not support the fault {spec.kind!r}"
                )

    def _check_accepts_fsm(self, scenario: Scenario) -> None:
        if self._own_fsm:
            raise ConfigError(
                f"the {scenario.workload} workload runs {self._own_fsm}, so it cannot be combined with fsm"
            )

    def run(self, scenario: Scenario, fsm: FsmFactory | None, recorder: Recorder | None) -> RunResult:
        if fsm is not None:
            self._check_accepts_fsm(scenario)
        with lowered(scenario.low_thresholds):
            return super().run(scenario, fsm, recorder)


class Service(Core):
    """Real clients use the gateway and ``Sessions(Store())``. A client's position determines what it does.

    If ``Scenario.beside`` is "memory" or "disk", the store runs beside a ``KvFsm`` that is kept there.
    """

    _own_fsm = "Sessions(Store())"

    def supports(self, fault: str) -> bool:
        return fault not in (*SCRIPTS, OneEpisode.name) and KIND_OF[fault] not in (OlderBackups, *CORE_FAULTS)

    def _new_cluster(self, scenario: Scenario, fsm: FsmFactory | None, **options: Any) -> SimCluster:
        return ServiceCluster(scenario.servers, scenario.seed, beside=scenario.beside, **options)


class Releases(Core):
    """Three releases of a ``Replicated`` class or, for an odd seed, of a ``SqliteFSM`` are deployed.

    A short scenario deploys one careless release instead.
    """

    _own_fsm = "its own application"

    def supports(self, fault: str) -> bool:
        return KIND_OF[fault] in (*RELEASE_FAULTS, Purges)

    def check(self, scenario: Scenario) -> None:
        super().check(scenario)
        if scenario.preempt_lines:
            raise ConfigError(
                f"the state machines of the {scenario.workload} workload hold real locks; omit preempt_lines"
            )

    def _new_cluster(self, scenario: Scenario, fsm: FsmFactory | None, **options: Any) -> SimCluster:
        if scenario.short:
            return CarelessCluster(scenario.servers, scenario.seed, **options)
        return ReleaseCluster(scenario.servers, scenario.seed, scenario.seconds, **options)


class Divergence(Releases):
    """A server's state is damaged, or a careless or a harmless release is deployed."""

    def supports(self, fault: str) -> bool:
        # A restore would copy one server's state to all.
        return super().supports(fault) and KIND_OF[fault] is not OlderBackups

    def _new_cluster(self, scenario: Scenario, fsm: FsmFactory | None, **options: Any) -> SimCluster:
        return DivergenceCluster(scenario.servers, scenario.seed, scenario.seconds, **options)


class Workers(Core):
    """Workers renew ``Leases`` beside the clients of the core workload."""

    _own_fsm = "a KvFsm"

    def _new_cluster(self, scenario: Scenario, fsm: FsmFactory | None, **options: Any) -> SimCluster:
        return WorkerCluster(scenario.servers, scenario.seed, **options)


WORKLOADS = {
    "core": Core(),
    "service": Service(),
    "on-disk": Core(on_disk_with_sessions),
    "releases": Releases(),
    "divergence": Divergence(),
    "leases": Workers(),
}

public.WORKLOADS.update(WORKLOADS)
KIND_OF.update({kind.name: kind for kind in (*_AIMED_FAULTS, *SERVICE_FAULTS, *RELEASE_FAULTS)})
KIND_OF[Purges.name] = Purges
