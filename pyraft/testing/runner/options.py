"""The scenario options shared by the run, replay and shrink commands."""

import argparse
import shlex
from dataclasses import dataclass, replace
from random import Random
from typing import Any

from ...errors import ConfigError
from ..cluster import check_compatible
from ..faults.episodes import Episodes, OneEpisode
from ..faults.profiles import KINDS
from ..scenario import (
    _SCRIPTS,
    KIND_OF,
    LONG_PROBABILITY,
    OF_SHORT_COMMANDS,
    WORKLOADS,
    ClientSpec,
    FaultSpec,
    Scenario,
    _supports_fault,
    _with_episodes,
    _with_script,
    draw_scenario,
    is_long,
)
from ..service.faults import CLIENT_FAULTS

_FAULT_DURATIONS = [0.1, 0.5, 2.0, 5.0]
_SHORT_PERIODS = {"service": 25, "on-disk": 12}  # One in this many short seeds also runs the workload.


@dataclass(frozen=True)
class ScenarioOptions:
    """Overrides for the scenario drawn from a seed. None leaves the choice to the seed.

    Attributes:
        faults: Fault names, ``("all",)`` or ``("none",)``.
        config: Settings in the form ``name=value``. An empty tuple selects the defaults.
    """

    servers: int | None = None
    seconds: float = 30.0
    clients: int | None = None
    rate: float | None = None
    faults: tuple[str, ...] | None = None
    config: tuple[str, ...] | None = None
    policy: str | None = None
    preempt_lines: float | None = None
    fsm: str = ""
    workload: str | None = None
    long: float | None = None

    def scenario(self, seed: int) -> Scenario:
        """Return the scenario for ``seed`` with these overrides applied.

        Raises:
            ConfigError: If an option is invalid.
        """
        workload = self.workload or "core"
        has_episodes = self.faults == (Episodes.name,) and workload in ("core", "on-disk")
        if self.faults is None:
            drawn = draw_scenario(seed, self.servers, self.seconds, workload=workload, long=self._long())
        else:
            drawn = draw_scenario(
                seed, self.servers, self.seconds, float(has_episodes), workload, self._long()
            )
        changes: dict[str, Any] = {"fsm": self.fsm}
        if self.clients is not None or self.rate is not None:
            changes["clients"] = self._clients(drawn)
        if self.faults is not None and len(self.faults) == 1 and self.faults[0] in _SCRIPTS:
            drawn = _with_script(drawn, self.faults[0], drawn.config.get("lease_reads", False))
        elif self.faults == (OneEpisode.name,):
            drawn = _with_episodes(drawn, 1.0, OneEpisode.name)
        elif self.faults is not None and not has_episodes:
            changes["faults"] = _faults(self.faults, seed, workload)
            check_compatible([KIND_OF[fault.kind] for fault in changes["faults"]])
        if self.fsm:  # Drop the size limits drawn for KvFsm, because the user's commands may be longer.
            changes["config"] = {
                name: value for name, value in drawn.config.items() if name not in OF_SHORT_COMMANDS
            }
        if self.config is not None:
            changes["config"] = dict(_setting(text) for text in self.config)
        if self.policy is not None:
            changes.update(policy=self.policy, policy_parameters={})
        if self.preempt_lines is not None:
            changes["preempt_lines"] = self.preempt_lines
        return replace(drawn, **changes)

    def scenarios(self, seed: int) -> list[Scenario]:
        """Return the scenarios that ``run`` executes for ``seed``.

        By default, a long seed runs the core and the service workload. Every fourth also runs the on-disk
        workload, and every fifth the releases workload. A short seed usually runs only the core workload.
        Options whose meaning depends on the workload select the core workload, unless ``workload`` is given.
        """
        is_specific = self.fsm or any(value is not None for value in (self.faults, self.clients, self.rate))
        if self.workload or is_specific:
            return [self.scenario(seed)]
        workloads = ["core", "service", "on-disk"] if seed % 4 == 3 else ["core", "service"]
        if seed % 5 == 4 and not self.preempt_lines:
            workloads.append("releases")
        if not is_long(seed, self._long()):
            workloads = ["core", *(name for name, period in _SHORT_PERIODS.items() if seed % period == 3)]
        return [replace(self, workload=workload).scenario(seed) for workload in workloads]

    def _long(self) -> float:
        """Return the share of long seeds. Short seeds depend on the faults, clients and settings that they draw."""
        if self.long is not None:
            return self.long
        overrides = self.faults, self.clients, self.rate, self.config
        return 1.0 if self.fsm or any(value is not None for value in overrides) else LONG_PROBABILITY

    def _clients(self, drawn: Scenario) -> tuple[ClientSpec, ...]:
        if self.clients is not None and self.clients < 0:
            raise ConfigError(f"clients must be at least 0, got {self.clients}")
        count = len(drawn.clients) if self.clients is None else self.clients
        rate = drawn.clients[0].rate if self.rate is None else self.rate
        return (ClientSpec(rate, drawn.clients[0].keys),) * count

    def to_args(self) -> str:
        """Format the non-default options as command-line arguments, each preceded by a space."""
        arguments: list[str] = []
        for name, value in vars(self).items():
            if value is None or value == vars(ScenarioOptions())[name]:
                continue
            if name == "config":
                value = ",".join(value) or "default"
            elif name == "faults":
                value = ",".join(value)
            arguments.append(f"--{name.replace('_', '-')} {shlex.quote(str(value))}")
        return "".join(" " + word for word in arguments)


