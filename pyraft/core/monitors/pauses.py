"""Log why a server's timers are late, which can cause elections. Runs on the progress thread, and changes no decision.

The thread takes *samples*: it sleeps for ``Sample.timeout`` seconds, and measures how late it wakes. A very late sample
is a *pause*, and the warning names its likely cause, such as a *call* of a state machine's method that held the GIL. If
most samples are slightly late, the process is *busy*, and the warning names the thread that uses the most CPU time.
"""

import sys
from collections import defaultdict
from collections.abc import Callable
from math import inf

from ...runtime.cpu_usage import Call, Sample, Sampler
from ...runtime.logs import GuardedLogger
from ...runtime.threads import Signal, ThreadRuntime
from ..services import NodeLogger, NodeServices

# Fractions of heartbeat_timeout.
_SAMPLE_FRACTION = 0.1  # The length of a sample.
_IDLE_SAMPLE_FRACTION = 0.25
_CALL_FRACTION = 0.25  # A pause this long is reported if a call caused it.
_PAUSE_FRACTION = 0.5  # A pause this long is reported whatever caused it, unless the server has no peers.

_MIN_TIMEOUT = 0.3
"""A shorter heartbeat timeout is treated as this one, or ordinary scheduling delays would be reported."""
_IDLE_SHARE = 0.2
"""A process that uses less than this share of a CPU is sampled less often, because wakeups are its main cost."""
_BUSY_SECONDS = 10.0  # The period over which the lateness is averaged.
_BUSY_LATENESS = 0.008
"""The mean lateness, in seconds, that is reported. It exceeds the 5 ms that a single busy thread causes."""
_BUSY_OWN_SHARE = 0.2
"""If pyraft's threads use more of the process's CPU time than this, the load is the cluster's own work."""
_REPEAT_SECONDS = 60.0  # The interval between two warnings about pauses with the same cause.
_BUSY_REPEAT_SECONDS = 600.0

_SMALL_STEPS = (
    "Process the state in small pieces, and only copy it in snapshot() and digest(); see "
    "docs/how-to/write-a-state-machine.md#snapshot-a-large-state"
)


class PauseMonitor:
    """The progress thread's sleep, during which it takes samples unless the server is simulated."""

    def __init__(self, node: NodeServices, stopping: Signal) -> None:
        self._node = node
        self._stopping = stopping
        self._sampler: Sampler | None = None
        self._fraction = _SAMPLE_FRACTION
        log = NodeLogger(GuardedLogger("pyraft.pauses"), {"state": node.state})
        self._warnings = PauseWarnings(lambda text: log.warning("%s", text))

    def wait(self, seconds: float) -> bool:
        """Wait for ``seconds``, and return whether the server is stopping."""
        if not isinstance(self._node.runtime, ThreadRuntime):
            return self._stopping.wait(seconds)
        end = self._node.runtime.now() + seconds
        self._node.run_diagnostic("measure pauses", self._sample, seconds)
        return self._stopping.wait(end - self._node.runtime.now())  # Time remains if sampling failed.

    def _sample(self, seconds: float) -> None:
        self._sampler = self._sampler or Sampler()
        is_stopping = False
        # A pause just before the shutdown is reported with one more sample.
        while not is_stopping and (seconds > 0 or self._stopping.wait(0)):
            is_stopping = self._stopping.wait(0)
            timeout = self._node.config.heartbeat_timeout
            step = min(self._fraction * max(timeout, _MIN_TIMEOUT), max(seconds, 0.0))
            sample = self._sampler.wait(self._stopping, step)
            self._warnings.add(sample, timeout, has_peers=len(self._node.state.configuration.servers) > 1)
            self._fraction = _IDLE_SAMPLE_FRACTION if sample.cpu < _IDLE_SHARE * step else _SAMPLE_FRACTION
            seconds -= step + sample.late


