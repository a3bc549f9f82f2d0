"""The garbage collection policy of a node: no collection may block the event loop for long.

A full collection scans every object, which takes hundreds of milliseconds with thousands of connections. So whenever a
collection has become slow, its survivors are frozen, and later collections skip them. Reference counting still frees
frozen objects. Only a reference cycle among them stays, so connections break theirs when they close. Any that remain
are collected once memory has doubled for another reason than new connections.
"""

import asyncio
import contextlib
import gc
import logging
import sys
import time
from collections.abc import Callable, Iterator

from corgi.client.tasks import start_task

THRESHOLDS = (5_000, 1, 1)  # few objects reach the oldest generation between two of its collections
SLOW_S = 0.004
CHECK_S = 10.0
GROWTH_MAX = 2
CONNECTION_BLOCKS = 200  # a generous allowance of memory blocks for a connection with TLS, a login and its workers

logger = logging.getLogger("corgi.node")


class Collector:
    """``connections`` returns the number of open connections."""

    def __init__(self, connections: Callable[[], int]) -> None:
        self._connections = connections
        self._began = 0.0
        self._blocks = self._connected = 0  # after the last full collection

    @contextlib.contextmanager
    def in_force(self) -> Iterator[None]:
        """Apply the policy to the process. The event loop must be running."""
        thresholds = gc.get_threshold()

        async def keep_checking() -> None:
            while True:
                await asyncio.sleep(CHECK_S)
                self.check()

        self._collect_all()
        gc.set_threshold(*THRESHOLDS)
        gc.callbacks.append(self._collecting)
        checking = start_task(keep_checking())
        try:
            yield
        finally:
            checking.cancel()
            gc.callbacks.remove(self._collecting)
            gc.set_threshold(*thresholds)

    def check(self) -> None:
        """Collect the frozen objects too, if memory has grown enough."""
        expected = self._blocks + CONNECTION_BLOCKS * max(self._connections() - self._connected, 0)
        if sys.getallocatedblocks() > GROWTH_MAX * expected:
            began, found = time.monotonic(), self._collect_all()
            took_ms = (time.monotonic() - began) * 1000
            logger.info("a full garbage collection freed %d objects in %.0f ms", found, took_ms)

    def _collect_all(self) -> int:
        gc.unfreeze()
        found = gc.collect()
        gc.freeze()
        self._blocks, self._connected = sys.getallocatedblocks(), self._connections()
        return found

    def _collecting(self, phase: str, _info: dict[str, int]) -> None:
        if phase == "start":
            self._began = time.thread_time()
        elif time.thread_time() - self._began > SLOW_S:
            gc.freeze()
