"""Spans of OpenTelemetry around handlers, in the trace of their messages.

    await mq.publish("orders", b"soup", headers=trace_headers())    # belongs to the span that is open here
    await mq.run(traced(cook), "orders", group="kitchen")           # a span for each try, below that one

What the handler publishes or returns goes on in the same trace. Which spans are kept, and where they go, is for the
program to set up with OpenTelemetry's SDK; without one nothing is done.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, TypeVar, cast

from opentelemetry import trace
from opentelemetry.trace import SpanKind
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from corgi.client.messages import Message
from corgi.client.trace.context import follow_trace, trace_of

H = TypeVar("H", bound=Callable[..., Any])

_format = TraceContextTextMapPropagator()
_tracer = trace.get_tracer("corgi")


def trace_headers(headers: Mapping[str, bytes | None] | None = None) -> dict[str, bytes | None]:
    """These headers, and with them the span that is open, if there is one."""
    carrier: dict[str, str] = {}
    _format.inject(carrier)
    return {**(headers or {}), **{name: value.encode() for name, value in carrier.items()}}


def traced(handler: H) -> H:
    """The handler, each call in a span of its own; a plain function for ``corgi.sync``."""

    @functools.wraps(handler)
    async def within(message: Message[Any], *more: Any) -> Any:
        with _span(message):
            return await handler(message, *more)

    @functools.wraps(handler)
    def within_thread(message: Message[Any], *more: Any) -> Any:
        with _span(message):
            return handler(message, *more)

    return cast("H", within if inspect.iscoroutinefunction(handler) else within_thread)


@contextmanager
def _span(message: Message[Any]) -> Iterator[None]:
    carrier = {name: value.decode("ascii", "replace") for name, value in message.headers if value is not None}
    with _tracer.start_as_current_span(
        f"process {message.topic}",
        context=_format.extract(carrier),
        kind=SpanKind.CONSUMER,
        attributes={
            "messaging.system": "corgi",
            "messaging.operation.type": "process",
            "messaging.destination.name": message.topic,
            "messaging.destination.partition.id": str(message.partition),
            "messaging.corgi.offset": message.offset,
        },
    ):
        follow_trace(trace_of(trace_headers().items()))
        yield
