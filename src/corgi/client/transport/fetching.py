"""Single fetch requests for one partition.

Unlike a subscription, a fetch reports the next offset even if it returns no messages. The caller can therefore detect
ranges that hold only control batches, aborted transactions or compacted keys.
"""

import asyncio
from collections.abc import Callable, Container, Iterable, Iterator
from typing import NamedTuple

from msgspec.structs import replace

from corgi.base.batches.compiled_codec import DecodedRecord
from corgi.base.errors import CorgiError, error_from_number
from corgi.base.ids import Offset, TopicId
from corgi.base.limits import MIB
from corgi.base.records import iter_batch
from corgi.client.messages import Message, size_of
from corgi.client.pages import Load
from corgi.client.stored_batches import unreadable
from corgi.client.tasks import start_task
from corgi.client.transport.requests import ask_for_payload
from corgi.client.transport.shell import Shell
from corgi.wire.messages import Fetch, FetchReply, WireMessage

PIECE_BYTES = 1 * MIB
WAIT_MS = 1_000  # how long to wait for an open transaction to end
FETCHES_AT_ONCE = 50
PAGE_FETCHES_AT_ONCE = 8  # each may bring a whole batch that the page has no use for


class FetchTarget(NamedTuple):
    """The partition to fetch from, its Paxos group, and an optional message filter."""

    name: str
    topic: TopicId
    partition: int
    group: int


class Piece(NamedTuple):
    """The fetched messages in order, possibly none, and the next offset to fetch."""

    messages: list[Message[bytes]]
    onward: int


async def fetch(
    shell: Shell,
    target: FetchTarget,
    offset: int,
    *,
    committed: bool,
    bytes_max: int = PIECE_BYTES,
    wait_ms: int = WAIT_MS,
    only: Container[int] | None = None,
) -> Piece:
    """Fetch at least one batch from ``offset`` on, and keep the offsets in ``only``, by default all.

    Raises CorgiError, such as "offset-out-of-range".
    """
    shell.check_loop()
    entry = (target.topic, target.partition, Offset(offset), bytes_max)
    message = Fetch(wait_ms, 1, bytes_max, (entry,), committed)
    refusals: set[str] = set()

    def judge(answer: WireMessage) -> CorgiError | None:
        if (error := _retryable(answer)) is not None:
            refusals.add(error.code)
        return error

    try:
        answer, payload = await ask_for_payload(shell, message, target.group, judge)
    except CorgiError as failure:
        if failure.code != "timeout" or "timeout" not in refusals:
            raise
        what = f"{target.name}/{target.partition} at offset {offset}: the node could not read the messages in time"
        raise CorgiError("timeout", what, hint="if they are in object storage, see: corgi store status") from None
    if not isinstance(answer, FetchReply) or len(answer.partitions) != 1 or len(answer.onward) != 1:
        raise CorgiError("malformed-frame", "unexpected response to Fetch")
    number = answer.partitions[0][0]
    if number:
        error = error_from_number(number)
        raise CorgiError(error.code, f"{target.name}/{target.partition} at offset {offset}: {error.message}")
    return Piece(_messages(target, offset, payload, answer.partitions[0][3], only), int(answer.onward[0]))


async def fetch_first(shell: Shell, target: FetchTarget, offset: int, end: int, *, committed: bool = True) -> Piece:
    """Read from ``offset`` up to the first visible message, or to ``end``. Raises only retryable errors."""
    piece, bytes_max = Piece([], offset), 1
    while not piece.messages and (offset := piece.onward) < end:
        try:
            piece = await fetch(shell, target, offset, committed=committed, bytes_max=bytes_max, wait_ms=0)
        except CorgiError as error:
            if error.retryable:
                raise
        if piece.onward <= offset:  # an open transaction, a deletion, or no permission
            break
        bytes_max = min(8 * bytes_max, PIECE_BYTES)
    return piece


async def fetch_each(
    shell: Shell,
    target_of: Callable[[int], FetchTarget],
    places: Iterable[tuple[int, int]],
    *,
    bytes_max: int,
    wait_ms: int = WAIT_MS,
    committed: bool = True,
    load: Load | None = None,
    value_bytes_max: int | None = None,
) -> dict[tuple[int, int], Message[bytes] | None]:
    """Fetch messages by partition and offset, each batch once. One that is deleted or not committed is None.

    Without ``committed``, the caller knows them to be committed, and they may follow an open transaction.
    The messages count towards ``load``, after their values are cut to ``value_bytes_max``.
    """
    found: dict[tuple[int, int], Message[bytes] | None] = dict.fromkeys(places)
    offsets: dict[FetchTarget, list[int]] = {}
    for partition, offset in sorted(found):
        offsets.setdefault(target_of(partition), []).append(offset)
    slots = asyncio.Semaphore(FETCHES_AT_ONCE if load is None and value_bytes_max is None else PAGE_FETCHES_AT_ONCE)

    async def read(target: FetchTarget) -> None:
        read_to, only = 0, set(offsets[target])
        for offset in (offset for offset in offsets[target] if offset >= read_to):
            try:
                async with slots:
                    piece = await fetch(
                        shell, target, offset, committed=committed, bytes_max=bytes_max, wait_ms=wait_ms, only=only
                    )
            except CorgiError as error:
                if error.code != "offset-out-of-range":
                    raise
            else:
                for message in piece.messages:
                    kept = found[message.partition, message.offset] = _cut(message, value_bytes_max)
                    if load is not None:
                        load.add(size_of(kept))
                read_to = piece.onward

    reads = [start_task(read(target)) for target in offsets]
    try:
        await asyncio.gather(*reads)
    finally:
        for one in reads:
            one.cancel()
    return found


def _cut(message: Message[bytes], value_bytes_max: int | None) -> Message[bytes]:
    if value_bytes_max is None or message.value is None:
        return message
    return replace(message, value=message.value[:value_bytes_max])


def _retryable(answer: WireMessage) -> CorgiError | None:
    number = answer.partitions[0][0] if isinstance(answer, FetchReply) and answer.partitions else 0
    error = error_from_number(number) if number else None
    return error if error is not None and error.retryable else None


def _messages(
    target: FetchTarget, offset: int, payload: bytes, lengths: tuple[int, ...], only: Container[int] | None
) -> list[Message[bytes]]:
    """Decode the batches, skipping messages before ``offset``."""
    found: list[Message[bytes]] = []
    at = 0
    for length in lengths:
        batch = memoryview(payload)[at : at + length]
        at += length
        for one in _records(target, batch):
            if one.offset >= offset and (only is None or one.offset in only):
                headers = tuple(one.headers) if one.headers else ()
                message = Message(target.name, target.partition, one.offset, one.timestamp, one.key, one.value, headers)
                found.append(message)
    return found


def _records(target: FetchTarget, batch: memoryview) -> Iterator[DecodedRecord]:
    try:
        yield from iter_batch(batch, lenient=True)
    except CorgiError as error:
        raise unreadable(target.name, target.partition, batch, error) from None
