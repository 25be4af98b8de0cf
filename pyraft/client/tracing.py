"""Trace propagation for commands. It is inactive unless the application has configured OpenTelemetry.

Commands are sent in batches, so a request belongs to the trace of its first traced command and links to the
traces of the others.
"""

import sys
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

lazy from opentelemetry import trace
lazy from opentelemetry.trace import Span, SpanContext, Tracer

from ..runtime.logs import GuardedLogger
lazy from .http.transport import Endpoint, HttpResponse
lazy from .outbox import Command

_log = GuardedLogger(__name__)


def find_tracer() -> Tracer | None:
    """Return a tracer, or None if the application has not configured a tracer provider.

    This function looks in ``sys.modules`` instead of importing OpenTelemetry. An application that has a
    provider has already imported it, and other applications do not pay for the import.
    """
    trace: Any = sys.modules.get("opentelemetry.trace")
    if trace is None or isinstance(trace.get_tracer_provider(), trace.ProxyTracerProvider):
        return None
    tracer: Tracer = trace.get_tracer("pyraft")
    return tracer


def trace_headers(span: SpanContext) -> dict[str, str]:
    """Return the headers that make a request a child of ``span`` (https://www.w3.org/TR/trace-context/)."""
    headers = {"traceparent": f"00-{span.trace_id:032x}-{span.span_id:016x}-{span.trace_flags:02x}"}
    if span.trace_state:
        headers["tracestate"] = span.trace_state.to_header()
    return headers


class GuardedSpan:
    """A ``start_as_current_span`` block that logs an exception from the application's sampler or span processors.

    OpenTelemetry lets those exceptions through. They would fail every request, even one that has been applied.
    """

    def __init__(self, tracer: Tracer, *args: Any, **kwargs: Any) -> None:
        self._start = partial(tracer.start_as_current_span, *args, **kwargs)
        self._block: AbstractContextManager[Span] | None = None

    def __enter__(self) -> Span:
        try:
            block = self._start()
            span = block.__enter__()
        except Exception:
            _log.exception("failed to start a span")
            return trace.INVALID_SPAN
        self._block = block
        return span

    def __exit__(self, *error: Any) -> None:
        try:
            if self._block is not None:
                self._block.__exit__(*error)
        except Exception:
            _log.exception("failed to end a span")


class ClientTracing:
    """The creator of one client's spans."""

    def __init__(self, tracer: Tracer) -> None:
        self._tracer = tracer

    def current_span(self) -> SpanContext | None:
        """Return the calling code's span context, or None if it is not sampled."""
        context = trace.get_current_span().get_span_context()
        return context if context.is_valid and context.trace_flags.sampled else None

    def send(
        self, batch: Iterable[Command], endpoint: Endpoint, post: Callable[[Mapping[str, str]], HttpResponse]
    ) -> HttpResponse:
        """Call ``post`` with the trace headers for ``batch``, inside a span if any of its commands is traced.

        The span has the attributes that OpenTelemetry's semantic conventions define for HTTP clients.
        """
        spans = [command.span for command in batch if command.span is not None]
        if not spans:
            return post({})
        attributes: dict[str, str | int] = {
            "http.request.method": "POST",
            "url.template": "/v1/sessions/*",
            "server.address": endpoint.host,
            "server.port": endpoint.port,
        }
        with GuardedSpan(
            self._tracer,
            "pyraft send",
            trace.set_span_in_context(trace.NonRecordingSpan(spans[0])),
            trace.SpanKind.CLIENT,
            attributes,
            links=[trace.Link(span) for span in spans[1:]],
        ) as span:
            try:
                response = post(trace_headers(span.get_span_context()))
            except Exception as error:
                span.set_attribute("error.type", type(error).__name__)
                raise
            span.set_attribute("http.response.status_code", response.status)
            # A command that fails, for example on a conflict, has status 200 and is not an error here.
            if response.status >= 400:
                span.set_attribute("error.type", str(response.status))
                span.set_status(trace.StatusCode.ERROR)
            return response
