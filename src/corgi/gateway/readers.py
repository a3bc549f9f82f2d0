"""Reading a topic from a cursor, without a consumer group.

Invariant: a reader's position passes a message only when it returns that message, or its key filter rejects it.
"""

import asyncio
from collections.abc import Iterable
from datetime import datetime
from typing import NamedTuple

from corgi import Corgi, Fetched, TopicDescription
from corgi._internal import history_of
from corgi.base.errors import CorgiError
from corgi.base.limits import KIB, MIB
from corgi.gateway.cursors import format_cursor, parse_cursor
from corgi.gateway.feeds import Entry, Feed, Feeds, entry_of
from corgi.gateway.streams import Signal

FETCH_BYTES = 128 * KIB
READ_BYTES = 1 * MIB  # a read stops at the partition that exceeds this
START_AGAIN = "start again from earliest, latest or a time"
STALLED_S = 0.5  # between fetches from a partition that an open transaction holds back


class Run(NamedTuple):
    """Consecutive messages of one partition."""

    partition: int
    entries: list[Entry]


class TopicReader:
    """Call ``seek`` first, and ``close`` at the end.

    Attributes:
        offsets: The next offset of each partition.
    """

    _described: TopicDescription

    def __init__(self, mq: Corgi, feeds: Feeds, topic: str, key: bytes | None = None) -> None:
        self.topic_id = 0
        self.offsets: list[int] = []
        self._history = ""  # of the offsets
        self._mq = mq
        self._feeds = feeds
        self._topic = topic
        self._key = key
        self._ends: dict[int, int] = {}  # as last looked up; the feed knows the messages since
        self._follows_start = False  # whether a partition begins at its log start if that has passed the position
        self._begun: set[int] = set()  # the partitions from which messages have been read
        self._feed: Feed | None = None
        self._news = Signal()

    @property
    def cursor(self) -> str:
        return self.cursor_at(map(str, self.offsets))

    def cursor_at(self, offsets: Iterable[str]) -> str:
        """Return the cursor for these offsets, which are decimal text."""
        return format_cursor(self.topic_id, offsets, self._history)

    async def seek(self, start: str) -> None:
        """Move to "earliest", "latest", an RFC 3339 time or a cursor.

        Raises:
            CorgiError: `invalid-argument`, `unknown-topic`, or `offset-out-of-range` if the cursor's messages are gone.
        """
        time = _time_in(start)
        self._follows_start = start == "earliest" or time is not None
        history = ""
        if time is None and start not in ("earliest", "latest"):
            self.topic_id, self.offsets, history = parse_cursor(start)
        described = self._described = await self._mq.topics.describe(self._topic)
        self._history = history_of(self._mq.topics)
        if history not in ("", self._history):
            message = "the cursor is from another cluster, or from before this one was recovered"
            raise CorgiError("offset-out-of-range", message, hint=START_AGAIN)
        self._ends = {one.partition: one.end for one in described.partitions}
        if time is not None:
            self.offsets = [offset for _, offset in sorted((await self._mq.topics.offsets(self._topic, time)).items())]
        elif not self.offsets:
            self.offsets = [one.start if start == "earliest" else one.end for one in described.partitions]
        else:
            stored = zip(self.offsets, described.partitions, strict=False)
            same_topic = self.topic_id == described.id and len(self.offsets) <= len(described.partitions)
            if not same_topic or not all(one.start <= offset <= one.end for offset, one in stored):
                message = f"the cursor refers to messages that {self._topic!r} does not store"
                raise CorgiError("offset-out-of-range", message, hint=START_AGAIN)
        self.topic_id = described.id

    async def follow(self) -> None:
        """Join the topic's feed. Messages before the feed's start are found by looking up the ends afterwards."""
        if self._feed is None:
            self._feed = self._feeds.join(self._mq, self._topic, self._news)
            try:
                async with asyncio.timeout(self._feeds.timeout_s):
                    await self._feed.subscription.ready()
            except TimeoutError:
                raise CorgiError("timeout", f"some partitions of {self._topic!r} are unavailable") from None
            self._ends = await self._mq.topics.offsets(self._topic)

    async def read(self, limit: int, wait_s: float) -> list[Run]:
        """Return up to ``limit`` messages, waiting up to ``wait_s`` for the first. Raises CorgiError."""
        now = asyncio.get_running_loop().time
        deadline = now() + wait_s
        while True:
            if self._feed is not None and self._feed.error is not None:
                raise self._feed.error.copy()
            behind = self._behind()
            before = list(self.offsets)
            runs = await self._read_from(behind, limit) if behind else []
            if runs or now() >= deadline:
                return runs
            if self.offsets != before:
                await asyncio.sleep(0)
            elif self._feed is None:
                await self.follow()
            else:
                await self._news.wait(min(deadline - now(), STALLED_S if behind else wait_s))

    def close(self) -> None:
        feed, self._feed = self._feed, None
        if feed is not None:
            self._feeds.leave(self._mq, feed, self._news)

    def _behind(self) -> list[int]:
        """Return the partitions with unread messages, the shortest backlog first."""
        ends = self._ends
        for partition, end in () if self._feed is None else self._feed.ends.items():
            ends[partition] = max(end, ends.get(partition, 0))
        self.offsets += [0] * (max(ends) + 1 - len(self.offsets))  # partitions that were added
        backlogs = [(end - self.offsets[partition], partition) for partition, end in ends.items()]
        return [partition for backlog, partition in sorted(backlogs) if backlog > 0]

    async def _read_from(self, partitions: list[int], limit: int) -> list[Run]:
        """Share the limit evenly. The position changes only at the end, so that a failed read skips nothing."""
        runs, onward, size = [], {}, 0
        for at, partition in enumerate(partitions):
            if limit <= 0 or size >= READ_BYTES:
                break
            entries, onward[partition] = await self._next_in(partition, -(-limit // (len(partitions) - at)))
            if entries:
                self._begun.add(partition)
                runs.append(Run(partition, entries))
                limit -= len(entries)
                size += sum([len(entry.document) for entry in entries])
        for partition, offset in onward.items():
            self.offsets[partition] = offset
        return runs

    async def _next_in(self, partition: int, limit: int) -> tuple[list[Entry], int]:
        """Return a partition's next messages, and the offset to continue from."""
        offset, key = self.offsets[partition], self._key
        if self._feed is not None and (recent := self._feed.recent(partition, offset, limit)):
            return [entry for entry in recent if key is None or entry.key == key], recent[-1].offset + 1
        if partition >= len(self._described.partitions):  # it was added
            described = await self._mq.topics.describe(self._topic)
            if described.id != self.topic_id:
                raise CorgiError("unknown-topic", f"the topic {self._topic!r} was deleted")
            self._described = described
        piece = await self._fetch(partition, offset)
        found = [message for message in piece.messages if key is None or message.key == key]
        onward = found[limit].offset if len(found) > limit else max(piece.next_offset, offset)
        return [entry_of(message) for message in found[:limit]], onward

    async def _fetch(self, partition: int, offset: int) -> Fetched:
        """Fetch from ``offset``, or from the log start if the reader follows it and it has passed that offset."""
        while True:
            try:
                return await self._mq.topics.fetch(self._described, partition, offset, bytes_max=FETCH_BYTES)
            except CorgiError as error:
                if error.code != "offset-out-of-range" or not self._follows_start or partition in self._begun:
                    raise
                refused, offset = offset, (await self._mq.topics.offsets(self._topic, "earliest"))[partition]
                if offset <= refused:
                    raise


def _time_in(text: str) -> datetime | None:
    try:
        return datetime.fromisoformat(text) if ":" in text else None
    except ValueError:
        return None
