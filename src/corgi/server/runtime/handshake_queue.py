"""Spreads TLS handshakes over event loop iterations, so that a burst of new connections cannot delay heartbeats.

The budget is time, not a count: a step costs from 0.1 to 4 ms, depending on the key exchange that the client offers.
Connections from the addresses of other nodes go first, so that a link is restored even during a burst.
"""

import asyncio
import time
from collections import OrderedDict
from collections.abc import Callable
from typing import Protocol

BUDGET_S = 0.002  # per iteration; the step that crosses it is completed


class Handshake(Protocol):
    def advance_handshake(self) -> None: ...


class HandshakeQueue:
    """Each connection waits at most once, so the queue is bounded by the number of connections."""

    def __init__(self, now: Callable[[], float] = time.perf_counter) -> None:
        self._now = now
        self._urgent: OrderedDict[Handshake, None] = OrderedDict()
        self._others: OrderedDict[Handshake, None] = OrderedDict()
        self._scheduled = False

    def add(self, handshake: Handshake, *, urgent: bool) -> None:
        """Run the connection's next step in a later iteration."""
        (self._urgent if urgent else self._others)[handshake] = None
        self._schedule()

    def _schedule(self) -> None:
        if not self._scheduled and (self._urgent or self._others):
            self._scheduled = True
            asyncio.get_running_loop().call_soon(self._run)

    def _run(self) -> None:
        until = self._now() + BUDGET_S
        try:
            while (waiting := self._urgent or self._others) and self._now() < until:
                waiting.popitem(last=False)[0].advance_handshake()
        finally:
            self._scheduled = False
            self._schedule()
