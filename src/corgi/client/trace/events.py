"""``mq.events``: a stream of consumer group events, read from the same records as traces."""

from collections.abc import AsyncGenerator, AsyncIterator, Collection, Iterator
from contextlib import AsyncExitStack, aclosing
from datetime import datetime
from heapq import heapify, heappop, heappush
from itertools import repeat
from typing import Literal, cast, get_args

from corgi.base.errors import CorgiError
from corgi.base.ids import Offset
from corgi.base.jobs.settlements import Cause, Verdict, retry_kind, settled_kind, shown_name
from corgi.base.jobs.trace_records import DEAD, NOTED_ENDINGS, FailedAttempt
from corgi.client.arguments import OFFSET_MAX, topic_name
from corgi.client.messages import Message
from corgi.client.topics.api import Topics
from corgi.client.trace.history import HistoryRecord, Settlement, TraceNote, read_history
from corgi.client.trace.model import Kind, TraceEvent, TracePlace
from corgi.client.trace.records import RECORDS, EventStart, follow_records, stored_records
from corgi.client.transport.requests import ask, info_of, route_of
from corgi.client.transport.shell import Shell
from corgi.wire.messages import Fetch

EventKind = Literal["given", "failed", "done", "dead", "reopened", "purged", "cancelled", "postponed", "expedited"]
_NOTES_REMEMBERED = 10_000  # to recognise a note that was stored twice


async def events(
    shell: Shell, topics: Topics, topic: str | None, kinds: Collection[EventKind], start: EventStart, *, follow: bool
) -> AsyncIterator[tuple[TracePlace, TraceEvent]]:
    """See ``Corgi.events``."""
    for kind in kinds:
        if kind not in get_args(EventKind):
            text = f"unknown event kind {kind!r}: use {', '.join(get_args(EventKind))}"
            raise CorgiError("invalid-argument", text)
    given: object = start
    if not isinstance(start, datetime) and given not in ("earliest", "latest"):
        raise CorgiError("invalid-argument", f'start must be "earliest", "latest" or a time, not {start!r}')
    if topic is not None:
        await _check_readable(shell, topic_name(topic))
    names: dict[int, str] = {}
    notes: dict[str, None] = {}
    async with aclosing(_pieces(shell, topics, start, follow=follow)) as pieces:
        async for piece in pieces:
            for message in piece:
                record = read_history(message)
                if record is None or _is_repeated(record, notes):
                    continue
                key = record.key
                if key.topic not in names:
                    names = {one.id: one.name for one in await topics.list()}
                    names.setdefault(key.topic, "")  # it was deleted
                name = names[key.topic]
                if name and topic in (None, name):
                    for offset, event in _events(record, kinds):
                        if event.kind in kinds:
                            yield TracePlace(name, key.partition, offset), event


async def _check_readable(shell: Shell, topic: str) -> None:
    """Raise "unknown-topic" or "permission-denied". Otherwise the topic would only seem to have no events."""
    info = await info_of(shell, topic)
    if shell.core.credentials.user:
        await ask(shell, Fetch(0, 1, 1, ((info.topic, 0, Offset(OFFSET_MAX), 1),)))


async def _pieces(
    shell: Shell, topics: Topics, start: EventStart, *, follow: bool
) -> AsyncGenerator[list[Message[bytes]]]:
    if not follow:
        async with aclosing(_by_time(shell, topics, start)) as stored:
            async for record in stored:
                yield [record]
        return
    async with aclosing(follow_records(shell, start)) as coming:
        async for piece in coming:
            yield piece


async def _by_time(shell: Shell, topics: Topics, start: EventStart) -> AsyncGenerator[Message[bytes]]:
    """Yield the stored records of all partitions, merged by timestamp."""
    async with AsyncExitStack() as opened:
        heads: list[tuple[int, int, int, list[Message[bytes]]]] = []  # time, partition, index in the piece, piece
        parts = []
        for partition in range((await route_of(shell, RECORDS)).partitions):
            pieces = stored_records(shell, topics, partition, start)
            parts.append(await opened.enter_async_context(aclosing(pieces)))
            if piece := await anext(pieces, None):
                heads.append((piece[0].timestamp, partition, 0, piece))
        heapify(heads)
        while heads:
            _, partition, at, piece = heappop(heads)
            yield piece[at]
            at = (at + 1) % len(piece)
            following = piece if at else await anext(parts[partition], None)
            if following:
                heappush(heads, (following[at].timestamp, partition, at, following))


def _is_repeated(record: HistoryRecord, notes: dict[str, None]) -> bool:
    if not isinstance(record.body, TraceNote):
        return False
    if record.body.id in notes:
        return True
    if len(notes) >= _NOTES_REMEMBERED:
        notes.clear()
    notes[record.body.id] = None
    return False


def _events(record: HistoryRecord, kinds: Collection[EventKind]) -> Iterator[tuple[int, TraceEvent]]:
    body = record.body
    if isinstance(body, Settlement):
        yield from _settlement_events(record, body, kinds)
    elif isinstance(body, TraceNote):
        yield from _failure_events(record, body.by, (*body.failures, *(body.commit.failures if body.commit else ())))
    elif body.detail is not None:
        yield from _failure_events(record, body.member, body.detail.failures)


def _failure_events(
    record: HistoryRecord, by: str, failures: tuple[FailedAttempt, ...]
) -> Iterator[tuple[int, TraceEvent]]:
    for failure in failures:
        time, group = record.timestamp - failure.age_ms, record.key.group
        if failure.outcome == DEAD:
            yield failure.offset, TraceEvent(time, "dead", group, by, text=failure.error)
        elif failure.outcome in NOTED_ENDINGS:
            kind = cast("Kind", NOTED_ENDINGS[failure.outcome])
            yield failure.offset, TraceEvent(time, kind, group, by, text=failure.error)
        else:
            again = time + failure.retry_ms if failure.retry_ms else 0
            yield failure.offset, TraceEvent(time, "failed", group, by, failure.attempt, failure.error, again)


def _settlement_events(
    record: HistoryRecord, body: Settlement, kinds: Collection[EventKind]
) -> Iterator[tuple[int, TraceEvent]]:
    time = record.timestamp
    group = record.key.group
    reasons = dict(body.why)
    verdicts = dict(body.verdicts)
    kind = cast("Kind", settled_kind(body.cause))
    by = shown_name(body.cause, body.by)
    exact = kind in ("done", "purged", "cancelled")  # the broker's own ranges may span settled messages
    for first, end in body.done if reasons or (exact and kind in kinds) else ():
        for offset in range(first, end):
            if offset in reasons:
                yield offset, TraceEvent(time, "dead", group, by, text=reasons[offset])
            elif exact:
                yield offset, TraceEvent(time, kind, group, by)
    for offset in body.reopened:
        yield offset, TraceEvent(time, "reopened", group, by)
    if body.cause != Cause.TIMED_LEASE:
        for offset, _, attempt in body.given:
            yield offset, TraceEvent(time, "given", group, by, attempt)
        for first, end, _, attempt in body.leased:
            yield from zip(range(first, end), repeat(TraceEvent(time, "given", group, by, attempt)))
    for offset, not_before_ms, attempt in body.tries:
        reason = reasons.get(offset, "")
        if entry_kind := retry_kind(body.cause, verdicts.get(offset, Verdict.FAIL)):
            again = not_before_ms if not_before_ms > time else 0
            details = (attempt, reason) if entry_kind == "failed" else (0, "")
            yield offset, TraceEvent(time, cast("Kind", entry_kind), group, by, *details, again)
