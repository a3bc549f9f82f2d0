"""A limit on the number of coroutines that are inside a block."""

from collections import deque
from functools import partial

from corgi.broker.service.futures import Future
from corgi.broker.service.host import ServiceHost


class Limiter:
    """``async with limiter`` waits until fewer than ``limit`` coroutines are inside. They enter in order of arrival."""

    __slots__ = ("_free", "_host", "waiting")

    def __init__(self, host: ServiceHost, limit: int) -> None:
        self.waiting: deque[Future[None]] = deque()
        self._host = host
        self._free = limit

    async def __aenter__(self) -> None:
        if self._free:
            self._free -= 1
            return
        turn: Future[None] = Future()
        self.waiting.append(turn)
        try:
            await turn
        except BaseException:
            if turn in self.waiting:
                self.waiting.remove(turn)
            else:  # it was interrupted after it had been chosen
                self._release()
            raise

    async def __aexit__(self, *_: object) -> None:
        self._release()

    def _release(self) -> None:
        if self.waiting:
            self._host.later(partial(self.waiting.popleft().resolve, None))
        else:
            self._free += 1
