"""Scenarios: descriptions of a simulator run that can be drawn from a seed, saved, run and shrunk.

Example::

    result = run_scenario(draw_scenario(7))
    print(result.failure or "passed")

A scenario contains everything that a run depends on except the code, so the same scenario always produces the
same run. Removing fault injections, client operations or thread switches from a scenario does not change the
random draws for the rest.

The code that draws, validates, reads and writes scenarios is kept in one module, because a new field needs a
change in each of those places.
"""

import gc
import json
from collections.abc import Callable, Container, Iterable, Sequence
from dataclasses import asdict, dataclass, field, fields, replace
from math import isfinite
from pathlib import Path
from pkgutil import resolve_name
from random import Random
from typing import Any

from .._util.text_files import decode_text
from ..config import Config
from ..errors import ConfigError
from ..fsm import FSM
from ..runtime.limits import Limits
from .checkers.linearizability import Operation
from .cluster import SimCluster
from .faults.base import Fault
from .faults.corner_cases import CrashAtPoint
from .faults.episodes import Episodes
from .faults.lease import DriftingLease
from .faults.profiles import (
    EXPERIMENTS,
    KINDS,
    STANDALONE,
    draw_corner_case,
    draw_extra_faults,
    draw_faults,
    draw_lease_faults,
    draw_standalone_faults,
)
from .harness.trace import Recorder
from .sim.arguments import check_fsm_factory, check_probability
from .sim.policies import POLICIES, NoPreemptionPolicy, Policy, draw_policy
from .sim.tasks import SimulationError
from .sim.violation import Violation
from .sim_kv import KvFsm, on_disk_with_sessions

_VERSION = 1
_MAX_SERVERS = 25
_EPISODE_PROBABILITY = 0.25  # the probability that a seed runs episodes instead of other faults
_FORWARD_PROBABILITY = 0.3  # that clients submit their commands on random servers
_MAX_COMMAND_BYTES = 1000  # bytes; longer than any KvFsm command

OF_SHORT_COMMANDS = ("max_command_bytes", "max_proposal_bytes", "max_uncommitted_bytes")
"""The size limits whose drawn values assume the short commands of a ``KvFsm``."""

KIND_OF = {kind.name: kind for kind in (*KINDS, *EXPERIMENTS, *STANDALONE)}
"""The fault classes, keyed by the names used in scenarios. The project's own fuzzer adds to this table."""


@dataclass(frozen=True)
class FaultSpec:
    """The description of a fault in a scenario.

    Attributes:
        kind: The ``name`` of a fault class in ``pyraft.testing.faults``.
        every: The mean interval between injections, in virtual seconds.
        lasting: The mean duration of an injection, in virtual seconds.
        only: The numbers of the injections to perform, counted from 0. None means all.
    """

    kind: str
    every: float = 10.0
    lasting: float = 3.0
    only: tuple[int, ...] | None = None

    def __post_init__(self) -> None:
        if self.kind not in KIND_OF:
            raise ConfigError(f"unknown fault {self.kind!r}; the faults are {', '.join(KIND_OF)}")
        for name in ("every", "lasting"):
            _check_number(f"fault {self.kind!r}: {name}", getattr(self, name), "seconds")
        _check_only(f"fault {self.kind!r}", self.only)

    def make(self) -> Fault:
        """Create a new ``Fault`` from this description."""
        fault = KIND_OF[self.kind](self.every, self.lasting)
        fault.only = self.only
        return fault


@dataclass(frozen=True)
class ClientSpec:
    """The description of a client in a scenario.

    Attributes:
        rate: The mean number of operations per virtual second.
        keys: The number of keys that the client uses.
        burst: The maximum number of commands to submit before waiting for a result.
        only: The numbers of the operations to perform, counted from 1. None means all.
        haste: The probability of using a timeout that may be too short for a result or for queue space.
        forward: Whether to submit on random servers with ``forward=True``.
    """

    rate: float = 6.0
    keys: int = 10
    burst: int = 1
    only: tuple[int, ...] | None = None
    haste: float = 0.0
    forward: bool = False

    def __post_init__(self) -> None:
        _check_number("client: rate", self.rate, "operations per second")
        _check_count("client: keys", self.keys, 1, 1_000_000)
        _check_count("client: burst", self.burst, 1, 100_000)
        check_probability("client: haste", self.haste)
        _check_only("client", self.only)


