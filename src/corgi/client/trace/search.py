"""``mq.search``: reading the messages that a ``Finder`` finds, and filtering them by their value.

A call works for a bounded time and returns a cursor, so a caller keeps no state and can stop after any page.
"""

from datetime import datetime

from corgi.base.errors import CorgiError
from corgi.base.limits import KIB
from corgi.client.arguments import Duration, as_bytes, between
from corgi.client.messages import Message, TopicDescription
from corgi.client.pages import Load, Page, PageBudget, bad_cursor, numbers_in
from corgi.client.topics.api import Topics
from corgi.client.trace.finder import Finder, Hit, check_partition, requests_for
from corgi.client.transport.requests import route_of
from corgi.client.transport.shell import Shell
from corgi.wire.trace_bounds import FOUND_MAX

PARTITIONS_AT_ONCE = 32
STEP_S = 0.05  # no further round begins after this time
ROUND_BYTES = 1024 * KIB  # a search by text reads about this much in each round
READ_BYTES = 64 * KIB
MESSAGE_COST = 64  # bytes that a message counts for, besides its value


async def search(
    shell: Shell,
    topics: Topics,
    topic: str,
    *,
    key: str | bytes | None,
    header: tuple[str, str | bytes] | None,
    text: str | bytes,
    since: Duration | datetime | None,
    until: Duration | datetime | None,
    partition: int | None,
    after: str | None,
    limit: int,
) -> Page[Message[bytes]]:
    """See ``Corgi.search``."""
    between(limit, "limit", 1, FOUND_MAX)
    span, *position = [limit, 0] if after is None else numbers_in(after)
    if not 1 <= span <= FOUND_MAX or not len(position) % 2:
        raise bad_cursor(after)
    part, described = (as_bytes(text, "text") or b"").lower(), await topics.describe(topic)
    route = await route_of(shell, topic)
    requests = requests_for(shell, route, key, header, since, until)
    if partition is not None:
        check_partition(route, partition)
    stored = {
        one.partition: range(one.start, one.end)
        for one in described.partitions
        if one.start < one.end and partition in (None, one.partition)
    }
    finder = Finder(shell, route, [one for one in requests if one.partition in stored], position, PARTITIONS_AT_ONCE)
    sieve = _TextSieve(topics, described, part, span)
    messages: list[Message[bytes]] = []
    budget = PageBudget()
    deadline = shell.loop.time() + STEP_S

    async def read(hits: list[Hit], load: Load) -> list[Message[bytes]]:
        return list(await topics._read(described, [hit[1:] for hit in hits], load))

    while True:
        wanted = limit - len(messages)
        hits = await (finder.take(wanted, sieve.span, sieve.sift) if part else finder.take(wanted))
        sieve.resize()
        messages += await finder.read(hits, budget, read)
        if len(messages) == limit or budget.is_full or not finder.positions or shell.loop.time() >= deadline:
            break
    total = sum(map(len, stored.values()))
    left = sum(len(stored[n][: None if at < 0 else max(at - stored[n].start, 0)]) for n, at in finder.positions.items())
    return Page(messages, f"{sieve.span}-{finder.cursor}" if left else None, total, total - left)


class _TextSieve:
    """Reads the values of hits, and keeps the hits that contain a text. It holds one fetch per partition at a time.

    Attributes:
        span: How many hits of each partition the next round should examine.
    """

    def __init__(self, topics: Topics, topic: TopicDescription, text: bytes, span: int) -> None:
        self.span = span
        self._topics, self._topic, self._text = topics, topic, text
        self._bytes = 0  # of the values examined in this round

    async def sift(self, hits: list[Hit]) -> list[Hit]:
        matching, read_to = set[int](), 0
        for _, partition, offset in reversed(hits):
            if offset < read_to:
                continue
            try:
                messages, read_to = await self._topics.fetch(self._topic, partition, offset, bytes_max=READ_BYTES)
            except CorgiError as error:
                if error.code != "offset-out-of-range":
                    raise
                continue  # retention has deleted it meanwhile
            values = {one.offset: one.value or b"" for one in messages if one.offset <= hits[0].offset}
            matching.update([at for at, value in values.items() if self._text in value.lower()])
            self._bytes += sum(map(len, values.values())) + MESSAGE_COST * len(values)
        return [hit for hit in hits if hit.offset in matching]

    def resize(self) -> None:
        """End a round, and adapt ``span`` to the size of its messages."""
        if self._bytes:
            self.span = max(min(self.span * ROUND_BYTES // self._bytes, 8 * self.span, FOUND_MAX), 1)
        self._bytes = 0
