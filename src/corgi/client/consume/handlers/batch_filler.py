"""The filling of the batches of ``mq.run_batches``.

Messages stay in their source while a batch fills, so draining and revocation treat them like any prefetched message.
One batch fills at a time, because several would split a short backlog.
"""

import asyncio
import logging
from collections.abc import Iterator
from math import inf
from typing import NamedTuple

from corgi.client.consume.handlers.attempt import Messages
from corgi.client.consume.source import BatchSource, Supply

logger = logging.getLogger("corgi.client")
SHORT_BATCHES_MAX = 100  # that a backlog of few lanes causes before the remedy is logged


class BatchLimits(NamedTuple):
    """The largest batch, how long a message waits for its batch to fill, and whether a batch takes followers."""

    size: int
    wait_s: float
    followers: bool


class BatchFiller:
    """Starts the messages of a source in batches."""

    def __init__(self, loop: asyncio.AbstractEventLoop, source: BatchSource, limits: BatchLimits) -> None:
        self.source = source
        self._loop = loop
        self._limits = limits
        self._due_at = inf  # when the messages that are ready stop waiting for more
        self._timer: asyncio.TimerHandle | None = None
        self._short_batches = 0
        self._with_followers: set[int] = set()  # by id(): the running batches that have left followers behind

    def starts(self, until: float) -> Iterator[Messages]:
        """Yield the batches that are due or cannot grow. The listener is notified when the next one is due."""
        self.stop_timer()
        while batch := self._next_batch():
            yield batch
        if self._due_at != inf:
            self._timer = self._loop.call_at(self._due_at, self._batch_due)

    def ended(self, batch: Messages) -> None:
        if id(batch) in self._with_followers:
            self._with_followers.remove(id(batch))
            self._due_at = -inf  # they have waited already

    def stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _next_batch(self) -> Messages:
        source, (size, wait_s, followers) = self.source, self._limits
        supply, now = source.supply(size, followers=followers), self._loop.time()
        self._due_at = min(self._due_at, now + wait_s) if supply.ready else inf
        if now < self._due_at and not self._is_complete(supply):
            return ()
        batch = source.take_batch(size, followers=followers)
        if len(batch) in (0, size) or not source.supply(1, followers=followers).ready:
            self._due_at = inf
        if batch:
            left_behind = 0 if followers else supply.following
            self._watch_backlog(len(batch), left_behind)
            if left_behind:
                self._with_followers.add(id(batch))
        return batch

    def _is_complete(self, supply: Supply) -> bool:
        """Return whether a batch is full, or could wait for more only by holding up the followers of its lanes."""
        if self._limits.followers:
            return supply.ready + supply.following >= self._limits.size
        return supply.ready >= self._limits.size or supply.following > 0 or supply.has_every_lane

    def _watch_backlog(self, taken: int, left_behind: int) -> None:
        """Log the remedy once if most batches could be twice as long with their followers."""
        if self._short_batches == SHORT_BATCHES_MAX:
            return
        if taken <= left_behind and 2 * taken <= self._limits.size:
            self._short_batches += 1
        elif self._short_batches:
            self._short_batches -= 1
        if self._short_batches == SHORT_BATCHES_MAX:
            logger.warning(
                "run_batches has a backlog, but its lists are short, because each takes one message of a key "
                '(of a partition, with order="partition"); pass several_per_key=True if the handler can take more'
            )

    def _batch_due(self) -> None:
        self._due_at = -inf  # a timer can fire slightly early
        self.source.listener.notify()
