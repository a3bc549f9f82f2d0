"""``mq.replay``: reading a range of stored messages once, without a consumer group."""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextlib import aclosing
from datetime import datetime
from functools import partial
from typing import Literal, NamedTuple

from corgi.base.errors import CorgiError
from corgi.base.jobs.job_headers import retried_for
from corgi.client.arguments import OFFSET_MAX, between, moment, partition_numbers, topic_name
from corgi.client.consume.range_reader import cancel_fetch, read_range, start_fetch
from corgi.client.core.routing import TopicRoute
from corgi.client.messages import Message
from corgi.client.topics.api import Topics
from corgi.client.transport.fetching import FetchTarget, Piece
from corgi.client.transport.requests import route_of
from corgi.client.transport.shell import Shell

ReplayFrom = Literal["earliest", "latest"] | int | datetime | Mapping[int, int]
ReplayTo = ReplayFrom
PARTITIONS_AHEAD = 4  # partitions whose first piece is fetched in advance
STALE_STARTS_MAX = 10  # lookups of the log start that do not explain a refused fetch
STALE_START_S = 0.1  # the pause after one


class _Bound(NamedTuple):
    """Offsets by partition, and a timestamp in ms that each message is compared with, or -1."""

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
    """Implement ``Corgi.replay``."""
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
) -> AsyncGenerator[list[Message[bytes]]]:
    """Like ``replay``, but yield lists of messages, each from one partition."""
    name = topic_name(topic)
    route = await route_of(shell, name)
    history = shell.core.routing.history
    bounds = await asyncio.gather(
        _bound(topics, name, start, "start"), _bound(topics, name, end, "end"), return_exceptions=True
    )
    first, last = [_or_raise(bound) for bound in bounds]
    chosen = sorted(first.offsets) if partitions is None else partition_numbers(partitions)
    if isinstance(end, Mapping):
        chosen = tuple([number for number in chosen if number in first.offsets and number in last.offsets])
    for partition in chosen:
        if not 0 <= partition < route.partitions or partition not in first.offsets:
            raise CorgiError("unknown-partition", f"{name} has partitions 0 to {route.partitions - 1}")
    wanted = [partition for partition in chosen if first.offsets[partition] < last.offsets[partition]]
    places = [FetchTarget(name, route.topic, partition, int(route.groups[partition])) for partition in wanted]
    fetches: deque[asyncio.Task[Piece]] = deque()
    try:
        for at, place in enumerate(places):
            for coming in places[at + len(fetches) : at + PARTITIONS_AHEAD]:
                fetches.append(start_fetch(shell, coming, first.offsets[coming.partition], committed=committed))
            position, stop = first.offsets[place.partition], last.offsets[place.partition]
            from_oldest = place.partition not in start if isinstance(start, Mapping) else start == "earliest"
            restart = partial(_log_start, topics, place) if from_oldest or first.time_ms >= 0 else None
            reader = _read(shell, place, fetches.popleft(), position, stop, restart, committed=committed)
            async with aclosing(reader) as pieces:
                async for found in pieces:
                    _check_same_topic(shell, route, history)
                    fitting = [
                        message
                        for message in found
                        if message.timestamp >= first.time_ms and (last.time_ms < 0 or message.timestamp < last.time_ms)
                    ]
                    if route.queues:  # a retry's copy is only for its consumer group
                        fitting = [one for one in fitting if not one.headers or retried_for(name, one) is None]
                    if fitting:
                        yield fitting
            shell.core.routing.check_history(history)
    finally:
        for task in fetches:
            cancel_fetch(task)


def _check_same_topic(shell: Shell, route: TopicRoute, history: str) -> None:
    """Raise CorgiError if the offsets have been reused, while the caller was busy and no request was pending."""
    routing = shell.core.routing
    routing.check_history(history)
    if routing.topics.get(route.name, route).topic != route.topic:
        raise CorgiError("unknown-topic", f"the topic {route.name!r} was deleted and created again")


async def _read(
    shell: Shell,
    place: FetchTarget,
    fetching: asyncio.Task[Piece],
    position: int,
    stop: int,
    restart: Callable[[], Awaitable[int]] | None,
    *,
    committed: bool,
) -> AsyncGenerator[list[Message[bytes]]]:
    """Read a range. If its beginning is deleted before a message is read, continue at the offset from ``restart``."""
    stale = 0
    while True:
        try:
            async with aclosing(
                read_range(shell, place, await fetching, position, stop, committed=committed)
            ) as pieces:
                async for found in pieces:
                    if found:
                        restart = None
                        yield found
        except CorgiError as error:
            if error.code != "offset-out-of-range" or restart is None or stale == STALE_STARTS_MAX:
                raise
            start = await restart()
            if start <= position:  # the node that answered has not applied the deletion yet
                stale += 1
                await asyncio.sleep(STALE_START_S)
            position = max(position, start)
            if position < stop:
                fetching = start_fetch(shell, place, position, committed=committed)
                continue
        return


async def _log_start(topics: Topics, place: FetchTarget) -> int:
    return (await topics.offsets(place.name, "earliest"))[place.partition]


def _or_raise(bound: _Bound | BaseException) -> _Bound:
    if isinstance(bound, BaseException):
        raise bound
    return bound


async def _bound(topics: Topics, name: str, at: ReplayFrom, what: str) -> _Bound:
    """Resolve the start or end of a replay. An end time sets no offset, since timestamps need not be ordered."""
    given: object = at
    if isinstance(at, datetime):
        offsets = await topics.offsets(name, at if what == "start" else "latest")
        return _Bound(offsets, moment(at, what))
    if isinstance(at, str):
        if given not in ("earliest", "latest"):
            raise CorgiError(
                "invalid-argument", f'{what} must be "earliest", "latest", an offset or a time, not {at!r}'
            )
        return _Bound(await topics.offsets(name, at), -1)
    ends = await topics.offsets(name)  # a replay never waits for later messages
    if isinstance(at, Mapping):
        wanted = {number: between(at[number], what, 0, OFFSET_MAX) for number in partition_numbers(at, what)}
        for number in wanted.keys() - ends.keys():
            raise CorgiError("unknown-partition", f"{what}: {name} has partitions 0 to {len(ends) - 1}, not {number}")
        if what == "start" and len(wanted) < len(ends):
            oldest = await topics.offsets(name, "earliest")
            wanted = {number: wanted.get(number, oldest[number]) for number in ends}
    else:
        wanted = dict.fromkeys(ends, between(at, what, 0, OFFSET_MAX))
    return _Bound({number: min(offset, ends[number]) for number, offset in wanted.items()}, -1)
