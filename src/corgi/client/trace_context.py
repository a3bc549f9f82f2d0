"""W3C Trace Context and Baggage propagation.

A message that a handler publishes or returns inherits the `traceparent`, `tracestate` and `baggage` headers of the
message being handled. A `tracestate` never travels without its `traceparent`, whose trace it describes.
"""

from collections.abc import Callable, Iterable
from contextvars import ContextVar
from typing import Any

from corgi.base.records import Header
lazy from corgi.client.messages import Message

TRACEPARENT = "traceparent"
TRACESTATE = "tracestate"
BAGGAGE = "baggage"

TraceHeaders = tuple[Header, ...]

_current: ContextVar[TraceHeaders | None] = ContextVar("corgi_trace", default=None)
current_trace: Callable[[], TraceHeaders | None] = _current.get  # bound once: it is called for every published message
# In a handler, the first host and port that its client was given.
handled_from: ContextVar[tuple[str, int] | None] = ContextVar("corgi_server", default=None)


def trace_of(headers: Iterable[Header]) -> TraceHeaders | None:
    """Return the trace context headers among ``headers``, or None without `traceparent` and `baggage`."""
    parent: bytes | None = None
    states: list[bytes] = []
    baggage: list[bytes] = []
    for name, value in headers:
        if name == TRACEPARENT:
            parent = value
        elif name == TRACESTATE and value:
            states.append(value)
        elif name == BAGGAGE and value:
            baggage.append(value)
    trace: TraceHeaders = () if parent is None else ((TRACEPARENT, parent),)
    if trace and states:
        trace += ((TRACESTATE, b",".join(states)),)  # W3C: repeated fields form one list
    if baggage:
        trace += ((BAGGAGE, b",".join(baggage)),)
    return trace or None


def follow(message: Message[Any]) -> None:
    """Make everything that this task publishes from now on part of the trace of ``message``."""
    if message.headers or _current.get() is not None:
        _current.set(trace_of(message.headers))


def follow_trace(trace: TraceHeaders | None) -> None:
    """Make everything that this task publishes from now on part of ``trace``, or of no trace."""
    _current.set(trace)


def with_current_trace(headers: list[Header] | None) -> list[Header] | None:
    """Return the headers of a new message with the current trace added, unless they have their own `traceparent`."""
    trace = _current.get()
    if trace is None:
        return headers
    if not headers:
        return list(trace)
    names = {name for name, _ in headers}
    if TRACEPARENT in names:
        return headers
    return [*headers, *[header for header in trace if header[0] not in names]]
