"""Logs publish failures whose receipts were never awaited.

A publisher that runs for long without a ``flush`` would otherwise not notice them. Failures are aggregated into one
warning per topic and reason, about once a second.
"""

import asyncio
import logging
from collections import Counter

from corgi.client.core.batch import Outcome

logger = logging.getLogger("corgi.client")
TOGETHER_S = 1.0


class UnobservedFailures:
    """One client's unobserved failures. ``add`` may run in any thread, since the garbage collector triggers it."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.closed = False  # log immediately, because the loop may end at any time
        self._loop = loop
        self._counts: Counter[tuple[str, str]] = Counter()

    def add(self, outcome: Outcome, count: int = 0) -> None:
        """Count ``count`` records of a failed outcome, or by default all."""
        first = not self._counts
        self._counts[outcome.topic, str(outcome.error)] += count or outcome.count
        if first:
            try:
                self._loop.call_soon_threadsafe(self._soon)
            except RuntimeError:  # the loop is closed
                self.report()

    def report(self) -> None:
        counts, self._counts = self._counts, Counter()
        for (topic, reason), count in counts.items():
            logger.warning("%d published to %r failed, and no receipt was awaited: %s", count, topic, reason)

    def _soon(self) -> None:
        if self.closed:
            self.report()
        else:
            self._loop.call_later(TOGETHER_S, self.report)