@dataclass(frozen=True)
class Scenario:
    """A complete description of one simulator run.

    Attributes:
        seconds: The virtual seconds to run with faults. The final checks take additional time.
        config: The ``Config`` fields that differ from their defaults.
        limits: The ``Limits`` fields that differ from their defaults.
        policy: The scheduling policy: "random", "sticky" or "priority".
        policy_parameters: The keyword arguments for that policy.
        preempt_lines: The probability of a thread switch at each line of pyraft's code.
        calm: Half-open ranges of scheduling decisions in which the current thread is not preempted.
        fsm: The state machine as ``module:Class``, or "" for ``KvFsm``.
        note: A free-form description.
        workload: "core" or "on-disk". Both submit commands directly to ``Raft``, and the default state machine
            of "on-disk" is ``Sessions(OnDiskKvFsm())``.
        beside: Reserved for pyraft's own tests.
        short: Whether to omit the final checks that add further failures.
        low_thresholds: Reserved for pyraft's own tests.

    Raises:
        ConfigError: If a value is invalid.
    """

    seed: int
    servers: int = 5
    seconds: float = 30.0
    clients: tuple[ClientSpec, ...] = field(default_factory=lambda: (ClientSpec(),) * 4)
    config: dict[str, Any] = field(default_factory=dict)
    faults: tuple[FaultSpec, ...] = ()
    policy: str = "random"
    policy_parameters: dict[str, Any] = field(default_factory=dict)
    preempt_lines: float = 0.0
    calm: tuple[tuple[int, int], ...] = ()
    fsm: str = ""
    note: str = ""
    limits: dict[str, int] = field(default_factory=dict)
    workload: str = "core"
    beside: str = ""
    short: bool = False
    low_thresholds: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        if not _is_integer(self.seed):
            raise ConfigError(f"seed must be an integer, got {self.seed!r}")
        _check_count("servers", self.servers, 1, _MAX_SERVERS)
        _check_number("seconds", self.seconds, "virtual seconds")
        check_probability("preempt_lines", self.preempt_lines)
        if not isinstance(self.fsm, str):
            raise ConfigError(f"fsm must be a string such as 'module:Class', got {self.fsm!r}")
        if not isinstance(self.note, str):
            raise ConfigError(f"note must be a string, got {self.note!r}")
        if not isinstance(self.short, bool):
            raise ConfigError(f"short must be true or false, got {self.short!r}")
        for first, end in self.calm:
            _check_count("calm: from", first, 0, None)
            _check_count("calm: to", end, first, None)
        find_workload(self.workload).check(self)
        self.make_config()
        self.make_limits()
        self.make_policy()

    def make_config(self) -> Config:
        """Create the ``Config`` for the servers."""
        known = {f.name for f in fields(Config)} - {"local_id"}
        for name in self.config:
            if name not in known:
                raise ConfigError(f"config: unknown setting {name!r}")
        return Config(**self.config)

    def make_limits(self) -> Limits:
        """Create the batch and buffer limits for the servers."""
        for name, value in self.limits.items():
            if name not in Limits._fields:
                raise ConfigError(
                    f"limits: unknown limit {name!r}; the limits are {', '.join(Limits._fields)}"
                )
            _check_count(f"limits: {name}", value, 0, None)
        return Limits(**self.limits)

    def make_faults(self) -> list[Fault]:
        """Create the scenario's faults. A fault that must run alone is disabled if there are others."""
        faults = [spec.make() for spec in self.faults]
        for fault in faults:
            if fault.goes_alone and len(faults) > 1:
                fault.only = ()
        return faults

    def make_policy(self) -> Policy:
        """Create the scenario's scheduling policy."""
        kind = POLICIES.get(self.policy)
        if kind is None:
            raise ConfigError(f"unknown policy {self.policy!r}; the policies are {', '.join(POLICIES)}")
        try:
            policy = kind(**self.policy_parameters)
        except TypeError as error:
            raise ConfigError(
                f"invalid parameters for policy {self.policy!r}: {self.policy_parameters!r}"
            ) from error
        return NoPreemptionPolicy(policy, self.calm) if self.calm else policy

    def to_json(self) -> str:
        """Serialize the scenario as JSON that ``from_json`` can read."""
        return json.dumps({"version": _VERSION, **asdict(self)}, indent=2)

    @classmethod
    def from_json(cls, text: str) -> Scenario:
        """Parse a scenario that ``to_json`` wrote.

        Raises:
            ConfigError: If the text is not a valid scenario or has an unsupported version.
        """
        try:
            values = json.loads(text)
        except ValueError as error:
            raise ConfigError(f"scenario is not valid JSON: {error}") from error
        if not isinstance(values, dict) or values.pop("version", None) != _VERSION:
            raise ConfigError(f"scenario must be a JSON object with version {_VERSION}")
        values["faults"] = _specs("faults", FaultSpec, values.get("faults", []))
        values["clients"] = _specs("clients", ClientSpec, values.get("clients", []))
        values["low_thresholds"] = _as_tuple(values.get("low_thresholds", []))
        for name in ("config", "limits", "policy_parameters"):
            if not isinstance(values.setdefault(name, {}), dict):
                raise ConfigError(f"{name} must be a JSON object, got {values[name]!r}")
        try:
            values["calm"] = tuple((first, end) for first, end in values.get("calm", []))
        except (TypeError, ValueError) as error:
            raise ConfigError(f"calm must be a list of pairs of numbers, got {values['calm']!r}") from error
        return _from_fields(cls, "scenario", values)

    def save(self, path: str | Path) -> None:
        """Write the scenario to a file that ``load_scenario`` can read."""
        Path(path).write_text(self.to_json() + "\n", encoding="utf-8")


