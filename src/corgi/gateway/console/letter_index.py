"""An in-memory index of one consumer group's dead letters by error pattern.

Each letter is read once, and takes 16 bytes. Whether it is still unresolved comes from the committed offsets of the
redrive, so actions of other gateways and of the command line show up without reading anything again.
"""

import asyncio
import heapq
from array import array
from bisect import bisect_left
from collections.abc import Iterable, Sequence
from itertools import islice
from typing import NamedTuple

from corgi import Backlog, Corgi, DeadLetter, DeadLetters, Message, TopicDescription
from corgi.base.errors import CorgiError
from corgi.base.jobs import dead_letters
from corgi.base.limits import KIB
from corgi.base.topics import part_names
from corgi.base.topics.topic_settings import ParsedSettings

PATTERNS_MAX = 100  # further patterns are counted together
LETTERS_MAX = 2_000_000
READ_BYTES = 64 * KIB
LETTERS_AT_ONCE = 200  # grouped in one event loop iteration
OTHER = "other"


class Source(NamedTuple):
    """A topic and a consumer group that may have dead letters of it."""

    topic: str
    group: str

    @property
    def dead_topic(self) -> str:
        """The name of the dead-letter topic."""
        return part_names.dead_topic(self.topic, self.group)

    async def letter_topic(self, mq: Corgi) -> TopicDescription:
        """Describe the topic that holds the letters: the redrive topic if it is in use, or the dead-letter topic."""
        try:
            name = ParsedSettings.of((await mq.topics.describe(self.topic)).config).redrive_of(self.group)[0]
            if name and ParsedSettings.of((topic := await mq.topics.describe(name)).config).queues:
                return topic
        except CorgiError as error:
            if error.code != "unknown-topic":
                raise
        return await mq.topics.describe(self.dead_topic)

    def letters(self, mq: Corgi) -> DeadLetters:
        return mq.dead_letters(self.topic, group=self.group)


class DeadCounts(NamedTuple):
    """The numbers of unresolved dead letters.

    Attributes:
        sizes: By source. Each source of a shared redrive topic has the size of the whole topic.
        total: Their sum, in which a redrive topic counts once.
        unknown: How many sources the caller may not count.
    """

    sizes: dict[Source, int]
    total: int
    unknown: int


NOT_COUNTED = DeadCounts({}, 0, 0)


class ErrorGroup:
    """The unresolved letters whose errors have the same pattern."""

    def __init__(self, id_: str, pattern: str, example: str) -> None:
        self.id, self.pattern, self.example = id_, pattern, example
        self.partitions: dict[int, tuple[array[int], array[int]]] = {}  # ascending offsets, and their timestamps

    @property
    def size(self) -> int:
        """The number of letters."""
        return sum(len(offsets) for offsets, _ in self.partitions.values())

    @property
    def span_ms(self) -> tuple[int, int]:
        """When the messages of the first and last letters were published."""
        ends = [at for _, times in self.partitions.values() if times for at in (times[0], times[-1])]
        return min(ends), max(ends)

    def newest(self, skip: int, limit: int) -> list[tuple[int, int]]:
        """Return the partitions and offsets of a page of letters, newest first."""
        columns = [_entries(partition, *pair) for partition, pair in self.partitions.items()]
        return [entry[1:] for entry in islice(heapq.merge(*columns, reverse=True), skip, skip + limit)]

    def holds(self, partition: int, offset: int) -> bool:
        """Return whether the letter at this position belongs to the group."""
        offsets = self.partitions[partition][0] if partition in self.partitions else array("q")
        at = bisect_left(offsets, offset)
        return at < len(offsets) and offsets[at] == offset

    def retain(self, partition: int, ranges: Sequence[tuple[int, int]]) -> None:
        """Forget the letters of a partition that are outside of ``ranges``."""
        offsets, times = self.partitions.get(partition, (array("q"), array("q")))
        kept = array("q"), array("q")
        for first, end in ranges:
            low, high = bisect_left(offsets, first), bisect_left(offsets, end)
            kept[0].extend(offsets[low:high])
            kept[1].extend(times[low:high])
        self.partitions[partition] = kept


