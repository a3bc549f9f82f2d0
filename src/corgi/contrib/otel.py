"""OpenTelemetry spans that follow the semantic conventions for messaging.

    with sending("orders"):                                 # a producer span, "send orders"
        await mq.publish("orders", b"soup")
    await mq.run(traced(cook), "orders", group="kitchen")   # a consumer span per attempt, "process orders"

Whatever a handler publishes or returns continues the trace. The program configures sampling and export with the
OpenTelemetry SDK. Without one, no spans are recorded and the trace context is still passed on.
"""

import functools
import inspect
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Any, cast

from opentelemetry import baggage, context, trace
from opentelemetry.baggage.propagation import W3CBaggagePropagator
from opentelemetry.trace import Link, Span, SpanKind, Status, StatusCode
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from corgi import App, Context, Corgi, CorgiError, Message, SubmittedJob
from corgi._internal import handled_from, wrap_submits
from corgi.base.jobs.job_results import GROUP_DEFAULT
from corgi.integration import TraceHeaders, current_trace, follow_trace, trace_of

_format = TraceContextTextMapPropagator()
_baggage = W3CBaggagePropagator()
_tracer = trace.get_tracer("corgi")


def trace_headers(headers: Mapping[str, bytes | None] | None = None) -> dict[str, bytes | None]:
    """Return message headers that continue the current span.

    Args:
        headers: Other headers of the message.

    Returns:
        ``headers`` with `traceparent` and `tracestate` added if a span is active, and with any `baggage`.
    """
    carrier: dict[str, str] = {}
    _format.inject(carrier)
    _baggage.inject(carrier)
    return {**(headers or {}), **{name: value.encode() for name, value in carrier.items()}}


@contextmanager
def sending(topic: str, *, count: int | None = None) -> Iterator[Span]:
    """Open a producer span. Every message published inside the block carries its context.

    Args:
        topic: The topic to which the block publishes.
        count: The number of messages, if the block publishes a batch.

    Yields:
        The span, named "send TOPIC".
    """
    attributes = _attributes("send", topic)
    if count is not None:
        attributes["messaging.batch.message_count"] = count
    outer = current_trace()
    # In a handler without a span of its own, the message being handled is the parent.
    parent = None if trace.get_current_span().get_span_context().is_valid else _format.extract(_carrier(outer))
    try:
        with (
            _with_baggage(None if parent is None or baggage.get_all() else outer),
            _active(_tracer.start_span(f"send {topic}", parent, SpanKind.PRODUCER, attributes)) as span,
        ):
            yield span
    finally:
        follow_trace(outer)


@contextmanager
def processing(message: Message[Any], *, group: str | None = None) -> Iterator[Span]:
    """Open a consumer span for a message from an iterator. Messages published inside the block continue its trace.

    Args:
        message: The message being processed.
        group: The consumer group, for the attribute `messaging.consumer.group.name`.

    Yields:
        The span, named "process TOPIC".
    """
    outer = current_trace()
    try:
        with _with_baggage(trace_of(message.headers)), _active(_process_span(message, group)) as span:
            yield span
    finally:
        follow_trace(outer)


def traced[H: Callable[..., Any]](handler: H, *, group: str | None = None) -> H:
    """Wrap a handler so that each attempt runs in a consumer span. That of a batch is linked to each of its messages.

    Args:
        handler: A handler for ``mq.run`` or ``mq.run_batches``, asynchronous or not.
        group: The consumer group, for the attribute `messaging.consumer.group.name`.

    Returns:
        A handler with the same signature.
    """

    def start_span(message: Any) -> Span:
        return _batch_span(message, group) if isinstance(message, list) else _process_span(message, group)

    def its_baggage(message: Any) -> AbstractContextManager[None]:
        return _with_baggage(None if isinstance(message, list) else trace_of(message.headers))

    # The span stays the current trace after the call, because the runner publishes returned results afterwards.
    async def finish(message: Any, span: Span, pending: Awaitable[Any]) -> Any:
        with its_baggage(message), _active(span):
            return await pending

    @functools.wraps(handler)
    async def asynchronous(message: Any, *more: Any) -> Any:
        with its_baggage(message), _active(start_span(message)):
            return await handler(message, *more)

    @functools.wraps(handler)
    def plain(message: Any, *more: Any) -> Any:
        span, result = start_span(message), None
        try:
            with its_baggage(message), _active(span, end=False):
                result = handler(message, *more)
        finally:
            if not inspect.isawaitable(result):
                span.end()
        return finish(message, span, result) if inspect.isawaitable(result) else result

    return cast("H", asynchronous if inspect.iscoroutinefunction(handler) else plain)


