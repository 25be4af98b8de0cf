"""Check the calls that the application passes to ``Raft.apply`` on a server that has a gateway.

A call that uses something new waits until the members have been asked about it. Later calls and barriers wait
behind it, so they keep their order.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from ....errors import NotAppliedError, ReadTimeoutError
from ....futures import RaftFuture
from ....runtime import Runtime
from ....store import Sessions
from ....store.codec import read_answer
from ....store.dispatch import call_in
from ....store.extensions import MARK
from ..versions import ClusterVersions

_DEFAULT_SECONDS = 30.0  # As long as a forwarded command waits for a leader.


class _Waiting(NamedTuple):
    data: bytes
    deadline: float
    future: RaftFuture[Any]
    submit: Callable[[], None]


class DirectCalls:
    """The gate of ``RaftInternals.guard_proposals``."""

    def __init__(self, sessions: Sessions, versions: ClusterVersions, runtime: Runtime) -> None:
        self._sessions = sessions
        self._versions = versions
        self._runtime = runtime
        self._lock = runtime.lock()
        self._waiting: deque[_Waiting] = deque()

    def __call__(
        self,
        data: bytes,
        extensions: bytes,
        timeout: float | None,
        future: RaftFuture[Any],
        submit: Callable[[], None],
    ) -> None:
        """Call ``submit``, now or later, or else fail ``future``. Thread-safe."""
        # The gateway's own entries, such as the expiry of a session, must keep their place among its commands.
        is_own = extensions.startswith(MARK) and call_in(self._sessions, data) is None
        if is_own or not (self._waiting or self._versions.is_new(data)):
            submit()
            return
        deadline = self._runtime.now() + (_DEFAULT_SECONDS if timeout is None else timeout)
        with self._lock:
            self._waiting.append(_Waiting(data, deadline, future, submit))
            if len(self._waiting) > 1:
                return
        self._release(0, None)

    def _release(self, checked: int, check: Any) -> None:
        """Submit the waiting calls in order. The future ``check`` has the refusals of the first ``checked``."""
        while True:
            data, deadline, future, submit = self._waiting[0]  # It stays, or a new call would overtake it.
            is_new, error = self._versions.is_new(data), None if check is None else check.exception()
            lacks_leader = isinstance(error, ReadTimeoutError) and self._runtime.now() < deadline
            if is_new and (checked <= 0 or lacks_leader):
                with self._lock:
                    commands = [each.data for each in self._waiting]
                self._versions.check_direct(commands).add_done_callback(partial(self._release, len(commands)))
                return
            try:
                if is_new and error is not None:
                    raise NotAppliedError(f"failed to ask the members whether they can run the call: {error}")
                if is_new and (refusal := check.result()[-checked]):
                    read_answer(refusal)
                submit()
            except Exception as failure:
                future.try_set_exception(failure)
            checked -= 1
            with self._lock:
                self._waiting.popleft()
                if not self._waiting:
                    return
