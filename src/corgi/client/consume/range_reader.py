"""Fast reading of an offset range of one partition.

The first piece is fetched, and often contains the whole range. The rest is streamed with credit, so a distant node
costs no round trip per piece. A stream does not report that the remaining offsets hold nothing to deliver, so the
reader also fetches when the stream is silent.

Invariant: the position only grows, and the fetches alone suffice to reach the end, whatever happens to the stream.
"""

import asyncio
from collections.abc import AsyncGenerator

from corgi.base.limits import KIB, MIB
from corgi.client.consume.subscription import messages_of
from corgi.client.core.subscriber import Start, Subscription
from corgi.client.messages import Message
from corgi.client.tasks import start_task
from corgi.client.transport.fetching import PIECE_BYTES, FetchTarget, Piece, fetch
from corgi.client.transport.shell import Shell

FIRST_BYTES = 512 * KIB  # of the first fetch
AHEAD_BYTES = 8 * MIB  # the stream's credit, unless the client's prefetch_bytes is smaller
QUIET_S = 0.050  # a stream with more messages is rarely silent for this long
FEW = 100  # with this few offsets left, fetch the rest without waiting


def start_fetch(shell: Shell, place: FetchTarget, position: int, *, committed: bool) -> asyncio.Task[Piece]:
    """Start fetching the first piece."""
    return start_task(fetch(shell, place, position, committed=committed, bytes_max=FIRST_BYTES), loop=shell.loop)


def cancel_fetch(fetching: asyncio.Task[Piece]) -> None:
    """Cancel a fetch and discard its result or error."""
    fetching.cancel()
    if fetching.done() and not fetching.cancelled():
        fetching.exception()


async def read_range(
    shell: Shell, place: FetchTarget, first: Piece, position: int, stop: int, *, committed: bool
) -> AsyncGenerator[list[Message[bytes]]]:
    """Yield the messages from ``position`` to before ``stop``, starting with ``first``. Lists may be empty."""
    yield _between(first.messages, position, stop)
    position = max(position, first.onward)
    if position >= stop:
        return
    wakeup = asyncio.Event()
    stream = shell.core.consumer.subscribe(
        place.name,
        wakeup.set,
        start=Start("offset", position),
        partitions=(place.partition,),
        prefetch_bytes=min(AHEAD_BYTES, shell.options.prefetch_bytes),
        committed=committed,
    )
    fetching: asyncio.Task[Piece] | None = None
    try:
        while position < stop:
            wakeup.clear()
            if fetching is not None and fetching.done():
                piece, fetching = fetching.result(), None
            else:
                piece = _arrived(stream, place, position)
            if piece.onward > position:
                yield _between(piece.messages, position, stop)
                position = piece.onward
                await asyncio.sleep(0)  # one piece per event loop iteration
                continue
            if fetching is None and (
                stream.error is not None or stop - position <= FEW or not await _within(QUIET_S, wakeup)
            ):
                bytes_max = 1 if stream.error is None else PIECE_BYTES
                fetching = start_task(
                    fetch(shell, place, position, committed=committed, bytes_max=bytes_max), loop=shell.loop
                )
                fetching.add_done_callback(lambda _: wakeup.set())
            await wakeup.wait()
    finally:
        shell.core.consumer.unsubscribe(stream)
        if fetching is not None:
            cancel_fetch(fetching)


def _between(messages: list[Message[bytes]], position: int, stop: int) -> list[Message[bytes]]:
    return [message for message in messages if position <= message.offset < stop]


def _arrived(stream: Subscription, place: FetchTarget, position: int) -> Piece:
    """Take about one piece of the streamed messages after ``position``."""
    messages: list[Message[bytes]] = []
    size = 0
    while size < PIECE_BYTES and (delivery := stream.take()) is not None:
        if delivery.next_offset > position:
            messages += messages_of(place.name, delivery)
            position = delivery.next_offset
            size += len(delivery.batch)
    return Piece(messages, position)


async def _within(seconds: float, wakeup: asyncio.Event) -> bool:
    """Return whether the event is set within the time."""
    try:
        async with asyncio.timeout(seconds):
            await wakeup.wait()
    except TimeoutError:
        return False
    return True