def instrument(app: App) -> None:
    """Give each submit of an app's functions a producer span, and each attempt a consumer span in the same trace.

    Args:
        app: The app. Call this once, in its module, so that submitters and workers both do.
    """

    def in_span(job: Context) -> Iterator[None]:
        assert job.message is not None
        interruption: BaseException | None = None
        with processing(job.message, group=GROUP_DEFAULT):
            try:
                yield
            except BaseException as error:
                if not job.waiting:
                    raise
                interruption = error  # a wait is no error of the span
        if interruption is not None:
            raise interruption

    wrap_submits(app, _submitting)
    app.around(in_span)


@contextmanager
def _submitting(topic: str) -> Iterator[Callable[..., Awaitable[Any]]]:
    """Open the span of a function's submit, and yield the observer that adds its server and its job."""

    async def observe(send: Callable[[Corgi, Any], Awaitable[Any]], mq: Corgi, timeout: object) -> Any:
        span.set_attributes(_server(mq.endpoint.addresses[0]))
        sent = await send(mq, timeout)
        if isinstance(sent, SubmittedJob):
            span.set_attribute("messaging.message.id", _without_token(sent.id))
        return sent

    with sending(topic) as span:
        yield observe


def _without_token(job_id: str) -> str:
    """Return the ID of a job's message or timer. The token would let the readers of a trace ask for its result."""
    return job_id.partition("~")[0]


def _server(address: tuple[str, int] | None) -> dict[str, str | int]:
    return {} if address is None else {"server.address": address[0], "server.port": address[1]}


def _attributes(operation: str, topic: str) -> dict[str, str | int]:
    return {
        "messaging.system": "corgi",
        "messaging.operation.name": operation,
        "messaging.operation.type": operation,
        "messaging.destination.name": topic,
    }


def _carrier(headers: TraceHeaders | None) -> dict[str, str]:
    return {name: (value or b"").decode("ascii", "replace") for name, value in headers or ()}


def _process_span(message: Message[Any], group: str | None) -> Span:
    """Start a span that is a child of the message's creation context, and is linked to it."""
    attributes = _attributes("process", message.topic) | {
        "messaging.destination.partition.id": str(message.partition),
        "messaging.message.id": f"{message.topic}/{message.partition}@{message.offset}",
        "messaging.corgi.offset": message.offset,
        **_server(handled_from.get()),
    }
    if group is not None:
        attributes["messaging.consumer.group.name"] = group
    if (attempt := getattr(message, "attempt", None)) is not None:
        attributes["messaging.corgi.attempt"] = attempt
    headers = _carrier(trace_of(message.headers))
    parent = _baggage.extract(headers, _format.extract(headers))  # samplers and span processors read its baggage
    creation = trace.get_current_span(parent).get_span_context()
    links = [Link(creation)] if creation.is_valid else []
    return _tracer.start_span(f"process {message.topic}", parent, SpanKind.CONSUMER, attributes, links)


def _batch_span(messages: Sequence[Message[Any]], group: str | None) -> Span:
    """Start a span that is linked to the creation context of each message. It names a topic only if they share one."""
    topic = messages[0].topic
    attributes = _attributes("process", topic) | {"messaging.batch.message_count": len(messages)}
    attributes |= _server(handled_from.get())
    name = f"process {topic}"
    if any(message.topic != topic for message in messages):
        name = "process"
        del attributes["messaging.destination.name"]
    if group is not None:
        attributes["messaging.consumer.group.name"] = group
    traces = dict.fromkeys(filter(None, [trace_of(message.headers) for message in messages]))
    creations = [trace.get_current_span(_format.extract(_carrier(one))).get_span_context() for one in traces]
    links = [Link(creation) for creation in creations if creation.is_valid]
    return _tracer.start_span(name, _format.extract({}), SpanKind.CONSUMER, attributes, links)


@contextmanager
def _with_baggage(headers: TraceHeaders | None) -> Iterator[None]:
    """Add the baggage in ``headers`` to the current context."""
    token = context.attach(_baggage.extract(_carrier(headers)))
    try:
        yield
    finally:
        context.detach(token)


@contextmanager
def _active(span: Span, *, end: bool = True) -> Iterator[Span]:
    """Make ``span`` the current span and the trace of published messages, and record a failure in it."""
    with trace.use_span(span, end_on_exit=end):
        follow_trace(trace_of(trace_headers().items()) or current_trace())
        try:
            yield span
        except BaseException as error:  # includes the cancellation of a handler that timed out
            span.set_attribute("error.type", _error_type(error))
            span.set_status(Status(StatusCode.ERROR))
            raise


def _error_type(error: BaseException) -> str:
    if isinstance(error, CorgiError):
        return error.code
    kind = type(error)
    return kind.__qualname__ if kind.__module__ == "builtins" else f"{kind.__module__}.{kind.__qualname__}"
