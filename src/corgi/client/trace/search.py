"""``mq.trace``: what became of a message, from what the cluster keeps anyway.

A message is its own proof that it was published. Checkpoints and settlements are records of their partition's Paxos
group, so they tell which consumer group was done with it, and when; results lie in one command with them.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from heapq import heappush, heappushpop
from typing import Literal

import msgspec

from corgi.base.dead_letters import ERROR, OFFSET
from corgi.base.errors import CorgiError
from corgi.base.ids import CHECKPOINTS, Offset, TopicId
from corgi.client.arguments import Duration, as_datetime, between, seconds, topic_name
from corgi.client.consume.replaying import ReplayTo, replay
from corgi.client.messages import Message
from corgi.client.shell import Shell
from corgi.client.topics import Topics, ask_for, info_of, route_of
from corgi.client.trace.filters import MessageFilter
from corgi.state.cursors import SETTLEMENT, CheckpointKey, CheckpointRecord, look_at_checkpoint
from corgi.state.settled import Settlement, read_settlement
from corgi.wire.trace_messages import FindTogether, FindTogetherReply

Kind = Literal["published", "made", "given", "failed", "done", "dead", "reopened"]
MOST = 1_000
CLOCKS_MS = 10_000  # by which those who write may be apart
ASKED_AT_ONCE = 32


class TracePlace(msgspec.Struct, frozen=True):
    """Where a message lies."""

    topic: str
    partition: int
    offset: int

    def __str__(self) -> str:
        return f"{self.topic} {self.partition}@{self.offset}"


class TraceEvent(msgspec.Struct, frozen=True):
    """What happened to a message at ``timestamp`` (ms since 1970).

    ``published``; ``made`` by the consumer group ``group`` from the message in ``places``; and of each group: ``given``
    to a member, ``failed`` (again not before ``again``), ``done`` with its results in ``places``, ``dead`` with the
    dead letter there, or ``reopened`` to be handled once more. ``by``: who it was, ``attempt``: the number of the try,
    ``text``: the reason, ``node``: that put a message into the log, 0 if it is not known.
    """

    timestamp: int
    kind: Kind
    group: str = ""
    by: str = ""
    attempt: int = 0
    text: str = ""
    again: int = 0
    places: tuple[TracePlace, ...] = ()
    node: int = 0

    @property
    def time(self) -> datetime:
        return as_datetime(self.timestamp)


class MessageTrace(msgspec.Struct, frozen=True):
    """A message and its events, in the order of their times."""

    message: Message[bytes]
    events: tuple[TraceEvent, ...]


class _Found(msgspec.Struct):
    """An event, and the record in `__checkpoints` that tells it."""

    event: TraceEvent
    partition: int
    offset: int


class Traces:
    """Looks messages up, and what the cluster knows of them."""

    def __init__(self, shell: Shell) -> None:
        self._shell = shell
        self._topics = Topics(shell)
        self._names: dict[TopicId, str] = {}

    async def find(
        self,
        topic: str,
        *,
        at: tuple[int, int] | None = None,
        key: str | bytes | None = None,
        header: tuple[str, str | bytes] | None = None,
        since: Duration | datetime = "1h",
        until: Duration | datetime | None = None,
        most: int = 20,
    ) -> list[MessageTrace]:
        """See ``Corgi.trace``."""
        topic_name(topic)
        between(most, "most", 1, MOST)
        if at is not None:
            messages = [await self._message(topic, *at)]
        else:
            messages = await self._messages(topic, key, header, since, until, most)
        if not messages:
            return []
        self._names = {TopicId(one.id): one.name for one in await self._topics.list()}
        info = await info_of(self._shell, topic)
        events: dict[tuple[int, int], list[_Found]] = {(one.partition, one.offset): [] for one in messages}
        first_ms = min(message.timestamp for message in messages) - CLOCKS_MS
        by_group: dict[int, dict[int, list[Message[bytes]]]] = {}
        for message in messages:
            group = int(info.groups[message.partition])
            by_group.setdefault(group, {}).setdefault(message.partition, []).append(message)
        for group, wanted in by_group.items():
            await self._read_group(TopicId(info.topic), group, first_ms, wanted, events)
        gate = asyncio.Semaphore(ASKED_AT_ONCE)
        told = await asyncio.gather(*[self._whole(one, events[one.partition, one.offset], gate) for one in messages])
        return list(told)

    async def _message(self, topic: str, partition: int, offset: int) -> Message[bytes]:
        last = (await route_of(self._shell, topic)).partitions - 1
        if not 0 <= partition <= last:
            raise CorgiError("unknown-partition", f"{topic} has partitions 0 to {last}, not {partition}")
        start, end = {partition: offset}, {partition: offset + 1}
        async for message in replay(self._shell, self._topics, topic, start, end, None, committed=False):
            return message
        hint = f"see what it holds: corgi topic describe {topic}"
        raise CorgiError("offset-out-of-range", f"{topic} has no message {partition}@{offset}", hint=hint)

    async def _messages(
        self,
        topic: str,
        key: str | bytes | None,
        header: tuple[str, str | bytes] | None,
        since: Duration | datetime,
        until: Duration | datetime | None,
        most: int,
    ) -> list[Message[bytes]]:
        """The newest ones."""
        start = _moment(since, "since")
        end: ReplayTo = "latest" if until is None else _moment(until, "until")
        partitions = None
        if key is not None:
            key = key.encode() if isinstance(key, str) else key
            partitions = [(await route_of(self._shell, topic)).keyed[key]]
        if header is not None:
            name, text = header
            header = name, text.encode() if isinstance(text, str) else text
        sought = MessageFilter(key, header) if key is not None or header is not None else None
        newest: list[tuple[int, int, Message[bytes]]] = []  # time, number, message: a heap, as partitions come in turn
        number = 0
        async for message in replay(self._shell, self._topics, topic, start, end, partitions, False, sought):
            number += 1
            (heappush if number <= most else heappushpop)(newest, (message.timestamp, number, message))
        return [message for _, _, message in sorted(newest)]

    async def _records(self, group: int, first_ms: int) -> AsyncIterator[Message[bytes]]:
        since = as_datetime(max(first_ms, 0))
        async for record in replay(
            self._shell, self._topics, "__checkpoints", since, "latest", [group], committed=False
        ):
            yield record

    async def _read_group(
        self,
        topic: TopicId,
        group: int,
        first_ms: int,
        wanted: dict[int, list[Message[bytes]]],
        events: dict[tuple[int, int], list[_Found]],
    ) -> None:
        """Go through the checkpoints of a Paxos group."""
        passed: set[tuple[str, int, int, int]] = set()  # consumer group, partition, offset, slice
        async for record in self._records(group, first_ms):
            key, told = read_record(record)
            if key is None or key.topic != topic or key.partition not in wanted:
                continue
            for message in wanted[key.partition]:
                if isinstance(told, Settlement):
                    event = _settled(key, told, record.timestamp, message.offset)
                else:
                    name = key.group, key.partition, message.offset, key.slice
                    event = (
                        None if told is None or name in passed else _passed(key, told, record.timestamp, message.offset)
                    )
                    if event is not None:
                        passed.add(name)
                if event is not None:
                    events[message.partition, message.offset].append(_Found(event, group, record.offset))

    async def _whole(self, message: Message[bytes], found: list[_Found], gate: asyncio.Semaphore) -> MessageTrace:
        """With the links to what was made of it, and of what it was made."""
        begun = await self._beginning(message, gate)
        events = [begun]
        for one in found:
            event = one.event
            if event.kind in ("done", "dead"):
                places = await self._together(one.partition, one.offset, gate)
                event = msgspec.structs.replace(event, places=places)
                if places and all(place.topic.endswith(f".dead.{event.group}") for place in places):
                    event = await self._dead(message, event)
            events.append(event)
        return MessageTrace(message, tuple(sorted(events, key=lambda event: event.timestamp)))

    async def _dead(self, message: Message[bytes], event: TraceEvent) -> TraceEvent:
        """Several may have died together: which letter is its own, and why."""
        for place in event.places:
            start, end = {place.partition: place.offset}, {place.partition: place.offset + 1}
            async for letter in replay(self._shell, self._topics, place.topic, start, end, None, committed=False):
                if letter.header(OFFSET) == b"%d" % message.offset:
                    why = (letter.header(ERROR) or b"").decode(errors="replace")
                    return msgspec.structs.replace(event, kind="dead", text=why, places=(place,))
        return msgspec.structs.replace(event, kind="dead")

    async def _beginning(self, message: Message[bytes], gate: asyncio.Semaphore) -> TraceEvent:
        route = await route_of(self._shell, message.topic)
        group = int(route.groups[message.partition])
        async with gate:
            reply = await self._ask(group, route.topic, message.partition, message.offset)
        for number, partition, offset, _ in reply.places:
            if number != CHECKPOINTS:
                continue
            start, end = {partition: int(offset)}, {partition: int(offset) + 1}
            async for record in replay(self._shell, self._topics, "__checkpoints", start, end, None, committed=False):
                key, told = read_record(record)
                if key is not None and isinstance(told, Settlement) and told.done:
                    origin = TracePlace(self._names.get(TopicId(key.topic), "?"), key.partition, told.done[0][0])
                    return TraceEvent(message.timestamp, "made", key.group, told.by, places=(origin,), node=reply.node)
                if key is not None and isinstance(told, CheckpointRecord):  # which message it was is not told there
                    text = f"from {self._names.get(TopicId(key.topic), '?')}, partition {key.partition}"
                    return TraceEvent(message.timestamp, "made", key.group, told.member, text=text, node=reply.node)
        return TraceEvent(message.timestamp, "published", by=reply.by, node=reply.node)

    async def _together(self, group: int, offset: int, gate: asyncio.Semaphore) -> tuple[TracePlace, ...]:
        """What was stored beside this checkpoint of a Paxos group."""
        async with gate:
            reply = await self._ask(group, CHECKPOINTS, group, offset)
        return tuple(
            [
                TracePlace(self._names.get(number, "?"), part, first + i)
                for number, part, first, count in reply.places
                if number != CHECKPOINTS
                for i in range(count)
            ]
        )

    async def _ask(self, group: int, topic: TopicId, partition: int, offset: int) -> FindTogetherReply:
        """The leader of the Paxos group has surely applied it."""
        message = FindTogether(topic, partition, Offset(offset))
        try:
            return await ask_for(self._shell, message, FindTogetherReply, group=group)
        except CorgiError as error:
            if error.code in ("offset-out-of-range", "unsupported-version", "invalid-argument"):
                return FindTogetherReply(0)  # it is not stored any more, or the node is of a release without traces
            raise


def _moment(time: Duration | datetime, name: str) -> datetime:
    """A time, or so long ago."""
    return time if isinstance(time, datetime) else datetime.now(UTC) - timedelta(seconds=seconds(time, name))


def read_record(record: Message[bytes]) -> tuple[CheckpointKey | None, Settlement | CheckpointRecord | None]:
    """What a record in `__checkpoints` says; None for what this release does not understand."""
    found = look_at_checkpoint(record.key or b"", record.value)
    if found is None:
        return None, None
    key, told = found
    if key.kind == SETTLEMENT and record.value is not None:
        return key, read_settlement(record.value)
    return key, told


def _settled(key: CheckpointKey, told: Settlement, timestamp: int, offset: int) -> TraceEvent | None:
    if any(first <= offset < stop for first, stop in told.done):
        why = dict(told.why).get(offset)
        return TraceEvent(timestamp, "done" if why is None else "dead", key.group, told.by, text=why or "")
    if offset in told.reopened:
        return TraceEvent(timestamp, "reopened", key.group, told.by)
    for at, _, attempts in told.given:
        if at == offset:
            return TraceEvent(timestamp, "given", key.group, told.by, attempts)
    for at, not_before_ms, attempts in told.tries:
        if at == offset:
            again = not_before_ms if not_before_ms > timestamp else 0
            return TraceEvent(timestamp, "failed", key.group, told.by, attempts, dict(told.why).get(offset, ""), again)
    return None


def _passed(key: CheckpointKey, told: CheckpointRecord, timestamp: int, offset: int) -> TraceEvent | None:
    if told.offset > offset or any(first <= offset < stop for first, stop in told.ranges):
        return TraceEvent(timestamp, "done", key.group, told.member)
    return None
