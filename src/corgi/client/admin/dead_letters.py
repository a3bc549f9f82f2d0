"""``mq.dead_letters``: list, replay, retry and drop a consumer group's dead letters.

Letters are never deleted. A bookkeeping consumer group, ``GROUP.replay``, commits the offsets of those that are
resolved. An operation covers only the letters that exist when it starts, so a message that fails again during the
operation is listed again afterwards.

A letter that cannot be published in the transaction that resolves it has a deduplication ID, and so has each retry.
An operation that is interrupted before its commit can therefore be repeated for a day.

A selection can alternate with other letters about RESOLVED_RANGES_MAX times in a partition. Further letters remain.

A consumer that may not publish to the topic can still write letters. The broker marks those as unverified, and a replay
publishes the stored original in their place, so that such a consumer cannot invent a message.

The letters of a topic with a ``redrive_topic`` are stored there; see ``redriven_letters``.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import aclosing, suppress
from functools import partial
from typing import NamedTuple, override

from msgspec.structs import replace

from corgi.base.batches.batch import HEADER_BYTES
from corgi.base.errors import CorgiError
from corgi.base.jobs import dead_letters as letters
from corgi.base.jobs.job_headers import expiry_of
from corgi.base.jobs.job_results import token_of
from corgi.base.limits import TOPIC_NAME_MAX
from corgi.base.records import RecordFields
from corgi.base.support.offset_ranges import committed, union
from corgi.base.topics import part_names
from corgi.base.topics.letter_topics import BOOKKEEPER_SLICES_MAX, resolved_ranges, slices_metadata
from corgi.base.topics.setting_values import UNLIMITED
from corgi.client.admin.error_patterns import error_kind, error_pattern
from corgi.client.admin.groups import Groups
from corgi.client.admin.letter_copies import LetterCopies
from corgi.client.admin.named_letters import NamedSelection, Spans
from corgi.client.admin.plain_retries import PlainRetries, reads_retry_topic
from corgi.client.admin.queues import reopen_once
from corgi.client.admin.redriven_letters import RedrivenLetters, redrive_route
from corgi.client.arguments import between, group_name, topic_name
from corgi.client.consume.dead_letters import number_in
from corgi.client.consume.replay import replay_pieces
from corgi.client.core.progress import RANGES_MAX, Progress
from corgi.client.core.routing import TopicRoute
from corgi.client.job_ids import ByName, is_submitted, parse_id
from corgi.client.messages import Message
from corgi.client.pages import PAGE_BYTES, Page, cursor_of, numbers_in
from corgi.client.publish.atomic import Atomic, AtomicBlocks
from corgi.client.publish.publishing import Publisher
from corgi.client.topics.api import Topics
from corgi.client.trace.model import TracePlace
from corgi.client.transport.letter_cursors import LetterCursors, letter_cursors, letter_route, read_slices
from corgi.client.transport.requests import info_of, route_of
from corgi.client.transport.shell import Shell
from corgi.client.transport.write_calls import gather_writes, write_call
from corgi.wire.group_messages import CursorInfo

CHUNK_LETTERS = 500  # resolved by one commit
CHUNK_BYTES = 512 * 1024
PAGE_LETTERS_MAX = 10_000
FETCH_BYTES = 128 * 1024
RESOLVED_RANGES_MAX = BOOKKEEPER_SLICES_MAX * RANGES_MAX  # in a partition
NEIGHBOURS = 16  # offsets that are read on each side of a named letter, to resolve the transaction markers among them


class DeadLetter(Message[bytes], gc=False):
    """A message that a consumer group gave up on. Its topic, partition and offset are those of the letter."""

    @classmethod
    def of(cls, message: Message[bytes]) -> DeadLetter:
        """Return a message of a dead-letter topic with its original key, value and headers, however it is stored."""
        key, value, headers, _ = fields = _fields(message)
        if message.header(letters.WRAPPED) is not None:
            key, value, headers, _ = letters.unwrap(fields)
        return cls(message.topic, message.partition, message.offset, message.timestamp, key, value, tuple(headers))

    @property
    def id(self) -> str:
        """`PARTITION-OFFSET`, which identifies the letter in its topic."""
        return cursor_of(self.partition, self.offset)

    @property
    def error(self) -> str:
        """Why the message was dead-lettered."""
        return (self.header(letters.ERROR) or b"").decode(errors="replace")

    @property
    def error_pattern(self) -> str:
        """The first line of `error`, with "…" in place of ids, amounts and addresses. It groups similar letters."""
        return error_pattern(self.error)

    @property
    def error_kind(self) -> str:
        """A short ID of `error_pattern`, as `corgi dlq errors` shows it."""
        return error_kind(self.error_pattern)

    @property
    def traceback(self) -> str:
        """The traceback of the last attempt, without local variables, or "" if no exception was raised."""
        return (self.header(letters.TRACEBACK) or b"").decode(errors="replace")

    @property
    def attempts(self) -> int:
        """How many attempts were made, or -1 if that is not recorded."""
        return number_in(self, letters.ATTEMPT)

    @property
    def unverified(self) -> bool:
        """Whether it was written by a consumer that may not publish to the topic, so that its content may be false."""
        return any(name == letters.UNVERIFIED for name, _ in self.headers)

    @property
    def origin(self) -> TracePlace | None:
        """The topic, partition and offset of the original message, if they are recorded."""
        topic = (self.header(letters.TOPIC) or b"")[:TOPIC_NAME_MAX].decode(errors="replace")
        partition, offset = number_in(self, letters.PARTITION), number_in(self, letters.OFFSET)
        return TracePlace(topic, partition, offset) if topic and min(partition, offset) >= 0 else None


class LetterIds(NamedTuple):
    """The IDs with which an operator selects letters: their own, or those of their submitted jobs."""

    by_id_or_token: dict[str | bytes | None, list[str]]

    @classmethod
    def of(cls, ids: Iterable[str]) -> LetterIds:
        found: dict[str | bytes | None, list[str]] = {}
        for id_ in ids:
            if is_submitted(id_) and isinstance(parse_id(id_).query, ByName):
                hint = "use the ID that the list of dead letters shows"
                raise CorgiError("invalid-argument", f"a job's name cannot select a dead letter: {id_}", hint=hint)
            found.setdefault(parse_id(id_).query.token if is_submitted(id_) else id_, []).append(id_)
        return cls(found)

    def naming(self, letter: DeadLetter) -> list[str]:
        """Return those that name this letter."""
        return self.by_id_or_token.get(letter.id, []) + self.by_id_or_token.get(token_of(letter.headers), [])

    def selection(self, select: Callable[[DeadLetter], bool]) -> NamedSelection:
        """Return the selection for a function that accepts no other letters than these."""
        places, jobs = [], []
        for id_, given in self.by_id_or_token.items():
            if not isinstance(id_, str):
                jobs.append(given[0])
                continue
            with suppress(CorgiError):  # a malformed ID names no letter
                partition, offset = numbers_in(id_, 2)
                places.append((partition, offset))
        return NamedSelection(select, places, jobs)


class _PartialProgress(Progress):
    """The progress of an operation that starts reading at ``first``. What precedes that stays as it is in ``whole``."""

    __slots__ = ("_before", "_first")

    def __init__(self, whole: Progress, first: int) -> None:
        offset, ranges = whole.checkpoint(RESOLVED_RANGES_MAX)
        super().__init__(first, [(max(start, first), end) for start, end in ranges if end > first])
        self._before, self._first = committed(offset, ranges), first

    @override
    def checkpoint(self, ranges_max: int = RANGES_MAX) -> tuple[int, tuple[tuple[int, int], ...]]:
        offset, ranges = super().checkpoint(ranges_max)
        done = union(self._before, ((self._first, offset), *ranges) if offset > self._first else ranges)
        return (done[0][1], done[1:]) if done and done[0][0] == 0 else (0, done)


Selection = Callable[[DeadLetter], bool]
# Acts on a chunk, directly or in the transaction that resolves it, and returns the letters that it could not resolve.
_Sequel = Callable[[], Awaitable[None]]
_Action = Callable[[Sequence[DeadLetter], Atomic], Awaitable[list[DeadLetter]]]
_Resolver = Callable[[DeadLetter], Awaitable[bool]]  # returns whether it has resolved the letter


class Resolution(NamedTuple):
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


class DeadLetters:
    """The dead letters of one topic and consumer group, from `mq.dead_letters`.

    `retry`, `replay` and `drop` cover the letters that exist when they start: those for which `select` returns True,
    or all. They can be cancelled at any time. All methods raise "unknown-topic" and "unknown-group".
    """

    def __init__(self, shell: Shell, publisher: Publisher, topic: str, group: str) -> None:
        self._resolved = 0
        self._shell = shell
        self._topics = Topics(shell)
        self._blocks = AtomicBlocks(shell, publisher)
        self._topic = topic_name(topic)
        self._group = group_name(group)
        self._dead_topic = part_names.dead_topic(topic, group)
        self._bookkeeper = part_names.bookkeeper(group)

    @property
    def resolved(self) -> int:
        """How many letters the operations of this object have resolved so far. It shows their progress."""
        return self._resolved

    async def unresolved(self) -> AsyncIterator[DeadLetter]:
        """Yield the letters that have not been replayed, retried or dropped."""
        async for letter in self._candidates(None):
            yield letter

    async def _candidates(self, select: Selection | None) -> AsyncIterator[DeadLetter]:
        if (redriven := await self._redriven()) is not None:
            async for messages in redriven.chunks():
                for message in messages:
                    yield DeadLetter.of(message)
            return
        partitions = await self._cursors()
        spans = await self._spans(select, partitions)
        for cursors in partitions:
            async for chunk in self._chunks(*_to_read(cursors.first, cursors, spans), CHUNK_BYTES):
                for letter in chunk:
                    yield letter

    async def page(self, *, after: str | None = None, limit: int = 100) -> Page[DeadLetter]:
        """Return a page of `unresolved`, with up to `limit` letters and about 4 MiB.

        Args:
            after: The `next` of the previous page, or the `id` of a letter.
            limit: The maximum number of letters, up to 10,000.
        """
        between(limit, "limit", 1, PAGE_LETTERS_MAX)
        last = (-1, -1) if after is None else numbers_in(after, 2)
        if (redriven := await self._redriven()) is not None:
            return await _page_of(redriven, last, limit)
        ranges = [(one.partition, *span) for one in await self.backlog() for span in one.ranges]
        if not ranges:
            return Page([], None)
        dead, size = await self._topics.describe(self._dead_topic), 0
        items: list[DeadLetter] = []
        for partition, first, end in ranges:
            offset = first if partition > last[0] else max(first, last[1] + 1) if partition == last[0] else end
            while offset < end:
                messages, following = await self._topics.fetch(dead, partition, offset, bytes_max=FETCH_BYTES)
                for letter in [DeadLetter.of(message) for message in messages if message.offset < end]:
                    if len(items) == limit or size > PAGE_BYTES:
                        return Page(items, items[-1].id)
                    items.append(letter)
                    size += letters.size_of(_fields(letter))
                offset = following if following > offset else end
        return Page(items, None)

    async def backlog(self) -> list[Backlog]:
        """Return the offsets of the unresolved letters in each partition, without reading the letters."""
        if (redriven := await self._redriven()) is not None:
            return [Backlog(number, await redriven.ranges(number)) for number in range(redriven.route.partitions)]
        return [Backlog(cursors.first.partition, cursors.unresolved) for cursors in await self._cursors()]

    @write_call
    async def drop(self, select: Selection | None = None) -> Resolution:
        """Resolve letters without handling them."""

        async def nothing(_chunk: Sequence[DeadLetter], _tx: Atomic) -> list[DeadLetter]:
            return []

        if (redriven := await self._redriven()) is not None:
            return await self._resolve_redriven(redriven, select, None)
        return await self._resolve(nothing, CHUNK_BYTES, select)

    @write_call
    async def replay(self, select: Selection | None = None, *, unverified: bool = False) -> Resolution:
        """Publish each letter to its topic again. Letters that the topic does not accept remain.

        For a letter that is `unverified`, the original message is published. If that is gone, the letter remains.

        Args:
            select: Returns whether to replay a letter.
            unverified: If the original is gone, trust the letter and publish its content.
        """
        return await self._copy(select, is_retry=False, trust=unverified)

    @write_call
    async def retry(self, select: Selection | None = None) -> Resolution:
        """Have only this group handle the original messages again. Letters that it would not receive remain.

        On a plain topic, the group receives copies from its retry topic, `TOPIC.retry.GROUP`.
        """
        settings = (await info_of(self._shell, self._topic)).settings
        is_only_group = settings.cleanup == "settled" and settings.cleanup_groups == (self._group,)
        is_redriven = await self._redriven() is not None
        if is_redriven and not is_only_group:  # its letters do not name the consumer group that failed
            text = f"the letters of {self._topic!r} are in its redrive topic, and other consumer groups read it too"
            raise CorgiError("invalid-argument", text, hint="replay them, which all consumer groups receive")
        if is_only_group or self._group in settings.settling_groups:
            try:
                return await self._copy(select, is_retry=True, trust=False)
            except CorgiError as error:
                if is_redriven or error.code != "permission-denied":  # reopening the originals needs fewer rights
                    raise
        route = await route_of(self._shell, self._topic)
        if route.queues:
            return await self._resolve(self._reopen, CHUNK_BYTES, select)
        if not await reads_retry_topic(self._shell, route, self._group):
            return Resolution(0, sum([1 async for _ in selected_letters(self, select)]))
        retries = PlainRetries(self._shell, route, self._group)
        return await self._resolve(partial(self._retry_plain, retries=retries), CHUNK_BYTES, select)

    async def _copy(self, select: Selection | None, *, is_retry: bool, trust: bool) -> Resolution:
        topic = await info_of(self._shell, self._topic)
        copies = LetterCopies(self._shell, topic, self._group, is_retry=is_retry)
        if (redriven := await self._redriven()) is not None:
            return await self._resolve_redriven(redriven, select, copies)
        route = await route_of(self._shell, self._topic)
        republish = partial(self._republish, copies=copies, trust=trust)
        bytes_max = min(CHUNK_BYTES, route.batch_bytes_max - HEADER_BYTES)
        return await self._resolve(republish, bytes_max, select, partial(copies.note_continued, route))

    # Letters in a redrive topic

    async def _redriven(self) -> RedrivenLetters | None:
        route = await redrive_route(self._shell, self._topic, self._group)
        return None if route is None else RedrivenLetters(self._shell, self._topic, self._group, route)

    async def _resolve_redriven(
        self, redriven: RedrivenLetters, select: Selection | None, copies: LetterCopies | None
    ) -> Resolution:
        resolved = remaining = 0
        async for messages in redriven.chunks():
            chosen = [letter for letter in map(DeadLetter.of, messages) if select is None or select(letter)]
            done = chosen if copies is None else await redriven.republish(chosen, copies)
            await redriven.settle(done)
            resolved, remaining = resolved + len(done), remaining + len(chosen) - len(done)
            self._resolved += len(done)
        return Resolution(resolved, remaining)

    # Progress

    async def _cursors(self) -> Sequence[LetterCursors]:
        try:
            route = await letter_route(self._shell, self._dead_topic, self._group)
        except CorgiError as error:
            if error.code != "unknown-topic":
                raise
            await self._topics.offsets(self._topic)
            await Groups(self._shell, self._topics).describe(self._group)
            return ()  # both exist, and no message has been dead-lettered yet
        return await letter_cursors(self._shell, self._group, route.topic, range(route.partitions))

    async def _spans(self, select: Selection | None, partitions: Sequence[LetterCursors]) -> Spans | None:
        """Return the offsets to which a selection is limited, if they are known and worth finding."""
        if not isinstance(select, NamedSelection) or (select.jobs and all(map(_is_short, partitions))):
            return None
        return await select.spans(self._shell, self._dead_topic, partitions)

    async def _chunks(self, cursor: CursorInfo, progress: Progress, bytes_max: int) -> AsyncIterator[list[DeadLetter]]:
        """Yield the unresolved letters of a partition up to its end at the time of ``cursor``."""
        if progress.position >= cursor.end:
            return
        start, end = {cursor.partition: progress.position}, {cursor.partition: int(cursor.end)}
        chunk: list[DeadLetter] = []
        size = 0
        async for piece in replay_pieces(self._shell, self._topics, self._dead_topic, start, end, None, True):
            for letter in map(DeadLetter.of, piece):
                letter_size = letters.size_of(_fields(letter))
                if chunk and (len(chunk) >= CHUNK_LETTERS or size + letter_size > bytes_max):
                    yield chunk
                    chunk, size = [], 0
                if progress.register_received([letter.offset], letter.offset + 1):
                    chunk.append(letter)
                    size += letter_size
        if chunk:
            yield chunk

    async def _resolve(
        self, action: _Action, bytes_max: int, select: Selection | None, then: _Sequel | None = None
    ) -> Resolution:
        """``then`` is called after each chunk whose letters have been resolved."""
        partitions = await self._cursors()
        spans = await self._spans(select, partitions)
        done = [await self._resolve_partition(one, action, bytes_max, select, spans, then) for one in partitions]
        return Resolution(sum(one.resolved for one in done), sum(one.remaining for one in done))

    async def _resolve_partition(
        self,
        cursors: LetterCursors,
        action: _Action,
        bytes_max: int,
        select: Selection | None,
        spans: Spans | None,
        then: _Sequel | None,
    ) -> Resolution:
        """Start again if another operation commits first, because this one may have acted on its chunk already."""
        first = cursors.first
        resolved = 0
        while True:
            remaining = 0
            until, progress = _to_read(first, cursors, spans)
            stored = list(cursors.slices)
            try:
                async for chunk in self._chunks(until, progress, bytes_max):
                    chosen = chunk if select is None else [letter for letter in chunk if select(letter)]
                    count = await self._resolve_chunk(chosen, action, progress, stored)
                    resolved += count
                    self._resolved += count
                    remaining += len(chosen) - count
                    if count and then is not None:
                        await then()
            except CorgiError as error:
                if error.code != "checkpoint-moved":
                    raise
                [cursors] = await letter_cursors(self._shell, self._group, first.topic, [first.partition])
                if cursors.first.version <= stored[0].version:
                    raise
            else:
                return Resolution(resolved, remaining)

    async def _resolve_chunk(
        self, chosen: Sequence[DeadLetter], action: _Action, progress: Progress, stored: list[CursorInfo]
    ) -> int:
        """Return how many letters were resolved. ``stored`` is updated after the commit."""
        if not chosen or not _can_record(progress, chosen):
            return 0
        updated = list(stored)
        async with self._blocks.block("", "60s") as tx:
            failed = {letter.offset for letter in await action(chosen, tx)}
            for letter in chosen:
                if letter.offset not in failed:
                    progress.done(letter.offset)
            await self._checkpoint(tx, progress, updated)
        stored[:] = updated
        return len(chosen) - len(failed)

    async def _checkpoint(self, tx: Atomic, progress: Progress, stored: list[CursorInfo]) -> None:
        """Add the progress to a transaction. ``stored`` has the cursors by slice, and is updated."""
        offset, ranges = progress.checkpoint(RESOLVED_RANGES_MAX)
        slices = [ranges[first : first + RANGES_MAX] for first in range(0, len(ranges), RANGES_MAX)] or [()]
        if len(slices) > len(stored):
            stored += await read_slices(self._shell, self._group, stored[0], range(len(stored), len(slices)))
        for number, own_ranges in enumerate(slices):
            cursor = stored[number]
            if number and own_ranges == cursor.ranges:
                continue
            # The version makes a concurrent commit fail instead of resolving a letter twice.
            tx.checkpoint(
                self._bookkeeper, self._dead_topic, cursor.partition, 0 if number else offset,
                version=cursor.version, slice=number, owner_epoch=cursor.owner_epoch, member=cursor.member,
                ranges=own_ranges, metadata="" if number else slices_metadata(len(slices)),
            )  # fmt: skip
            stored[number] = replace(cursor, version=cursor.version + 1, ranges=own_ranges)

    # Actions

    async def _republish(
        self, chunk: Sequence[DeadLetter], tx: Atomic, *, copies: LetterCopies, trust: bool
    ) -> list[DeadLetter]:
        route, dead = await route_of(self._shell, self._topic), await route_of(self._shell, self._dead_topic)
        two_phases = not self._shell.core.routing.two_phase_obstacle((route, dead))
        stored = await self._originals([letter for letter in chunk if letter.unverified or _omitted(letter)])
        needs_offsets = any(map(copies.token_of, chunk))  # a transaction reports them only after its commit
        is_separate = needs_offsets or copies.settled_for is not None

        async def publish(letter: DeadLetter) -> bool:
            usable = not _omitted(letter) and (trust or not letter.unverified)
            original = stored.get(letter.offset, letter if usable else None)
            if original is None or (original.key is None and route.needs_key):
                return False
            now_ms = int(self._shell.wall() * 1000)
            if (headers := copies.headers_of(original, letter, now_ms)) is None:
                return False
            fields = (original.key, original.value, headers, now_ms)
            partition = _partition_for(route, letter, original.key)
            home = int(route.groups[partition])
            atomic = not is_separate and (two_phases or home == dead.groups[letter.partition])
            if atomic and not _omitted(letter) and letters.fits(fields, route.batch_bytes_max):
                tx.publish(self._topic, original.value, key=original.key, headers=headers, partition=partition)
                return True
            return await copies.publish(route, partition, fields, _token_of(dead, letter))

        remaining = await (_by_key if is_separate else _in_order)(publish, chunk)
        if route.queues:
            is_same_topic, left = dead.topic > route.topic, {letter.offset for letter in remaining}
            copied = [letter for letter in chunk if letter.offset not in left]
            known = [one for one in copied if one.offset in stored or (is_same_topic and not one.unverified)]
            places = [(number_in(one, letters.PARTITION), number_in(one, letters.OFFSET)) for one in known]
            copies.originals = [place for place in places if 0 <= place[0] < route.partitions and place[1] >= 0]
        return remaining

    async def _retry_plain(
        self, chunk: Sequence[DeadLetter], _tx: Atomic, *, retries: PlainRetries
    ) -> list[DeadLetter]:
        """An unverified letter is trusted: its writer could also have written to the group's retry topic."""
        route, dead = await route_of(self._shell, self._topic), await route_of(self._shell, self._dead_topic)
        stored = await self._originals(list(filter(_omitted, chunk)))

        async def publish(letter: DeadLetter) -> bool:
            if (original := stored.get(letter.offset) if _omitted(letter) else letter) is None:
                return False
            partition = _partition_for(route, letter, original.key)
            return await retries.publish(original, letter, partition, _token_of(dead, letter))

        return await _by_key(publish, chunk)

    async def _reopen(self, chunk: Sequence[DeadLetter], _tx: Atomic) -> list[DeadLetter]:
        route, dead = await route_of(self._shell, self._topic), await route_of(self._shell, self._dead_topic)
        recreated = dead.topic < route.topic  # then an offset in a letter may belong to an earlier topic of this name
        starts = await self._topics.offsets(self._topic, "earliest")
        found = await self._originals(chunk) if recreated else {}
        age_ms = (await info_of(self._shell, self._topic)).settings.queue_age_ms

        async def reopen(letter: DeadLetter) -> bool:
            partition, offset = number_in(letter, letters.PARTITION), number_in(letter, letters.OFFSET)
            if partition not in starts or offset < starts[partition] or (recreated and letter.offset not in found):
                return False
            if _is_undeliverable(letter, age_ms, self._shell.wall() * 1000):
                return False
            try:
                await reopen_once(self._shell, self._topic, partition, offset, self._group, _token_of(dead, letter))
            except CorgiError as error:
                if error.code != "offset-out-of-range":
                    raise
                return False
            return True

        return await _by_key(reopen, chunk)

    async def _originals(self, some: Sequence[DeadLetter]) -> dict[int, Message[bytes]]:
        """Return the messages that these letters were made from and that are still stored, by the letter's offset."""
        if not some:
            return {}
        topic = await self._topics.describe(self._topic)
        places = {one.offset: (number_in(one, letters.PARTITION), number_in(one, letters.OFFSET)) for one in some}
        valid = {(at, offset) for at, offset in places.values() if 0 <= at < len(topic.partitions) and offset >= 0}
        stored = {(one.partition, one.offset): one for one in await self._topics.read(topic, sorted(valid))}
        pairs = [(letter, stored.get(places[letter.offset])) for letter in some]
        return {letter.offset: one for letter, one in pairs if one is not None and _is_copy(letter, one)}


