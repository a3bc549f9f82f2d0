"""Publishing one message or a batch."""

import asyncio
from base64 import b64encode
from collections.abc import Iterator, Sequence
from itertools import repeat
from operator import attrgetter
from typing import Annotated, Any, Protocol, cast
from urllib.parse import parse_qsl

import msgspec
from litestar import post
from litestar.params import JSONBody, SkipValidation
from litestar.types import Receive, Scope, Send
from msgspec import Meta

from corgi import Corgi, Receipt, Timer
from corgi._internal import DECODER_LOCK
from corgi.base.errors import CorgiError
from corgi.base.support.portions import Portions
from corgi.gateway.api.common import Client, Duration, PartitionNumber, TopicPath, bytes_of, seconds_of
from corgi.gateway.api.request_headers import kept_headers, traced
from corgi.gateway.bodies import SLASH, GatewayRequest, decode_json, plain_json, read_body
from corgi.gateway.context import gateway_of
from corgi.gateway.limits import BATCH_MESSAGES_MAX
from corgi.gateway.problems import Problem, error_of_all, problem_of
from corgi.gateway.responses import Encoded, Handled, send_json

TASKS_AT_ONCE = 500  # messages with options that are published concurrently
ABSENT: Any = msgspec.UNSET  # a Raw field cannot be in a union, and null is a value
_options_of = attrgetter(
    "key_base64", "partition", "timestamp", "delay", "deliver_at", "priority", "expires", "headers", "dedup_id"
)
_NO_OPTIONS = (None,) * 9
_Time = Annotated[int, Meta(ge=0, le=2**53)]


class HasValue(Protocol):
    """A message in a JSON body."""

    value: str | None
    value_base64: str | None
    json: msgspec.Raw


