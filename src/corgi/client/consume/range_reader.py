"""The messages of one partition from one offset to another, as fast as the line brings them.

The first piece is asked for, and mostly all is in it. What lies behind comes as a stream, which a node pushes as far
ahead as it has credit; so a node that is far away costs no round trip for each piece. But a stream does not tell that
what is left is for no reader. So where nothing comes, the next piece is asked for besides.

Invariant: the position only grows, and what is asked for suffices to get to the end, whatever becomes of the stream.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator

from corgi.base.limits import KIB, MIB
from corgi.client.consume.subscription import messages_of
from corgi.client.core.subscriber import Start, Subscription
from corgi.client.fetching import PIECE_BYTES, Piece, Place, fetch
from corgi.client.messages import Message
from corgi.client.shell import Shell

FIRST_BYTES = 512 * KIB  # of the piece that is asked for first
AHEAD_BYTES = 8 * MIB  # pushed before they are read, unless the client has less for its subscriptions
QUIET_S = 0.050  # a stream that has more to bring is hardly ever silent for so long
FEW = 100  # offsets: so near the end that asking for the rest costs next to nothing


def begin(shell: Shell, place: Place, position: int, *, committed: bool) -> asyncio.Task[Piece]:
    """Ask for the first piece."""
    return shell.loop.create_task(fetch(shell, place, position, committed=committed, bytes_max=FIRST_BYTES))


def end_asking(asked: asyncio.Task[Piece]) -> None:
    """Nobody waits for that piece any more, nor for why it cannot be had."""
    asked.cancel()
    if asked.done() and not asked.cancelled():
        asked.exception()


async def read_range(
    shell: Shell, place: Place, first: Piece, position: int, stop: int, *, committed: bool
) -> AsyncGenerator[list[Message[bytes]], None]:
    """What lies from ``position`` to before ``stop``, of which ``first`` is here; some lists may be empty."""
    yield _between(first.messages, position, stop)
    position = max(position, first.onward)
    if position >= stop:
        return
    news = asyncio.Event()
    stream = shell.core.consumer.subscribe(
        place.name,
        news.set,
        start=Start("offset", position),
        partitions=(place.partition,),
        prefetch_bytes=min(AHEAD_BYTES, shell.options.prefetch_bytes),
        committed=committed,
    )
    asked: asyncio.Task[Piece] | None = None
    try:
        while position < stop:
            news.clear()
            if asked is not None and asked.done():
                piece, asked = asked.result(), None
            else:
                piece = _arrived(stream, place, position)
            if piece.onward > position:
                yield _between(piece.messages, position, stop)
                position = piece.onward
                await asyncio.sleep(0)  # a piece is enough for one turn
                continue
            if asked is None and (
                stream.error is not None or stop - position <= FEW or not await _within(QUIET_S, news)
            ):
                bytes_max = 1 if stream.error is None else PIECE_BYTES
                asked = shell.loop.create_task(fetch(shell, place, position, committed=committed, bytes_max=bytes_max))
                asked.add_done_callback(lambda _: news.set())
            await news.wait()
    finally:
        shell.core.consumer.unsubscribe(stream)
        if asked is not None:
            end_asking(asked)


def _between(messages: list[Message[bytes]], position: int, stop: int) -> list[Message[bytes]]:
    return [message for message in messages if position <= message.offset < stop]


def _arrived(stream: Subscription, place: Place, position: int) -> Piece:
    """What the stream has brought of what lies behind ``position``, about as much as a piece."""
    messages: list[Message[bytes]] = []
    size = 0
    while size < PIECE_BYTES and (delivery := stream.take()) is not None:
        if delivery.next_offset > position:
            messages += messages_of(place.name, delivery)
            position = delivery.next_offset
            size += len(delivery.batch)
    return Piece(messages, position)


async def _within(seconds: float, news: asyncio.Event) -> bool:
    """Whether there are news so soon."""
    try:
        async with asyncio.timeout(seconds):
            await news.wait()
    except TimeoutError:
        return False
    return True
