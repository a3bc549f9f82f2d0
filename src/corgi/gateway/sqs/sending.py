"""SendMessage and SendMessageBatch. A response is sent once its messages are durable."""

import asyncio
import re
from collections.abc import Sequence
from hashlib import blake2b, sha256
from secrets import token_bytes
from time import time
from typing import Any, NamedTuple

from corgi import Corgi, PendingReceipt, Receipt, Timer
from corgi._internal import publish_unowned, start_task
from corgi.base.errors import CorgiError, without_tracebacks
from corgi.base.limits import MIB
from corgi.gateway.sqs import records
from corgi.gateway.sqs.batches import Outcome, batch_result, check_entries, single_result
from corgi.gateway.sqs.errors import SqsError, invalid, missing, sqs_error, within
from corgi.gateway.sqs.queues import NUMBERS, Call, Queue
from corgi.gateway.sqs.shapes import Batch, Result, Send
from corgi.integration import Header

BATCH_BYTES_MAX = MIB
DEDUPLICATION_S = 300
TOKEN = re.compile(r"[!-~]{1,128}")  # a message group, a deduplication ID or a receive attempt


class Outgoing(NamedTuple):
    """A validated message. ``key`` is its message group."""

    topic: str
    value: bytes
    key: bytes | None
    headers: Sequence[Header]
    dedup_id: str | None = None
    dedup_s: int | None = None
    delay_s: int = 0
    partition: int | None = None


Published = Receipt | Timer | CorgiError


async def send_message(call: Call, request: Send) -> Result:
    return single_result(await _send(call, await call.queue(request.queue_url), [request]))


async def send_message_batch(call: Call, request: Batch[Send]) -> Result:
    queue, entries = await call.queue(request.queue_url), request.entries
    check_entries(entries)
    if (size := sum(map(_size, entries))) > BATCH_BYTES_MAX:
        raise SqsError("BatchRequestTooLong", f"The messages have {size} bytes; the limit is {BATCH_BYTES_MAX}.")
    return batch_result(entries, await _send(call, queue, entries))


async def _send(call: Call, queue: Queue, entries: Sequence[Send]) -> list[Outcome]:
    """As in SQS, an invalid entry fails the whole batch of a FIFO queue, so that no later entry overtakes it."""
    trace = records.trace_headers(call.login.headers.get("x-amzn-trace-id", ""))
    outcomes: list[Outcome] = []
    valid: list[tuple[int, Outgoing, dict[str, Any]]] = []
    size_max, delay_s, now_ms = queue.number("MaximumMessageSize"), queue.number("DelaySeconds"), int(time() * 1000)
    for entry in entries:
        try:
            message, result = _checked(queue, entry, size_max, delay_s, trace)
        except SqsError as error:
            if queue.fifo:
                raise
            outcomes.append(without_tracebacks(error))
        else:
            valid.append((len(outcomes), message, result))
            outcomes.append(result)
    publish = publish_in_order if queue.fifo else _publish_all
    published = await publish(call.mq, [message for _, message, _ in valid], now_ms)
    for (at, message, result), one in zip(valid, published, strict=True):
        if isinstance(one, CorgiError):
            outcomes[at] = sqs_error(one)
        elif isinstance(one, Receipt):
            mark = now_ms if message.dedup_id is None else message.dedup_id.encode()
            result["MessageId"] = records.stored_id(queue.name, one.partition, one.offset, mark)
            if queue.fifo:
                result["SequenceNumber"] = records.sequence_number(one.offset)
        elif "MessageId" not in result:  # it repeats a message that was sent while the queue had a delay
            result["MessageId"] = records.uuid_of(one.id.encode())
    return outcomes


def _size(entry: Send) -> int:
    body = entry.message_body
    size = len(body) if body.isascii() else len(body.encode())
    for name, one in entry.message_attributes.items() if entry.message_attributes else ():
        size += len(f"{name}{one.data_type}{one.string_value or ''}".encode()) + len(one.binary_value or b"")
    return size


