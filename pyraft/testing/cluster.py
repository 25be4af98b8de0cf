"""A whole cluster in a simulation: for tests that read like stories.

    cluster = SimCluster(servers=5, seed=7, fsm=MyFSM)
    leader = cluster.leader()
    cluster.partition([leader])
    cluster.run(5)
    cluster.crash("n2", power_loss=True)
    cluster.check()

All seconds are virtual; the same seed gives the same run.

The operations on servers and on the network are inherited from ``BaseCluster`` in harness/cluster.py.
``Fault`` is defined here because it and ``SimCluster`` refer to each other.
"""

from __future__ import annotations

import gc
import itertools
from abc import ABC, abstractmethod
from collections.abc import Callable, Container, Sequence
from math import inf
from random import Random
from types import TracebackType
from typing import Any, ClassVar

from ..config import Config
from ..errors import ConfigError, NotAppliedError, TransportError
from ..log import Log
from ..runtime.limits import Limits
from .checkers.futures import Outcome
from .checkers.linearizability import check_histories
from .harness.cluster import _SLICE, BaseCluster, FsmFactory
from .harness.trace import Recorder
from .harness.workload import CommandClient, KvClient, Patience, submit_all
from .liveness.final import EndChecks
from .sim.arguments import (
    check_callable,
    check_cluster,
    check_command,
    check_count,
    check_probability,
    check_rate,
    check_seconds,
)
from .sim.determinism import guarded
from .sim.policies import Policy
from .sim.server import SimServer as SimServer
from .sim.threads import one_cpu
from .sim_kv import KvFsm

_CALM = 3.0  # virtual seconds in which clients go on after the faults have ended


