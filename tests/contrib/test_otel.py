"""Spans of OpenTelemetry around handlers."""

import asyncio
import contextvars
import threading
from collections.abc import Iterator

import pytest
from opentelemetry import baggage, context, trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

import corgi
from corgi.client.trace_context import with_current_trace
from corgi.contrib import otel
from corgi.contrib.otel import trace_headers, traced
from corgi.testing.plugin import RunningBroker, corgi_embedded
from waiting import PATIENCE_S

__all__ = ["corgi_embedded"]
pytestmark = pytest.mark.long


@pytest.fixture
def spans(monkeypatch: pytest.MonkeyPatch) -> Iterator[InMemorySpanExporter]:
    """A separate provider, because the global one can be set only once."""
    exporter, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(otel, "_tracer", provider.get_tracer("corgi"))
    yield exporter
    provider.shutdown()


async def test_handlers_have_spans_in_the_trace_of_their_messages(
    corgi_embedded: RunningBroker, spans: InMemorySpanExporter
) -> None:
    async with corgi.connect(corgi_embedded.servers) as mq:
        for topic in ("orders", "meals"):
            await mq.topics.create(topic, partitions=1)
        stop = asyncio.Event()

        async def cook(message: corgi.Delivered[bytes]) -> None:
            if message.attempt == 1:
                raise ValueError("burnt")
            await mq.publish("meals", message.value)

        async def serve(message: corgi.Delivered[bytes]) -> None:
            stop.set()

        with otel._tracer.start_as_current_span("asked") as asked:
            await mq.publish("orders", b"soup", headers=trace_headers({"table": b"4"}))
        async with asyncio.timeout(PATIENCE_S), asyncio.TaskGroup() as both:
            options = {"start": "earliest", "stop": stop, "backoff": "10ms"}
            both.create_task(mq.run(traced(cook), "orders", group="kitchen", **options))
            both.create_task(mq.run(traced(serve), "meals", group="waiters", **options))
    _, burnt, cooked, served = sorted(spans.get_finished_spans(), key=lambda span: span.start_time)
    context = asked.get_span_context()
    assert {span.context.trace_id for span in (burnt, cooked, served)} == {context.trace_id}
    assert [burnt.parent.span_id, cooked.parent.span_id] == [context.span_id] * 2
    assert served.parent.span_id == cooked.context.span_id
    assert (burnt.name, served.name) == ("process orders", "process meals")
    assert burnt.status.status_code is trace.StatusCode.ERROR


@pytest.mark.parametrize(("second_topic", "name"), [("orders", "process orders"), ("meals", "process")])
def test_a_batch_has_one_span_with_a_link_to_each_message(
    spans: InMemorySpanExporter, second_topic: str, name: str
) -> None:
    messages = [corgi.Message("orders")]
    for topic in ("orders", second_topic):
        with otel.sending(topic):
            messages.append(corgi.Message(topic, headers=tuple(trace_headers().items())))
    assert contextvars.copy_context().run(traced(len), messages) == 3  # the span stays the current trace
    *sent, batch = spans.get_finished_spans()
    assert (batch.name, batch.parent, batch.attributes["messaging.batch.message_count"]) == (name, None, 3)
    assert [link.context.span_id for link in batch.links] == [span.context.span_id for span in sent]


def test_without_a_span_there_is_no_header() -> None:
    assert trace_headers() == {}
    assert trace_headers({"a": b"b"}) == {"a": b"b"}


def test_plain_functions_have_spans_too(corgi_embedded: RunningBroker, spans: InMemorySpanExporter) -> None:
    with corgi.sync.connect(corgi_embedded.servers) as mq:
        mq.topics.create("plain", partitions=1)
        mq.topics.create("made", partitions=1)
        stop = threading.Event()

        def cook(message: corgi.sync.Delivered[bytes]) -> None:
            mq.publish("made", message.value)
            stop.set()

        with otel._tracer.start_as_current_span("asked") as asked:
            mq.publish("plain", b"soup", headers=trace_headers())
        mq.run(traced(cook), "plain", group="kitchen", start="earliest", stop=stop)
        [made] = mq.replay("made")
    [cooked] = [span for span in spans.get_finished_spans() if span.name != "asked"]
    assert cooked.parent.span_id == asked.get_span_context().span_id
    assert f"{cooked.context.span_id:016x}" in (made.header("traceparent") or b"").decode()


PARENT = b"00-" + b"1" * 32 + b"-" + b"2" * 16 + b"-01"
ORDER = corgi.Message("orders", 3, 7, value=b"", headers=(("traceparent", PARENT), ("tracestate", b"ot=th:8")))


