"""W3C Trace Context propagation.

A message that a handler publishes or returns inherits the `traceparent` and `tracestate` headers of the message being
handled. The two headers always travel together, because a `tracestate` only has meaning within its own trace.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

from corgi.base.records import Header

if TYPE_CHECKING:
    from corgi.client.messages import Message

TRACEPARENT = "traceparent"
TRACESTATE = "tracestate"

TraceHeaders = tuple[Header, ...]

_current: ContextVar[TraceHeaders | None] = ContextVar("corgi_trace", default=None)
current_trace: Callable[[], TraceHeaders | None] = _current.get  # bound once: it is called for every published message


def trace_of(headers: Iterable[Header]) -> TraceHeaders | None:
    """Return the trace context headers among ``headers``, or None if there is no `traceparent`."""
    parent: bytes | None = None
    states: list[bytes] = []
    for name, value in headers:
        if name == TRACEPARENT:
            parent = value
        elif name == TRACESTATE and value:
            states.append(value)
    if parent is None:
        return None
    if not states:
        return ((TRACEPARENT, parent),)
    return (TRACEPARENT, parent), (TRACESTATE, b",".join(states))  # W3C: repeated fields form one list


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
