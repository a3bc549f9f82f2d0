"""``mq.replay``: reading what is stored between two places, once, outside any group."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Mapping
from contextlib import aclosing
from datetime import datetime
from typing import Literal, NamedTuple

from corgi.base.errors import CorgiError
from corgi.client.arguments import OFFSET_MAX, between, moment, partition_numbers, topic_name
from corgi.client.consume.range_reader import begin, end_asking, read_range
from corgi.client.fetching import Piece, Place
from corgi.client.messages import Message
from corgi.client.shell import Shell
from corgi.client.topics import Topics, route_of

ReplayFrom = Literal["earliest", "latest"] | int | datetime | Mapping[int, int]
ReplayTo = ReplayFrom
PARTITIONS_AHEAD = 4  # of which the first piece is asked for before it is their turn


class _Bound(NamedTuple):
    """Offsets by partition, and a time in ms that each message is compared with; -1: none."""

    offsets: dict[int, int]
    time_ms: int


async def replay(
    shell: Shell,
    topics: Topics,
    topic: str,
    start: ReplayFrom,
    end: ReplayTo,
    partitions: Iterable[int] | None,
    committed: bool,
) -> AsyncIterator[Message[bytes]]:
    """See ``Corgi.replay``."""
    async with aclosing(replay_pieces(shell, topics, topic, start, end, partitions, committed)) as pieces:
        async for piece in pieces:
            for message in piece:
                yield message


async def replay_pieces(
    shell: Shell,
    topics: Topics,
    topic: str,
    start: ReplayFrom,
    end: ReplayTo,
    partitions: Iterable[int] | None,
    committed: bool,
) -> AsyncGenerator[list[Message[bytes]], None]:
    """The same, as it was fetched: each piece has messages of one partition."""
    name = topic_name(topic)
    route = await route_of(shell, name)
    bounds = await asyncio.gather(
        _bound(topics, name, start, "start"), _bound(topics, name, end, "end"), return_exceptions=True
    )
    first, last = [_sound(bound) for bound in bounds]
    chosen = sorted(first.offsets) if partitions is None else partition_numbers(partitions)
    if isinstance(start, Mapping) or isinstance(end, Mapping):
        chosen = tuple([number for number in chosen if number in first.offsets and number in last.offsets])
    for partition in chosen:
        if not 0 <= partition < route.partitions or partition not in first.offsets:
            raise CorgiError("unknown-partition", f"{name} has partitions 0 to {route.partitions - 1}")
    wanted = [partition for partition in chosen if first.offsets[partition] < last.offsets[partition]]
    places = [Place(name, route.topic, partition, int(route.groups[partition])) for partition in wanted]
    asked: deque[asyncio.Task[Piece]] = deque()
    try:
        for at, place in enumerate(places):
            for coming in places[at + len(asked) : at + PARTITIONS_AHEAD]:
                asked.append(begin(shell, coming, first.offsets[coming.partition], committed=committed))
            piece = await asked.popleft()
            position, stop = first.offsets[place.partition], last.offsets[place.partition]
            async with aclosing(read_range(shell, place, piece, position, stop, committed=committed)) as pieces:
                async for found in pieces:
                    fitting = [
                        message
                        for message in found
                        if message.timestamp >= first.time_ms and (last.time_ms < 0 or message.timestamp < last.time_ms)
                    ]
                    if fitting:
                        yield fitting
    finally:
        for task in asked:
            end_asking(task)


def _sound(bound: _Bound | BaseException) -> _Bound:
    if isinstance(bound, BaseException):
        raise bound
    return bound


async def _bound(topics: Topics, name: str, at: ReplayFrom, what: str) -> _Bound:
    """Where a replay begins or ends. A time ends nothing by its offset: older messages may come behind newer ones."""
    said: object = at
    if isinstance(at, datetime):
        offsets = await topics.offsets(name, at if what == "start" else "latest")
        return _Bound(offsets, moment(at, what))
    if isinstance(at, str):
        if said not in ("earliest", "latest"):
            raise CorgiError("invalid-argument", f'{what} is "earliest", "latest", an offset or a time, not {at!r}')
        return _Bound(await topics.offsets(name, at), -1)
    ends = await topics.offsets(name)  # nothing is waited for beyond them
    if isinstance(at, Mapping):
        wanted = {number: between(at[number], what, 0, OFFSET_MAX) for number in partition_numbers(at, what)}
        for number in wanted.keys() - ends.keys():
            raise CorgiError("unknown-partition", f"{what}: {name} has partitions 0 to {len(ends) - 1}, not {number}")
    else:
        wanted = dict.fromkeys(ends, between(at, what, 0, OFFSET_MAX))
    return _Bound({number: min(offset, ends[number]) for number, offset in wanted.items()}, -1)
