"""The journal of a stored outbox: a topic with one partition, in which relays claim rows.

A claim names its *base*, the position up to which the table had applied the journal when the rows were read. It is
valid if no entry between the base and the claim names one of its rows. That does not depend on the database, so it
stays valid through a failover, until those entries are deleted.
"""

import struct
from collections.abc import AsyncGenerator, Iterator, Sequence
from contextlib import aclosing, contextmanager
from hashlib import sha256

import msgspec

from corgi import Corgi, CorgiError
from corgi._internal import history_of, prepared_messages_of
from corgi.base.limits import MIB
from corgi.base.support.decoding import decode_or_none
from corgi.base.topics.topic_names import check_topic_name
from corgi.contrib.jobs.topics import ensure_topic
from corgi.contrib.stored_outbox.rows import Claim, ClaimPage, Mark, Position

RETENTION_BYTES = 256 * MIB  # not a time, because the entries must outlast any outage
CACHED_MAX = 256  # entries
PAGE_MAX = 128  # entries that are applied in one transaction


class JournalEntry(msgspec.Struct, frozen=True, array_like=True):
    """A claim, or a fence if it has no mark. ``ids`` and ``tokens`` are those of its rows, packed."""

    base: Position = Position()
    mark: Mark | None = None
    ids: bytes = b""
    tokens: bytes = b""


_decode = msgspec.msgpack.Decoder(JournalEntry).decode


def journal_name(producer: str) -> str:
    """Return the topic of a producer's journal. Raises CorgiError if the producer name does not fit a topic name."""
    name = f"corgi-outbox.{producer}"
    try:
        check_topic_name(name)
    except CorgiError as error:
        text = f"the producer name {producer!r} is part of the topic name {name!r}, but {error.message}"
        raise CorgiError("invalid-argument", text) from None
    return name


