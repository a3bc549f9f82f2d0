"""Publishing with a deduplication ID or a timer ID."""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from corgi.base.errors import CorgiError
from corgi.base.ids import TopicId
from corgi.base.jobs.origin_headers import DEDUP_ID, TIMER_NAME_BYTES_MAX, UNIQUE
from corgi.base.records import Header, encode_batch
from corgi.client.arguments import Duration, Time, milliseconds, seconds, short_id, topic_name
from corgi.client.core.routing import TopicRoute
from corgi.client.messages import Receipt
from corgi.client.publish.call_order import lane_of
from corgi.client.publish.gathering import Gatherer, Item, marks_in
from corgi.client.publish.timers import Timer, Timers, due_time
from corgi.client.publish.timers import timer_id as public_timer_id
from corgi.client.transport.dedup_ids import partition_of_id
from corgi.client.transport.requests import route_of, time_left
from corgi.client.transport.shell import Shell
from corgi.client.transport.write_calls import gather_writes, write_call
from corgi.wire.dedup_messages import DEDUP_ID_BYTES_MAX, TOKEN_BYTES, WINDOW_MS_MAX, PublishOnce, PublishOnceReply

DEDUP_FOR_DEFAULT = "10m"
Fields = tuple[bytes | None, bytes | None, Sequence[Header]]  # a key, a value and headers


class CopyId(str):
    """The deduplication ID of a letter's copy. It is not a header of the message, so it ignores the key."""

    __slots__ = ()


class Once(NamedTuple):
    """The arguments of ``publish`` that deduplicate or delay a message."""

    dedup_id: str | None
    dedup_for: Duration | None
    timer_id: str | None
    delay: Duration | None
    deliver_at: Time | None


@write_call
async def publish_once(
    gatherer: Gatherer,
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
    fields, token = (key, value, headers), _new_token(gatherer.shell)
    partition, reply = await send_once(gatherer, topic, fields, timestamp, partition, once, token, timeout_s)
    return _result(timers, topic, partition, reply)


async def publish_in_order(
    gatherer: Gatherer,
    timers: Timers,
    topic: str,
    partition: int | None,
    messages: Sequence[tuple[Fields, Once]],
    report: Callable[[int, Receipt | Timer | CorgiError], None],
) -> None:
    """Publish messages like ``publish_once``, those of each partition in order and up to its first error.

    ``report`` receives each message's position and outcome. A message that it is not called for was not stored.
    """
    shell, route = gatherer.shell, await route_of(gatherer.shell, topic_name(topic))
    by_partition: dict[int, list[Item]] = {}
    positions: dict[int, int] = {}  # by the identity of an item
    invalid: tuple[int, CorgiError] | None = None
    for position, (fields, once) in enumerate(messages):
        try:
            item = _addressed(route, *_draft(shell, fields, None, once, _new_token(shell)), fields, partition)
        except CorgiError as error:
            invalid = position, error
            break
        by_partition.setdefault(item.request.partition, []).append(item)
        positions[id(item)] = position

    def ended(item: Item, outcome: PublishOnceReply | CorgiError) -> None:
        result = outcome if isinstance(outcome, CorgiError) else _result(timers, topic, item.request.partition, outcome)
        report(positions[id(item)], result)

    timeout_s = shell.options.publish_timeout_s
    await gather_writes([gatherer.send_in_order(items, timeout_s, ended) for items in by_partition.values()])
    if invalid is not None:
        report(*invalid)


def _new_token(shell: Shell) -> bytes:
    return bytes.fromhex(shell.token() + shell.token())[:TOKEN_BYTES]


def _result(timers: Timers, topic: str, partition: int, reply: PublishOnceReply) -> Receipt | Timer:
    if reply.timer:
        id_text = public_timer_id(topic, partition, reply.timer)
        return Timer(timers, id_text, topic, partition, reply.due_ms, reply.duplicate)
    return Receipt(topic, partition, reply.offset, reply.timestamp_ms, duplicate=reply.duplicate)


async def send_once(
    gatherer: Gatherer,
    topic: str,
    fields: Fields,
    timestamp: Time | None,
    partition: int | None,
    once: Once,
    token: bytes,
    timeout_s: float,
    unique: bytes = b"",
) -> tuple[int, PublishOnceReply]:
    """Publish a key, a value and headers. Return the partition, and the result of the first publish."""
    shell = gatherer.shell
    request, batch, selector = _draft(shell, fields, timestamp, once, token, unique)
    with gatherer.order.enter(lane_of(topic, fields[0], partition, request.is_delayed)):
        began = shell.loop.time()
        route = await route_of(shell, topic_name(topic), timeout_s)
        timeout_s = time_left(shell, timeout_s, began) or shell.options.publish_timeout_s
        item = _addressed(route, request, batch, selector, fields, partition)
        return item.request.partition, await gatherer.send(item, timeout_s)


def _draft(
    shell: Shell, fields: Fields, timestamp: Time | None, once: Once, token: bytes, unique: bytes = b""
) -> tuple[PublishOnce, bytes, bytes]:
    """Validate a publish. Return its request without a partition, its batch, and the ID that selects a partition."""
    key, value, headers = fields
    delayed = once.delay is not None or once.deliver_at is not None
    id_, window_ms, name = _identity(once.dedup_id, once.dedup_for, once.timer_id, delayed=delayed)
    delay_ms, due_ms = due_time(once.delay, once.deliver_at)
    expected_ms = int(shell.wall() * 1000) + delay_ms if due_ms < 0 else due_ms
    # A copy of a consumed message carries the header of the publish that it came from.
    headers = [header for header in headers if header[0] != DEDUP_ID]
    if id_ and not isinstance(once.dedup_id, CopyId):
        headers.append((DEDUP_ID, id_))
    if unique:
        headers = [header for header in headers if header[0] != UNIQUE] + [(UNIQUE, unique)]
    batch = encode_batch([(key, value, headers, expected_ms if timestamp is None else milliseconds(timestamp))])
    request = PublishOnce(
        token, TopicId(0), 0, len(batch), id_, window_ms, due_ms, delay_ms if delayed else -1, name,
        unique=bool(unique),
    )  # fmt: skip
    return request, batch, id_ or name or unique or token


def _addressed(
    route: TopicRoute, request: PublishOnce, batch: bytes, selector: bytes, fields: Fields, partition: int | None
) -> Item:
    key, _, headers = fields
    partition = partition_of_id(route, selector, key, partition)
    request = replace(request, topic=route.topic, partition=partition)
    return Item(request, batch, int(route.groups[partition]), route.batch_bytes_max, marks_in(headers))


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
