"""Which thread runs, and what time it is: one at a time, under a seed and a virtual clock.

One file, for whoever changes a wait must see how the baton goes round: a call more for each step would cost as well.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Callable, Iterable
from random import Random
from sys import gettrace, settrace
from threading import get_ident
from typing import Any

from .determinism import bound_early, set_up_guards, take_down_guards
from .line_preemption import IS_TRACED, line_preemption
from .policies import Policy, RandomPolicy
from .tasks import _MASK, DriverTurn, Group, Killed, SimTask, SimulationError, _raise_in_thread
from .threads import Workers, quickest_workers

_STEP = 1e-6
"""Virtual seconds that a step takes, so that a loop that never waits does not stop the clock."""

_EPSILON = 1e-9
"""Clocks that drift round; a timer must not fire before its owner's clock shows the instant."""

_EPOCH_NS = 1_800_000_000 * 10**9


class Scheduler:
    """Runs tasks one at a time.

    Attributes:
        time: the true virtual time in seconds; servers see it through their own clocks.
        steps: how many scheduling decisions were taken.
        digest: of everything that was decided; equal runs have equal digests.
        current: the task that runs.
        failure: the first thing that went wrong; the driver raises it.
        undisturbed: True while the simulation's own code uses production code, which then is not
            interrupted between its lines.
        events: the latest things that happened, for people who read a failure.
        patience: real seconds after which a task that takes no step is given up.
    """

    def __init__(
        self,
        seed: int,
        policy: Policy | None = None,
        preempt_lines: float = 0.0,
        keep_events: int = 2000,
        may_share_thread: bool = False,
    ) -> None:
        """Make the calling thread the driver.

        Args:
            preempt_lines: the probability of a switch at any line of pyraft's code: slow, and
                finds races on plain attributes.
            may_share_thread: no task cares which real thread it runs on (see greenlets.py).
        """
        self.seed = seed
        self.time = 0.0
        self.steps = 0
        self.digest = seed & _MASK
        self.failure: BaseException | None = None
        self.undisturbed = False
        self.patience = 20.0
        self.events: deque[tuple[Any, ...]] = deque(maxlen=keep_events)
        self.world = Group("world")
        self.policy = RandomPolicy() if policy is None else policy
        self.policy.seed(self.random("schedule"))
        self.lines = line_preemption(self, preempt_lines) if preempt_lines > 0 else None
        self._workers = quickest_workers(self) if may_share_thread else Workers()
        self._streams: dict[str, int] = {}
        self._runnable: list[SimTask] = []
        self._tasks: dict[int, SimTask] = {}
        self._spawned = 0
        self._timers: list[tuple[float, int, Any, int]] = []
        self._timer_number = 0
        self._rules: dict[object, Callable[[SimTask], bool]] = {}
        self._watches: list[tuple[SimTask, Callable[[], object]]] = []
        self._driver_ready = False
        self._stuck: dict[int, SimTask] = {}  # by thread: tasks that were given up
        self._guarded_modules: list[str] = []
        self._bound_early: list[Any] = []
        self._killer: SimTask | None = None
        self._driver = SimTask(self, 0, "driver", self.world, lambda: None, False)
        self._driver.ident = get_ident()
        self.current: SimTask = self._driver
        self._is_traced = self.lines is not None and IS_TRACED

    # -- for whoever builds on it --------------------------------------------------------------

    def random(self, stream: str) -> Random:
        """Numbers for one purpose: taking a stream away does not change the others."""
        return Random(f"{self.seed}/{stream}")

    def fresh_random(self, stream: str) -> Random:
        """As ``random``, but a later one of the same name goes on differently."""
        count = self._streams[stream] = self._streams.get(stream, 0) + 1
        return self.random(f"{stream}/{count}")

    def spawn(
        self, name: str, run: Callable[[], None], group: Group | None = None, is_ours: bool = False
    ) -> SimTask:
        """A new task, runnable at once; the caller goes on."""
        self._spawned += 1
        task = SimTask(self, self._spawned, name, group or self.world, run, is_ours)
        for matches in self._rules.values():
            if matches(task):
                task.holds += 1
                task.held(self.time)
        task.prepare(self._workers.take(task))
        self._tasks[task.number] = task.group.tasks[task.number] = task
        self._make_runnable(task)
        return task

    def call_at(self, instant: float, action: Callable[[], None]) -> None:
        """Call ``action`` once ``instant`` has come, between two steps: it must not wait."""
        self._timer_number += 1
        heapq.heappush(self._timers, (instant, self._timer_number, action, -1))

    def sleep(self, seconds: float) -> None:
        """Let the current task, or the driver, wait.

        Raises:
            BaseException: on the driver, whatever went wrong meanwhile.
        """
        self.park(self.time + max(seconds, 0.0))

    def hold_up(self, seconds: float) -> None:
        """Let the current task, or the driver, wait for something that is slow, or because a fault wants it to."""
        task = self.current
        task.held_until = self.time + max(seconds, 0.0)
        task.held(self.time)
        self.sleep(seconds)
        task.let_go(self.time)

    def wait_until(self, condition: Callable[[], object], until: float | None = None) -> bool:
        """Let the current task wait until ``condition()`` is true; False if ``until`` came first.

        It is looked at whenever a task has waited or ended, between two steps, so it must not wait
        itself; a time in which nothing happens costs nothing.
        """
        watch = self.current, condition
        self._watches.append(watch)
        try:
            while True:
                in_time = self.park(until)
                if condition():  # it may have changed again before this task's turn came
                    return True
                if not in_time:
                    return False
        finally:
            self._watches.remove(watch)

    def tasks(self, group: Group | None = None) -> list[SimTask]:
        """The tasks that have not ended, oldest first."""
        return list((self._tasks if group is None else group.tasks).values())

    def hold(self, rule: object, matches: Callable[[SimTask], bool]) -> None:
        """Keep the tasks that match from running, those that come later too, until ``unhold(rule)``."""
        self.unhold(rule)
        self._rules[rule] = matches
        for task in self._tasks.values():
            if matches(task):
                task.holds += 1
                task.held(self.time)
                if task.slot >= 0 and task is not self.current:
                    self._remove_runnable(task)
                    task.wants_to_run = True

    def unhold(self, rule: object) -> None:
        """Undo ``hold``; nothing if there is no such rule."""
        matches = self._rules.pop(rule, None)
        if matches is None:
            return
        self.held_until = self.time
        for task in self._tasks.values():
            if matches(task):
                task.holds -= 1
                task.let_go(self.time)
                if not task.holds and task.wants_to_run:
                    self._make_runnable(task)

    callers: Callable[[], float | None] | None = None
    """How many seconds users' threads that were just answered are on their way: infinite, they never come;
    None, as without this, nobody is."""

    held_until = 0.0
    """When tasks that were kept from running were last let go, in virtual time."""

    @property
    def rules(self) -> int:
        """How many rules keep tasks from running."""
        return len(self._rules)

    @property
    def is_holding(self) -> bool:
        """Whether any tasks are kept from running."""
        return bool(self._rules)

    def kill(self, group: Group) -> None:
        """End every task of ``group`` where it stands; what it does on its way out has no effect."""
        group.dead = True
        for task in self.tasks(group):
            task.killed = True
        for task in self.tasks(group):
            if task is not self.current and not task.given_up:
                self._unwind(task)
        for task in [self._driver, *self.tasks()]:
            if task.waits_in is group:
                self.wake(task)

    def close(self) -> None:
        """Give back what tasks have run on, if all have ended."""
        if not self._tasks:
            self._workers.close()

    def fail(self, error: BaseException) -> None:
        """Stop the simulation; the driver raises ``error``.  Only the first one counts."""
        if self.failure is None:
            self.failure = error
            self.note("failure", repr(error))
            self._driver_ready = True

    def guard_modules(self, names: Iterable[str]) -> None:
        """Guard what these modules took from others by ``from ... import``, too (see misuse.py)."""
        new = [name for name in names if name not in self._guarded_modules]
        self._guarded_modules += new
        self._bound_early = [*self._bound_early, *bound_early(new)]

    def note(self, *event: Any) -> None:
        """Keep what happened for the report of a failure."""
        self.events.append((self.time, self.current.name, *event))

    def mix(self, number: int) -> None:
        """Let ``number`` count in the digest."""
        self.digest = ((self.digest ^ number) * 0x100000001B3) & _MASK

    def stacks(self) -> str:
        """Where every task stands."""
        parts = []
        for task in self._tasks.values():
            condition = "runnable" if task.slot >= 0 else "held back" if task.wants_to_run else "waiting"
            parts.append(f"--- {task.name} ({condition})\n{task.stack()}")
        return "\n".join(parts)

    # -- switching -------------------------------------------------------------------------------

    def switch(self, may_be_traced: bool = True) -> None:
        """A point where the current task may be switched out.  On the driver: nothing.

        Raises:
            Killed: its server has crashed.
        """
        if self._is_traced and may_be_traced and (tracer := gettrace()) is not None:
            # As unseen() does.  A method that one instance replaces is looked up slowly for all others, too.
            settrace(None)
            try:
                return self.switch(False)
            finally:
                settrace(tracer)
        me = self.current
        if me is self._driver:
            # While all else stands still, a store may be used by other real threads as well.
            if self._stuck and get_ident() in self._stuck:
                raise Killed
            return
        if get_ident() != me.ident:
            self._turn_away()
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
            self._hand_over(me, self._driver)
            return
        runnable = self._runnable
        if len(runnable) > 1:
            chosen = self.policy.choose(runnable, me)
            self.digest = ((self.digest ^ chosen.number) * 0x100000001B3) & _MASK
            if chosen is not me:
                self._hand_over(me, chosen)

    def park(self, until: float | None = None, group: Group | None = None) -> bool:
        """Wait until ``wake`` (True) or ``until``, an instant of ``time`` (False).

        The death of ``group``, if it is given, wakes as well.
        """
        if self._is_traced and (tracer := gettrace()) is not None:
            settrace(None)
            try:
                return self.park(until, group)
            finally:
                settrace(tracer)
        me = self.current
        if get_ident() != me.ident:
            self._turn_away()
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
        to = self._next()
        if me is self._driver:
            if to is not me:
                self._let_run(to)
        elif to is not me:
            self._hand_over(me, to)
        me.parked = False
        me.waits_in = None
        if me is self._driver:
            self._driver_ready = False
            if self.failure is not None:
                raise self.failure
        return not me.timed_out

    def wake(self, task: SimTask) -> None:
        """Make a task that waits runnable; nothing if it does not wait."""
        if task.parked and not task.killed:
            task.parked = False
            task.serial += 1
            self._make_runnable(task)

    def task_ended(self, task: SimTask) -> Any:
        """The last act of a task: name the baton of who goes on."""
        if task.given_up:
            self._stuck.pop(task.ident, None)
            return None  # its baton was taken away long ago
        if task.slot >= 0:
            self._remove_runnable(task)
        del self._tasks[task.number], task.group.tasks[task.number]
        task.retire()
        killer, self._killer = self._killer, None
        self.current = killer if killer is not None else self._next()
        return self.current.baton

    def _hand_over(self, me: SimTask, to: SimTask) -> None:
        self.current = to
        to.turns += 1
        me.worker.hand_over(to.baton)
        if me.killed:
            raise Killed

    def _let_run(self, to: SimTask) -> None:
        """Hand over to a task, and wait for the driver's turn."""
        early = self._bound_early  # tasks may make it longer
        set_up_guards(early)
        try:
            to.turns += 1
            self._lend(to)
        finally:
            take_down_guards(early)

    def _lend(self, to: SimTask) -> None:
        """Give the driver's baton to a task, and wait for the driver's turn.

        Ctrl-C, or a test's timeout, can strike at the end of any call.  Whatever it finds here, the baton is
        away: it becomes the failure of the run, and the task goes on to its next step.
        """
        turn = self._driver.baton = DriverTurn()
        self.current = to
        try:
            to.worker.bell.release()
        except BaseException as error:
            self.fail(error)
        while not turn.has_come:
            try:
                self._wait_for(turn)
            except BaseException as error:
                self.fail(error)

    def _wait_for(self, turn: DriverTurn) -> None:
        """Return when it has come; give up a task that does not take a step for ``patience``."""
        steps, idle = self.steps, 0.0
        poll = min(self.patience, 1.0)  # in short turns, lest a process that was stopped for long looks stuck
        while not turn.wait(poll):
            if self.steps != steps:
                steps, idle = self.steps, 0.0
                continue
            idle += poll
            if idle >= self.patience and self.current is not self._driver:
                self._give_up(self.current)
                turn.has_come = True

    def _give_up(self, task: SimTask) -> None:
        """Take the baton from a task that blocks, or loops, where the scheduler cannot see it."""
        self.fail(
            SimulationError(
                f"blocked outside the simulation's control: {task.name} has not taken a step for "
                f"{self.patience:g} real seconds; it waits for something that is not the Runtime's, or loops "
                f"without end, at\n{task.stack()}\nAll threads:\n{self.stacks()}"
            )
        )
        self._stuck[task.ident] = task
        self._workers.give_up()
        for lost in [task, *self._tasks.values()]:
            if lost.ident == task.ident:  # all that share its thread
                lost.killed = lost.ended = lost.given_up = True
                lost._joiners.clear()
                if lost.slot >= 0:
                    self._remove_runnable(lost)
                self._tasks.pop(lost.number, None)
                lost.group.tasks.pop(lost.number, None)
        _raise_in_thread(task.ident, Killed)
        self.current = self._driver

    def _turn_away(self) -> None:
        if get_ident() in self._stuck:
            raise Killed
        raise SimulationError(
            "a thread that the simulation does not know used it: inside a simulation threads come from the "
            "Runtime, never from threading; and the thread that made a simulation drives it"
        )

    def _next(self) -> SimTask:
        """Whose turn it is; lets time pass until somebody can run."""
        if self._watches:
            self._look()
        timers, runnable = self._timers, self._runnable
        while True:
            if timers and timers[0][0] <= self.time:
                self._fire_due()
            if self._driver_ready:
                return self._driver
            if runnable:
                chosen = self.policy.choose(runnable, None) if len(runnable) > 1 else runnable[0]
                self.digest = ((self.digest ^ chosen.number) * 0x100000001B3) & _MASK
                return chosen
            if not timers:
                self.fail(
                    SimulationError(f"deadlock: nothing can run and nothing will happen\n{self.stacks()}")
                )
                return self._driver
            self.time = timers[0][0]
            self.digest = ((self.digest ^ hash(self.time)) * 0x100000001B3) & _MASK

    def _look(self) -> None:
        """Wake the tasks for whose sake ``wait_until`` waits for something that is true now."""
        before, self.undisturbed = self.undisturbed, True
        for task, condition in self._watches:
            try:
                if task.parked and condition():
                    self.wake(task)
            except Exception as error:
                self.fail(error)
        self.undisturbed = before

    def _fire_due(self) -> None:
        timers, now = self._timers, self.time
        before, self.undisturbed = self.undisturbed, True
        while timers and timers[0][0] <= now:
            _, _, what, serial = heapq.heappop(timers)
            if serial < 0:
                try:
                    what()
                except Exception as error:
                    self.fail(error)
            elif what.serial == serial and what.parked:
                what.timed_out = True
                what.parked = False
                self._make_runnable(what)
        self.undisturbed = before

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
        me = self.current
        before, self._killer = self._killer, me
        if me is self._driver:
            self._lend(task)
        else:
            self.current = task
            me.worker.hand_over(task.baton)
        self._killer = before
        if task.number in self._tasks:
            raise SimulationError(f"{task.name} went on after its server had crashed\n{task.stack()}")
