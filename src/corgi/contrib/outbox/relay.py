"""The relay of an outbox. It sends the messages of committed rows, and discards those whose rows can never appear.

Any number of relays can serve one table without a lock. The cluster commits a prepared message once, and each relay
commits a message only after the earlier ones of its lane. Sending does not depend on the cluster's checks, which end.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from itertools import islice
from math import inf

from corgi import Check, Corgi, CorgiError, OpenTransaction
from corgi._internal import start_task
from corgi.contrib.outbox import messages
from corgi.contrib.outbox.lanes import Lanes
from corgi.contrib.outbox.rows import Table

logger = logging.getLogger("corgi.outbox")
PAGE_ROWS = 200  # that are sent at once
POLL_S_MIN = 0.01  # after a publish or a send; the interval then doubles
POLL_S_MAX = 1.0
REVIEW_S = 600.0  # between listings of the producer's prepared messages
WARNING_INTERVAL_S = 60.0


class Relay:
    """One relay, which belongs to the event loop of its client.

    ``caught_up`` is called whenever it has tried to send all the rows that it has found.
    """

    def __init__(self, mq: Corgi, table: Table, producer: str, caught_up: Callable[[], None] = lambda: None) -> None:
        self._caught_up = caught_up
        self._mq = mq
        self._table = table
        self._producer = producer
        self._loop = asyncio.get_running_loop()
        self._poll_s = POLL_S_MIN
        self._expected = asyncio.Event()
        self._lanes = Lanes(mq, self.expect, partial(self._warn, "the cluster"))
        self._warned_at = -inf
        self._finishing = False
        self._kept = 0  # rows that the last page has left in the table

    async def run(self) -> None:
        """Work until ``finish``, or until the client is closed. Failures are logged and retried."""
        async with self._mq.answer(self._producer, self._answer), self._background_tasks():
            while not self._mq.closed:
                self._expected.clear()
                is_last = self._finishing
                if await self._send_all():
                    self._caught_up()
                    if is_last:
                        return
                self._poll_s = min(2 * self._poll_s, POLL_S_MAX)
                with suppress(TimeoutError):
                    async with asyncio.timeout(self._poll_s):
                        await self._expected.wait()
                    self._poll_s = POLL_S_MIN
                    await asyncio.sleep(POLL_S_MIN)

    def expect(self) -> None:
        """Poll often for a while, because a transaction with a row is about to end, or rows were just sent."""
        self._expected.set()

    def finish(self) -> None:
        """Make ``run`` return after it has tried to send the rows that are committed by now."""
        self._finishing = True
        self._expected.set()

    async def _send_all(self) -> bool:
        """Send the messages of the committed rows. Return False if some are still waiting for their first attempt."""
        kept = self._kept
        try:
            while True:
                # Each page starts at the oldest row. A cursor could pass a row that commits later, and break its order.
                limit = kept + max(PAGE_ROWS, kept)
                rows = await self._table.oldest(self._producer, limit)
                await self._lanes.send(rows)
                deleted = await self._delete_finished()
                remaining = [row for row in rows if row.message_id not in deleted]
                kept = self._kept = len(remaining)
                if len(rows) < limit:
                    self._lanes.forget_all_but(remaining)
                    return not self._lanes.finished and self._lanes.has_tried(remaining)
        except Exception as error:  # noqa: BLE001 - of any database driver
            self._warn("its database", error)
            return True

    async def _delete_finished(self) -> set[str]:
        message_ids = set(islice(self._lanes.finished, PAGE_ROWS))
        if message_ids:
            await self._table.delete(list(message_ids))
            self._lanes.finished -= message_ids
            self.expect()
        return message_ids

    @asynccontextmanager
    async def _background_tasks(self) -> AsyncIterator[None]:
        review = start_task(self._review_old_messages())
        try:
            yield
        finally:
            review.cancel()
            self._lanes.cancel()

    async def _review_old_messages(self) -> None:
        """Check the messages about which the cluster may have stopped asking, so that no operator has to guess."""
        while True:
            await asyncio.sleep(REVIEW_S)
            try:
                listed = await self._mq.transactions()
            except CorgiError as error:
                self._warn("the cluster", error)
                continue
            for message in listed:
                if message.id and message.name == self._producer and message.age_ms >= REVIEW_S * 1000:
                    await self._answer(message)

    async def _answer(self, check: Check | OpenTransaction) -> None:
        """Roll back an abandoned message. Committing is left to ``_send_all``, which keeps the order."""
        try:
            if await self._table.is_abandoned(check.id):
                await self._mq.settle(check, commit=False)
        except CorgiError as error:
            if error.code not in messages.ENDED:  # otherwise it was sent, and its row deleted, since the check
                self._warn("the cluster", error)
        except Exception as error:  # noqa: BLE001 - of any database driver
            self._warn("its database", error)

    def _warn(self, awaited: str, error: Exception) -> None:
        now = self._loop.time()
        if now - self._warned_at >= WARNING_INTERVAL_S:
            self._warned_at = now
            logger.warning("the outbox %r is waiting for %s: %s", self._producer, awaited, error)
