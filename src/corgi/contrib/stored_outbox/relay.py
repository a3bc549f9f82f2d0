"""The relay of a stored outbox. It polls the table, and runs a task for each lane that has rows.

Lanes only divide the work: two that overlap, as after a change of the partitions, are as safe as two relays.
"""

import asyncio
import logging
import random
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import takewhile
from math import inf
from typing import Any

from corgi import Check, Corgi, CorgiError
from corgi._internal import prepared_messages_of, retrieve_exception, start_task
from corgi.base.support.backoff import Backoff
from corgi.contrib.jobs.connection import Connection, is_transient
from corgi.contrib.stored_outbox.rows import MESSAGE_FAULTS, Lane, first_partition
from corgi.contrib.stored_outbox.runs import EnsureTopic, OvertakenError, Runs, Transact, Witness
from corgi.contrib.stored_outbox.statements import RUN_ROWS_MAX, Run, Statements

logger = logging.getLogger("corgi.outbox")
POLL_S_MIN = 0.01  # after a publish or a send
POLL_S_MAX = 1.0
POLL_GROWTH = 1.25
LINGER_S = 0.04  # in which a busy lane collects rows, because each run has a fixed cost
RETRY_S = (0.04, 4.0)  # the first and the longest pause after a failure
FAILING_POLL_S_MAX = 5.0
RELEASE_S = 60.0  # between rounds of attempts to send the refused messages
RELEASE_STEP_S = 1.0  # between the parts of a round
CLOSE_S = 5.0  # for sending the last messages
DISCONNECT_S = 0.5  # for closing the client, if the messages have used up CLOSE_S
WARNING_INTERVAL_S = 60.0
LANES_MAX = 500  # including those that wait for a retry
RUNS_MAX = 32  # in memory at once


