"""Propagates OpenTelemetry trace context. Does nothing unless `opentelemetry-api` is installed."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

try:
    from opentelemetry import context, trace
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator
except ImportError:
    _propagator = None
else:
    _propagator = TraceContextTextMapPropagator()


def request_headers() -> dict[str, str]:
    """Returns the `traceparent` header of the current span, if there is one."""
    headers: dict[str, str] = {}
    if _propagator:
        _propagator.inject(headers)
    return headers


@contextmanager
def continue_trace(traceparent: str | None) -> Iterator[None]:
    """Makes the server's span the parent of spans that start inside the block.

    Keeps the current span if it is in the same trace, as it is in an instrumented web framework.
    """
    if not (_propagator and traceparent):
        yield
        return
    span = trace.get_current_span(_propagator.extract({"traceparent": traceparent}))
    if span.get_span_context().trace_id in (
        trace.INVALID_TRACE_ID,
        trace.get_current_span().get_span_context().trace_id,
    ):
        yield
        return
    token = context.attach(trace.set_span_in_context(span))
    try:
        yield
    finally:
        context.detach(token)
