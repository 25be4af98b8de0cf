"""The deterministic scheduler, which runs simulated threads one at a time on a virtual clock.

A *task* is a simulated thread, and only the task that holds the run token executes. Each use of a runtime, store or
transport is a *switch point*, at which the scheduler's policy may pass the token to another runnable task. A *step* is
the work from one switch point to the next. When no task can run, the virtual clock jumps to the next timer. A seed
therefore determines the entire schedule. A task is *parked* while it waits, and *held* while a fault suspends it.

The thread that creates the ``Scheduler``, usually a test, is the driver. All tasks are paused while the
driver runs. The simulation advances while the driver waits, for example in ``Scheduler.sleep`` or for a
future's result.

Waiting and token passing are kept in one module because they must be understood together, and because an
extra function call per step would slow every run.
"""

import heapq
from collections import deque
from collections.abc import Callable, Iterable
from random import Random
from threading import get_ident
from typing import Any

from .determinism import collection_paused, find_imported_names, install_guards, remove_guards
from .line_preemption import LinePreemption
from .locks import ApplicationLock
from .policies import Policy, RandomPolicy
from .tasks import _MASK, DriverToken, Killed, SimTask, SimulationError, TaskGroup, _raise_in_thread
from .threads import ThreadWorkerPool, fastest_worker_pool

_STEP = 1e-6
"""Virtual seconds per step. Nonzero, so that a loop that never waits cannot stop the clock."""

_EPSILON = 1e-9
"""A margin for rounding in drifting clocks, so that a timer never fires before its owner's clock reaches it."""

_EPOCH_NS = 1_800_000_000 * 10**9
"""The wall-clock time at which every simulation starts, in nanoseconds since the Unix epoch."""

_FNV_PRIME = 0x100000001B3
"""The multiplier of the 64-bit FNV-1a hash, on which the digest is based."""