def load_scenario(path: str | Path) -> Scenario:
    """Load a scenario from a file.

    Raises:
        ConfigError: If the file cannot be read or does not contain a valid scenario.
    """
    try:
        text = decode_text(Path(path).read_bytes(), path)
    except OSError as error:
        raise ConfigError(f"failed to read {path}: {error}") from error
    try:
        return Scenario.from_json(text)
    except ConfigError as error:
        raise ConfigError(f"{path}: {error}") from error


def _draw_snapshots(rng: Random) -> dict[str, Any]:
    """Draw the snapshot frequency and log retention. A third of all runs keep the defaults."""
    if rng.random() < 0.33:
        return {}
    return {
        "snapshot_interval": rng.choice([0.1, 0.5, 2.0]),
        "snapshot_threshold": rng.choice([1, 10, 50]),
        "trailing_logs": rng.choice([0, 3, 30, 10240]),
    }


def _draw_log_size(rng: Random) -> dict[str, Any]:
    """Draw the log size that triggers a snapshot. Most runs keep the default.

    The size is measured in steps of 64 KiB, so a limit of 1 byte triggers a snapshot at the first step.
    """
    return {"snapshot_bytes": 1, "trailing_bytes": 0} if rng.random() < 0.25 else {}


def _draw_message_size(rng: Random) -> dict[str, Any]:
    """Draw a size limit for AppendEntries requests. Most runs keep the default, which they never reach."""
    return {"max_append_bytes": rng.choice([150, 600])} if rng.random() < 0.25 else {}


def _draw_backlog(rng: Random) -> dict[str, Any]:
    """Draw limits for queued and uncommitted commands. Most runs keep the defaults, which they never reach."""
    if rng.random() < 0.75:
        return {}
    return {
        "max_command_bytes": _MAX_COMMAND_BYTES,
        "max_proposal_bytes": rng.choice([_MAX_COMMAND_BYTES, 1 << 20]),
        "max_uncommitted_bytes": rng.choice([_MAX_COMMAND_BYTES, 2 * _MAX_COMMAND_BYTES]),
        "max_uncommitted_entries": rng.choice([30, 65536]),
    }


def _draw_limits(rng: Random) -> dict[str, int]:
    """Draw small batch and buffer limits. Half of all runs keep the defaults, which they never reach."""
    if rng.random() < 0.5:
        return {}
    small_values = {
        "compact_entries": [1, 7],
        "fsm_read_bytes": [1, 300],
        "recent_entries": [1, 20],
        "recent_bytes": [1, 2000],
        "chunk_entries": [0, 4],
        "window_bytes": [1, 500],
        "waiting_rpc_bytes": [1, 2000],
        "direct_reads": [0],
    }
    return {name: rng.choice(values) for name, values in small_values.items() if rng.random() < 0.7}


def draw_scenario(
    seed: int,
    servers: int | None = None,
    seconds: float = 30.0,
    episodes: float = _EPISODE_PROBABILITY,
    workload: str = "core",
) -> Scenario:
    """Derive a scenario from a seed: the cluster size, settings, faults, clients and scheduling policy.

    Args:
        seed: The seed to draw from.
        servers: The number of servers. By default, the seed chooses 3 or 5.
        seconds: The virtual seconds to run with faults.
        episodes: The probability of running episodes (short, scripted failure sequences) instead of other faults.
        workload: "core" or "on-disk", as in ``Scenario``.

    Raises:
        ConfigError: If an argument is invalid.
    """
    scenario = replace(_draw_base(seed, servers, seconds), workload=workload)
    scenario = _with_forwarding(_with_episodes(scenario, episodes))
    return _with_checkpoints(scenario) if workload == "on-disk" else scenario


