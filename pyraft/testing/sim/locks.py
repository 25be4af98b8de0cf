"""The locks that application code gets from ``threading`` inside a simulation, through ``determinism.py``.

Only one task (a simulated thread) runs at a time, so blocking on a real lock would stop the whole simulation. A task
that finds the lock taken therefore asks the scheduler to run other tasks until the lock is free.
"""

from threading import Lock, get_ident

from .tasks import SchedulerView, SimTask, SimulationError

_MAX_WAIT_SECONDS = 60  # virtual seconds after which a wait without a timeout fails the run


class ApplicationLock:
    """A ``Lock`` or ``RLock`` that waits in virtual time. Taking a free lock never switches tasks.

    It wraps a real lock, because it may outlive the simulation and be used by real threads.
    """

    def __init__(self, scheduler: SchedulerView, is_reentrant: bool) -> None:
        self._scheduler = scheduler
        self._is_reentrant = is_reentrant
        self._lock = Lock()
        self._owner: SimTask | int | None = None  # a task, or the identifier of a real thread
        self._depth = 0

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        caller = self._caller()
        if not (self._is_reentrant and self._owner == caller):
            if blocking and isinstance(caller, SimTask) and isinstance(self._owner, SimTask):
                self._wait(caller, self._owner, timeout)
                blocking, timeout = False, -1  # The wait is over, so only try the real lock.
            if not self._lock.acquire(blocking, timeout):
                return False
        self._owner = caller
        self._depth += 1
        return True

    def release(self) -> None:
        if not self._is_owned():
            raise RuntimeError("cannot release a lock that is not held")
        self._depth -= 1
        if not self._depth:
            self._owner = None
            self._lock.release()

    def locked(self) -> bool:
        return self._lock.locked()

    __enter__ = acquire

    def __exit__(self, *error: object) -> None:
        self.release()

    def _is_owned(self) -> bool:
        """Return whether the caller may release the lock. ``threading.Condition`` also calls this."""
        return self._owner == self._caller() if self._is_reentrant else self.locked()

    def _caller(self) -> SimTask | int:
        task = self._scheduler.current  # Greenlets share one thread identifier.
        return task if task.ident == get_ident() else get_ident()

    def _wait(self, caller: SimTask, owner: SimTask, timeout: float) -> None:
        scheduler = self._scheduler
        # While ``preemption_suspended``, the simulator itself is the caller and cannot wait, so fail at once. Otherwise
        # wait a second at a time, so that a long freeze of the server uses up only one of the attempts.
        for _ in range(0 if scheduler.preemption_suspended else _MAX_WAIT_SECONDS):
            until = scheduler.time + (1.0 if timeout < 0 else timeout)
            if scheduler.wait_until(lambda: not self.locked(), until) or timeout >= 0:
                return
        error = SimulationError(
            f"{caller.name} cannot get a lock, because {owner.name} does not release it. Hold a lock only "
            "while you copy or change the state, and never while you wait for the cluster",
            label="a lock is not released",
        )
        scheduler.fail(error)
        if not scheduler.preemption_suspended:
            scheduler.park()  # Never resume: the test raises the error, and it must not become a result.
        raise error
