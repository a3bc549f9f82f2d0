"""Publishing with a deduplication ID or a timer ID. Each such message is a request of its own."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from corgi.base.errors import CorgiError
from corgi.base.origin_headers import DEDUP_ID, TIMER_NAME_BYTES_MAX, UNIQUE
from corgi.base.records import Header, encode_batch
from corgi.client.arguments import Duration, Time, milliseconds, seconds, short_id, topic_name
from corgi.client.messages import Receipt
from corgi.client.publish.timers import Timer, Timers, due_time
from corgi.client.publish.timers import timer_id as public_timer_id
from corgi.client.transport.dedup_ids import partition_of_id
from corgi.client.transport.requests import ask_for, route_of, time_left
from corgi.client.transport.shell import Shell
from corgi.client.transport.write_calls import write_call
from corgi.wire.dedup_messages import DEDUP_ID_BYTES_MAX, TOKEN_BYTES, WINDOW_MS_MAX, PublishOnce, PublishOnceReply

DEDUP_FOR_DEFAULT = "10m"


class Once(NamedTuple):
    """The arguments of ``publish`` that deduplicate or delay a message."""

    dedup_id: str | None
    dedup_for: Duration | None
    timer_id: str | None
    delay: Duration | None
    deliver_at: Time | None


@write_call
async def publish_once(
    shell: Shell,
    timers: Timers,
    topic: str,
    value: bytes | None,
    key: bytes | None,
    headers: Sequence[Header],
    timestamp: Time | None,
    partition: int | None,
    *,
    dedup_id: str | None,
    dedup_for: Duration | None,
    timer_id: str | None,
    delay: Duration | None,
    deliver_at: Time | None,
    timeout_s: float,
) -> Receipt | Timer:
    """Implement ``publish`` with ``dedup_id`` or ``timer_id``. Return the result of the first publish."""
    once = Once(dedup_id, dedup_for, timer_id, delay, deliver_at)
    token = bytes.fromhex(shell.token() + shell.token())[:TOKEN_BYTES]
    fields = key, value, headers
    partition, reply = await send_once(shell, topic, fields, timestamp, partition, once, token, timeout_s)
    if reply.timer:
        id_text = public_timer_id(topic, partition, reply.timer)
        return Timer(timers, id_text, topic, partition, reply.due_ms, reply.duplicate)
    return Receipt(topic, partition, reply.offset, reply.timestamp_ms, duplicate=reply.duplicate)


async def send_once(
    shell: Shell,
    topic: str,
    fields: tuple[bytes | None, bytes | None, Sequence[Header]],
    timestamp: Time | None,
    partition: int | None,
    once: Once,
    token: bytes,
    timeout_s: float,
    unique: bytes = b"",
) -> tuple[int, PublishOnceReply]:
    """Publish a key, a value and headers. Return the partition, and the result of the first publish."""
    key, value, headers = fields
    delayed = once.delay is not None or once.deliver_at is not None
    id_, window_ms, name = _identity(once.dedup_id, once.dedup_for, once.timer_id, delayed=delayed)
    delay_ms, due_ms = due_time(once.delay, once.deliver_at)
    expected_ms = int(shell.wall() * 1000) + delay_ms if due_ms < 0 else due_ms
    # A copy of a consumed message carries the header of the publish that it came from.
    headers = [header for header in headers if header[0] != DEDUP_ID] + [(DEDUP_ID, id_)] * bool(id_)
    if unique:
        headers = [header for header in headers if header[0] != UNIQUE] + [(UNIQUE, unique)]
    batch = encode_batch([(key, value, headers, expected_ms if timestamp is None else milliseconds(timestamp))])
    began = shell.loop.time()
    route = await route_of(shell, topic_name(topic), timeout_s)
    timeout_s = time_left(shell, timeout_s, began)
    partition = partition_of_id(route, id_ or name or unique or token, key, partition)
    request = PublishOnce(
        token, route.topic, partition, len(batch), id_, window_ms, due_ms, delay_ms if delayed else -1, name,
        unique=bool(unique),
    )  # fmt: skip
    reply = await ask_for(
        shell, request, PublishOnceReply, group=int(route.groups[partition]), payload=(batch,),
        timeout_s=timeout_s or shell.options.publish_timeout_s,
    )  # fmt: skip
    return partition, reply


def _identity(
    dedup_id: str | None, dedup_for: Duration | None, timer_id: str | None, *, delayed: bool
) -> tuple[bytes, int, bytes]:
    """Validate the arguments, and return the deduplication ID, its window in ms, and the timer's name."""
    if dedup_id is None:
        if dedup_for is not None:
            raise CorgiError("invalid-argument", "dedup_for needs a dedup_id")
        if timer_id is not None and not delayed:
            raise CorgiError("invalid-argument", "timer_id needs delay or deliver_at")
        return b"", 0, b"" if timer_id is None else short_id(timer_id, "timer_id", TIMER_NAME_BYTES_MAX)
    if timer_id is not None:
        raise CorgiError("invalid-argument", "pass either dedup_id or timer_id, not both")
    return *dedup_window(dedup_id, dedup_for), b""


def dedup_window(dedup_id: str, dedup_for: Duration | None) -> tuple[bytes, int]:
    """Validate the arguments, and return the deduplication ID and its window in ms."""
    window_ms = int(seconds(DEDUP_FOR_DEFAULT if dedup_for is None else dedup_for, "dedup_for") * 1000)
    if window_ms > WINDOW_MS_MAX:
        raise CorgiError("invalid-argument", f"dedup_for must be at most 30 days, not {dedup_for!r}")
    return short_id(dedup_id, "dedup_id", DEDUP_ID_BYTES_MAX), window_ms
