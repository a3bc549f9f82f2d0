"""Delayed messages that are stored atomically with other messages, or that replace a named timer.

A timer cannot take part in a two-phase transaction, so all messages must be in one Paxos group. The caller declares
that, with colocated topics and one key. Messages that merely happen to share a Paxos group are refused, because the
same program would fail with another key or in another cluster.
"""

from collections.abc import Sequence
from typing import NamedTuple

from corgi.base.errors import CorgiError
from corgi.base.jobs.origin_headers import TIMER_NAME_BYTES_MAX
from corgi.base.records import RecordFields, encode_batch
from corgi.client.arguments import Duration, Time, short_id
from corgi.client.core.routing import TopicRoute
from corgi.client.messages import Receipt
from corgi.client.publish.call_order import after_earlier_messages
from corgi.client.publish.timers import Timer, Timers, due_time, timer_id
from corgi.client.transport.dedup_ids import partition_of_id
from corgi.client.transport.requests import ask_for, route_of, time_left
from corgi.client.transport.shell import Shell
from corgi.client.transport.write_calls import write_call
from corgi.wire.dedup_messages import TOKEN_BYTES
from corgi.wire.together_messages import PublishTogether, PublishTogetherReply, TimedBatch


class Timing(NamedTuple):
    """When a message is due, and the name of its timer. The fields are those of ``TimedBatch``."""

    due_ms: int = -1
    delay_ms: int = -1
    timer_name: bytes = b""
    replace: bool = False

    def expected_ms(self, now_ms: int) -> int:
        return self.due_ms if self.due_ms >= 0 else now_ms + max(self.delay_ms, 0)


AT_ONCE = Timing()


class TimedMessage(NamedTuple):
    """A message of a transaction."""

    topic: str
    partition: int | None
    record: RecordFields
    timing: Timing = AT_ONCE


def timing_of(delay: Duration | None, deliver_at: Time | None, name: str | None, replace: object) -> Timing:
    """Validate these arguments of ``publish``. Raises "invalid-argument"."""
    if not isinstance(replace, bool):
        raise CorgiError("invalid-argument", f"replace must be True or False, not {replace!r}")
    if replace and name is None:
        raise CorgiError("invalid-argument", "replace needs a timer_id")
    if delay is None and deliver_at is None:
        if name is not None:
            raise CorgiError("invalid-argument", "timer_id needs delay or deliver_at")
        return AT_ONCE
    delay_ms, due_ms = due_time(delay, deliver_at)
    return Timing(due_ms, delay_ms, b"" if name is None else short_id(name, "timer_id", TIMER_NAME_BYTES_MAX), replace)


@write_call
async def publish_together(
    shell: Shell, timers: Timers, items: Sequence[TimedMessage], timeout_s: float
) -> list[Receipt | Timer]:
    """Store all items or none, and return their results in order. Raises CorgiError."""
    began = shell.loop.time()
    routes = {topic: await route_of(shell, topic, timeout_s) for topic in dict.fromkeys([item.topic for item in items])}
    timeout_s = time_left(shell, timeout_s, began)
    partition = _common_partition(shell, items, routes)
    at_once = {(item.topic, partition) for item in items if item.timing == AT_ONCE}
    timeout_s = await after_earlier_messages(shell, at_once, timeout_s)
    runs = _runs(items)
    encoded = [encode_batch([items[position].record for position in run]) for run in runs]
    batches = [
        TimedBatch(routes[items[run[0]].topic].topic, partition, len(batch), *items[run[0]].timing)
        for run, batch in zip(runs, encoded, strict=True)
    ]
    request = PublishTogether(bytes.fromhex(shell.token() + shell.token())[:TOKEN_BYTES], tuple(batches))
    request.check()
    group = int(routes[items[0].topic].groups[partition])
    try:
        reply = await ask_for(shell, request, PublishTogetherReply, group=group, payload=encoded, timeout_s=timeout_s)
    except CorgiError as error:
        if error.code != "duplicate":
            raise
        raise CorgiError(error.code, error.message, hint="to replace that timer, pass replace=True") from None
    results: dict[int, Receipt | Timer] = {}
    for run, stored in zip(runs, reply.batches, strict=True):
        topic = items[run[0]].topic
        if stored.timer:
            results[run[0]] = Timer(timers, timer_id(topic, partition, stored.timer), topic, partition, stored.due_ms)
            continue
        for index, position in enumerate(run):
            offset = stored.offset + index if stored.offset >= 0 else -1
            results[position] = Receipt(topic, partition, offset, reply.timestamp_ms)
    return [results[position] for position in range(len(items))]


def _runs(items: Sequence[TimedMessage]) -> list[list[int]]:
    """Return the positions of the items of each batch. A delayed message has a batch of its own."""
    runs: dict[str | int, list[int]] = {}
    for position, item in enumerate(items):
        runs.setdefault(item.topic if item.timing == AT_ONCE else position, []).append(position)
    return list(runs.values())


def _common_partition(shell: Shell, items: Sequence[TimedMessage], routes: dict[str, TopicRoute]) -> int:
    """Return the partition number of all items. Raises "invalid-argument" unless they were declared to share one."""
    first = routes[items[0].topic]
    for item in items:
        if routes[item.topic].needs_key and item.record[0] is None:
            raise routes[item.topic].keyless()
    if len({selector for item in items if (selector := _selector(item)) is not None}) > 1:
        text = "the messages of a transaction with a delayed message must have the same key"
        raise CorgiError("invalid-argument", text, hint="give them one key, such as the ID of their subject")
    partitions = {_partition(item, routes[item.topic]) for item in items if _selector(item) is not None}
    partition = min(partitions, default=int(shell.chance() * first.partitions))
    for route in routes.values():
        is_beside = route.groups == first.groups
        if route.is_colocated_with(first) is False or not is_beside:
            text = f"a transaction with a delayed message needs colocated topics, unlike {first.name} and {route.name}"
            hint = f"create {route.name} with colocate_with={first.name!r}, and give both the same number of partitions"
            raise CorgiError("invalid-argument", text, hint=hint)
    return partition


def _selector(item: TimedMessage) -> tuple[str, int | bytes] | None:
    """Return what selects the item's partition, or None if it can be in any."""
    key = item.record[0]
    if item.partition is not None:
        return "partition", item.partition
    if key is not None:
        return "key", bytes(key)
    return ("name", item.timing.timer_name) if item.timing.timer_name else None


def _partition(item: TimedMessage, route: TopicRoute) -> int:
    key = item.record[0]
    return partition_of_id(route, item.timing.timer_name, None if key is None else bytes(key), item.partition)
