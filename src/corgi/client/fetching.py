"""What one partition holds from an offset on, asked for once.

Unlike a subscription, who asks learns that nothing for a reader is left before an offset, where what lies there belongs
to control batches, aborted transactions or deleted keys.
"""

from __future__ import annotations

import asyncio
from typing import NamedTuple

from corgi.base.errors import CorgiError, error_from_number
from corgi.base.ids import Offset, TopicId
from corgi.base.limits import MIB
from corgi.base.records import iter_batch
from corgi.client.core.asks import Ask
from corgi.client.core.links import Answer
from corgi.client.messages import Message
from corgi.client.shell import Shell
from corgi.client.trace.filters import MessageFilter
from corgi.wire.messages import Fetch, FetchReply, WireMessage

PIECE_BYTES = 1 * MIB
WAIT_MS = 1_000  # for the outcome of a transaction that is open


class Place(NamedTuple):
    """A partition, and the Paxos group that has it; which of its messages are wanted, None for all."""

    name: str
    topic: TopicId
    partition: int
    group: int
    sought: MessageFilter | None = None


class Piece(NamedTuple):
    """Some messages in order, perhaps none, and the offset at which to ask next."""

    messages: list[Message[bytes]]
    onward: int


async def fetch(
    shell: Shell, place: Place, offset: int, *, committed: bool, bytes_max: int = PIECE_BYTES, wait_ms: int = WAIT_MS
) -> Piece:
    """The next piece from ``offset`` on, at least one batch. Raises CorgiError, among others "offset-out-of-range"."""
    shell.check_loop()
    future: asyncio.Future[tuple[Answer, bytes]] = shell.loop.create_future()

    def done(_: Ask, answer: Answer, payload: memoryview) -> None:
        if not future.done():
            future.set_result((answer, bytes(payload)))

    entry = (place.topic, place.partition, Offset(offset), bytes_max)
    message = Fetch(wait_ms, 1, bytes_max, (entry,), committed)
    shell.core.ask(message, done, group=place.group, judge=_retryable)
    answer, payload = await future
    if isinstance(answer, CorgiError):
        raise answer
    if not isinstance(answer, FetchReply) or len(answer.partitions) != 1 or len(answer.onward) != 1:
        raise CorgiError("malformed-frame", "the answer to Fetch was another")
    number = answer.partitions[0][0]
    if number:
        error = error_from_number(number)
        raise CorgiError(error.code, f"{place.name}/{place.partition} at offset {offset}: {error.message}")
    return Piece(_messages(place, offset, payload, answer.partitions[0][3]), int(answer.onward[0]))


def _retryable(answer: WireMessage) -> CorgiError | None:
    number = answer.partitions[0][0] if isinstance(answer, FetchReply) and answer.partitions else 0
    error = error_from_number(number) if number else None
    return error if error is not None and error.retryable else None


def _messages(place: Place, offset: int, payload: bytes, lengths: tuple[int, ...]) -> list[Message[bytes]]:
    """Those of the first batch that lie before ``offset`` are left out."""
    found: list[Message[bytes]] = []
    at = 0
    for length in lengths:
        batch = memoryview(payload)[at : at + length]
        at += length
        if place.sought is not None and not place.sought.may_be_in(batch):
            continue
        for one in iter_batch(batch):
            if one.offset >= offset:
                headers = tuple(one.headers) if one.headers else ()
                message = Message(place.name, place.partition, one.offset, one.timestamp, one.key, one.value, headers)
                if place.sought is None or place.sought.fits(message):
                    found.append(message)
    return found
