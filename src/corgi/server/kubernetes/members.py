"""Administrative connections from a pod or a Job to the cluster that the pods form."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterable, Iterator

from corgi.base.errors import CorgiError
from corgi.client.corgi import Corgi

ASK_S = 10.0
POLL_MIN_S, POLL_MAX_S = 0.25, 5.0  # each poll is a login in the nodes' logs, and a wait can last for hours

Connect = Callable[[str], contextlib.AbstractAsyncContextManager[Corgi]]  # logs in at HOST:PORT


def poll_delays() -> Iterator[float]:
    """Yield the growing pauses between polls, in seconds."""
    delay_s = POLL_MIN_S
    while True:
        yield delay_s
        delay_s = min(1.25 * delay_s, POLL_MAX_S)


async def ask_any[T](connect: Connect, addresses: Iterable[str], query: Callable[[Corgi], Awaitable[T]]) -> T:
    """Run ``query`` through one address after another, until it succeeds.

    Each address gets its own client, because a pod that has not joined yet accepts connections too. Raises the most
    telling CorgiError if all fail: one that a retry cannot cure, if there is one.
    """
    errors = []
    for address in addresses:
        try:
            async with asyncio.timeout(ASK_S), connect(address) as mq:
                return await query(mq)
        except TimeoutError:
            errors.append(CorgiError("timeout", f"the cluster does not answer at {address}"))
        except CorgiError as error:
            errors.append(error)
    raise min(errors, key=lambda error: error.retryable, default=CorgiError("unreachable", "there is no other pod"))