async def selected_letters(of: DeadLetters, select: Selection | None) -> AsyncIterator[DeadLetter]:
    """Yield the unresolved letters that a selection accepts."""
    async for letter in of._candidates(select):
        if select is None or select(letter):
            yield letter


async def replay_copies(of: DeadLetters) -> LetterCopies:
    """Return the rules of a replay, for a gateway that publishes the copies itself."""
    return LetterCopies(of._shell, await info_of(of._shell, of._topic), of._group, is_retry=False)


async def _in_order(resolve: _Resolver, chunk: Sequence[DeadLetter]) -> list[DeadLetter]:
    """Act on one letter after the other, and return those that remain."""
    return [letter for letter in chunk if not await resolve(letter)]


async def _by_key(resolve: _Resolver, chunk: Sequence[DeadLetter]) -> list[DeadLetter]:
    """Like ``_in_order``, for all keys concurrently."""
    queues: dict[bytes | int, list[DeadLetter]] = {}
    for letter in chunk:
        queues.setdefault(letter.offset if letter.key is None else letter.key, []).append(letter)
    remaining = await gather_writes([_in_order(resolve, one) for one in queues.values()])
    return [letter for some in remaining for letter in some]


def _is_undeliverable(letter: DeadLetter, age_ms: int, now_ms: float) -> bool:
    """Return whether the original would be dropped, or its consumer would not notice that it is reopened."""
    expires_ms = expiry_of(letter.headers)
    is_too_old = age_ms != UNLIMITED and letter.timestamp + age_ms <= now_ms
    has_expired = is_too_old or (expires_ms is not None and expires_ms <= now_ms)
    return has_expired or letter.header(letters.BY_OFFSET) is not None