class SimCluster(BaseCluster):
    """Servers that run the real library on a simulated runtime, network and disk.

    Attributes:
        servers: by id: "n1", "n2", ...
        history: what the clients of ``client`` asked and were answered.
        commands: the same of those with a ``draw_command``: the input is the command, the key None.
        restores: the snapshots from outside that have replaced the state of a ``KvFsm``, or may have.
        clients: those of ``client``, oldest first.
        strikes: (number of the fault, number of the strike) of every strike that happened.
        configuration: the members that the cluster was bootstrapped with.
        limits: how much every server does at once.
        make_fsm: makes a state machine of the servers' kind.
        is_recovering: an operator is at work on the disks, so no server is started.
        clients_wait: clients begin nothing meanwhile.
        askers: threads of faults that ask for things; ``check`` waits for their ends.
        refusal: what every state machine raises for a command, None = nothing.  Whoever sets it
            does so before the first command and for good: servers apply commands again.
    """

    def __init__(
        self,
        servers: int = 5,
        seed: int = 7,
        fsm: FsmFactory = KvFsm,
        config: Config | None = None,
        faults: Sequence[Fault] | None = None,
        *,
        policy: Policy | None = None,
        preempt_lines: float = 0.0,
        recorder: Recorder | None = None,
        limits: Limits | None = None,
    ) -> None:
        """Start a cluster of ``servers`` voters.

        Args:
            seed: decides everything: the schedule, delays, timeouts, faults, and what clients do.
            fsm: makes a state machine; called for every start of every server, and now and then by the judges.
            config: the settings of every server.
            faults: go on from now until ``stop_faults``; None = a calm network and perfect disks.
            policy: which thread runs next; None = at random.
            preempt_lines: the probability of a switch at every line of pyraft's code (slow).
            recorder: writes down all that happens.
            limits: how much every server does at once.

        Raises:
            ConfigError: an argument is invalid.
        """
        check_cluster(servers, seed, fsm, config, policy, preempt_lines)
        _check_faults(faults)
        self.clients: list[KvClient] = []
        self._faults = list(faults or [])
        super().__init__(servers, seed, fsm, config, policy, preempt_lines, recorder, limits)
        for number in range(len(self._faults)):
            let_loose(self, number, self._faults, lambda: not self._faults_go_on)

    def client(
        self,
        rate: float = 20.0,
        keys: int = 10,
        burst: int = 1,
        left_out: Container[int] = (),
        draw_command: Callable[[Random], bytes | Log] | None = None,
        haste: float = 0.0,
    ) -> None:
        """One more client of a ``KvFsm``: it asks ``rate`` times a second until ``stop_clients``.

        Args:
            burst: each time it submits up to that many commands before it waits for an answer.
            left_out: numbers of operations, from 1, that it does not send.
            draw_command: makes its commands, bytes or a Log with extensions, for a state machine that
                is no ``KvFsm``; what it was answered is in ``commands``.  By default the function of that
                name that the cluster's ``fsm`` has, if it has one.
            haste: the probability that it does not wait as long as an answer, or room in the queue, may take.
        """
        check_rate(rate)
        check_count("keys", keys, 10)
        check_count("burst", burst, 100)
        check_probability("haste", haste)
        if not isinstance(left_out, Container):
            raise ConfigError(
                f"left_out={left_out!r} is not a set of numbers of operations: use for example {{1, 2}}"
            )
        if draw_command is None:
            draw_command = getattr(self.make_fsm, "draw_command", None)
        if draw_command is not None:
            check_callable("draw_command", draw_command, "a command, as bytes, drawn from a random.Random")
        elif not all(isinstance(server.fsm, KvFsm | None) for server in self.servers.values()):
            raise ConfigError(
                "a client of its own accord sends commands of a KvFsm, and these servers have another state "
                "machine: pass draw_command=, a function that makes a command from a random.Random, or give its class "
                "one of that name"
            )
        self._check_open()
        name = f"c{len(self.clients) + 1}"
        if draw_command is None:
            self.clients.append(KvClient(self, name, rate, keys, burst, left_out, haste))
        else:
            self.clients.append(CommandClient(self, name, rate, burst, left_out, haste, draw_command))

    def apply(self, command: bytes | Log, timeout: float = 30.0) -> Any:
        """Have ``command`` applied by whoever leads, trying again while that is safe; its result.

        A ``Log`` stands for its data and extensions.

        Raises:
            TimeoutError: not within ``timeout``.
            RaftError: the outcome is unknown.
        """
        check_command(command)
        check_seconds("timeout", timeout)
        self._check_open()
        deadline = self.now + timeout
        while self.now < deadline:
            leader = self.leader(deadline - self.now)
            outcome = self.submit(leader, command, deadline - self.now)
            if not isinstance(outcome.error, NotAppliedError | TransportError):
                if outcome.error is not None:
                    raise outcome.error
                return outcome.value
            self.run(_SLICE)
        raise TimeoutError(f"no leader took the command within {timeout:g} s\n{self.describe()}")

    def submit(self, server: SimServer | str, command: bytes | Log, timeout: float) -> Outcome:
        """Call ``apply`` on a thread of ``server``'s process, as its own program would; wait for the end."""
        check_command(command)
        check_seconds("timeout", timeout)
        return submit_all(self, self._server(server), [command], Patience(timeout))[0]

    # -- the end ---------------------------------------------------------------------------------

    def stop_faults(self) -> None:
        """Mend everything: the network, the disks, clocks; let every server run that can."""
        self._faults_go_on = False
        for number, fault in enumerate(self._faults):
            fault.relent(self, self.scheduler.random(f"mend:{number}"))
        self.heal()
        self.network.conditions = type(self.network.conditions)()
        for server in self.servers.values():
            self.thaw(server)
            server.disk.conditions = type(server.disk.conditions)()
            server.disk.is_full = False
            server.disk.slow_by = 0.0
            server.fsm_delay, server.fsm_error = 0.0, None
        self.revive_all()

    def stop_clients(self, timeout: float = 40.0) -> None:
        """Let the clients finish what they are doing."""
        check_seconds("timeout", timeout)
        for client in self.clients:
            client.stop()
        self.run_until(lambda: all(client.task.ended for client in self.clients), timeout)

    def check(self, liveness: float = 60.0) -> None:
        """End the faults and judge everything: progress, equal state, histories, a clean shutdown.

        Args:
            liveness: seconds within which the cluster must be whole again.

        Raises:
            Violation: something does not hold; the text says what and how to see it again.
        """
        check_seconds("liveness", liveness)
        self._check_open()
        end = EndChecks(self)
        try:
            with one_cpu(), guarded():
                self._judge_end(end, liveness)
        except BaseException as failure:
            self._explain(failure)
            raise

    def _judge_end(self, end: EndChecks, liveness: float) -> None:
        self.stop_faults()
        end.check_liveness(liveness)
        if self.clients:
            self.run(_CALM)
        self.stop_clients()
        self.run_until(lambda: all(task.ended for task in self.askers), liveness)
        end.check_equal_states(liveness)
        end.check_rest()
        end.check_reads()
        limits = self.limits
        self.use_limits(Limits())  # small ones cost time, and may
        end.check_latency()
        self.use_limits(limits)
        self.judge.futures.check_all()
        self.check_history()
        end.check_half_done()
        end.check_equal_states(liveness)
        end.check_rest()
        end.check_survival()
        end.check_equal_states(liveness)  # with those that were lost meanwhile
        end.check_waking()
        end.check_equal_states(liveness)
        end.check_offices()
        end.check_shutdown()

    def check_history(self) -> None:
        """Check what the clients saw for linearizability.

        Where too many outcomes of a key are unknown, as much of its beginning as can be decided.

        Raises:
            Violation: no order explains it.
        """
        check_histories(self.history, self.restores)

    def close(self) -> None:
        """End every thread of the simulation; then nothing of it can be used.  Idempotent."""
        self._end_threads()
        gc.collect()

    def _end_threads(self) -> None:
        self._is_closed = True
        self._error_log.remove()
        with one_cpu():
            for server in self.servers.values():
                self.scheduler.unhold(("freeze", server.id))
                self.scheduler.kill(server.group)
            self.scheduler.kill(self.scheduler.world)
            self.scheduler.close()

    def __enter__(self) -> SimCluster:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()


