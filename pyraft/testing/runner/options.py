"""The scenario options shared by the run, replay and shrink commands of ``python -m pyraft.testing``."""

import argparse
import shlex
from dataclasses import dataclass, replace
from random import Random
from typing import Any, ClassVar, Self

from ...errors import ConfigError
from ..cluster import check_compatible
from ..faults.episodes import Episodes, OneEpisode
from ..faults.profiles import KINDS
from ..scenario import (
    _EPISODE_PROBABILITY,
    KIND_OF,
    OF_SHORT_COMMANDS,
    WORKLOADS,
    ClientSpec,
    FaultSpec,
    Scenario,
    _with_episodes,
    draw_scenario,
)

_FAULT_DURATIONS = [0.1, 0.5, 2.0, 5.0]  # virtual seconds


@dataclass(frozen=True)
class ScenarioOptions:
    """Overrides for the scenario drawn from a seed. None leaves the choice to the seed.

    Attributes:
        faults: Fault names, ``("all",)`` or ``("none",)``.
        config: Settings in the form ``name=value``. An empty tuple selects the defaults.
    """

    program: ClassVar[str] = "python -m pyraft.testing"
    _workload_help: ClassVar[str] = (
        "core: commands go directly to Raft; on-disk: like core, with the state on disk "
        "(default: core, and for run without --faults, --clients, --rate and --fsm, a mix of both)"
    )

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

    def scenario(self, seed: int) -> Scenario:
        """Return the scenario for ``seed`` with these overrides applied, or raise ``ConfigError``."""
        workload = self.workload or "core"
        has_episodes = self.faults == (Episodes.name,) and workload in ("core", "on-disk")
        # The probability that the seed runs episodes. With ``--faults``, it is 1 for "episodes", and otherwise 0.
        episodes = _EPISODE_PROBABILITY if self.faults is None else float(has_episodes)
        drawn = self._draw(seed, episodes, workload)
        changes: dict[str, Any] = {"fsm": self.fsm}
        if self.clients is not None or self.rate is not None:
            changes["clients"] = self._clients(drawn)
        if self.faults is not None and not has_episodes:
            drawn = self._with_faults(drawn, self.faults)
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

        By default, a seed runs the core workload, and every fourth also runs the on-disk workload.
        Options whose meaning depends on the workload select the core workload, unless ``workload`` is given.
        """
        is_specific = self.fsm or any(value is not None for value in (self.faults, self.clients, self.rate))
        if self.workload or is_specific:
            return [self.scenario(seed)]
        return [replace(self, workload=workload).scenario(seed) for workload in self._mix(seed)]

    def _mix(self, seed: int) -> list[str]:
        return ["core", "on-disk"] if seed % 4 == 3 else ["core"]

    def _draw(self, seed: int, episodes: float, workload: str) -> Scenario:
        return draw_scenario(seed, self.servers, self.seconds, episodes, workload)

    def _with_faults(self, drawn: Scenario, names: tuple[str, ...]) -> Scenario:
        if names == (OneEpisode.name,):
            return _with_episodes(drawn, 1.0, OneEpisode.name)
        faults = _faults(names, drawn.seed)
        check_compatible([KIND_OF[fault.kind] for fault in faults])
        return replace(drawn, faults=faults)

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
            if value is None or value == vars(type(self)())[name]:
                continue
            if name == "config":
                value = ",".join(value) or "default"
            elif name == "faults":
                value = ",".join(value)
            arguments.append(f"--{name.replace('_', '-')} {shlex.quote(str(value))}")
        return "".join(" " + word for word in arguments)

    @classmethod
    def add_to(cls, parser: argparse.ArgumentParser) -> argparse._ArgumentGroup:
        """Add the scenario options to ``parser``, and return their group."""
        group = parser.add_argument_group("scenario (omitted options are drawn from the seed)")
        group.add_argument("--workload", choices=WORKLOADS, help=cls._workload_help)
        group.add_argument("--servers", type=int, help="number of servers, all of them voters")
        group.add_argument(
            "--seconds",
            type=float,
            default=30.0,
            help="virtual seconds to run with faults (default: 30)",
        )
        group.add_argument("--clients", type=int, help="number of clients")
        group.add_argument("--rate", type=float, help="operations per client per virtual second")
        group.add_argument("--faults", help="all, none, or a comma-separated list of: " + ", ".join(KIND_OF))
        group.add_argument(
            "--config",
            help="default, or comma-separated settings such as heartbeat_timeout=0.3,pre_vote=false",
        )
        group.add_argument("--policy", help="thread scheduling policy: random, sticky or priority")
        group.add_argument("--preempt-lines", type=float, help="probability of a thread switch at each line")
        group.add_argument(
            "--fsm",
            default="",
            help="your state machine as module:Class; its static method draw_command(rng) generates the commands",
        )
        return group

    @classmethod
    def from_args(cls, arguments: argparse.Namespace) -> Self:
        """Build and validate the options from parsed arguments."""
        config = arguments.config
        options = cls(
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
        )
        options.scenario(0)  # raises ConfigError for an invalid option
        return options


def _names(text: str) -> tuple[str, ...]:
    return tuple(name.strip() for name in text.split(","))


def _faults(names: tuple[str, ...], seed: int) -> tuple[FaultSpec, ...]:
    if names == ("none",):
        return ()
    rng = Random(f"rates/{seed}")
    # With all faults enabled, use longer intervals so that the cluster can still make progress.
    intervals = [15.0, 30.0, 60.0] if names == ("all",) else [3.0, 8.0, 20.0]
    # Draw a timing for every kind, so that a fault's timing does not depend on which others are selected.
    rates = {kind.name: (rng.choice(intervals), rng.choice(_FAULT_DURATIONS)) for kind in KINDS}
    if names == ("all",):
        return tuple(FaultSpec(name, *rates[name]) for name in rates)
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
