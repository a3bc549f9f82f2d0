"""``mq.trace``: finds messages, and has the leaders of their partitions assemble the traces."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Iterable, Sequence
from datetime import datetime
from heapq import merge
from itertools import count, islice
from typing import Any, TypeVar, cast

from msgspec.structs import replace

from corgi.base.errors import CorgiError
from corgi.base.ids import Offset
from corgi.client.arguments import OFFSET_MAX, Duration, between, milliseconds, seconds, topic_name
from corgi.client.core.routing import TopicRoute
from corgi.client.messages import Message
from corgi.client.publish.publishing import as_bytes
from corgi.client.shell import Shell
from corgi.client.timers import timer_id, timer_parts
from corgi.client.topics import ask_for, route_of
from corgi.client.trace.model import Kind, MessageTrace, TraceEvent, TracePlace
from corgi.wire.messages import WireMessage
from corgi.wire.trace_bounds import FOUND_MAX, TRACED_MAX
from corgi.wire.trace_messages import FindMessages, FindMessagesReply, TraceInfo, TraceMessages, TraceMessagesReply

PARTITIONS_AT_ONCE = 8

T = TypeVar("T")
R = TypeVar("R", bound=WireMessage)


class Traces:
    """Searches for messages and their traces."""

    def __init__(self, shell: Shell) -> None:
        self._shell = shell

    async def find(
        self,
        topic: str,
        *,
        at: tuple[int, int] | None = None,
        key: str | bytes | None = None,
        header: tuple[str, str | bytes] | None = None,
        timer: str | None = None,
        since: Duration | datetime = "1h",
        until: Duration | datetime | None = None,
        limit: int = 20,
        include_deleted: bool = False,
        include_timers: bool = False,
    ) -> list[MessageTrace]:
        """See ``Corgi.trace``."""
        between(limit, "limit", 1, FOUND_MAX)
        if at is not None and timer is not None:
            raise CorgiError("invalid-argument", "pass either at or timer, not both")
        route = await route_of(self._shell, topic_name(topic))
        if at is not None:
            return [await self._at(route, *at, include_deleted=include_deleted)]
        if timer is not None:
            return await self._timer(route, timer, limit)
        requests = self._requests(route, key, header, since, until, limit)
        traces = await self._messages(route, requests, limit)
        if include_timers:
            found = await _bounded(self._timers(route, replace(request, timers=True)) for request in requests)
            timers = [trace for some in found for trace in some]
            traces += sorted(timers, key=lambda trace: trace.events[0].timestamp)[-limit:]
        return traces

    async def page(
        self,
        topic: str,
        before: Sequence[int] | None,
        *,
        key: bytes | None,
        header: tuple[str, str] | None,
        since: Duration,
        limit: int,
    ) -> tuple[list[MessageTrace], list[int] | None]:
        """Return the newest matches below the offset that ``before`` gives for each partition, newest first.

        The second result is ``before`` for the next page, or None after the last.
        """
        route = await route_of(self._shell, topic_name(topic))
        requests = self._requests(route, key, header, since, None, limit)
        if before is not None:
            limits = {partition: offset for partition, offset in enumerate(before) if offset}
            requests = [replace(one, before=limits[one.partition]) for one in requests if one.partition in limits]
        replies = await _bounded(self._search(route, request) for request in requests)
        columns = [
            [(timestamp, request.partition, offset) for offset, timestamp in reply.found]
            for request, reply in zip(requests, replies, strict=True)
        ]
        newest = list(islice(merge(*columns, reverse=True), limit))  # each partition stays in offset order
        taken, following = set(newest), [0] * route.partitions
        for column in filter(None, columns):
            if left := [offset + 1 for *place, offset in column if (*place, offset) not in taken]:
                following[column[0][1]] = left[0]
            elif len(column) == limit:
                following[column[0][1]] = column[-1][2]
        return await self._traces_of(route, newest), following if any(following) else None

    def _requests(
        self,
        route: TopicRoute,
        key: str | bytes | None,
        header: tuple[str, str | bytes] | None,
        since: Duration | datetime,
        until: Duration | datetime | None,
        limit: int,
    ) -> list[FindMessages]:
        """Return a request for each partition that can have matches."""
        request = FindMessages(
            route.topic,
            0,
            limit,
            as_bytes(key, "key"),
            None if header is None else (header[0], as_bytes(header[1], "header value") or b""),
            self._time_ms(since, "since"),
            -1 if until is None else self._time_ms(until, "until"),
        )
        partitions = range(route.partitions) if request.key is None else [route.keyed[request.key]]
        return [replace(request, partition=partition) for partition in partitions]

    async def _at(self, route: TopicRoute, partition: int, offset: int, *, include_deleted: bool) -> MessageTrace:
        _check_partition(route, partition)
        missing, hint = f"{route.name} has no message {partition}@{offset}", f"see: corgi topic describe {route.name}"
        if not 0 <= offset < OFFSET_MAX:
            raise CorgiError("offset-out-of-range", missing, hint=hint)
        try:
            [trace] = await self._traces(route, partition, [Offset(offset)])
        except CorgiError as error:
            if error.code != "offset-out-of-range":
                raise
            raise CorgiError(error.code, f"{missing}: {error.message}", hint=hint) from None
        if not trace.stored and not include_deleted:
            hint = "include_deleted=True (corgi trace --include-deleted) shows what is still recorded about it"
            raise CorgiError("offset-out-of-range", f"{missing}: it is not stored any more", hint=hint)
        return trace

    async def _timer(self, route: TopicRoute, id_: str, limit: int) -> list[MessageTrace]:
        topic, partition, name = timer_parts(id_)
        if topic != route.name:
            raise CorgiError("invalid-argument", f"the timer {id_} belongs to the topic {topic}, not {route.name}")
        _check_partition(route, partition)
        return await self._timers(route, FindMessages(route.topic, partition, limit, timer=name))

    async def _messages(self, route: TopicRoute, requests: list[FindMessages], limit: int) -> list[MessageTrace]:
        """Return the traces of the newest matches of all partitions, oldest first."""
        replies = await _bounded(self._search(route, request) for request in requests)
        ranked: list[tuple[int, int, Offset]] = []
        for request, reply in zip(requests, replies, strict=True):
            ranked += [(timestamp, request.partition, offset) for offset, timestamp in reply.found]
        return await self._traces_of(route, sorted(ranked)[-limit:])

    async def _traces_of(self, route: TopicRoute, newest: list[tuple[int, int, Offset]]) -> list[MessageTrace]:
        """Return the traces of those (timestamp, partition, offset) that are still stored, in the same order."""
        offsets: dict[int, list[Offset]] = {}
        for _, partition, offset in newest:
            offsets.setdefault(partition, []).append(offset)
        found = await _bounded(self._traces(route, partition, sorted(some)) for partition, some in offsets.items())
        traces = {(trace.message.partition, trace.message.offset): trace for some in found for trace in some}
        return [traces[partition, offset] for _, partition, offset in newest if traces[partition, offset].stored]

    async def _timers(self, route: TopicRoute, request: FindMessages) -> list[MessageTrace]:
        reply = await self._search(route, request)
        return [_trace(route.name, request.partition, info) for info in reversed(reply.timers)]

    async def _search(self, route: TopicRoute, request: FindMessages) -> FindMessagesReply:
        """Repeat the request until the search is complete, and join the replies."""
        whole = FindMessagesReply(0)
        while True:
            reply = await self._ask(route, request.partition, request, FindMessagesReply)
            whole = replace(whole, found=whole.found + reply.found, timers=whole.timers + reply.timers)
            limit = request.limit - len(reply.found) - len(reply.timers)
            if reply.resume < 0 or limit <= 0:
                return whole
            request = replace(request, limit=limit, before=reply.resume)

    async def _traces(self, route: TopicRoute, partition: int, offsets: list[Offset]) -> list[MessageTrace]:
        traces: list[MessageTrace] = []
        while len(traces) < len(offsets):
            request = TraceMessages(route.topic, partition, tuple(offsets[len(traces) : len(traces) + TRACED_MAX]))
            reply = await self._ask(route, partition, request, TraceMessagesReply)
            if not reply.traces:
                raise CorgiError("malformed-frame", "the node's reply has no traces")
            traces += [_trace(route.name, partition, info) for info in reply.traces]
        return traces

    async def _ask(self, route: TopicRoute, partition: int, request: WireMessage, kind: type[R]) -> R:
        try:
            return await ask_for(self._shell, request, kind, group=int(route.groups[partition]))
        except CorgiError as error:
            if error.code != "unsupported-version":
                raise
            text = f"the leader of {route.name} partition {partition} runs a release before 0.3.0 and cannot trace"
            raise CorgiError(error.code, text, hint="upgrade the nodes, or trace with the 0.2.0 client") from None

    def _time_ms(self, time: Duration | datetime, name: str) -> int:
        """Convert a time, or a duration before now."""
        if isinstance(time, datetime):
            return max(milliseconds(time), 0)
        return max(int((self._shell.wall() - seconds(time, name)) * 1000), 0)


def _check_partition(route: TopicRoute, partition: int) -> None:
    if not 0 <= partition < route.partitions:
        text = f"{route.name} has partitions 0 to {route.partitions - 1}, not {partition}"
        raise CorgiError("unknown-partition", text)


def _trace(topic: str, partition: int, info: TraceInfo) -> MessageTrace:
    message: Message[bytes] = Message(topic, partition, info.offset)
    if (record := info.record) is not None:
        message = Message(topic, partition, info.offset, record.timestamp, record.key, record.value, record.headers)
    events = [
        TraceEvent(
            event.timestamp, cast("Kind", event.kind), event.group, event.by, event.attempt, event.text, event.again,
            tuple([TracePlace(*place) for place in event.places]), event.node,
        )
        for event in info.events
    ]  # fmt: skip
    timer = timer_id(topic, partition, info.timer) if info.timer else ""
    return MessageTrace(message, tuple(events), info.history_start_ms, record is not None, timer)


async def _bounded(calls: Iterable[Coroutine[Any, Any, T]]) -> list[T]:
    """Await ``calls``, ``PARTITIONS_AT_ONCE`` at a time. They must be created lazily, since an error drops the rest."""
    results: dict[int, T] = {}
    numbered = zip(count(), calls)

    async def work() -> None:
        for number, call in numbered:
            results[number] = await call

    workers = [asyncio.create_task(work()) for _ in range(PARTITIONS_AT_ONCE)]
    try:
        await asyncio.gather(*workers)
    finally:
        for worker in workers:
            worker.cancel()
    return [results[number] for number in range(len(results))]