async def _page_of(redriven: RedrivenLetters, after: Sequence[int], limit: int) -> Page[DeadLetter]:
    items: list[DeadLetter] = []
    size = 0
    async with aclosing(redriven.chunks(after)) as chunks:
        async for messages in chunks:
            for letter in map(DeadLetter.of, messages):
                if len(items) == limit or size > PAGE_BYTES:
                    return Page(items, items[-1].id)
                items.append(letter)
                size += letters.size_of(_fields(letter))
    return Page(items, None)


def _token_of(dead: TopicRoute, letter: DeadLetter) -> bytes:
    """Return what identifies the replay or retry of a letter, in every process."""
    return letters.copy_id(f"{dead.name}/{dead.topic}", letter.partition, letter.offset, letter.timestamp).encode()


def _omitted(letter: DeadLetter) -> bool:
    return letter.header(letters.OMITTED) is not None


def _is_copy(letter: DeadLetter, message: Message[bytes]) -> bool:
    same_content = _omitted(letter) or (message.key or b"", message.value) == (letter.key or b"", letter.value)
    return same_content and message.timestamp == letter.timestamp


def _progress(cursors: LetterCursors) -> Progress:
    offset = max(cursors.first.offset, cursors.first.start)
    ranges = resolved_ranges(cursors.slices)
    return Progress(offset, [(max(first, offset), end) for first, end in ranges if end > offset])


