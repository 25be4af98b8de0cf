"""The scenario options of ``python -m tests.fuzz``."""

import argparse
from dataclasses import dataclass, replace
from typing import ClassVar, Self

from pyraft.testing.runner.options import ScenarioOptions, _faults
from pyraft.testing.scenario import FaultSpec, Scenario

from .scenarios import LONG_PROBABILITY, draw_scenario, is_long, with_script
from .service.faults import CLIENT_FAULTS
from .workloads import SCRIPTS, WORKLOADS

_SHORT_PERIODS = {"service": 25, "on-disk": 12}  # One in this many short seeds also runs the workload.


@dataclass(frozen=True)
class FuzzOptions(ScenarioOptions):
    """The published options, with short seeds and all workloads.

    The runner pickles this object for its workers, which makes them import this package too.
    """

    program: ClassVar[str] = "python -m tests.fuzz"
    _workload_help: ClassVar[str] = (
        "core: commands go directly to Raft; service: real clients use keys, locks, queues and watches; "
        "on-disk: like core, with the state on disk; releases: an application is upgraded while clients use it; "
        "divergence: a server gets a wrong state, or all get a harmless release; "
        "leases: like core, with workers that renew leases "
        "(default: core, and for run without --faults, --clients, --rate and --fsm, a mix of the first four)"
    )

    long: float | None = None

    def _mix(self, seed: int) -> list[str]:
        """Return the workloads that ``seed`` runs by default.

        A long seed runs the core and the service workload. Every fourth also runs the on-disk workload, and
        every fifth the releases workload. A short seed usually runs only the core workload.
        """
        if not is_long(seed, self._long()):
            return ["core", *(name for name, period in _SHORT_PERIODS.items() if seed % period == 3)]
        workloads = ["core", "service", "on-disk"] if seed % 4 == 3 else ["core", "service"]
        if seed % 5 == 4 and not self.preempt_lines:
            workloads.append("releases")
        return workloads

    def _long(self) -> float:
        """Return the share of long seeds. Short seeds depend on the faults, clients and settings that they draw."""
        if self.long is not None:
            return self.long
        overrides = self.faults, self.clients, self.rate, self.config
        return 1.0 if self.fsm or any(value is not None for value in overrides) else LONG_PROBABILITY

    def _draw(self, seed: int, episodes: float, workload: str) -> Scenario:
        return draw_scenario(seed, self.servers, self.seconds, episodes, workload, self._long())

    def _with_faults(self, drawn: Scenario, names: tuple[str, ...]) -> Scenario:
        if len(names) == 1 and names[0] in SCRIPTS:
            return with_script(drawn, names[0], drawn.config.get("lease_reads", False))
        if names != ("all",):
            return super()._with_faults(drawn, names)
        faults = *_faults(names, drawn.seed), *(FaultSpec(kind.name, 3.0, 1.0) for kind in CLIENT_FAULTS)
        workload = WORKLOADS[drawn.workload]
        return replace(drawn, faults=tuple(fault for fault in faults if workload.supports(fault.kind)))

    @classmethod
    def add_to(cls, parser: argparse.ArgumentParser) -> argparse._ArgumentGroup:
        group = super().add_to(parser)
        group.add_argument(
            "--long",
            type=float,
            help="share of long seeds, which have steady load, all final checks and the full --seconds "
            f"(default: {LONG_PROBABILITY}, or 1 with --faults, --clients, --rate, --config or --fsm)",
        )
        return group

    @classmethod
    def from_args(cls, arguments: argparse.Namespace) -> Self:
        options = replace(super().from_args(arguments), long=arguments.long)
        options.scenario(0)
        return options