class LetterIndex:
    """The index of one source.

    Attributes:
        unread: The number of unresolved offsets that are not indexed yet.
        read_to: By partition, the offset below which all letters are indexed.
        loaded: Whether ``unread`` is known.
        topic: The topic that holds the letters.
    """

    def __init__(self, source: Source) -> None:
        self.source = source
        self.unread = 0
        self.read_to: dict[int, int] = {}
        self.loaded = False
        self.topic = source.dead_topic
        self._groups: dict[str, ErrorGroup] = {}  # by pattern
        self._other = ErrorGroup(OTHER, f"Other errors (beyond the first {PATTERNS_MAX} kinds)", "")
        self._backlog: dict[int, tuple[tuple[int, int], ...]] = {}
        self._topic_id = 0

    @property
    def groups(self) -> list[ErrorGroup]:
        """The groups that have letters, largest first."""
        return sorted([one for one in (*self._groups.values(), self._other) if one.size], key=lambda one: -one.size)

    @property
    def size(self) -> int:
        """The number of indexed letters."""
        return sum(group.size for group in self.groups)

    @property
    def redriven(self) -> bool:
        """Whether the letters are in a redrive topic, which can hold other messages too."""
        return self.topic != self.source.dead_topic

    @property
    def others(self) -> int:
        """The number of unsettled messages in the redrive topic that do not come from this source."""
        offsets = sum(end - first for ranges in self._backlog.values() for first, end in ranges)
        return offsets - self.unread - self.size if self.redriven else 0

    async def update(self, mq: Corgi) -> LetterIndex:
        """Forget resolved letters and read new ones. The index can be used, and the call cancelled, meanwhile."""
        topic = await self.source.letter_topic(mq)
        backlog = await self.source.letters(mq).backlog()
        self.topic = topic.name
        if topic.id != self._topic_id or any(map(self._reopened, backlog)):
            self._topic_id, self.read_to, self._groups, self._backlog = topic.id, {}, {}, {}
            self._other.partitions.clear()
        for partition, ranges in backlog:
            if self._backlog.get(partition) != ranges:
                self._backlog[partition] = ranges
                for group in (*self._groups.values(), self._other):
                    group.retain(partition, ranges)
        self._groups = {pattern: group for pattern, group in self._groups.items() if group.size}
        self._count_unread()
        self.loaded = True
        for partition, ranges in backlog[: len(topic.partitions)]:
            for first, end in ranges:
                await self._read(mq, topic, partition, first, end)
        return self

    def _reopened(self, backlog: Backlog) -> bool:
        """Return whether the bookkeeping group was reset, so that resolved letters count again."""
        before = self._backlog.get(backlog.partition)
        if before is None or not backlog.ranges:
            return False
        return backlog.ranges[0][0] < (before[0][0] if before else self.read_to.get(backlog.partition, 0))

    async def _read(self, mq: Corgi, topic: TopicDescription, partition: int, first: int, end: int) -> None:
        while (offset := max(first, self.read_to.get(partition, 0))) < end and self.size < LETTERS_MAX:
            try:
                piece = await mq.topics.fetch(topic, partition, offset, bytes_max=READ_BYTES)
            except CorgiError as error:
                if error.code != "offset-out-of-range":
                    raise
                return  # they were deleted after the backlog was read
            if piece.next_offset <= offset:
                return  # an open transaction
            letters = [message for message in piece.messages if message.offset < end and self._is_own(message)]
            for at, letter in enumerate(letters, 1):
                self._add(DeadLetter.of(letter))
                if at % LETTERS_AT_ONCE == 0:
                    self.read_to[partition] = letter.offset + 1
                    await asyncio.sleep(0)
            self.read_to[partition] = min(piece.next_offset, end)
            self._count_unread()

    def _is_own(self, message: Message[bytes]) -> bool:
        return not self.redriven or message.header(dead_letters.TOPIC) == self.source.topic.encode()

    def _add(self, letter: DeadLetter) -> None:
        pattern = letter.error_pattern
        group = self._groups.get(pattern)
        if group is None and len(self._groups) < PATTERNS_MAX:
            group = self._groups[pattern] = ErrorGroup(letter.error_kind, pattern, letter.error)
        columns = (group or self._other).partitions
        if letter.partition not in columns:
            columns[letter.partition] = array("q"), array("q")
        columns[letter.partition][0].append(letter.offset)
        columns[letter.partition][1].append(letter.timestamp)

    def _count_unread(self) -> None:
        self.unread = sum(
            max(end - max(first, self.read_to.get(partition, 0)), 0)
            for partition, ranges in self._backlog.items()
            for first, end in ranges
        )


def _entries(partition: int, offsets: array[int], times: array[int]) -> Iterable[tuple[int, int, int]]:
    return ((at, partition, offset) for at, offset in zip(reversed(times), reversed(offsets), strict=True))