class Options(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """How to publish a message.

    Attributes:
        key: The key, as text. Messages with the same key stay in order.
        key_base64: The key in Base64, if it is not text.
        partition: The partition. By default, the key selects it.
        timestamp: The message's time in milliseconds since 1970. By default, now.
        delay: Store the message now, and publish it after this duration, such as `30s` or `1h30m`.
        deliver_at: Store the message now, and publish it at this time, in milliseconds since 1970.
        priority: On a topic with priorities, higher ones are delivered sooner.
        expires: On a topic with queues, do not deliver the message after this duration.
    """

    key: str | None = None
    key_base64: str | None = None
    partition: PartitionNumber | None = None
    timestamp: _Time | None = None
    delay: Duration | None = None
    deliver_at: _Time | None = None
    priority: Annotated[int, Meta(ge=0, le=15)] | None = None
    expires: Duration | None = None


class NewMessage(Options, gc=False):
    """A message to publish. It has one of the three value fields, or none for a tombstone.

    Attributes:
        value: The value, as text.
        value_base64: The value in Base64.
        json: The value as any JSON, which is stored as it was written.
        headers: The headers.
        dedup_id: A message with the same ID as a recent one is not stored again.
    """

    value: str | None = None
    value_base64: str | None = None
    json: msgspec.Raw = ABSENT
    headers: dict[str, str | None] | None = None
    dedup_id: str | None = None


class Batch(msgspec.Struct, forbid_unknown_fields=True):
    """Messages to publish. Each is stored or refused on its own.

    Attributes:
        messages: The messages, in order.
    """

    messages: Annotated[list[NewMessage], Meta(min_length=1, max_length=BATCH_MESSAGES_MAX)]


class _TextMessage(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    value: str
    key: str | None = None


class _TextBatch(msgspec.Struct, forbid_unknown_fields=True):
    messages: Annotated[list[_TextMessage], Meta(min_length=1, max_length=BATCH_MESSAGES_MAX)]


class Published(msgspec.Struct, omit_defaults=True, gc=False):
    """The outcome of publishing one message.

    Attributes:
        partition: The partition.
        offset: The offset. Delayed and spooled messages have none yet.
        duplicate: An earlier message had the same deduplication ID, so this one was not stored.
        timer: The ID with which a delayed message can be cancelled.
        due: When a delayed message will be published, in milliseconds since 1970.
        spooled_on: The node that accepted the message without a quorum.
        error: In a batch, why this message failed.
    """

    partition: int | None = None
    offset: int | None = None
    duplicate: bool = False
    timer: str | None = None
    due: int | None = None
    spooled_on: int | None = None
    error: Problem | None = None


class BatchResult(msgspec.Struct):
    """The outcomes of a batch.

    Attributes:
        failed: The number of messages that failed.
        results: The outcome of each message, in order.
    """

    failed: int
    results: list[Published]


@post("/topics/{topic:str}/messages", opt={"raw_body": True, "query": Options, "idempotent": True})
async def publish_message() -> Handled[Published]:
    """Publish a message

    The request body is the value, whatever its type. JSON is checked for syntax. `Content-Type`, CloudEvents' `ce-*`
    headers and the W3C trace context become message headers. The response is sent once the message is durable.
    """
    return Handled(_publish_message)


async def _publish_message(scope: Scope, receive: Receive, send: Send) -> None:
    """This is the hot path, so it reads its own parameters."""
    mq = (await gateway_of(scope).caller(scope)).mq
    body, arguments = await single_message(scope, receive)
    topic = scope["path_params"]["topic"].replace(SLASH, "/")
    await send_json(send, _published(await traced(scope["headers"], mq.publish(topic, body, **arguments))), 201)


async def single_message(scope: Scope, receive: Receive, ignored: tuple[str, ...] = ()) -> tuple[bytes, dict[str, Any]]:
    """Return a request's value, and the keyword arguments of ``Corgi.publish``. ``ignored`` are other parameters."""
    arguments, keep = _query_arguments(scope["query_string"], ignored) if scope["query_string"] else ({}, [])
    if headers := kept_headers(scope["headers"], keep, arguments.get("headers", [])):
        arguments["headers"] = headers
    is_json = False
    for name, value in scope["headers"]:
        if name == b"content-type":
            is_json = value.partition(b";")[0].rstrip().lower() == b"application/json"
        elif name == b"idempotency-key":
            arguments["dedup_id"] = value.decode("latin-1")
    body = await read_body(scope, receive)
    return _checked_json(body) if is_json else body, arguments


@post("/topics/{topic:str}/batch", opt={"partial": True, "idempotent": True, "flat_body": _TextBatch})
async def publish_batch(
    request: GatewayRequest, mq: Client, topic: TopicPath, data: SkipValidation[JSONBody[Batch]]
) -> Encoded[BatchResult]:
    """Publish a batch

    The status is 207 if only some messages were stored, and that of the first error if none was. With an
    `Idempotency-Key`, each message without a `dedup_id` gets that key and its position as its ID. Each message
    without a `traceparent` header gets the request's W3C trace context.
    """
    prefix = request.headers.get("idempotency-key")
    batch = cast("Batch | _TextBatch", data)
    if isinstance(batch, _TextBatch) and prefix is not None:
        batch = Batch([NewMessage(key=one.key, value=one.value) for one in batch.messages])
    messages = batch.messages
    if isinstance(batch, _TextBatch):
        publishing = _publish_plain(mq, topic, messages, [one.value.encode() for one in batch.messages])
    elif prefix is None and all(map(_NO_OPTIONS.__eq__, map(_options_of, messages))):
        publishing = _publish_plain(mq, topic, messages, list(map(value_of, batch.messages)))
    else:
        publishing = _publish_each(mq, topic, batch.messages, list(map(value_of, batch.messages)), prefix)
    results, errors = await traced(request.scope["headers"], publishing)
    if len(errors) == len(messages):
        raise error_of_all(errors)
    return Encoded(BatchResult(len(errors), results), 207 if errors else 201)


def _checked_json(body: bytes) -> bytes:
    try:
        decode_json(body := plain_json(body), msgspec.Raw)
    except CorgiError as error:
        hint = "correct the JSON, or send another Content-Type, such as text/plain, to store the body unchecked"
        raise CorgiError(error.code, error.message, hint=hint) from None
    return body


def value_of(message: HasValue) -> bytes | None:
    """Return the one value field that is set, as bytes. Raises "invalid-argument"."""
    if message.json is ABSENT:
        return bytes_of(message.value, message.value_base64, "value")
    if message.value is not None or message.value_base64 is not None:
        raise CorgiError("invalid-argument", "give only one of value, value_base64 and json")
    return bytes(message.json)


async def _publish_plain(
    mq: Corgi, topic: str, messages: Sequence[NewMessage | _TextMessage], values: list[bytes | None]
) -> tuple[list[Published], list[CorgiError]]:
    """Publish keys and values. The results are built for each run of offsets, not for each message."""
    items: list[Any] = values
    if None in values or any([one.key is not None for one in messages]):  # noqa: C419 - a list is faster
        items = [(None if one.key is None else one.key.encode(), v) for one, v in zip(messages, values, strict=True)]
    results: list[Published] = []
    errors: list[CorgiError] = []
    for outcome, position, count in (await mq.publish_many(topic, items, return_errors=True))._runs():
        if (error := outcome.observe_error()) is not None:
            errors += [error] * count
            results += [Published(error=problem_of(error))] * count
        elif outcome.base_offset >= 0:
            first = outcome.base_offset + outcome.position_of(position)
            results += map(Published, repeat(outcome.partition), range(first, first + count))
        else:
            results += [Published(outcome.partition, spooled_on=outcome.spooled_on or None)] * count
    return results, errors


async def _publish_each(
    mq: Corgi, topic: str, messages: list[NewMessage], values: list[bytes | None], prefix: str | None
) -> tuple[list[Published], list[CorgiError]]:
    errors: list[CorgiError] = []

    async def publish(index: int) -> Published:
        message = messages[index]
        try:
            arguments = _arguments(message)
            if message.headers:
                arguments["headers"] = {name: v if v is None else v.encode() for name, v in message.headers.items()}
            if message.dedup_id is not None or prefix is not None:
                arguments["dedup_id"] = f"{prefix}:{index}" if message.dedup_id is None else message.dedup_id
            return _published(await mq.publish(topic, values[index], **arguments))
        except CorgiError as error:
            errors.append(error)
            return Published(error=problem_of(error))

    await mq.topic_known(topic)
    results: list[Published] = []
    portions, clock = Portions(), asyncio.get_running_loop().time
    while len(results) < len(messages):
        indexes, failed, now = [], len(errors), clock()
        for index in _concurrent(messages, len(results), prefix):
            indexes.append(index)
            portions.add(_size_of(messages[index], values[index]), now)
            if portions.is_full:
                break
        results += await asyncio.gather(*map(publish, indexes))
        portions.finish(clock(), has_stored=len(errors) - failed < len(indexes))
    return results, errors


def _size_of(message: NewMessage, value: bytes | None) -> int:
    header_bytes = sum([len(text or "") for text in message.headers.values()]) if message.headers else 0
    return len(value or b"") + len(message.key or "") + header_bytes


def _concurrent(messages: list[NewMessage], first: int, prefix: str | None) -> Iterator[int]:
    """Yield the next indexes that can be sent together. Messages with and without an ID would overtake each other."""
    has_ids: dict[str | int, bool] = {}  # by key, or by partition for messages without one
    for index, message in enumerate(messages[first : first + TASKS_AT_ONCE], first):
        key = message.key_base64 if message.key is None else b64encode(message.key.encode()).decode()
        has_id = message.dedup_id is not None or prefix is not None
        lane = message.partition if key is None else key
        if lane is not None and has_ids.setdefault(lane, has_id) != has_id:
            return
        yield index


def _query_arguments(query: bytes, ignored: tuple[str, ...]) -> tuple[dict[str, Any], list[str]]:
    """Return the keyword arguments of ``Corgi.publish``, and the request headers to keep."""
    try:
        pairs = parse_qsl(query.decode(), keep_blank_values=True, errors="strict")
        given = {name: text for name, text in pairs if name not in ("header", "keep_header", *ignored)}
        with DECODER_LOCK:
            options = msgspec.convert(given, Options, strict=False)
    except (msgspec.ValidationError, ValueError) as error:
        raise CorgiError("invalid-argument", f"the query is invalid: {error}") from None
    arguments = _arguments(options)
    if headers := [text.partition(":") for name, text in pairs if name == "header"]:
        arguments["headers"] = [(name, value.encode() if colon else None) for name, colon, value in headers]
    return arguments, [text for name, text in pairs if name == "keep_header"]


def _arguments(options: Options) -> dict[str, Any]:
    """Return the keyword arguments of ``Corgi.publish``."""
    arguments = {
        "key": bytes_of(options.key, options.key_base64, "key"),
        "partition": options.partition,
        "timestamp": options.timestamp,
        "delay": options.delay and (seconds_of(options.delay, "delay") or None),
        "deliver_at": options.deliver_at,
        "priority": options.priority,
        "expires": options.expires and seconds_of(options.expires, "expires"),
    }
    return {name: value for name, value in arguments.items() if value is not None}


def _published(result: Receipt | Timer) -> Published:
    duplicate = result.duplicate
    if isinstance(result, Timer):
        return Published(result.partition, None, duplicate, result.id, result.due)
    offset = result.offset if result.offset >= 0 else None
    return Published(result.partition, offset, duplicate, None, None, result.spooled_on or None)


HANDLERS = (publish_message, publish_batch)
