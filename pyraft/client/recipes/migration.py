"""The request behind ``Client.migrate``. It is safe to repeat, so it needs no session."""

from contextlib import closing

from ...errors import (
    CommandFailedError,
    NotAppliedError,
    NotDeliveredError,
    OutcomeUnknownError,
    RaftError,
    TransportError,
)
from ...store._encoding.codec import TOO_EARLY
from ..context import ClientContext
from ..http.retry import AttemptTimeout, RetryPolicy, error_text, response_error
from ..http.transport import Endpoint, HttpRequest, HttpResponse

_ATTEMPT_SECONDS = 5.0
"""Attempts are short, because a server may be paused. The next attempt waits for the same migration."""
_GRACE_SECONDS = 2.0


def request_migration(context: ClientContext, deadline: float) -> int:
    """Ask the servers in turn to migrate, and return the state's class version. This function blocks."""
    runtime = context.runtime
    retry = RetryPolicy(context.endpoints, runtime, "migrate")
    timeout = AttemptTimeout(_ATTEMPT_SECONDS, 12 * _ATTEMPT_SECONDS, runtime)
    error: RaftError = NotAppliedError("no request was sent")
    may_have_started = False
    with closing(context.new_transport()) as transport:
        context.register_stream(transport)
        while not context.is_closed and (remaining := deadline - runtime.now()) > 0:
            endpoint, seconds = retry.endpoint, max(min(timeout.start(), remaining), 0.001)
            request = HttpRequest("POST", f"/v1/migrate?timeout={seconds:.3f}")
            try:
                response = transport.request(endpoint, request, seconds + _GRACE_SECONDS)
            except TransportError as failure:
                error = failure
                may_have_started |= not isinstance(error, NotDeliveredError)
                retry.record_unreachable(endpoint, error)
            else:
                if response.status == 200 and type(version := response.details.get("class_version")) is int:
                    return version
                error = _rejection(endpoint, response)
                if retry.is_final(endpoint, response):
                    raise error
                may_have_started |= not response.is_denial
            timeout.record_failure()
            retry.rotate(deadline - runtime.now())
    if may_have_started:
        raise OutcomeUnknownError(
            f"the migration was not confirmed in time, and may still complete. Call migrate() again to wait for "
            f"it. {retry.explain(error)}"
        )
    raise NotAppliedError(f"no server accepted the request to migrate. {retry.explain(error)}")


def _rejection(endpoint: Endpoint, response: HttpResponse) -> RaftError:
    if response.status == 409:
        return CommandFailedError(TOO_EARLY, error_text(response).removeprefix(f"{TOO_EARLY}: "))
    return response_error(endpoint, response)
