"""``mq.events``: a stream of consumer events (delivered, failed, done, dead-lettered), for alerting and accounting.

Events are derived from the settlement records that traces also use, so they need no extra storage.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Collection, Iterator
from contextlib import AsyncExitStack, aclosing
from datetime import datetime
from heapq import heapify, heappop, heappush
from typing import Literal, get_args

from corgi.base.errors import CorgiError
from corgi.client.arguments import start_at, topic_name
from corgi.client.consume.replaying import replay_pieces
from corgi.client.consume.subscription import Subscription
from corgi.client.messages import Message
from corgi.client.shell import Shell
from corgi.client.topics import Topics, info_of, route_of
from corgi.client.trace.search import TraceEvent, TracePlace, read_record
from corgi.state.cursors import CheckpointKey
from corgi.state.settled import Settlement

EventKind = Literal["given", "failed", "done", "dead", "reopened"]
EventStart = Literal["earliest", "latest"] | datetime
_RECORDS = "__checkpoints"


async def events(
    shell: Shell, topics: Topics, topic: str | None, kinds: Collection[EventKind], start: EventStart, *, follow: bool
) -> AsyncIterator[tuple[TracePlace, TraceEvent]]:
    """See ``Corgi.events``."""
    for kind in kinds:
        if kind not in get_args(EventKind):
            raise CorgiError("invalid-argument", f"there are no events {kind!r}, but {', '.join(get_args(EventKind))}")
    said: object = start
    if not isinstance(start, datetime) and said not in ("earliest", "latest"):
        raise CorgiError("invalid-argument", f'start is "earliest", "latest" or a time, not {start!r}')
    if topic is not None:
        await info_of(shell, topic_name(topic))  # fail now if the topic does not exist
    names: dict[int, str] = {}
    async with aclosing(_pieces(shell, topics, start, follow=follow)) as pieces:
        async for piece in pieces:
            for record in piece:
                key, told = read_record(record)
                if key is None or not isinstance(told, Settlement):
                    continue
                if key.topic not in names:
                    names = {one.id: one.name for one in await topics.list()}
                    names.setdefault(key.topic, "")  # a deleted topic
                name = names[key.topic]
                if name and topic in (None, name):
                    for offset, event in _told(key, told, record.timestamp, kinds):
                        yield TracePlace(name, key.partition, offset), event


async def _pieces(
    shell: Shell, topics: Topics, start: EventStart, *, follow: bool
) -> AsyncGenerator[list[Message[bytes]], None]:
    if not follow:
        async with aclosing(_by_time(shell, topics, start)) as stored:
            async for record in stored:
                yield [record]
        return
    async with Subscription[bytes](shell, _RECORDS, start_at(start), None, 0, None, committed=False) as coming:
        async for piece in coming.batches():
            yield piece


async def _by_time(shell: Shell, topics: Topics, start: EventStart) -> AsyncGenerator[Message[bytes], None]:
    """Yield the stored records of all partitions, merged by timestamp."""
    async with AsyncExitStack() as opened:
        next_ones: list[tuple[int, int, int, list[Message[bytes]]]] = []  # time, partition, index in the piece, piece
        parts = []
        for partition in range((await route_of(shell, _RECORDS)).partitions):
            pieces = replay_pieces(shell, topics, _RECORDS, start, "latest", [partition], committed=False)
            parts.append(await opened.enter_async_context(aclosing(pieces)))
            if piece := await anext(pieces, None):
                next_ones.append((piece[0].timestamp, partition, 0, piece))
        heapify(next_ones)
        while next_ones:
            _, partition, at, piece = heappop(next_ones)
            yield piece[at]
            at = (at + 1) % len(piece)
            following = piece if at else await anext(parts[partition], None)
            if following:
                heappush(next_ones, (following[at].timestamp, partition, at, following))


def _told(
    key: CheckpointKey, told: Settlement, timestamp: int, kinds: Collection[EventKind]
) -> Iterator[tuple[int, TraceEvent]]:
    reasons = dict(told.why)
    if "dead" in kinds or "done" in kinds:
        for first, stop in told.done:
            for offset in range(first, stop):
                kind: EventKind = "dead" if offset in reasons else "done"
                if kind in kinds:
                    yield offset, TraceEvent(timestamp, kind, key.group, told.by, text=reasons.get(offset, ""))
    if "reopened" in kinds:
        for offset in told.reopened:
            yield offset, TraceEvent(timestamp, "reopened", key.group, told.by)
    if "given" in kinds:
        for offset, _, attempt in told.given:
            yield offset, TraceEvent(timestamp, "given", key.group, told.by, attempt)
    if "failed" in kinds:
        for offset, not_before_ms, attempt in told.tries:
            again, why = not_before_ms if not_before_ms > timestamp else 0, reasons.get(offset, "")
            yield offset, TraceEvent(timestamp, "failed", key.group, told.by, attempt, why, again)