def _draw_base(seed: int, servers: int | None, seconds: float, sizes: Sequence[int] = (3, 5)) -> Scenario:
    # Each part has a random stream of its own. The names are only labels, but changing one changes every seed's draw.
    rng = Random(f"scenario/{seed}")
    drawn_servers = rng.choice(sizes)
    timeout = rng.choice([0.1, 0.3, 1.0])
    config = {
        "heartbeat_timeout": timeout,
        "election_timeout": timeout * rng.choice([1, 2]),
        "leader_lease_timeout": timeout * rng.choice([0.5, 1]),
        "pre_vote": rng.random() < 0.8,
        "max_append_entries": rng.choice([4096, 3]),
        "max_inflight_appends": rng.choice([16, 2]),
        "max_proposals": rng.choice([65536, 2]),
        **_draw_snapshots(Random(f"scenario/{seed}/snapshots")),
        **_draw_log_size(Random(f"scenario/{seed}/log size")),
        **_draw_message_size(Random(f"scenario/{seed}/message size")),
        **_draw_backlog(Random(f"scenario/{seed}/backlog")),
    }
    preempt_lines = rng.choice([*[0.0] * 6, 0.03, 0.1])
    clients = [ClientSpec(rate=rng.choice([3.0, 6.0, 20.0]), keys=rng.choice([3, 10]))] * 3
    clients.append(ClientSpec(rate=rng.choice([0.5, 2.0]), burst=rng.choice([10, 100, 200])))
    if preempt_lines:  # line preemption is slow, so reduce the load
        clients = [ClientSpec(rate=3.0, keys=3)] * 3
    haste_rng = Random(f"scenario/{seed}/haste")
    # Bursts are rare, so bursting clients use short timeouts more often.
    probabilities = {False: [0.0, 0.0, 0.01, 0.05], True: [0.0, 0.3]}  # keyed by "sends bursts"
    clients = [replace(client, haste=haste_rng.choice(probabilities[client.burst > 1])) for client in clients]
    policy = draw_policy(Random(f"scenario/{seed}/policy"))
    faults = draw_faults(Random(f"scenario/{seed}/faults"))
    faults += draw_standalone_faults(Random(f"scenario/{seed}/apart"), faults)
    lease_faults = draw_lease_faults(Random(f"scenario/{seed}/leases"), faults)
    if lease_faults:
        config["lease_reads"] = True
        if isinstance(lease_faults[0], DriftingLease):  # a shorter timeout would cap the lease first
            config["leader_lease_timeout"] = timeout
        faults += lease_faults
    else:
        faults += draw_corner_case(Random(f"scenario/{seed}/blind spot"), faults)
    faults += draw_extra_faults(Random(f"scenario/{seed}/late"), faults)
    return Scenario(
        seed=seed,
        servers=drawn_servers if servers is None else servers,
        seconds=seconds,
        clients=tuple(clients),
        config=config,
        limits=_draw_limits(Random(f"scenario/{seed}/limits")),
        faults=tuple(FaultSpec(fault.name, fault.every, fault.lasting) for fault in faults),
        policy=policy.name,
        policy_parameters=policy.parameters,
        preempt_lines=preempt_lines,
    )


def _with_forwarding(scenario: Scenario) -> Scenario:
    """Return ``scenario``, sometimes changed so that all clients but the first forward their commands."""
    if Random(f"scenario/{scenario.seed}/forward").random() >= _FORWARD_PROBABILITY:
        return scenario
    first, *others = scenario.clients
    return replace(scenario, clients=(first, *(replace(client, forward=True) for client in others)))


def _with_checkpoints(scenario: Scenario) -> Scenario:
    """Return ``scenario``, usually changed so that servers take frequent checkpoints and crash around them."""
    rng = Random(f"scenario/{scenario.seed}/checkpoints")
    if rng.random() < 0.3 or any(KIND_OF[fault.kind].goes_alone for fault in scenario.faults):
        return scenario
    checkpoints = {"snapshot_interval": 0.1, "snapshot_threshold": 3, "trailing_logs": rng.choice([0, 3, 30])}
    faults = (*scenario.faults, FaultSpec(CrashAtPoint.name, 1.0, 3.0))
    return replace(scenario, config={**scenario.config, **checkpoints}, faults=faults)


