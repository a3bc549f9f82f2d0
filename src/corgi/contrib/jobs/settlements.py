"""An ordered queue of settlements, from any thread to the client's thread.

Each request to the cluster is a replicated write, regardless of its size. So an acknowledgement
waits briefly for others, unless the worker is about to run out of prefetched tasks.
"""

import asyncio
import logging
import math
from collections import deque
from collections.abc import Callable
from contextlib import suppress

from corgi import CorgiError

logger = logging.getLogger("corgi.jobs")
LINGER_S = 0.005
BUSY_LINGER_S = 0.02  # for a finished task that no other task waits for
BUSY_TASKS = 16  # the prefetched tasks with which a worker needs no refill for that long


class Settlements:
    """The pending settlements of one consumer.

    Args:
        post: Calls a function with its arguments in the client's thread.
        unstarted: Counts the messages that wait for the worker. Only BUSY_LINGER_S needs it.
    """

    def __init__(self, post: Callable[..., object], unstarted: Callable[[], int] = lambda: 0) -> None:
        self._post = post
        self._unstarted = unstarted
        self._pending: deque[Callable[[], object]] = deque()
        self._linger_s = math.inf  # the shortest wait that was requested since the last flush
        self._timer: asyncio.TimerHandle | None = None

    def add(self, settle: Callable[[], object], *, send_at: int = 1, linger_s: float = LINGER_S) -> None:
        """Queue a call of a lease's method. All are made once `send_at` are pending, or after `linger_s`."""
        self._pending.append(settle)
        with suppress(CorgiError):  # the client is closed, so the cluster redelivers the message
            if len(self._pending) == send_at or send_at == 1:
                self._post(self.flush)
            elif linger_s < self._linger_s:
                self._linger_s = linger_s
                self._post(self._linger, linger_s)

    def flush(self) -> None:
        """Make the pending calls. This runs in the client's thread."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._linger_s = math.inf  # before the loop, so that a concurrent `add` is either seen or sets the timer
        while self._pending:
            try:
                self._pending.popleft()()
            except CorgiError as error:  # it was withdrawn, and the cluster redelivers it
                logger.debug("a message could not be settled: %s", error)

    def _linger(self, linger_s: float) -> None:
        if linger_s > LINGER_S and self._unstarted() < BUSY_TASKS:
            linger_s = LINGER_S
        loop = asyncio.get_running_loop()
        if self._timer is not None:
            if self._timer.when() <= loop.time() + linger_s:
                return
            self._timer.cancel()
        self._timer = loop.call_later(linger_s, self.flush)