def _is_short(cursors: LetterCursors) -> bool:
    return Backlog(cursors.first.partition, cursors.unresolved).size <= CHUNK_LETTERS


def _to_read(until: CursorInfo, cursors: LetterCursors, spans: Spans | None) -> tuple[CursorInfo, Progress]:
    """Return a cursor with the end, and the progress with the start, of what an operation reads in a partition.

    A short backlog is read whole, which also resolves the offsets of aborted transactions anywhere in it.
    """
    progress = _progress(cursors)
    if spans is None:
        return until, progress
    if (span := spans.get(until.partition)) is None:
        return replace(until, end=0), progress
    if _is_short(cursors):
        return until, progress
    first, end = span.start - NEIGHBOURS, min(span.stop + NEIGHBOURS, until.end)
    return replace(until, end=end), progress if first <= progress.position else _PartialProgress(progress, first)


def _can_record(progress: Progress, chosen: Sequence[DeadLetter]) -> bool:
    """Return whether a commit can hold these letters, each of which may need a range.

    A selection that leaves letters out also leaves space for a chunk, so that those can still be resolved.
    """
    _, ranges = progress.checkpoint(RESOLVED_RANGES_MAX)
    reserved = CHUNK_LETTERS if len(chosen) < len(progress.open) else 0
    return len(ranges) + len(chosen) + reserved <= RESOLVED_RANGES_MAX


def _fields(letter: Message[bytes]) -> RecordFields:
    return letter.key, letter.value, list(letter.headers), letter.timestamp


def _partition_for(route: TopicRoute, letter: DeadLetter, key: bytes | None) -> int:
    """Return the partition that the message came from, or the one of its key if that is no longer valid."""
    partition = number_in(letter, letters.PARTITION)
    if (key is None or not route.queues) and 0 <= partition < route.partitions:
        return partition
    return letter.partition % route.partitions if key is None else route.keyed[key]
