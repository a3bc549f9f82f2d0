"""One message: its history, value and headers."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

from corgi import DeadLetter, MessageTrace, TraceEvent
from corgi.base import dead_letters
from corgi.base.errors import CorgiError
from corgi.gateway.console.formats import text_of, url
from corgi.gateway.console.history import history
from corgi.gateway.console.letter_index import Source
from corgi.gateway.console.pages.topics import consumers_of
from corgi.gateway.console.payloads import payload
from corgi.gateway.console.visit import Download, Result, View, Visit, page

COPIES_MAX = 10  # retry copies that are followed
DEAD_LANES_MAX = 10


async def message(visit: Visit) -> Result:
    """What happened to this message?"""
    trace, _ = await asyncio.gather(_trace(visit), visit.monitor.groups.get())
    shown = DeadLetter.of(trace.message)
    events = await _with_retry_copies(visit, trace)
    deliverable = trace.stored and not trace.timer and not any(event.kind == "aborted" for event in events)
    story = history(events, consumers_of(visit, shown.topic) if deliverable else ())
    dead = [lane.entries[-1].event for lane in story.lanes if lane.entries and lane.entries[-1].event.kind == "dead"]
    retries = {event.group: await _retry_link(visit, shown.topic, event) for event in dead[:DEAD_LANES_MAX]}
    parent = text_of(shown.header("traceparent")).split("-")
    await visit.decoding.load([shown])
    decoded = visit.decoding.of(shown.value)
    text = decoded.text if decoded else b""
    return page(
        "message", trace=trace, message=shown, story=story, retries=retries, original=shown.origin,
        value=None if shown.value is None else payload(shown.value, visit.query["as"], text), decoded=decoded,
        trace_id=parent[1] if len(parent) == 4 else "",
    )  # fmt: skip


async def value(visit: Visit) -> Result:
    """The exact bytes of the value."""
    data = DeadLetter.of((await _trace(visit)).message).value or b""

    async def chunks() -> AsyncIterator[bytes]:
        yield data

    return Download("value.bin", "application/octet-stream", chunks())


async def _trace(visit: Visit) -> MessageTrace:
    query = visit.query
    if not query["timer"]:
        at = query.number("partition"), query.number("offset")
        return (await visit.mq.trace(query["topic"], at=at, include_deleted=True))[0]
    found = await visit.mq.trace(query["topic"], timer=query["timer"], limit=1)
    if not found:
        raise CorgiError("not-found", "this timer is no longer recorded", hint="search its topic for the message")
    return found[0]


async def _with_retry_copies(visit: Visit, trace: MessageTrace) -> list[TraceEvent]:
    """Add the events of the message's copies in retry topics, where its later attempts are recorded."""
    events, followed = list(trace.events), 0
    for event in events:  # it grows
        for place in event.places:
            if place.topic == dead_letters.retry_topic(trace.message.topic, event.group) and followed < COPIES_MAX:
                followed += 1
                [copy] = await visit.mq.trace(place.topic, at=(place.partition, place.offset), include_deleted=True)
                events.extend([one for one in copy.events if one.group == event.group and one.kind != "made"])
    return events


async def _retry_link(visit: Visit, topic: str, event: TraceEvent) -> str | None:
    """Return where to retry the event's dead letter, "" if it is resolved, or None if that is unknown."""
    source = Source(topic, event.group)
    letter = next((place for place in event.places if place.topic == source.dead_topic), None)
    if letter is None:
        return None
    try:
        backlog = dict(await source.letters(visit.mq).backlog())
    except CorgiError as error:
        if error.retryable:
            raise
        return None
    if not any(first <= letter.offset < end for first, end in backlog.get(letter.partition, ())):
        return ""
    chosen = f"{letter.partition}.{letter.offset}"
    return url("/dead-letters/resolve", topic=topic, group=event.group, action="retry", letter=chosen)


ROUTES: dict[str, View] = {"/message": message, "/message/value": value}
