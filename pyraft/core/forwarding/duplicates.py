"""Execute a member's request once, although a proxy that loses the response may deliver the request again.

The requests are those with which members forward commands to the leader. The sender sees only the response to the last
copy. That response must not say "not applied" if an earlier copy was applied, so the record of requests outlasts the
receiver's leadership. It does not survive a restart.
"""

from collections.abc import Callable, Hashable
from dataclasses import dataclass
from functools import partial

from ...errors import OutcomeUnknownError
from ...futures import RaftFuture
from ...runtime import Runtime

_MAX_SENDERS = 1024
_MAX_RESPONSE_BYTES = 64 * 1024
"""The size of the largest response that is kept after it was sent."""


@dataclass(slots=True)
class _Request:
    number: int
    response: RaftFuture[bytes] | None  # None after an error, or if it is too large to keep.


class DuplicateFilter:
    """The latest request of each sender, and its response. Thread-safe."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._lock = runtime.lock()
        self._latest: dict[Hashable, _Request] = {}  # The sender that has been idle longest is first.

    def respond(
        self, sender: Hashable, number: int, execute: Callable[[], bytes | RaftFuture[bytes]]
    ) -> RaftFuture[bytes]:
        """Call ``execute`` if the request is new, and return a future for the response to its first copy.

        Args:
            sender: Identifies a sequence of requests, of which only the latest is awaited.
            number: The request's position in that sequence.

        Raises:
            OutcomeUnknownError: Through the future, if the request is not new and its response was not kept.
        """
        response: RaftFuture[bytes] = RaftFuture(self._runtime)
        request = _Request(number, response)
        latest = self._record(sender, request)
        if latest is request:
            _execute(request, response, execute)
        elif latest.number == number and (kept := latest.response) is not None:
            return kept
        else:
            text = "the request arrived twice or too late. Disable retries in any proxy between the members"
            response.try_set_exception(OutcomeUnknownError(text))
        return response

    def _record(self, sender: Hashable, request: _Request) -> _Request:
        """Record ``request`` if it is new, and return the sender's latest request."""
        with self._lock:
            latest = self._latest.pop(sender, request)
            if latest.number < request.number:
                latest = request
            self._latest[sender] = latest
            if len(self._latest) > _MAX_SENDERS:
                del self._latest[next(iter(self._latest))]
            return latest


def _execute(
    request: _Request, response: RaftFuture[bytes], execute: Callable[[], bytes | RaftFuture[bytes]]
) -> None:
    finish = partial(_finish, request, response)
    try:
        result = execute()
    except BaseException as error:
        finish(error)  # Another copy may be waiting.
        raise
    if isinstance(result, RaftFuture):
        result.add_done_callback(lambda done: finish(done.exception() or done.result()))
    else:
        finish(result)


def _finish(request: _Request, response: RaftFuture[bytes], outcome: bytes | BaseException) -> None:
    if isinstance(outcome, BaseException):
        request.response = None  # The traceback can refer to any amount of data.
        response.try_set_exception(outcome)
        return
    if len(outcome) > _MAX_RESPONSE_BYTES:
        request.response = None
    response.try_set_result(outcome)