class Journal:
    """One client's view of a journal. Its methods raise CorgiError.

    Attributes:
        identity: Distinguishes the topic from others that had its name. It is None before ``open``, and after a
            failure.
    """

    def __init__(self, mq: Corgi, producer: str) -> None:
        self.identity: str | None = None
        self._mq = mq
        self._name = journal_name(producer)
        self._cache: dict[Position, JournalEntry] = {}

    async def open(self) -> Position:
        """Create the topic if necessary, and return the position of a new, empty entry."""
        await ensure_topic(self._mq, self._name, partitions=1, retention_ms=-1, retention_bytes=RETENTION_BYTES)
        position = await self._append(JournalEntry())
        self.identity = position.journal
        return position

    async def claim(self, base: Position, claim: Claim) -> Position:
        return await self._append(JournalEntry(base, claim.mark, _pack(claim.ids), _pack(claim.tokens)))

    async def fence(self, token: int) -> Position:
        """Invalidate each later claim whose relay has already read this row."""
        return await self._append(JournalEntry(tokens=_pack([token])))

    async def pages(self, start: Position, last: Position) -> AsyncGenerator[ClaimPage]:
        """Yield the valid claims from ``start`` to ``last``, inclusive. Another journal's position is the beginning."""
        offset = start.offset
        has_gap = start.journal not in ("", last.journal)
        if start.journal != last.journal:
            offset = 0
            self._cache.clear()  # only a read shows that the journal of ``last`` is the current one
        elif offset > last.offset:
            yield ClaimPage(start, start, [])
            return
        claims: list[Claim] = []
        async with aclosing(self._read(offset, last)) as entries:
            async for position, entry in entries:
                has_gap |= position.offset > offset
                offset = position.offset + 1
                if entry.mark is not None and await self._is_valid(position, entry):
                    claims.append(Claim(entry.mark, _unpack(entry.ids), _unpack(entry.tokens)))
                if len(claims) == PAGE_MAX:
                    end = Position(last.journal, offset)
                    yield ClaimPage(start, end, claims, has_gap)
                    start, claims, has_gap = end, [], False
        yield ClaimPage(start, Position(last.journal, last.offset + 1), claims, has_gap or offset <= last.offset)

    async def is_valid(self, position: Position) -> bool:
        """Return whether the entry at a position is a valid claim."""
        return any([bool(page.claims) async for page in self.pages(position, position)])

    async def has_valid_claim(self, run_id: str, offset: int, last: Position) -> bool:
        """Return whether a batch has a valid claim between an offset and ``last``, as the topic is stored now."""
        self._cache.clear()
        async with aclosing(self.pages(Position(last.journal, offset), last)) as pages:
            async for page in pages:
                if any(claim.mark.run_id == run_id for claim in page.claims):
                    return True
        return False

    async def _append(self, entry: JournalEntry) -> Position:
        with self._closing_on_error():
            journal = await self._current()
            receipt = await self._mq.publish(self._name, msgspec.msgpack.encode(entry), partition=0)
            await self._check_current(journal)
            if receipt.offset < 0:
                raise CorgiError("outcome-unknown", f"an entry of {self._name} has no offset yet")
        position = Position(journal, receipt.offset)
        self._remember(position, entry)
        return position

    async def _is_valid(self, position: Position, claim: JournalEntry) -> bool:
        if claim.base.journal != position.journal:
            return False
        tokens = set(_unpack(claim.tokens))
        unseen = position.offset - claim.base.offset
        async with aclosing(self._read(claim.base.offset, position)) as entries:
            async for earlier, entry in entries:
                if earlier == position or not tokens.isdisjoint(_unpack(entry.tokens)):
                    break
                unseen -= 1
        return unseen == 0  # an entry that has been deleted may have named the rows

    async def _read(self, offset: int, last: Position) -> AsyncGenerator[tuple[Position, JournalEntry]]:
        """Yield the entries from an offset to ``last``, inclusive, except those that have been deleted."""
        while offset <= last.offset and (position := Position(last.journal, offset)) in self._cache:
            yield position, self._cache[position]
            offset += 1
        if offset > last.offset:
            return
        with self._closing_on_error():
            offset = max(offset, (await self._mq.topics.offsets(self._name, "earliest"))[0])
            async for message in self._mq.replay(self._name, start={0: offset}, end={0: last.offset + 1}):
                await self._check_current(last.journal)
                position, entry = Position(last.journal, message.offset), _as_entry(message.value)
                self._remember(position, entry)
                yield position, entry
                offset = message.offset + 1
            await self._check_current(last.journal)
            if offset <= last.offset:  # a replay ends where the answering node's copy does
                raise CorgiError("outcome-unknown", f"the offset {last.offset} of {self._name} is not readable yet")

    @contextmanager
    def _closing_on_error(self) -> Iterator[None]:
        try:
            yield
        except CorgiError:
            self.identity = None
            raise

    def _remember(self, position: Position, entry: JournalEntry) -> None:
        self._cache[position] = entry
        if len(self._cache) > CACHED_MAX:
            del self._cache[next(iter(self._cache))]

    async def _current(self) -> str:
        route = await prepared_messages_of(self._mq).route(self._name)
        history = history_of(self._mq.topics)
        return sha256(f"{history} {route.topic}".encode()).hexdigest()[:32]

    async def _check_current(self, journal: str) -> None:
        if await self._current() != journal:
            raise CorgiError("outcome-unknown", f"the topic {self._name} was deleted and created again")


def _as_entry(value: bytes | None) -> JournalEntry:
    """Decode an entry. A message that no relay has written names no rows."""
    return decode_or_none(_decode, value or b"") or JournalEntry()


def _pack(numbers: Sequence[int]) -> bytes:
    return struct.pack(f"<{len(numbers)}q", *numbers)


def _unpack(packed: bytes) -> tuple[int, ...]:
    return struct.unpack_from(f"<{len(packed) // 8}q", packed)
