"""A blocking call whose loop stops reports "closed" only if it has written nothing (ADR 81)."""

import asyncio

import pytest

from corgi import CorgiError
from corgi.client.blocking import limits
from corgi.client.blocking.loop_thread import LoopThread
from corgi.client.transport.write_calls import current_call, write_call


@pytest.mark.parametrize(("unfinished", "code"), [(0, "closed"), (1, "outcome-unknown")])
def test_call_that_is_cancelled_by_closing(unfinished: int, code: str) -> None:
    thread = LoopThread()

    @write_call
    async def write() -> None:
        current_call().unfinished = unfinished
        thread.stop()
        await asyncio.Event().wait()

    with pytest.raises(CorgiError) as caught:
        thread.call(write, limits.REQUESTS)
    thread.close()
    assert (caught.value.code, caught.value.in_doubt) == (code, bool(unfinished))