def add_options(parser: argparse.ArgumentParser) -> None:
    """Add the scenario options to ``parser``."""
    group = parser.add_argument_group("scenario (omitted options are drawn from the seed)")
    group.add_argument(
        "--workload",
        choices=WORKLOADS,
        help="core: commands go directly to Raft; service: real clients use keys, locks, queues and watches; "
        "on-disk: like core, with the state on disk; releases: an application is upgraded while clients use it; "
        "divergence: a server gets a wrong state, or all get a harmless release "
        "(default: core, and for run without --faults, --clients, --rate and --fsm, a mix of the first four)",
    )
    group.add_argument("--servers", type=int, help="number of servers, all of them voters")
    group.add_argument(
        "--seconds",
        type=float,
        default=30.0,
        help="virtual seconds to run with faults; short seeds use fewer (default: 30)",
    )
    group.add_argument(
        "--long",
        type=float,
        help="share of long seeds, which have steady load and all final checks "
        f"(default: {LONG_PROBABILITY}, or 1 with --faults, --clients, --rate, --config or --fsm)",
    )
    group.add_argument("--clients", type=int, help="number of clients")
    group.add_argument("--rate", type=float, help="operations per client per virtual second")
    group.add_argument("--faults", help="all, none, or a comma-separated list of: " + ", ".join(KIND_OF))
    group.add_argument(
        "--config", help="default, or comma-separated settings such as heartbeat_timeout=0.3,pre_vote=false"
    )
    group.add_argument("--policy", help="thread scheduling policy: random, sticky or priority")
    group.add_argument("--preempt-lines", type=float, help="probability of a thread switch at each line")
    group.add_argument(
        "--fsm",
        default="",
        help="your state machine as module:Class; its static method draw_command(rng) generates the commands",
    )


def read_options(arguments: argparse.Namespace) -> ScenarioOptions:
    """Build and validate the options from parsed arguments.

    Raises:
        ConfigError: If an option is invalid.
    """
    config = arguments.config
    options = ScenarioOptions(
        servers=arguments.servers,
        seconds=arguments.seconds,
        clients=arguments.clients,
        rate=arguments.rate,
        faults=None if arguments.faults is None else _names(arguments.faults),
        config=None if config is None else () if config == "default" else _names(config),
        policy=arguments.policy,
        preempt_lines=arguments.preempt_lines,
        fsm=arguments.fsm,
        workload=arguments.workload,
        long=arguments.long,
    )
    options.scenario(0)
    return options


def _names(text: str) -> tuple[str, ...]:
    return tuple(name.strip() for name in text.split(","))


def _faults(names: tuple[str, ...], seed: int, workload: str) -> tuple[FaultSpec, ...]:
    if names == ("none",):
        return ()
    rng = Random(f"rates/{seed}")
    # With all faults enabled, use longer intervals so that the cluster can still make progress.
    intervals = [15.0, 30.0, 60.0] if names == ("all",) else [3.0, 8.0, 20.0]
    # Draw a timing for every kind, so that a fault's timing does not depend on which others are selected.
    rates = {kind.name: (rng.choice(intervals), rng.choice(_FAULT_DURATIONS)) for kind in KINDS}
    if names == ("all",):
        rates |= {kind.name: (3.0, 1.0) for kind in CLIENT_FAULTS}
        return tuple(FaultSpec(name, *rates[name]) for name in rates if _supports_fault(workload, name))
    name_by_option = {name.replace(" ", "-"): name for name in KIND_OF}
    kinds = [name_by_option.get(name.replace(" ", "-"), name) for name in names]
    return tuple(FaultSpec(kind, *rates.get(kind, (1.0, 1.0))) for kind in kinds)


def _setting(text: str) -> tuple[str, Any]:
    name, equals, value = text.partition("=")
    if not equals:
        raise ConfigError(f"config: expected name=value, got {text!r}")
    if value in ("true", "false"):
        return name, value == "true"
    for parse in (int, float):
        try:
            return name, parse(value)
        except ValueError:
            pass
    raise ConfigError(f"config: {name} must be a number, true or false, got {value!r}")
