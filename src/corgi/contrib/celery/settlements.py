"""Settlements on their way from any thread to the client's thread, in order.

Each request to the cluster is a replicated write, whatever the number of acknowledgements in it. So an acknowledgement
waits briefly for others, unless the worker is about to run out of prefetched tasks.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from contextlib import suppress

from corgi import CorgiError
from corgi.contrib import jobs

logger = logging.getLogger("corgi.celery")
LINGER_S = 0.005


class Settlements:
    """The pending settlements of one channel."""

    def __init__(self, client: jobs.ProcessClient) -> None:
        self._client = client
        self._pending: deque[Callable[[], object]] = deque()
        self._lingering = False
        self._timer: asyncio.TimerHandle | None = None

    def add(self, settle: Callable[[], object], *, send_at: int = 1) -> None:
        """Queue a call of a lease's method. All are made once `send_at` are pending, or after `LINGER_S`."""
        self._pending.append(settle)
        with suppress(CorgiError):  # the client is closed, so the cluster redelivers the message
            if len(self._pending) == send_at or send_at == 1:
                self._client.post(self.flush)
            elif not self._lingering:
                self._lingering = True
                self._client.post(self._linger)

    def flush(self) -> None:
        """Make the pending calls. This runs in the client's thread."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._lingering = False  # before the loop, so that a concurrent `add` is either seen or sets the timer
        while self._pending:
            try:
                self._pending.popleft()()
            except CorgiError as error:  # it was withdrawn, and the cluster redelivers it
                logger.debug("a message could not be settled: %s", error)

    def _linger(self) -> None:
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(LINGER_S, self.flush)