class Relay:
    """A relay that runs from its creation until ``close``, in one event loop. It logs and retries every failure.

    ``since_ms`` is when its outbox began to insert rows, by default now.

    Attributes:
        expected: Set it when a transaction with a row is about to end.
    """

    def __init__(
        self,
        connection: Connection,
        transact: Transact,
        producer: str,
        ensure_topic: EnsureTopic | None = None,
        since_ms: int | None = None,
    ) -> None:
        self._witness = Witness(int(time.time() * 1000) if since_ms is None else since_ms)
        self.expected = asyncio.Event()
        self._connection = connection
        self._transact_now = transact
        self._producer = producer
        self._ensure_topic = ensure_topic
        self._loop = asyncio.get_running_loop()
        self._database = asyncio.Lock()
        self._transaction: asyncio.Task[Any] | None = None
        self._memory = asyncio.Semaphore(RUNS_MAX)
        self._partitions: dict[str, int] = {}  # by topic; one that is not known yet has one lane
        self._lanes: dict[Lane, asyncio.Task[None]] = {}
        self._failing: set[Lane] = set()
        self._flushes: list[asyncio.Event] = []
        self._released_id = -1  # the last of this round
        self._warned_at = -inf
        self._task = start_task(self._run())

    async def flush(self) -> None:
        """Wait until each row that is committed by now was sent, or is blocked by a failure of its lane."""
        done = asyncio.Event()
        self._flushes.append(done)
        self.expected.set()
        await done.wait()

    async def close(self) -> None:
        """Send the committed rows, for up to ``CLOSE_S``. Then end the current transaction, and disconnect."""
        deadline = self._loop.time() + CLOSE_S
        try:
            await asyncio.wait_for(self.flush(), CLOSE_S)
        except TimeoutError:
            logger.warning("the outbox %r has closed early; the next relay sends the remaining rows", self._producer)
        finally:
            self._task.cancel()
        await asyncio.wait([self._task, self._transaction or self._task], timeout=CLOSE_S)
        with suppress(TimeoutError):  # this drops the unconfirmed messages, whose rows remain
            async with asyncio.timeout_at(max(deadline, self._loop.time() + DISCONNECT_S)):
                await self._connection.close()

    async def _run(self) -> None:
        backoff = Backoff(*RETRY_S, random.random)
        while True:
            try:
                mq = await self._connection.client()
                identity = await self._transact(Statements.ensure_identity)
                runs = Runs(mq, self._transact, self._producer, identity, self._witness)
                async with mq.answer(self._producer, partial(self._answer, runs)):
                    await self._poll(mq, runs)
            except Exception as error:  # noqa: BLE001 - of the cluster or of any database driver
                self._warn(error)
            finally:
                for task in self._lanes.values():
                    task.cancel()
            await asyncio.sleep(backoff.next())

    async def _poll(self, mq: Corgi, runs: Runs) -> None:
        poll_s = POLL_S_MIN
        release_at = -inf
        while not mq.closed:
            self.expected.clear()
            if self._loop.time() >= release_at:
                pause_s = await self._release_next()
                release_at = self._loop.time() + pause_s
            if early := runs.early.take_due(self._loop.time()):
                await self._transact(partial(Statements.release, ids=early))
            started_at = self._loop.time()
            await self._start_lanes(mq, runs)
            if self._failing:  # each poll reads past their rows, which grow in number during an outage
                await asyncio.sleep(min(10 * (self._loop.time() - started_at), FAILING_POLL_S_MAX))
            poll_s = min(POLL_GROWTH * poll_s, POLL_S_MAX)
            with suppress(TimeoutError):
                async with asyncio.timeout(poll_s):
                    await self.expected.wait()
                poll_s = POLL_S_MIN
                await asyncio.sleep(POLL_S_MIN)

    async def _release_next(self) -> float:
        """Release a few held rows, and return the next pause. Retrying all at once would starve the newer rows."""
        held = await self._transact(lambda table: table.held(self._released_id))
        if not held:
            self._released_id = -1
            return RELEASE_S
        failing = list(self._failing)
        if not await self._transact(lambda table: table.is_retrying(failing)):
            await self._transact(lambda table: table.release(held))
            self._released_id = held[-1]
        return RELEASE_STEP_S

    async def _start_lanes(self, mq: Corgi, runs: Runs) -> None:
        busy = list(self._lanes)
        flushes = list(self._flushes) if self._failing.issuperset(busy) else []
        waiting = await self._transact(lambda table: table.waiting(busy))
        for topic, place in waiting:
            partitions = self._partitions.get(topic, 1)
            lane = Lane(topic, partitions, place % partitions)
            if lane not in self._lanes and len(self._lanes) < LANES_MAX:
                self._lanes[lane] = start_task(self._drain(mq, runs, lane))
                self._lanes[lane].add_done_callback(partial(self._lane_ended, lane))
        if not waiting and flushes and runs.early.hurry(self._loop.time()):
            self.expected.set()
        elif not waiting:
            for done in flushes:
                self._flushes.remove(done)
                done.set()

    def _lane_ended(self, lane: Lane, _: object) -> None:
        del self._lanes[lane]
        self._failing.discard(lane)
        self.expected.set()

    async def _drain(self, mq: Corgi, runs: Runs, lane: Lane) -> None:
        limit = RUN_ROWS_MAX
        backoff = Backoff(*RETRY_S, random.random)
        while limit:
            try:
                async with self._memory:
                    limit = await self._send_next(mq, runs, lane, limit)
            except OvertakenError:
                pass  # the pause leaves the lane to the other relay
            except Exception as error:  # noqa: BLE001 - of the cluster or of any database driver
                self._failing.add(lane)
                self._warn(error)
            else:
                self._failing.discard(lane)
                backoff.reset()
                continue
            await asyncio.sleep(backoff.next())

    async def _send_next(self, mq: Corgi, runs: Runs, lane: Lane, limit: int) -> int:
        """Send a run of up to ``limit`` rows. Return the next limit, or 0 to end the lane."""
        run = await self._transact(lambda table: table.next_run(lane, limit))
        try:
            if run.rows and not runs.can_claim(run):
                await runs.open_journal()
                return limit
            if not run.rows or not await self._send(mq, runs, lane, run):
                return 0
        except CorgiError as error:
            if is_transient(error):
                raise
            has_journal_failed = not runs.can_claim(run)
            if has_journal_failed or error.code not in MESSAGE_FAULTS:  # it applies to the whole lane
                await runs.refuse(run.rows, error, hold=False)
                raise
            if len(run.rows) > 1:
                return len(run.rows) // 2
            await runs.refuse(run.rows, error, hold=True)
        if run.is_last:
            await asyncio.sleep(LINGER_S if len(run.rows) > 1 else 0)
            return 0
        return min(2 * limit, RUN_ROWS_MAX)

    async def _send(self, mq: Corgi, runs: Runs, lane: Lane, run: Run) -> bool:
        """Send a run, or return False if its lane is not a partition of the topic."""
        is_request = run.rows[0].is_request
        run = run._replace(rows=list(takewhile(lambda row: row.is_request == is_request, run.rows)))
        if self._ensure_topic is not None and not is_request:
            await self._ensure_topic(mq, lane.topic, run.rows)
        route = await prepared_messages_of(mq).route(lane.topic)
        self._partitions[lane.topic] = route.partitions
        if route.partitions != lane.partitions:
            return False
        if is_request:
            await runs.send_requests(run, route, lane.partition)
        elif run.mark is None:
            partition, rows = first_partition(run.rows, route, lane)
            await runs.send(run._replace(rows=rows), route, partition)
        else:
            await runs.finish(run.rows, route, run.mark)
        return True

    async def _answer(self, runs: Runs, check: Check) -> None:
        try:
            await runs.answer(check)
        except Exception as error:  # noqa: BLE001 - of any database driver
            self._warn(error)

    async def _transact[T](self, work: Callable[[Statements], T]) -> T:
        """Run one transaction at a time, and each to its end, so that the relay uses one connection."""
        await self._database.acquire()
        self._transaction = transaction = start_task(self._transact_now(work))
        transaction.add_done_callback(lambda _: self._database.release())
        transaction.add_done_callback(retrieve_exception)  # its caller may have been cancelled
        return await asyncio.shield(transaction)

    def _warn(self, error: Exception) -> None:
        if self._loop.time() - self._warned_at >= WARNING_INTERVAL_S:
            self._warned_at = self._loop.time()
            logger.warning("the outbox %r will try again: %s", self._producer, error)


async def drain(servers: str, transact: Transact, producer: str, ensure_topic: EnsureTopic | None = None) -> None:
    """Run a relay until the committed rows are sent or blocked. It is for tests, each of which has a new cluster."""
    if (await transact(Statements.status)).unsent:
        relay = Relay(Connection(servers, {}), transact, producer, ensure_topic, since_ms=0)
        try:
            await relay.flush()
        finally:
            await relay.close()