class PauseWarnings:
    """The rules that turn samples into rate-limited warnings. They read no clock."""

    def __init__(self, warn: Callable[[str], None]) -> None:
        self._warn = warn
        self._previous: Sample | None = None
        self._period: list[Sample] = []
        self._warned: dict[str, tuple[float, float]] = {}  # the time and the lateness, by cause

    def add(self, sample: Sample, heartbeat_timeout: float, has_peers: bool) -> None:
        """Record the next sample, and log the warnings that are due."""
        # Judge the previous sample: this thread gets the GIL before the call that caused a pause can record its end.
        previous, self._previous = self._previous, sample
        if previous is not None:
            self._check_pause(previous, sample.ended_at, heartbeat_timeout, has_peers)
        self._period.append(sample)
        if sample.ended_at - self._period[0].began_at >= _BUSY_SECONDS:
            period, self._period = self._period, []
            self._check_busy(period)

    def _check_pause(self, pause: Sample, now: float, timeout: float, has_peers: bool) -> None:
        fraction = pause.late / max(timeout, _MIN_TIMEOUT)
        if fraction < _CALL_FRACTION:
            return
        if call := _computing_call(pause):
            cause = call.method
            text = f"{_describe(call, now)}, and used {pause.calls[call]:.2f} s of that. {_SMALL_STEPS}"
        elif call := _coinciding_call(pause):
            cause = call.method
            text = (
                f"{_describe(call, now)}, and began and ended with the pause. Unless the process was stopped or "
                "throttled, check whether that call holds the GIL"
            )
        elif fraction < _PAUSE_FRACTION or not has_peers:
            return
        elif _has_computed(pause, pause.cpu):
            cause = "computing"
            text = (
                f"{_busiest_thread(pause)}Split long calls that hold the GIL, move that work to another process, "
                "or raise heartbeat_timeout"
            )
        else:
            cause = "stopped"
            text = (
                "It was stopped, throttled, or blocked while holding the GIL. Check its CPU limit, swapping and "
                "the machine's load, or raise heartbeat_timeout"
            )
        if pause.has_collected:
            text += (
                ". A full garbage collection ran and may be the cause; gc.freeze() exempts long-lived objects"
            )
        if self._claim(cause, pause.ended_at, pause.late, _REPEAT_SECONDS):
            self._warn(
                f"timers were {pause.late:.2f} s late, and a pause near heartbeat_timeout={timeout:g}s can cause an "
                f"election. The process used {pause.cpu:.2f} s of CPU time meanwhile. {text}"
            )

    def _check_busy(self, samples: list[Sample]) -> None:
        now = samples[-1].ended_at
        seconds, cpu = now - samples[0].began_at, sum(sample.cpu for sample in samples)
        mean = sum(sample.late for sample in samples) / len(samples)
        median = sorted(sample.late for sample in samples)[(len(samples) - 1) // 2]
        # A single pause raises only the mean, and a process that hardly runs is delayed by its machine.
        if len(samples) < 3 or median < _BUSY_LATENESS / 2 or mean < _BUSY_LATENESS or cpu < seconds / 5:
            return
        own = 0.0
        others: dict[str, float] = defaultdict(float)
        for sample in samples:
            for name, used in sample.threads:
                if name.startswith("pyraft-"):
                    own += used
                else:
                    others[name] += used
        if others and own < _BUSY_OWN_SHARE * cpu and self._claim("busy", now, mean, _BUSY_REPEAT_SECONDS):
            name = max(others, key=others.__getitem__)
            can_switch_sooner = sys.getswitchinterval() > 0.0005
            self._warn(
                f"timers have been late by a mean of {mean * 1e3:.0f} ms for {seconds:.0f} s, which slows every "
                f"command. Threads other than pyraft's used {cpu - own:.1f} s of CPU time meanwhile, including "
                f"{others[name]:.1f} s in thread {name!r}. Move that work to another process"
                + (", or call sys.setswitchinterval(0.0005)" if can_switch_sooner else "")
            )

    def _claim(self, cause: str, now: float, late: float, interval: float) -> bool:
        """Allow one warning about ``cause`` in each ``interval``, and another if the lateness has doubled."""
        warned_at, warned_late = self._warned.get(cause, (-inf, 0.0))
        if now < warned_at + interval and late < 2 * warned_late:
            return False
        self._warned[cause] = now, late
        return True


def _has_computed(pause: Sample, cpu: float) -> bool:
    """Return whether ``cpu`` seconds are clearly more than fit into the sleep, so that some were used in the pause."""
    return cpu - pause.timeout > pause.late / 10


def _computing_call(pause: Sample) -> Call | None:
    """Return the call that used the CPU during the pause, if any."""
    call = max(pause.calls, key=pause.calls.__getitem__, default=None)
    if call is None or not _has_computed(pause, pause.calls[call]):
        return None
    # If other threads used much CPU time too, one of them may have held the GIL while the call computed without it.
    return call if sum(pause.calls.values()) > 0.7 * pause.cpu else None


def _coinciding_call(pause: Sample) -> Call | None:
    """Return a call that began and ended with the pause, unless another thread computed meanwhile."""
    for call in pause.calls:
        if (
            call.ended_at is not None
            and 0 <= call.began_at - pause.began_at <= pause.timeout
            and abs(call.ended_at - pause.ended_at) <= pause.timeout
            and not _has_computed(pause, pause.cpu - call.cpu())
        ):
            return call
    return None


def _describe(call: Call, now: float) -> str:
    verb, until = ("has run for", now) if call.ended_at is None else ("took", call.ended_at)
    return f"{call.method} {verb} {until - call.began_at:.2f} s on thread {call.thread!r}"


def _busiest_thread(pause: Sample) -> str:
    name, used = max(pause.threads, key=lambda thread: thread[1], default=("", 0.0))
    if used < min(pause.cpu, pause.late) / 3:  # Many threads shared the time, or the busiest one has exited.
        return ""
    return f"Thread {name!r} used the most: {used:.2f} s in the last {pause.threads_period:.2f} s. "
