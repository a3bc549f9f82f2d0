"""One message: its history, value and headers."""

import asyncio
from collections.abc import AsyncIterator
from typing import NamedTuple

from corgi import DeadLetter, Message, MessageTrace, TraceEvent
from corgi.base.errors import CorgiError
from corgi.base.support.offset_ranges import contains
from corgi.base.topics import part_names
from corgi.gateway.console.formats import text_of, url
from corgi.gateway.console.history import history
from corgi.gateway.console.letter_index import Source
from corgi.gateway.console.pages.outcomes import outcome_of
from corgi.gateway.console.pages.topics import consumers_of
from corgi.gateway.console.payloads import payload
from corgi.gateway.console.visit import Download, Result, View, Visit, page

COPIES_MAX = 10  # retry copies that are followed
DEAD_LANES_MAX = 10


class _Letter(NamedTuple):
    """A message's dead letter. ``retry_link`` is "" if the letter is resolved."""

    retry_link: str
    traceback: str


async def message(visit: Visit) -> Result:
    """What happened to this message?"""
    trace, _ = await asyncio.gather(_trace(visit), visit.monitor.groups.get())
    shown = DeadLetter.of(trace.message)
    events = await _with_retry_copies(visit, trace)
    deliverable = trace.stored and not trace.timer and not any(event.kind == "aborted" for event in events)
    story = history(events, consumers_of(visit, shown.topic) if deliverable else ())
    dead = [lane.entries[-1].event for lane in story.lanes if lane.entries and lane.entries[-1].event.kind == "dead"]
    letters = {event.group: await _letter_of(visit, shown.topic, event) for event in dead[:DEAD_LANES_MAX]}
    parent = text_of(shown.header("traceparent")).split("-")
    await visit.decoding.load([shown])
    decoded = visit.decoding.of(shown.value)
    text = decoded.text if decoded else b""
    return page(
        "message", trace=trace, message=shown, story=story, letters=letters, original=shown.origin,
        value=None if shown.value is None else payload(shown.value, visit.query["as"], text), decoded=decoded,
        trace_id=parent[1] if len(parent) == 4 else "", outcome=await outcome_of(visit, trace),
        has_next=not trace.timer and await _has_next(visit, trace.message),
    )  # fmt: skip


async def value(visit: Visit) -> Result:
    """The exact bytes of the value."""
    data = DeadLetter.of((await _trace(visit)).message).value or b""

    async def chunks() -> AsyncIterator[bytes]:
        yield data

    return Download("value.bin", "application/octet-stream", chunks())


async def _trace(visit: Visit) -> MessageTrace:
    query = visit.query
    if query["job"]:
        traces = await visit.mq.trace(visit.mq.job(query["job"]).id)
        if not traces:
            raise CorgiError("not-found", "this job's message was deleted", hint="its own page still has its outcome")
        return traces[-1]
    if not query["timer"]:
        at = query.number("partition"), query.number("offset")
        return (await visit.mq.trace(query["topic"], at=at, include_deleted=True))[0]
    found = await visit.mq.trace(query["topic"], timer=query["timer"], limit=1)
    if not found:
        raise CorgiError("not-found", "this timer is no longer recorded", hint="search its topic for the message")
    return found[0]


async def _has_next(visit: Visit, shown: Message[bytes]) -> bool:
    """Ask only the message's own leader, so that the page does not depend on the other partitions."""
    try:
        await visit.mq.trace(shown.topic, at=(shown.partition, shown.offset + 1), include_deleted=True)
    except CorgiError as error:
        if error.code != "offset-out-of-range":
            raise
        return False
    return True


async def _with_retry_copies(visit: Visit, trace: MessageTrace) -> list[TraceEvent]:
    """Add the events of the message's copies in retry topics, where its later attempts are recorded."""
    events, followed = list(trace.events), 0
    for event in events:  # it grows
        for place in event.places:
            if place.topic == part_names.retry_topic(trace.message.topic, event.group) and followed < COPIES_MAX:
                followed += 1
                [copy] = await visit.mq.trace(place.topic, at=(place.partition, place.offset), include_deleted=True)
                events.extend([one for one in copy.events if one.group == event.group and one.kind != "made"])
    return events


async def _letter_of(visit: Visit, topic: str, event: TraceEvent) -> _Letter | None:
    """Look up the event's dead letter. Return None if it is unknown."""
    source = Source(topic, event.group)
    try:
        holder = await source.letter_topic(visit.mq)
        place = next((place for place in event.places if place.topic == holder.name), None)
        if place is None:
            return None
        backlog = dict(await source.letters(visit.mq).backlog())
        stored = await visit.mq.topics.read(holder, [(place.partition, place.offset)])
    except CorgiError as error:
        if error.retryable:
            raise
        return None
    traceback = DeadLetter.of(stored[0]).traceback if stored else ""
    if not contains(backlog.get(place.partition, ()), place.offset):
        return _Letter("", traceback)
    chosen = f"{place.partition}.{place.offset}"
    return _Letter(
        url("/dead-letters/resolve", topic=topic, group=event.group, action="retry", letter=chosen), traceback
    )


ROUTES: dict[str, View] = {"/message": message, "/message/value": value}
