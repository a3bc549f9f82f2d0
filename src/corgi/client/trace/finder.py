"""Finding the newest messages of a topic by key, header and time, for ``mq.search`` and ``mq.trace``.

The leader of each partition searches it backwards, and returns only offsets and timestamps. The client merges the
partitions by timestamp; each stays in offset order. A cursor holds the whole state of a search.
"""

import asyncio
import math
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from datetime import datetime
from heapq import merge
from itertools import chain, count, islice
from typing import Any, NamedTuple

from msgspec.structs import replace

from corgi.base.errors import CorgiError
from corgi.client.arguments import Duration, as_bytes, milliseconds, seconds
from corgi.client.core.routing import TopicRoute
from corgi.client.pages import Load, PageBudget, bad_cursor, cursor_of, numbers_in
from corgi.client.tasks import start_task
from corgi.client.transport.requests import ask_for
from corgi.client.transport.shell import Shell
from corgi.wire.messages import WireMessage
from corgi.wire.trace_messages import FindMessages, FindMessagesReply

REQUESTS_AT_ONCE = 8


class Hit(NamedTuple):
    """A message that matches."""

    timestamp: int
    partition: int
    offset: int


Sift = Callable[[list[Hit]], Awaitable[list[Hit]]]  # takes hits of one partition, newest first


class Finder:
    """One search. It merges ``width`` partitions at a time, which bounds its cursor and the requests of a page."""

    def __init__(
        self, shell: Shell, route: TopicRoute, requests: Sequence[FindMessages], after: Sequence[int], width: int
    ) -> None:
        self._shell, self._route, self._width = shell, route, width
        self._requests = {request.partition: request for request in requests}
        following, *pairs = after
        if len(pairs) > 2 * width:
            raise bad_cursor(cursor_of(*after))
        self._later = [partition for partition in sorted(self._requests) if partition >= following]
        # By open partition: the offset below which it is not searched yet (-1 for its end), and hits not yet taken.
        self._below = {n: below for n, below in zip(pairs[::2], pairs[1::2], strict=True) if n in self._requests}
        self._hits = {partition: deque[Hit]() for partition in self._below}
        self._reached_ms: dict[int, float] = {}  # the timestamp of the last message that each request returned

    @property
    def positions(self) -> dict[int, int]:
        """The offset below which each unfinished partition continues, or -1 if it is not begun."""
        found = {n: hits[0].offset + 1 if hits else self._below[n] for n, hits in self._hits.items()}
        return {n: below for n, below in found.items() if below} | dict.fromkeys(self._later, -1)

    @property
    def cursor(self) -> str | None:
        """Where the search continues, or None at its end."""
        if not (positions := self.positions):
            return None
        begun = [pair for pair in positions.items() if pair[1] > 0]
        return cursor_of(self._later[0] if self._later else self._route.partitions, *chain(*begun))

    async def take(self, limit: int, span: int = 0, sift: Sift | None = None) -> list[Hit]:
        """Return up to ``limit`` further hits, after at most one request to each partition. There may be none yet.

        A request asks for ``span`` hits, by default ``limit``. Only those that ``sift`` returns are kept.
        """
        if not any(self._hits.values()) and not any(self._below.values()):
            opened, self._later = self._later[: self._width], self._later[self._width :]
            self._below, self._hits = dict.fromkeys(opened, -1), {partition: deque() for partition in opened}
        await bounded(self._request(n, span or limit, sift) for n in self._hits if self._needs_request(n))
        # A partition whose next hit is not known yet holds back the hits that are older than it has searched.
        unread_ms = max([self._reached_ms[n] for n in self._hits if self._needs_request(n)], default=-math.inf)
        taken: list[Hit] = []
        for hit in islice(merge(*map(list, self._hits.values()), reverse=True), limit):
            if hit.timestamp < unread_ms:
                break
            taken.append(self._hits[hit.partition].popleft())
            if self._needs_request(hit.partition):
                unread_ms = max(unread_ms, self._reached_ms[hit.partition])
        return taken

    async def read[T](
        self, hits: list[Hit], budget: PageBudget, read: Callable[[list[Hit], Load], Awaitable[list[T]]]
    ) -> list[T]:
        """Read the first of the hits that were just taken, as far as they fit. The search continues with the others."""
        count, items = await budget.fit(len(hits), lambda count, load: read(hits[:count], load))
        for hit in reversed(hits[count:]):
            self._hits[hit.partition].appendleft(hit)
        return items

    def _needs_request(self, partition: int) -> bool:
        return not self._hits[partition] and self._below[partition] != 0

    async def _request(self, partition: int, limit: int, sift: Sift | None) -> None:
        request = replace(self._requests[partition], limit=limit, before=self._below[partition])
        reply = await ask_leader(self._shell, self._route, partition, request, FindMessagesReply)
        hits = [Hit(timestamp, partition, offset) for offset, timestamp in reply.found]
        self._hits[partition].extend(await sift(hits) if sift and hits else hits)
        self._below[partition] = hits[-1].offset if len(hits) == limit else max(reply.resume, 0)
        self._reached_ms[partition] = hits[-1].timestamp if hits else math.inf


def parse_cursor(after: str | None) -> list[int]:
    """Return the first partition that is not begun, followed by pairs of a partition and its position."""
    numbers = [0] if after is None else numbers_in(after)
    if not len(numbers) % 2:
        raise bad_cursor(after)
    return numbers


def requests_for(
    shell: Shell,
    route: TopicRoute,
    key: str | bytes | None,
    header: tuple[str, str | bytes] | None,
    since: Duration | datetime | None,
    until: Duration | datetime | None,
) -> list[FindMessages]:
    """Return a request for each partition that can have matches."""

    def time_ms(time: Duration | datetime, name: str) -> int:
        if isinstance(time, datetime):
            return max(milliseconds(time), 0)
        return max(int((shell.wall() - seconds(time, name)) * 1000), 0)

    request = FindMessages(
        route.topic,
        0,
        1,
        as_bytes(key, "key"),
        None if header is None else (header[0], as_bytes(header[1], "header value") or b""),
        0 if since is None else time_ms(since, "since"),
        -1 if until is None else time_ms(until, "until"),
    )
    return [replace(request, partition=partition) for partition in range(route.partitions)]


async def ask_leader[R: WireMessage](
    shell: Shell, route: TopicRoute, partition: int, request: WireMessage, kind: type[R]
) -> R:
    """Send a search or trace request to the leader of a partition."""
    return await ask_for(shell, request, kind, group=int(route.groups[partition]))


def check_partition(route: TopicRoute, partition: int) -> None:
    """Raise "unknown-partition" unless the topic has this partition."""
    if not 0 <= partition < route.partitions:
        text = f"{route.name} has partitions 0 to {route.partitions - 1}, not {partition}"
        raise CorgiError("unknown-partition", text)


async def bounded[T](calls: Iterable[Coroutine[Any, Any, T]]) -> list[T]:
    """Await ``calls``, ``REQUESTS_AT_ONCE`` at a time. They must be created lazily, since an error drops the rest."""
    results: dict[int, T] = {}
    numbered = zip(count(), calls)

    async def work() -> None:
        for number, call in numbered:
            results[number] = await call

    workers = [start_task(work()) for _ in range(REQUESTS_AT_ONCE)]
    try:
        await asyncio.gather(*workers)
    finally:
        for worker in workers:
            worker.cancel()
    return [results[number] for number in range(len(results))]
