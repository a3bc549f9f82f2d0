"""Operations on a consumer group's dead letters: list, replay, retry and drop. ``corgi dlq`` uses them.

Letters are never deleted. A bookkeeping consumer group, ``GROUP.replay``, commits the offsets of those that are
resolved. An operation covers only the letters that exist when it starts, so a message that fails again during the
operation is listed again afterwards.

A commit holds a limited number of offset ranges. When a selection alternates with other letters too often to be
recorded, the transaction also moves those other letters to the end of their partition, where they stay unresolved.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import NamedTuple

import msgspec

from corgi.base import dead_letters as letters
from corgi.base.batch import HEADER_BYTES
from corgi.base.errors import CorgiError
from corgi.base.job_headers import EXPIRES_AT
from corgi.base.offset_ranges import committed, difference
from corgi.base.records import RecordFields, encode_batch
from corgi.client.arguments import group_name, topic_name
from corgi.client.consume.dead_letters import publish_batch
from corgi.client.consume.replay import replay, replay_pieces
from corgi.client.core.progress import RANGES_MAX, Progress
from corgi.client.core.routing import TopicRoute
from corgi.client.groups import Groups
from corgi.client.messages import Message
from corgi.client.publish.atomic import Atomic, AtomicBlocks
from corgi.client.publish.publishing import Publisher
from corgi.client.queues import Queues
from corgi.client.shell import Shell
from corgi.client.topics import Topics, ask_for, route_of
from corgi.wire.group_messages import CursorInfo, Cursors, CursorsReply

CHUNK_LETTERS = 500  # resolved by one commit
CHUNK_BYTES = 512 * 1024
SPARSE_RANGES_MAX = 250  # beyond this many ranges, the letters between selected ones are moved

assert SPARSE_RANGES_MAX + CHUNK_LETTERS < RANGES_MAX

Letter = Message[bytes]
Selection = Callable[[Letter], bool]
# Acts on a chunk, directly or in the transaction that resolves it, and returns the letters that it could not resolve.
_Action = Callable[[Sequence[Letter], Atomic], Awaitable[list[Letter]]]


class Outcome(NamedTuple):
    """How many letters an operation resolved, and how many remain listed because it could not resolve them."""

    resolved: int
    remaining: int


class Backlog(NamedTuple):
    """The unresolved letters of one partition, as ascending ranges of offsets ``[first, end)``."""

    partition: int
    ranges: tuple[tuple[int, int], ...]

    @property
    def size(self) -> int:
        """The number of offsets. It includes transaction markers, so there may be fewer letters."""
        return sum(end - first for first, end in self.ranges)


def header_number(letter: Letter, name: str) -> int:
    """Return a numeric header of a dead letter, or -1 if it is missing or invalid."""
    text = letter.header(name) or b""
    return int(text[:18]) if text.isdigit() else -1


def error_of(letter: Letter) -> str:
    """Return the reason why a message was dead-lettered."""
    return (letter.header(letters.ERROR) or b"").decode(errors="replace")


class Redrive:
    """The dead letters of one topic and consumer group. All methods raise "unknown-topic" and "unknown-group".

    An operation covers the letters for which ``select`` returns True, or all of them. It can be cancelled at any time.

    Attributes:
        resolved: How many letters the operations of this object have resolved so far.
    """

    def __init__(self, shell: Shell, publisher: Publisher, topic: str, group: str) -> None:
        self.resolved = 0
        self._shell = shell
        self._topics = Topics(shell)
        self._blocks = AtomicBlocks(shell, publisher)
        self._topic = topic_name(topic)
        self._group = group_name(group)
        self._dead_topic = letters.dead_topic(topic, group)
        self._bookkeeper = letters.bookkeeper(group)

    async def unresolved(self) -> AsyncIterator[Letter]:
        """Yield the letters that have not been replayed, retried or dropped."""
        for cursor in await self._cursors():
            async for chunk in self._chunks(cursor, _progress(cursor), CHUNK_BYTES):
                for letter in chunk:
                    yield letter

    async def backlog(self) -> list[Backlog]:
        """Return the offsets of the unresolved letters in each partition, without reading the letters."""
        return [
            Backlog(one.partition, difference(((one.start, one.end),), committed(max(one.offset, 0), one.ranges)))
            for one in await self._cursors()
        ]

    async def drop(self, select: Selection | None = None) -> Outcome:
        """Resolve letters without handling them."""

        async def nothing(_chunk: Sequence[Letter], _tx: Atomic) -> list[Letter]:
            return []

        return await self._resolve(nothing, CHUNK_BYTES, select)

    async def replay(self, select: Selection | None = None) -> Outcome:
        """Publish each letter to its topic again. Letters that the topic does not accept remain."""
        route = await route_of(self._shell, self._topic)
        return await self._resolve(self._republish, min(CHUNK_BYTES, route.batch_bytes_max - HEADER_BYTES), select)

    async def retry(self, select: Selection | None = None) -> Outcome:
        """Have only this group handle the original messages again. Letters whose original is gone remain."""
        config = (await route_of(self._shell, self._topic)).info.config
        if config.get("cleanup") == "settled" and config.get("cleanup_groups") == self._group:
            return await self.replay(select)  # the originals are deleted, and no other group depends on the topic
        return await self._resolve(self._reopen, CHUNK_BYTES, select)

    # Progress

    async def _cursors(self) -> Sequence[CursorInfo]:
        try:
            route = await route_of(self._shell, self._dead_topic)
        except CorgiError as error:
            if error.code != "unknown-topic":
                raise
            await self._topics.offsets(self._topic)
            await Groups(self._shell, self._topics).describe(self._group)
            return ()  # both exist, and no message has been dead-lettered yet
        units = tuple([(route.topic, partition, 0) for partition in range(route.partitions)])
        return (await ask_for(self._shell, Cursors(self._bookkeeper, units), CursorsReply)).cursors

    async def _chunks(self, cursor: CursorInfo, progress: Progress, bytes_max: int) -> AsyncIterator[list[Letter]]:
        """Yield the unresolved letters of a partition up to its end at the time of ``cursor``."""
        if progress.position >= cursor.end:
            return
        start, end = {cursor.partition: progress.position}, {cursor.partition: int(cursor.end)}
        chunk: list[Letter] = []
        size = 0
        async for piece in replay_pieces(self._shell, self._topics, self._dead_topic, start, end, None, True):
            for letter in map(unwrapped, piece):
                letter_size = letters.size_of(_fields(letter))
                if chunk and (len(chunk) >= CHUNK_LETTERS or size + letter_size > bytes_max):
                    yield chunk
                    chunk, size = [], 0
                if progress.register_received([letter.offset], letter.offset + 1):
                    chunk.append(letter)
                    size += letter_size
        if chunk:
            yield chunk

    async def _resolve(self, action: _Action, bytes_max: int, select: Selection | None) -> Outcome:
        resolved = remaining = 0
        for cursor in await self._cursors():
            dead = await route_of(self._shell, self._dead_topic)
            bytes_max = bytes_max if select is None else min(bytes_max, dead.batch_bytes_max - HEADER_BYTES)
            progress, version = _progress(cursor), cursor.version
            async for chunk in self._chunks(cursor, progress, bytes_max):
                chosen = chunk if select is None else [letter for letter in chunk if select(letter)]
                if not chosen:
                    continue
                recorded = len(progress.checkpoint()[1])
                if recorded + len(chosen) >= RANGES_MAX:  # it might not be recorded
                    remaining += len(chosen)
                    continue
                moved = _to_move(chunk, chosen, SPARSE_RANGES_MAX - recorded, dead)
                async with self._blocks.block("", "60s") as tx:
                    failed = {letter.offset for letter in await action(chosen, tx)}
                    for letter in moved:
                        tx.publish(
                            self._dead_topic, letter.value, key=letter.key, headers=letter.headers,
                            timestamp=letter.timestamp, partition=letter.partition,
                        )  # fmt: skip
                    for letter in (*chosen, *moved):
                        if letter.offset not in failed:
                            progress.done(letter.offset)
                    offset, ranges = progress.checkpoint()
                    # The version makes a concurrent operation fail instead of resolving a letter twice.
                    tx.checkpoint(
                        self._bookkeeper, self._dead_topic, cursor.partition, offset,
                        version=version, owner_epoch=cursor.owner_epoch, member=cursor.member, ranges=ranges,
                    )  # fmt: skip
                version += 1
                resolved += len(chosen) - len(failed)
                self.resolved += len(chosen) - len(failed)
                remaining += len(failed)
        return Outcome(resolved, remaining)

    # Actions

    async def _republish(self, chunk: Sequence[Letter], tx: Atomic) -> list[Letter]:
        route, dead = await route_of(self._shell, self._topic), await route_of(self._shell, self._dead_topic)
        two_phases = not any(one.queues or one.info.config.get("durability") == "memory" for one in (route, dead))
        failed = []
        for letter in chunk:
            original = await self._original(letter) if letter.header(letters.OMITTED) is not None else letter
            if original is None or (original.key is None and route.needs_key):
                failed.append(letter)
                continue
            headers = [
                header for header in original.headers if header[0] not in letters.OWN and header[0] != EXPIRES_AT
            ]
            fields = (original.key, original.value, headers, int(self._shell.wall() * 1000))
            partition = _partition_for(route, letter, original.key)
            atomic = two_phases or route.groups[partition] == dead.groups[letter.partition]
            if atomic and original is letter and letters.fits(fields, route.batch_bytes_max):
                tx.publish(self._topic, original.value, key=original.key, headers=headers, partition=partition)
            elif (batch := _smallest_batch(fields, route.batch_bytes_max)) is not None:
                await publish_batch(self._shell, route.topic, partition, int(route.groups[partition]), batch)
            else:
                failed.append(letter)
        return failed

    async def _reopen(self, chunk: Sequence[Letter], _tx: Atomic) -> list[Letter]:
        route, dead = await route_of(self._shell, self._topic), await route_of(self._shell, self._dead_topic)
        recreated = dead.topic < route.topic  # then an offset in a letter may belong to an earlier topic of this name
        starts = await self._topics.offsets(self._topic, "earliest")
        failed: list[Letter] = []
        by_partition: dict[int, list[Letter]] = {}
        for letter in chunk:
            partition, offset = header_number(letter, letters.PARTITION), header_number(letter, letters.OFFSET)
            stored = partition in starts and offset >= starts[partition]
            if stored and (not recreated or await self._original(letter) is not None):
                by_partition.setdefault(partition, []).append(letter)
            else:
                failed.append(letter)
        for partition, some in by_partition.items():
            if not await self._reopened(partition, some):
                failed += [letter for letter in some if not await self._reopened(partition, [letter])]
        return failed

    async def _reopened(self, partition: int, some: Sequence[Letter]) -> bool:
        offsets = [header_number(letter, letters.OFFSET) for letter in some]
        try:
            await Queues(self._shell).reopen(self._topic, partition, offsets, group=self._group)
        except CorgiError as error:
            if error.code != "offset-out-of-range":
                raise
            return False
        return True

    async def _original(self, letter: Letter) -> Letter | None:
        """Return the message that a letter was made from, if its topic still stores it."""
        partition, offset = header_number(letter, letters.PARTITION), header_number(letter, letters.OFFSET)
        try:
            found = replay(
                self._shell, self._topics, self._topic, {partition: offset}, {partition: offset + 1}, None, True
            )
            messages = [message async for message in found]
        except CorgiError as error:
            if error.code not in ("offset-out-of-range", "unknown-partition", "invalid-argument"):
                raise
            return None
        omitted = letter.header(letters.OMITTED) is not None
        for message in messages:
            same_content = omitted or (message.key or b"", message.value) == (letter.key or b"", letter.value)
            if same_content and message.timestamp == letter.timestamp:
                return message
        return None


def _progress(cursor: CursorInfo) -> Progress:
    offset = max(cursor.offset, cursor.start)
    return Progress(offset, [(max(first, offset), end) for first, end in cursor.ranges if end > offset])


def _to_move(chunk: Sequence[Letter], chosen: Sequence[Letter], ranges_left: int, dead: TopicRoute) -> list[Letter]:
    """Return the other letters of the chunk, if resolving only the chosen ones would take too many ranges."""
    if len(chosen) == len(chunk) or "compact" in dead.info.config.get("cleanup", ""):
        return []  # under compaction, a moved letter would replace a newer one with the same key
    offsets = {letter.offset for letter in chosen}
    if sum(offset - 1 not in offsets for offset in offsets) <= ranges_left:
        return []
    bytes_max = min(CHUNK_BYTES, dead.batch_bytes_max)
    return [letter for letter in chunk if letter.offset not in offsets and letters.fits(_fields(letter), bytes_max)]


def _fields(letter: Letter) -> RecordFields:
    return letter.key, letter.value, list(letter.headers), letter.timestamp


def unwrapped(letter: Letter) -> Letter:
    """Return a letter with its original key, value and headers, however it is stored."""
    if letter.header(letters.WRAPPED) is None:
        return letter
    key, value, headers, _ = letters.unwrap(_fields(letter))
    return msgspec.structs.replace(letter, key=key, value=value, headers=tuple(headers))


def _partition_for(route: TopicRoute, letter: Letter, key: bytes | None) -> int:
    """Return the partition that the message came from, or the one of its key if that is no longer valid."""
    partition = header_number(letter, letters.PARTITION)
    if not route.queues and 0 <= partition < route.partitions:
        return partition
    return letter.partition % route.partitions if key is None else route.keyed[key]


def _smallest_batch(fields: RecordFields, bytes_max: int) -> bytes | None:
    """Encode one record, compressed if necessary. Return None if it exceeds the limit with every codec."""
    for codec in ("none", "zstd", "gzip"):
        if len(batch := encode_batch([fields], codec=codec)) <= bytes_max:
            return batch
    return None