class Fault(ABC):
    """One kind of trouble."""

    name: ClassVar[str]
    goes_alone: ClassVar[bool] = False
    """Whether its judges take it for the only one."""

    def __init__(self, every: float = 10.0, lasting: float = 3.0) -> None:
        """``every``: mean seconds of peace; ``lasting``: mean seconds of trouble."""
        for what, seconds in (("every", every), ("lasting", lasting)):
            _check_seconds(f"{self.name}: {what}", seconds)
        self.every = every
        self.lasting = lasting
        self.only: Sequence[int] | None = None  # the numbers of the strikes that happen; None = all

    def peace(self, rng: Random) -> float:
        """Seconds until the next strike."""
        return rng.expovariate(1.0) * self.every

    def trouble(self, rng: Random) -> float:
        """Seconds that one strike lasts."""
        return rng.expovariate(1.0) * self.lasting

    def begin(self, cluster: SimCluster, rng: Random) -> None:  # noqa: B027  (optional)
        """Called once: for what is there from the start."""

    @abstractmethod
    def strike(self, cluster: SimCluster, rng: Random) -> None:
        """Begin the trouble."""

    @abstractmethod
    def relent(self, cluster: SimCluster, rng: Random) -> None:
        """End it, if it is there."""

    def __repr__(self) -> str:
        return f"{type(self).__name__}(every={self.every:.3g}, lasting={self.lasting:.3g})"


def check_go_together(kinds: Sequence[type[Fault]]) -> None:
    """Raise ConfigError if one of ``kinds`` goes alone, and there are others."""
    for kind in kinds:
        if kind.goes_alone and len(kinds) > 1:
            raise ConfigError(
                f"the fault {kind.name!r} is judged as if nothing else went wrong: give it a run of its own"
            )


def _check_seconds(what: str, seconds: object) -> None:
    is_number = isinstance(seconds, int | float) and not isinstance(seconds, bool)
    if not is_number or not 0 < seconds < inf:  # type: ignore[operator]
        raise ConfigError(f"{what}={seconds!r} is not a number of seconds above 0")


def _check_faults(faults: Any) -> None:
    if faults is not None and (isinstance(faults, str) or not isinstance(faults, Sequence)):
        raise ConfigError(f"faults={faults!r} is not a list: use for example draw_faults(random.Random(7))")
    for fault in faults or ():
        if not isinstance(fault, Fault):
            raise ConfigError(
                f"{fault!r} is not a Fault: use instances of the classes in pyraft.testing.faults"
            )
    check_go_together([type(fault) for fault in faults or () if fault.only != ()])


def let_loose(cluster: SimCluster, number: int, faults: Sequence[Fault], is_over: Callable[[], bool]) -> None:
    """Let the fault of that number strike and relent on a thread of its own.

    Its strikes keep their instants and what they draw whichever of them are left out.
    """
    fault = faults[number]
    occurrence = sum(1 for other in faults[:number] if other.name == fault.name)
    stream = f"fault:{fault.name}:{occurrence}"

    def run() -> None:
        fault.begin(cluster, cluster.scheduler.random(stream))
        due = cluster.now
        for strike in itertools.count():
            rng = cluster.scheduler.random(f"{stream}:{strike}")
            due += fault.peace(rng)
            late = due < cluster.now  # the strike before took longer than it was meant to
            cluster.scheduler.sleep(due - cluster.now)
            if is_over():
                return
            happens = not late and (fault.only is None or strike in fault.only)
            lasting = fault.trouble(rng)
            if happens:
                cluster.scheduler.note("fault", fault.name, strike)
                cluster.strikes.append((number, strike))
                fault.strike(cluster, rng)
            due += lasting
            cluster.scheduler.sleep(due - cluster.now)
            if not happens:
                continue
            if not is_over():
                fault.relent(cluster, rng)

    cluster.scheduler.spawn(f"fault-{fault.name}", run)