class Scheduler:
    """A scheduler that runs tasks one at a time.

    Attributes:
        time: The true virtual time in seconds. Servers observe it through their own clocks.
        digest: A hash of all decisions. Identical runs have identical digests.
        world: The group of the tasks that belong to no server, such as clients and faults.
        failure: The first error, which the driver raises.
        preemption_suspended: Whether line preemption is suspended because the simulator itself is calling
            production code.
        events: The most recent events, for failure reports.
        watchdog_timeout: Real seconds after which a task that takes no step is abandoned.
    """

    def __init__(
        self,
        seed: int,
        policy: Policy | None = None,
        preempt_lines: float = 0.0,
        keep_events: int = 2000,
        may_share_thread: bool = False,
    ) -> None:
        """Create a scheduler with the calling thread as its driver.

        Args:
            preempt_lines: The probability of a thread switch at each line of pyraft's code. This is slow, but
                finds races on plain attributes.
            may_share_thread: Whether tasks may run as greenlets on one real thread (see ``threads.py``).
        """
        self.seed = seed
        self.time = 0.0
        self.steps = 0
        self.digest = seed & _MASK
        self.failure: BaseException | None = None
        self.preemption_suspended = False
        self.watchdog_timeout = 20.0
        self.events: deque[tuple[Any, ...]] = deque(maxlen=keep_events)
        self.world = TaskGroup("world")
        self.policy = RandomPolicy() if policy is None else policy
        self.policy.seed(self.random("schedule"))
        self.lines = LinePreemption(self, preempt_lines) if preempt_lines > 0 else None
        self._workers = fastest_worker_pool(self) if may_share_thread else ThreadWorkerPool()
        self._streams: dict[str, int] = {}  # the number of calls to fresh_random, by name
        self._runnable: list[SimTask] = []
        self._tasks: dict[int, SimTask] = {}
        self._spawned = 0
        # A heap of (time, sequence number, task, the task's serial) or (time, sequence number, callback, -1).
        self._timers: list[tuple[float, int, Any, int]] = []
        self._timer_number = 0
        self._rules: dict[object, Callable[[SimTask], bool]] = {}  # the hold rules, by owner
        self._watches: list[tuple[SimTask, Callable[[], object]]] = []  # the tasks in wait_until
        self._driver_ready = False
        self._stuck: dict[int, SimTask] = {}  # abandoned tasks, by thread identifier
        self._guarded_modules: list[str] = []
        self._imported_names: list[Any] = []
        self._killer: SimTask | None = None  # the task to resume once a killed task has unwound
        self._driver = SimTask(self, 0, "driver", self.world, lambda: None, False)
        self._driver.ident = get_ident()
        self.current: SimTask = self._driver

    # -- public interface ------------------------------------------------------------------------

    def random(self, stream: str) -> Random:
        """Return the random stream with this name. Drawing from one stream does not affect the others."""
        return Random(f"{self.seed}/{stream}")

    def fresh_random(self, stream: str) -> Random:
        """Return a random stream that differs on each call with the same name."""
        count = self._streams[stream] = self._streams.get(stream, 0) + 1
        return self.random(f"{stream}/{count}")

    def spawn(
        self, name: str, run: Callable[[], object], group: TaskGroup | None = None, is_internal: bool = False
    ) -> SimTask:
        """Create a runnable task without switching to it."""
        self._spawned += 1
        task = SimTask(self, self._spawned, name, group or self.world, run, is_internal)
        for matches in self._rules.values():
            if matches(task):
                task.holds += 1
                task.start_hold(self.time)
        task.prepare(self._workers.assign(task))
        self._tasks[task.number] = task.group.tasks[task.number] = task
        self._make_runnable(task)
        return task

    def call_at(self, instant: float, action: Callable[[], None]) -> None:
        """Call ``action`` at virtual time ``instant``. It runs between steps and must not block."""
        self._timer_number += 1
        heapq.heappush(self._timers, (instant, self._timer_number, action, -1))

    def sleep(self, seconds: float) -> None:
        """Suspend the current task or the driver for ``seconds`` of virtual time.

        Raises:
            BaseException: On the driver, any failure that occurred in the meantime.
        """
        self.park(self.time + max(seconds, 0.0))

    def delay(self, seconds: float) -> None:
        """Sleep for ``seconds``, and record the time as a delay caused by a fault or a slow operation."""
        task = self.current
        task.held_until = self.time + max(seconds, 0.0)
        task.start_hold(self.time)
        self.sleep(seconds)
        task.end_hold(self.time)

    def wait_until(self, condition: Callable[[], object], until: float | None = None) -> bool:
        """Suspend the current task until ``condition()`` is true, or return False at virtual time ``until``.

        The condition is evaluated between steps, whenever a task blocks or finishes, and must not block. It
        is not polled, so idle time costs nothing.
        """
        watch = self.current, condition
        self._watches.append(watch)
        try:
            while True:
                in_time = self.park(until)
                if condition():  # It may have become false again before this task resumed.
                    return True
                if not in_time:
                    return False
        finally:
            self._watches.remove(watch)

    def tasks(self, group: TaskGroup | None = None) -> list[SimTask]:
        """Return the unfinished tasks, oldest first."""
        return list((self._tasks if group is None else group.tasks).values())

    def hold(self, rule: object, matches: Callable[[SimTask], bool]) -> None:
        """Keep all current and future tasks that match from running until ``unhold(rule)`` is called."""
        self.unhold(rule)
        self._rules[rule] = matches
        for task in self._tasks.values():
            if matches(task):
                task.holds += 1
                task.start_hold(self.time)
                if task.slot >= 0 and task is not self.current:
                    self._remove_runnable(task)
                    task.wants_to_run = True

    def unhold(self, rule: object) -> None:
        """Remove a hold rule. Do nothing if the rule does not exist."""
        matches = self._rules.pop(rule, None)
        if matches is None:
            return
        self.held_until = self.time
        for task in self._tasks.values():
            if matches(task):
                task.holds -= 1
                task.end_hold(self.time)
                if not task.holds and task.wants_to_run:
                    self._make_runnable(task)

    draw_caller_delay: Callable[[], float | None] | None = None
    """An optional function that draws the delay for ``Runtime.after_callers``.

    The function returns the seconds until the application threads that just received a result submit their
    next commands: infinity if they never do, and None if no such threads are expected.
    """

    held_until = 0.0
    """The virtual time at which a hold rule was last removed."""

    @property
    def rules(self) -> int:
        """The number of active hold rules."""
        return len(self._rules)

    @property
    def is_holding(self) -> bool:
        return bool(self._rules)

    def kill(self, group: TaskGroup) -> None:
        """Kill every task in ``group`` immediately. Their cleanup code has no effect on the simulation."""
        group.dead = True
        for task in self.tasks(group):
            task.killed = True
        for task in self.tasks(group):
            if task is not self.current and not task.abandoned:
                self._unwind(task)
        for task in [self._driver, *self.tasks()]:
            if task.waits_in is group:
                self.wake(task)

    def close(self) -> None:
        """Release the workers, provided that all tasks have finished."""
        if not self._tasks:
            self._workers.close()

    def fail(self, error: BaseException) -> None:
        """Stop the simulation and make the driver raise ``error``. Only the first failure is kept."""
        if self.failure is None:
            self.failure = error
            self.record("failure", repr(error))
            self._driver_ready = True

    def without_preemption[T](self, call: Callable[[], T]) -> T:
        """Call a function that runs production code, with line preemption suspended."""
        was_suspended, self.preemption_suspended = self.preemption_suspended, True
        try:
            return call()
        finally:
            self.preemption_suspended = was_suspended

    def guard_modules(self, names: Iterable[str]) -> None:
        """Also guard the names that these modules bound with ``from ... import`` (see ``determinism.py``)."""
        new = [name for name in names if name not in self._guarded_modules]
        self._guarded_modules += new
        self._imported_names = [*self._imported_names, *find_imported_names(new)]

    def simulate_locks(self, modules: Iterable[str]) -> None:
        """Like ``guard_modules``, but only for ``Lock`` and ``RLock``."""
        self._imported_names = [*self._imported_names, *find_imported_names(modules, only_locks=True)]

    def new_lock(self, is_reentrant: bool) -> ApplicationLock:
        """Return a replacement for a ``threading.Lock`` or ``threading.RLock``."""
        return ApplicationLock(self, is_reentrant)

    def record(self, *event: Any) -> None:
        """Record an event for failure reports."""
        self.events.append((self.time, self.current.name, *event))

    def mix(self, number: int) -> None:
        self.digest = ((self.digest ^ number) * _FNV_PRIME) & _MASK

    def stacks(self) -> str:
        parts = []
        for task in self._tasks.values():
            state = "runnable" if task.slot >= 0 else "held" if task.wants_to_run else "waiting"
            parts.append(f"--- {task.name} ({state})\n{task.stack()}")
        return "\n".join(parts)

    # -- switching -------------------------------------------------------------------------------

    def switch(self) -> None:
        """Mark a switch point, where another task may run. On the driver, do nothing.

        Raises:
            Killed: If the current task's server has crashed.
        """
        me = self.current
        if me is self._driver:
            # While the simulation is paused, other real threads may use a simulated store too.
            if self._stuck and get_ident() in self._stuck:
                raise Killed
            return
        if get_ident() != me.ident:
            self._reject_foreign_thread()
        if me.killed:
            raise Killed
        self.steps += 1
        self.time += _STEP
        watch = me.group.watch
        if watch is not None:
            watch()
        timers = self._timers
        if timers and timers[0][0] <= self.time:
            self._fire_due()
        if self._driver_ready:
            self._switch_to(me, self._driver)
            return
        runnable = self._runnable
        if len(runnable) > 1:
            chosen = self.policy.choose(runnable, me)
            self.digest = ((self.digest ^ chosen.number) * _FNV_PRIME) & _MASK
            if chosen is not me:
                self._switch_to(me, chosen)

    def park(self, until: float | None = None, group: TaskGroup | None = None) -> bool:
        """Suspend the current task until it is woken (True) or virtual time reaches ``until`` (False).

        If ``group`` is given, killing that group also wakes the task.
        """
        me = self.current
        if get_ident() != me.ident:
            self._reject_foreign_thread()
        if me.killed:
            raise Killed
        if me is not self._driver:
            self.steps += 1
            self.time += _STEP
            watch = me.group.watch
            if watch is not None:
                watch()
            self._remove_runnable(me)
        me.waits_in = group
        me.serial += 1
        me.timed_out = False
        me.parked = True
        if until is not None:
            self._timer_number += 1
            heapq.heappush(self._timers, (until, self._timer_number, me, me.serial))
        if me is self._driver and self.failure is not None:
            self._driver_ready = True
        next_task = self._choose_next()
        if me is self._driver:
            if next_task is not me:
                self._run_guarded(next_task)
        elif next_task is not me:
            self._switch_to(me, next_task)
        me.parked = False
        me.waits_in = None
        if me is self._driver:
            self._driver_ready = False
            if self.failure is not None:
                raise self.failure
        return not me.timed_out

    def wake(self, task: SimTask) -> None:
        """Make a parked task runnable. Do nothing if the task is not parked."""
        if task.parked and not task.killed:
            task.parked = False
            task.serial += 1
            self._make_runnable(task)

    def task_ended(self, task: SimTask) -> Any:
        """Remove a finished task and return the run token of the next one."""
        if task.abandoned:
            self._stuck.pop(task.ident, None)
            return None  # the task lost the run token when it was abandoned
        if task.slot >= 0:
            self._remove_runnable(task)
        del self._tasks[task.number], task.group.tasks[task.number]
        task.retire()
        killer, self._killer = self._killer, None
        self.current = killer if killer is not None else self._choose_next()
        return self.current.run_token

    def _switch_to(self, me: SimTask, next_task: SimTask) -> None:
        self.current = next_task
        next_task.times_scheduled += 1
        me.worker.switch_to(next_task.run_token)
        if me.killed:
            raise Killed

    def _run_guarded(self, next_task: SimTask) -> None:
        """Run tasks, starting with ``next_task``, under the guards of ``determinism.py`` until the driver resumes."""
        # Tasks may replace the list with a longer one; remove exactly the guards that were installed.
        imported_names = self._imported_names
        install_guards(imported_names)
        try:
            next_task.times_scheduled += 1
            with collection_paused():
                self._yield_from_driver(next_task)
        finally:
            remove_guards(imported_names)

    def _yield_from_driver(self, next_task: SimTask) -> None:
        """Pass the run token from the driver to a task, and wait until it comes back.

        Ctrl-C or a test timeout can raise an exception after any call here. By then a task already holds the
        token, so the exception is recorded as the run's failure and the task continues to its next step.
        """
        token = self._driver.run_token = DriverToken()
        self.current = next_task
        try:
            next_task.worker.wakeup.release()
        except BaseException as error:
            self.fail(error)
        while not token.is_released:
            try:
                self._wait_for_token(token)
            except BaseException as error:
                self.fail(error)

    def _wait_for_token(self, token: DriverToken) -> None:
        """Wait for the driver's token, abandoning a task that takes no step within ``watchdog_timeout``."""
        steps, idle = self.steps, 0.0
        # Count short waits instead of elapsed time, so that a process that was suspended does not appear
        # stuck.
        poll = min(self.watchdog_timeout, 1.0)
        while not token.wait(poll):
            if self.steps != steps:
                steps, idle = self.steps, 0.0
                continue
            idle += poll
            if idle >= self.watchdog_timeout and self.current is not self._driver:
                self._abandon(self.current)
                token.is_released = True

    def _abandon(self, task: SimTask) -> None:
        """Take the run token from a task that blocks or loops outside the scheduler's control."""
        self.fail(
            SimulationError(
                f"blocked outside the simulation's control: {task.name} has not taken a step for "
                f"{self.watchdog_timeout:g} real seconds. It is waiting on an object that the Runtime did not "
                f"create, or is in an infinite loop, at\n{task.stack()}\nAll threads:\n{self.stacks()}",
                label="blocked outside the simulation's control",
            )
        )
        self._stuck[task.ident] = task
        self._workers.abandon()
        for lost in [task, *self._tasks.values()]:
            if lost.ident == task.ident:  # includes all greenlets on the same thread
                lost.killed = lost.ended = lost.abandoned = True
                lost._joiners.clear()
                if lost.slot >= 0:
                    self._remove_runnable(lost)
                self._tasks.pop(lost.number, None)
                lost.group.tasks.pop(lost.number, None)
        _raise_in_thread(task.ident, Killed)
        self.current = self._driver

    def _reject_foreign_thread(self) -> None:
        if get_ident() in self._stuck:
            raise Killed
        raise SimulationError(
            "the simulation was used from an unknown thread. Drive it from the thread that created it, and "
            "create threads inside it with the Runtime, not with threading",
            label="used from an unknown thread",
        )

    def _choose_next(self) -> SimTask:
        """Choose the next task, advancing virtual time until one is runnable."""
        if self._watches:
            self._check_conditions()
        timers, runnable = self._timers, self._runnable
        while True:
            if timers and timers[0][0] <= self.time:
                self._fire_due()
            if self._driver_ready:
                return self._driver
            if runnable:
                chosen = self.policy.choose(runnable, None) if len(runnable) > 1 else runnable[0]
                self.digest = ((self.digest ^ chosen.number) * _FNV_PRIME) & _MASK
                return chosen
            if not timers:
                self.fail(
                    SimulationError(
                        f"deadlock: no task can run and no timer is pending\n{self.stacks()}",
                        label="deadlock",
                    )
                )
                return self._driver
            self.time = timers[0][0]
            self.digest = ((self.digest ^ hash(self.time)) * _FNV_PRIME) & _MASK

    def _check_conditions(self) -> None:
        """Wake the tasks in ``wait_until`` whose conditions are now true."""
        was_suspended, self.preemption_suspended = self.preemption_suspended, True
        for task, condition in self._watches:
            try:
                if task.parked and condition():
                    self.wake(task)
            except Exception as error:
                self.fail(error)
        self.preemption_suspended = was_suspended

    def _fire_due(self) -> None:
        timers, now = self._timers, self.time
        was_suspended, self.preemption_suspended = self.preemption_suspended, True
        while timers and timers[0][0] <= now:
            _, _, target, serial = heapq.heappop(timers)
            if serial < 0:
                try:
                    target()
                except Exception as error:
                    self.fail(error)
            elif target.serial == serial and target.parked:
                target.timed_out = True
                target.parked = False
                self._make_runnable(target)
        self.preemption_suspended = was_suspended

    def _make_runnable(self, task: SimTask) -> None:
        if task is self._driver:
            self._driver_ready = True
        elif task.holds:
            task.wants_to_run = True
        elif task.slot < 0:
            task.wants_to_run = False
            task.slot = len(self._runnable)
            self._runnable.append(task)

    def _remove_runnable(self, task: SimTask) -> None:
        runnable = self._runnable
        last = runnable.pop()
        if last is not task:
            runnable[task.slot] = last
            last.slot = task.slot
        task.slot = -1

    def _unwind(self, task: SimTask) -> None:
        """Run a killed task until ``Killed`` has unwound its stack, then return to the current task."""
        me = self.current
        outer_killer, self._killer = self._killer, me
        if me is self._driver:
            self._yield_from_driver(task)
        else:
            self.current = task
            me.worker.switch_to(task.run_token)
        self._killer = outer_killer
        if task.number in self._tasks:
            raise SimulationError(
                f"{task.name} kept running after its server crashed\n{task.stack()}",
                label="kept running after a crash",
            )