def _with_episodes(scenario: Scenario, probability: float, kind: str = Episodes.name) -> Scenario:
    """Return ``scenario``, with its faults replaced by episodes with the given probability.

    Episodes use short timeouts, so that many fit into a run, and short logs, so that new members catch up
    quickly.
    """
    rng = Random(f"scenario/{scenario.seed}/episodes")
    if rng.random() >= probability:
        return scenario
    config = {
        **scenario.config,
        "heartbeat_timeout": 0.1,
        "election_timeout": 0.1,
        "leader_lease_timeout": rng.choice([0.05, 0.1]),
        "pre_vote": rng.random() < 0.65,
        "snapshot_interval": rng.choice([0.5, 120.0]),
        "snapshot_threshold": 20,
        "trailing_logs": rng.choice([0, 3, 30]),
        "max_uncommitted_entries": rng.choice([10, 65536]),
    }
    return replace(
        scenario,
        config=config,
        clients=(ClientSpec(rate=30.0, keys=3),) * 2,
        faults=(FaultSpec(kind, 0.03, 0.001),),  # the next episode follows almost at once
        preempt_lines=0.0,
    )


@dataclass
class RunResult:
    """The result of running a scenario.

    Attributes:
        digest: A hash of all decisions in the run. Identical runs have identical digests.
        operations: The number of operations that the clients recorded, including those with an unknown outcome.
        coverage: The number of times that each situation was reached.
        failure: The exception that ended the run, or None if it passed. Its ``__notes__`` describe the
            cluster's state.
        events: The most recent events, as (virtual time, thread, event, ...) tuples.
        strikes: A (fault number, injection number) pair for every fault injection.
        begun: For each client, the number of the last operation that it started.
        history: The clients' operations and their results.
    """

    scenario: Scenario
    digest: int
    steps: int
    virtual_seconds: float
    real_seconds: float
    operations: int
    coverage: dict[str, int]
    failure: Exception | None
    events: list[tuple[Any, ...]]
    strikes: list[tuple[int, int]]
    begun: list[int]
    history: list[Operation]

    @property
    def invariant(self) -> str:
        """The ID of the violated invariant, a label for another kind of failure, or "" if the run passed.

        Failures of the same kind have the same value.
        """
        failure = self.failure
        if failure is None:
            return ""
        if isinstance(failure, Violation):
            return failure.invariant
        if isinstance(failure, SimulationError):
            return failure.label
        return type(failure).__name__


def load_fsm(name: str) -> Callable[[], FSM]:
    """Import the state machine factory named ``module:Class``, or return ``KvFsm`` for "".

    Raises:
        ConfigError: If the name cannot be imported or is not a state machine factory.
    """
    if not name:
        return KvFsm
    try:
        factory: Callable[[], FSM] = resolve_name(name)
    except (ImportError, AttributeError, ValueError) as error:
        raise ConfigError(f"failed to load fsm {name!r}: {error}. Specify it as module:Class") from error
    check_fsm_factory(factory)
    return factory


def run_scenario(
    scenario: Scenario, fsm: Callable[[], FSM] | None = None, recorder: Recorder | None = None
) -> RunResult:
    """Run a scenario to its end or its first failure, then stop all of its threads.

    A failure is returned in ``RunResult.failure`` rather than raised.

    Args:
        scenario: The scenario to run.
        fsm: A state machine factory that overrides ``scenario.fsm``. It must either accept ``KvFsm`` commands
            or have a function ``draw_command(rng) -> bytes`` that generates its own.
        recorder: A recorder that traces the run.

    Raises:
        ConfigError: If the state machine cannot be created.
    """
    if fsm is None and scenario.fsm:
        fsm = load_fsm(scenario.fsm)
    result = WORKLOADS[scenario.workload].run(scenario, fsm, recorder)
    gc.collect()  # Collect only now that the cluster is unreachable; collecting earlier would scan it twice.
    return result