@pytest.mark.parametrize("error", [ValueError(), asyncio.CancelledError(), corgi.CorgiError("timeout")])
@pytest.mark.parametrize("through_lambda", [False, True])
async def test_a_process_span_follows_the_conventions(
    spans: InMemorySpanExporter, error: BaseException, through_lambda: bool
) -> None:
    async def fail(_: corgi.Message[bytes]) -> None:
        assert dict(with_current_trace(None) or ())["tracestate"] == b"ot=th:8"
        raise error

    handler = (lambda message: fail(message)) if through_lambda else fail  # noqa: PLW0108 - it hides the coroutine
    with pytest.raises(type(error)):
        await traced(handler, group="kitchen")(ORDER)
    [span] = spans.get_finished_spans()
    assert span.attributes == {
        "messaging.system": "corgi",
        "messaging.operation.name": "process",
        "messaging.operation.type": "process",
        "messaging.destination.name": "orders",
        "messaging.destination.partition.id": "3",
        "messaging.consumer.group.name": "kitchen",
        "messaging.message.id": "orders/3@7",
        "messaging.corgi.offset": 7,
        "error.type": {ValueError: "ValueError", corgi.CorgiError: "timeout"}.get(
            type(error), "asyncio.exceptions.CancelledError"
        ),
    }
    assert (span.kind, span.status.status_code) == (trace.SpanKind.CONSUMER, trace.StatusCode.ERROR)
    assert [link.context.span_id for link in span.links] == [int("2" * 16, 16)]


def test_a_send_span_is_the_parent_of_the_messages_in_its_block(spans: InMemorySpanExporter) -> None:
    before = with_current_trace(None)
    with otel.processing(ORDER), otel.sending("meals", count=2):
        headers = dict(with_current_trace(None) or ())
    assert with_current_trace(None) == before
    send, process = spans.get_finished_spans()
    assert (send.name, send.kind, send.parent.span_id) == (
        "send meals",
        trace.SpanKind.PRODUCER,
        process.context.span_id,
    )
    assert send.attributes["messaging.batch.message_count"] == 2
    assert f"{send.context.span_id:016x}".encode() in headers["traceparent"]
    assert headers["tracestate"] == b"ot=th:8"


@pytest.mark.parametrize("is_recorded", [True, False], ids=["with an SDK", "without"])
async def test_baggage_reaches_a_job_and_its_children(spans, monkeypatch, corgi_embedded, is_recorded) -> None:
    if not is_recorded:
        monkeypatch.setattr(otel, "_tracer", trace.NoOpTracer())
    otel.instrument(app := corgi.App("shop"))

    @app.job()
    def tenant() -> str:
        return str(baggage.get_baggage("tenant"))

    @app.job()
    async def parent(job: corgi.Context) -> list[str]:
        return [tenant(), await job.step("step", tenant, returns=str), await job.call("child", tenant)]

    token = context.attach(baggage.set_baggage("tenant", "café, inc"))
    first = await parent.submit()
    context.detach(token)
    second = await parent.submit()
    await corgi_embedded.run_until_idle(app)
    assert [await first.result(), await second.result()] == [["café, inc"] * 3, ["None"] * 3]


async def test_spans_of_a_job_name_its_server_and_message(spans, corgi_embedded) -> None:
    otel.instrument(app := corgi.App("shop"))

    @app.job()
    async def bill() -> None: ...

    await bill.submit()
    await corgi_embedded.run_until_idle(app)
    server = (await app.client()).endpoint.addresses[0]
    names = ("server.address", "server.port", "messaging.message.id")
    found = [tuple(span.attributes[name] for name in names) for span in spans.get_finished_spans()]
    assert found == [(*server, "shop.bill/0@0")] * 2


@pytest.mark.parametrize("through_lambda", [False, True])
async def test_traced_handler_has_the_baggage_of_its_message(spans, through_lambda: bool) -> None:
    async def handle(_: corgi.Message[bytes]) -> object:
        return baggage.get_all(), dict(with_current_trace(None) or ())["baggage"]

    handler = (lambda message: handle(message)) if through_lambda else handle  # noqa: PLW0108 - it hides the coroutine
    message = corgi.Message("orders", 3, 7, value=b"", headers=(("baggage", b"a=1"), ("baggage", b"b=2")))
    assert await traced(handler)(message) == ({"a": "1", "b": "2"}, b"a=1,b=2")
    assert not baggage.get_all()
