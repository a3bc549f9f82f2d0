"""The newest messages of a topic, shared by the readers of one caller.

However many streams follow a topic, the nodes serve one subscription, and each message is encoded once. A feed never
waits for a reader: one that falls behind fetches what it missed.
"""

import asyncio
from bisect import bisect_left
from collections import deque
from typing import NamedTuple

import msgspec

from corgi import Corgi, Message
from corgi._internal import start_task
from corgi.base.errors import CorgiError, without_tracebacks
from corgi.base.limits import MIB
from corgi.gateway.messages import StoredMessage, to_json
from corgi.gateway.streams import Signal

RECENT_BYTES = 1 * MIB  # per feed


class Entry(NamedTuple):
    """A message, encoded as JSON."""

    offset: int
    key: bytes | None
    document: bytes


def entry_of(message: Message[bytes]) -> Entry:
    return Entry(message.offset, message.key, msgspec.json.encode(to_json(message, StoredMessage)))


class Feed:
    """One subscription.

    Attributes:
        ends: The offset after the newest message received, by partition.
        error: Why the subscription has ended, such as revoked rights. No reader may continue after that.
    """

    def __init__(self, mq: Corgi, topic: str) -> None:
        self.ends: dict[int, int] = {}
        self.error: CorgiError | None = None
        self.readers: set[Signal] = set()
        self.subscription = mq.subscribe(topic)
        self._recent: dict[int, list[Entry]] = {}  # each list has every message from its first one on
        self._batches: deque[tuple[int, int, int]] = deque()  # partition, messages and bytes, oldest first
        self._bytes = 0
        self._task: asyncio.Task[None] | None = start_task(self._follow())

    def recent(self, partition: int, offset: int, limit: int) -> list[Entry]:
        """Return messages from ``offset`` on, or none if the feed does not reach back that far."""
        entries = self._recent.get(partition)
        if not entries or offset < entries[0].offset:
            return []
        first = bisect_left(entries, (offset,))
        return entries[first : first + limit]

    def close(self) -> None:
        self.subscription.close()
        if self._task is not None:
            self._task.cancel()
            self._task = None  # its cancellation refers to this feed

    async def _follow(self) -> None:
        try:
            async for batch in self.subscription.batches():
                self._add(batch[0].partition, [entry_of(message) for message in batch])
                self._notify()
        except CorgiError as error:
            self.error = without_tracebacks(error)
            self._notify()

    def _add(self, partition: int, entries: list[Entry]) -> None:
        size = sum([len(entry.document) for entry in entries])
        self._recent.setdefault(partition, []).extend(entries)
        self.ends[partition] = entries[-1].offset + 1
        self._batches.append((partition, len(entries), size))
        self._bytes += size
        while self._bytes > RECENT_BYTES and len(self._batches) > 1:
            oldest, count, size = self._batches.popleft()
            del self._recent[oldest][:count]
            self._bytes -= size

    def _notify(self) -> None:
        for reader in self.readers:
            reader.notify()


class Feeds:
    """The feeds that have readers. A feed belongs to one client, and so to one caller."""

    def __init__(self, timeout_s: float) -> None:
        self.timeout_s = timeout_s  # for a new subscription to become ready
        self._feeds: dict[tuple[Corgi, str], Feed] = {}

    def __len__(self) -> int:
        return len(self._feeds)

    def join(self, mq: Corgi, topic: str, reader: Signal) -> Feed:
        feed = self._feeds.get((mq, topic))
        if feed is None or feed.error is not None:
            feed = self._feeds[mq, topic] = Feed(mq, topic)
        feed.readers.add(reader)
        return feed

    def leave(self, mq: Corgi, feed: Feed, reader: Signal) -> None:
        feed.readers.remove(reader)
        if not feed.readers:
            feed.close()
            if self._feeds.get((mq, feed.subscription.topic)) is feed:
                del self._feeds[mq, feed.subscription.topic]