def _checked(
    queue: Queue, entry: Send, size_max: int, delay_s: int, trace: Sequence[Header] = ()
) -> tuple[Outgoing, dict[str, Any]]:
    """Return the message to publish, and the part of its result that is known already. Raises SqsError.

    ``trace`` is the request's trace header, which the entry's own overrides.
    """
    value, group = entry.message_body.encode(), entry.message_group_id
    if not value:
        raise missing("MessageBody")
    if (size := _size(entry)) > size_max:
        raise invalid(f"The message has {size} bytes; the queue's MaximumMessageSize is {size_max}.")
    if records.text_of(value) is None:
        raise SqsError("InvalidMessageContents", "The body contains a character that XML does not allow.")
    result: dict[str, Any] = {"MD5OfMessageBody": records.digest(value)}
    headers: list[Header] = []
    if entry.message_attributes:
        attributes = records.checked_attributes(entry.message_attributes)
        result["MD5OfMessageAttributes"] = records.digest_of_attributes(attributes)
        headers = records.headers_of(attributes)
    if entry.message_system_attributes:
        system = records.checked_system_attributes(entry.message_system_attributes)
        result["MD5OfMessageSystemAttributes"] = records.digest_of_attributes(system)
        trace = [(records.TRACE, text) for _, text in system.values()]
    headers += trace
    key = None if group is None else checked_token("MessageGroupId", group).encode()
    dedup_id = None
    if queue.fifo:
        dedup_id = _deduplication_id(queue, entry, value)
    elif entry.message_deduplication_id is not None:
        raise invalid("MessageDeduplicationId is valid only for a FIFO queue.")
    elif entry.delay_seconds is not None:
        delay_s = within("DelaySeconds", entry.delay_seconds, *NUMBERS["DelaySeconds"][:2])
    if delay_s:
        result["MessageId"] = records.uuid_of(token_bytes(16))
        headers.append((records.MESSAGE_ID, result["MessageId"].encode()))
    return Outgoing(queue.name, value, key, headers, dedup_id, DEDUPLICATION_S if dedup_id else None, delay_s), result


def _deduplication_id(queue: Queue, entry: Send, value: bytes) -> str:
    """Return the ID of a FIFO message. Its scope precedes it, with a space, which an SQS ID cannot contain."""
    if entry.message_group_id is None:
        raise missing("MessageGroupId")
    if entry.delay_seconds:
        raise invalid("A message of a FIFO queue cannot have its own DelaySeconds; set the queue's attribute.")
    if entry.message_deduplication_id is not None:
        id_ = checked_token("MessageDeduplicationId", entry.message_deduplication_id)
    elif queue.attribute("ContentBasedDeduplication") == "true":
        id_ = sha256(value).hexdigest()
    else:
        raise invalid("The message needs a MessageDeduplicationId, because ContentBasedDeduplication is not enabled.")
    if queue.attribute("DeduplicationScope") == "messageGroup":
        return f"{blake2b(entry.message_group_id.encode(), digest_size=16).hexdigest()} {id_}"
    return id_


def checked_token(name: str, text: str) -> str:
    if not TOKEN.fullmatch(text):
        raise invalid(f"{name} must have 1 to 128 ASCII letters, digits or punctuation characters.")
    return text


async def _publish_all(mq: Corgi, messages: Sequence[Outgoing], now_ms: int) -> list[Published]:
    """Publish to a standard queue. Messages without a delay share one batch."""
    if any(message.delay_s for message in messages):
        return await asyncio.gather(*[_publish(mq, message, now_ms) for message in messages])
    pending: list[PendingReceipt | CorgiError] = []
    for topic, value, key, headers, *_ in messages:
        try:
            pending.append(publish_unowned(mq, topic, value, key, headers or None, now_ms))
        except CorgiError as error:
            pending.append(without_tracebacks(error))
    published: list[Published] = []
    for one in pending:
        try:
            published.append(one if isinstance(one, CorgiError) else await one)
        except CorgiError as error:
            published.append(without_tracebacks(error))
    return published


async def publish_in_order(mq: Corgi, messages: Sequence[Outgoing], now_ms: int) -> list[Published]:
    """Publish messages with deduplication IDs, and keep the order of each key.

    Each is a request of its own, which a failover could reorder. So a message waits until its predecessor is stored,
    and fails with it.
    """
    last: dict[object, asyncio.Task[Published]] = {}

    async def after(earlier: Sequence[asyncio.Task[Published]], message: Outgoing) -> Published:
        for task in earlier:
            if isinstance(error := await task, CorgiError):
                return error
        return await _publish(mq, message, now_ms)

    tasks = []
    for message in messages:
        names = [message.dedup_id] + [(message.topic, message.key)] * bool(message.key)
        tasks.append(start_task(after([last[name] for name in names if name in last], message)))
        last |= dict.fromkeys(names, tasks[-1])
    return await asyncio.gather(*tasks)


async def _publish(mq: Corgi, message: Outgoing, now_ms: int) -> Published:
    options: dict[str, Any] = {"delay": message.delay_s} if message.delay_s else {}
    try:
        published: Receipt | Timer = await mq.publish(
            message.topic, message.value, key=message.key, headers=message.headers, timestamp=now_ms,
            dedup_id=message.dedup_id, dedup_for=message.dedup_s, partition=message.partition, **options,
        )  # fmt: skip
    except CorgiError as error:
        return without_tracebacks(error)
    return published