class Workload:
    """A kind of cluster and clients on which scenarios run. This class is internal."""

    def __init__(self, default_fsm: Callable[[], FSM] = KvFsm) -> None:
        self._default_fsm = default_fsm

    def check(self, scenario: Scenario) -> None:
        """Raise ConfigError unless this workload can run ``scenario``."""
        if scenario.beside or scenario.low_thresholds:
            raise ConfigError("beside and low_thresholds must be empty. Draw the scenario again")

    def run(self, scenario: Scenario, fsm: Callable[[], FSM] | None, recorder: Recorder | None) -> RunResult:
        """Run ``scenario`` as ``run_scenario`` describes."""
        cluster = self._new_cluster(
            scenario,
            fsm,
            config=scenario.make_config(),
            faults=scenario.make_faults(),
            policy=scenario.make_policy(),
            preempt_lines=scenario.preempt_lines,
            recorder=recorder,
            limits=scenario.make_limits(),
        )
        cluster._is_short = scenario.short
        failure: Exception | None = None
        try:
            for client in scenario.clients:
                left_out = () if client.only is None else _AllBut(client.only)
                cluster.client(client.rate, client.keys, client.burst, left_out, haste=client.haste)
                if client.forward and cluster.clients:
                    cluster.clients[-1].forwards = True
            cluster.run(scenario.seconds)
            cluster.check()
        except Exception as error:
            failure = error
        scheduler = cluster.scheduler
        operations, begun = cluster._client_progress()
        result = RunResult(
            scenario=scenario,
            digest=scheduler.digest,
            steps=scheduler.steps,
            virtual_seconds=scheduler.time,
            real_seconds=cluster.real_seconds,
            operations=operations,
            coverage=dict(cluster.checker.coverage),
            failure=failure,
            events=list(scheduler.events),
            strikes=list(cluster.strikes),
            begun=begun,
            history=list(cluster.history),
        )
        cluster._stop_threads()
        return result

    def _new_cluster(self, scenario: Scenario, fsm: Callable[[], FSM] | None, **options: Any) -> SimCluster:
        return SimCluster(
            scenario.servers, scenario.seed, self._default_fsm if fsm is None else fsm, **options
        )


WORKLOADS = {"core": Workload(), "on-disk": Workload(on_disk_with_sessions)}
"""The workloads, keyed by the names used in scenarios. The project's own fuzzer adds to this table."""


def find_workload(name: object) -> Workload:
    """Return the named workload, or raise ConfigError. This function is internal."""
    if not isinstance(name, str) or name not in WORKLOADS:
        raise ConfigError(f"unknown workload {name!r}; the workloads are {', '.join(WORKLOADS)}")
    return WORKLOADS[name]


class _AllBut(Container[int]):
    def __init__(self, kept: Iterable[int]) -> None:
        self._kept = frozenset(kept)

    def __contains__(self, number: object) -> bool:
        return number not in self._kept


def _specs(subject: str, kind: type[Any], items: Any) -> tuple[Any, ...]:
    if not isinstance(items, list) or not all(isinstance(item, dict) for item in items):
        raise ConfigError(f"{subject} must be a list of JSON objects, got {items!r}")
    return tuple(_from_fields(kind, subject, {**item, "only": _as_tuple(item.get("only"))}) for item in items)


def _as_tuple(only: Any) -> Any:
    return tuple(only) if isinstance(only, list) else only


def _from_fields[T: "FaultSpec | ClientSpec | Scenario"](
    kind: type[T], subject: str, values: dict[str, Any]
) -> T:
    known = {f.name for f in fields(kind)}
    for name in values:
        if name not in known:
            raise ConfigError(f"{subject}: unknown field {name!r}; the fields are {', '.join(sorted(known))}")
    try:
        return kind(**values)
    except TypeError as error:
        raise ConfigError(f"{subject}: {error}") from error


def _is_integer(value: object) -> bool:
    return isinstance(value, int) and not isinstance(value, bool)


def _check_count(subject: str, value: Any, minimum: int, maximum: int | None) -> None:
    if not _is_integer(value) or value < minimum or (maximum is not None and value > maximum):
        bounds = f"between {minimum} and {maximum}" if maximum is not None else f"of at least {minimum}"
        raise ConfigError(f"{subject} must be an integer {bounds}, got {value!r}")


def _check_number(subject: str, value: Any, unit: str) -> None:
    is_number = isinstance(value, int | float) and not isinstance(value, bool)
    if not is_number or not isfinite(value) or value <= 0:
        raise ConfigError(f"{subject} must be a positive number of {unit}, got {value!r}")


def _check_only(subject: str, only: Iterable[int] | None) -> None:
    if only is None:
        return
    if not isinstance(only, tuple) or not all(_is_integer(number) and number >= 0 for number in only):
        raise ConfigError(f"{subject}: only must be a list of non-negative integers, got {only!r}")
