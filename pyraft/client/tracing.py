"""Trace propagation for commands. It is inactive unless the application has configured OpenTelemetry.

Commands are sent in batches, so a request belongs to the trace of its first traced command and links to the
traces of the others.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from opentelemetry.trace import SpanContext, Tracer

    from .outbox import Command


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


class ClientTracing:
    """The creator of one client's spans."""

    def __init__(self, tracer: Tracer) -> None:
        self._tracer = tracer

    def current_span(self) -> SpanContext | None:
        """Return the calling code's span context, or None if it is not sampled."""
        from opentelemetry import trace

        context = trace.get_current_span().get_span_context()
        return context if context.is_valid and context.trace_flags.sampled else None

    @contextmanager
    def request_span(self, batch: Iterable[Command]) -> Iterator[Mapping[str, str]]:
        """Open a span around the request that carries ``batch``, and yield the request's trace headers."""
        from opentelemetry import trace

        spans = [command.span for command in batch if command.span is not None]
        if not spans:
            yield {}
            return
        with self._tracer.start_as_current_span(
            "pyraft send",
            trace.set_span_in_context(trace.NonRecordingSpan(spans[0])),
            trace.SpanKind.CLIENT,
            links=[trace.Link(span) for span in spans[1:]],
        ) as span:
            yield trace_headers(span.get_span_context())
