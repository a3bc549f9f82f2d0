"""The source of messages for topics with queues, used by the handler runner and by ``mq.queue``.

It attaches to the leader of each partition. Partitions of all topics take turns message by message, and share one
prefetch limit.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from corgi.base.errors import CorgiError
from corgi.base.ids import Offset
from corgi.base.trace_records import FailedAttempt
from corgi.client.consume.delivered import Delivered, Result, Settler
from corgi.client.consume.failures import FailureHandler
from corgi.client.consume.orphans import Orphans
from corgi.client.consume.prefetch import CHECK_INTERVAL_S, Prefetch, even_credit, prefetch_limit
from corgi.client.consume.queue_partition import QueueMessage, QueuePartition
from corgi.client.consume.retry_policy import Rejected
from corgi.client.consume.source import SourceListener, SourceStatistics
from corgi.client.core.queue_workers import WorkerSpec
from corgi.client.core.routing import TopicRoute
from corgi.client.shell import Shell
from corgi.wire.queue_bounds import DELAY_MS_MAX

logger = logging.getLogger("corgi.client")
READER_CREDIT = 2_000  # for the reader of a single queue
CLOSE_S = 5.0
COMMIT_RETRY_S = 0.1
NO_ATTEMPTS_LEFT = "no attempts are left; the last consumer died or lost its session while it held the message"


class QueueSource:
    """Implements ``Source``."""

    delay_max_s = DELAY_MS_MAX / 1000
    stores_results = True

    def __init__(
        self,
        shell: Shell,
        routes: Sequence[TopicRoute],
        group: str,
        session_ms: int,
        failures: FailureHandler,
        listener: SourceListener,
        *,
        queue: bytes | None = None,
        settler: Settler | None = None,
        concurrency: int = 1,
        prefetch_bytes: int = 0,
        starts: Mapping[tuple[str, int], int] | None = None,
        exact: bool = False,
        deliver_exhausted: bool = False,
    ) -> None:
        """Attach to all partitions of ``routes``, or only to the one that stores ``queue``.

        ``starts`` gives the first offset of a new consumer group by topic and partition. The default is the oldest.
        With ``exact``, nothing is attached until ``select`` is called. With ``deliver_exhausted``, a message that has
        no attempts left is delivered instead of being dead-lettered.
        """
        self.error = shell.core.refusal
        self._shell = shell
        self._group = group
        self._failures = failures
        self._listener = listener
        self._orphans = Orphans(shell, failures.policy.attempts, self._orphan_released)
        self._rotation: deque[QueuePartition] = deque()  # partitions that may have ready messages
        self._in_rotation: set[QueuePartition] = set()
        self._acked_first: set[int] = set()  # by id(): at-most-once messages that are running
        self._progress = asyncio.Event()
        self._timer: asyncio.TimerHandle | None = None
        self._closing = False
        self._lost = 0
        self._deliver_exhausted = deliver_exhausted
        self._settler = settler
        self._worker = f"{shell.process_name[:200]}-{shell.token()}"
        self._session_ms = session_ms
        wanted = [
            (route, number)
            for route in routes
            for number in (range(route.partitions) if queue is None else [route.keyed[queue]])
        ]
        credit = even_credit(prefetch_limit(concurrency), len(wanted)) if queue is None else READER_CREDIT
        self.partitions: list[QueuePartition] = []
        for route, number in wanted:
            self._attach(route, number, credit, queue, (starts or {}).get((route.name, number), -1))
        pooled = queue is None and not exact
        self._prefetch = Prefetch(self.partitions, concurrency, prefetch_bytes) if pooled else None
        shell.on_close[self.close] = None

    def select(self, routes: Sequence[TopicRoute], limit: int) -> None:
        """Share a budget of ``limit`` messages among the partitions of ``routes``.

        Other partitions stay attached without credit, so that their started messages can be settled.
        """
        if self._closing:
            return
        wanted = {(route.topic, number): route for route in routes for number in range(route.partitions)}
        credit = even_credit(limit, len(wanted))
        selected = []
        for partition in self.partitions:
            spec = partition.work.spec
            chosen = wanted.pop((spec.topic, spec.partition), None) is not None
            selected += [partition] * chosen
            if partition.credit != credit * chosen or (not chosen and partition.has_unstarted):
                partition.set_credit(credit * chosen, return_unstarted=True)
        selected += [self._attach(route, number, credit) for (_, number), route in wanted.items()]
        checks = 0 if self._prefetch is None else self._prefetch.checks
        self._prefetch = Prefetch(selected, limit, 0, limit) if limit else None
        if self._prefetch is not None:
            self._prefetch.checks = checks
            self._check_soon()

    # Source

    def take(self) -> Delivered[Any] | None:
        rotation = self._rotation
        while rotation and not self._closing:
            partition = rotation[0]
            if partition.ready and self._shell.core.queue_workers.holds(partition.work):
                rotation.rotate(-1)
                if self._prefetch is not None:
                    self._prefetch.started(partition)
                return partition.ready.popleft()
            self._in_rotation.remove(rotation.popleft())
        if self._prefetch is not None and not self._closing:
            self._prefetch.starved()
        return None

    def holds(self, message: Delivered[Any]) -> bool:
        return bool(message.held.has(message))

    async def ack_first(self, message: Delivered[Any]) -> bool:
        if not await self._commit(message, (), None):
            return False
        self._acked_first.add(id(message))
        return True

    def ack(self, message: Delivered[Any]) -> None:
        partition: QueuePartition = message.held
        if partition.has(message):
            partition.ack(message)
        elif id(message) in self._acked_first:
            self._acked_first.remove(id(message))
        else:
            return
        partition.advance_queue(message)

    def requeue(self, message: Delivered[Any], delay_s: float, reason: str) -> None:
        message.held.retry(message, delay_s, reason)

    async def commit(
        self, message: Delivered[Any], results: Sequence[Result], failure: FailedAttempt | None = None
    ) -> None:
        if await self._commit(message, results, None if failure is None else failure.error):
            message.held.advance_queue(message)
            self._listener.notify()

    def statistics(self) -> SourceStatistics:
        commits = sum([partition.commits for partition in self.partitions])
        return SourceStatistics(len(self.partitions), self._lost, commits, 0)

    async def close(self) -> None:
        if self._closing:
            return
        self._closing = True
        self._shell.on_close.pop(self.close, None)
        self._orphans.close()
        if self._timer is not None:
            self._timer.cancel()
        try:
            await self._failures.close()
            if self.error is None:
                await self._flush()
        finally:
            for partition in self.partitions:
                self._shell.core.queue_workers.end(partition.work)
                partition.abandon(CorgiError("closed", "the consumer closed before the settlement was stored"))
            self.fail(CorgiError("closed", "the consumer is closed"))

    # PartitionEvents

    def reached_head(self, message: QueueMessage) -> None:
        partition: QueuePartition = message.held
        if message.attempt > self._failures.policy.attempts and not self._deliver_exhausted:
            self._failures.fail(self, message, Rejected(NO_ATTEMPTS_LEFT))
        elif partition.orphans and message.offset in partition.orphans:
            partition.orphans.discard(message.offset)
            self._orphans.take(message)
        else:
            self._make_ready(message)

    def delivered(self, partition: QueuePartition, count: int, size: int) -> None:
        if self._prefetch is not None:
            self._prefetch.delivered(partition, count, size)
            self._check_soon()
        self._listener.notify(len(partition.ready))

    def attached(self, partition: QueuePartition) -> None:
        self._orphans.attached(partition)
        self._progress.set()
        self._listener.notify(0)

    def left(self, partition: QueuePartition, offsets: Collection[int]) -> None:
        self._orphans.settled(partition, offsets)
        self._progress.set()

    def lost(self, partition: QueuePartition, count: int) -> None:
        self._lost += count
        self._orphans.lost(partition)
        self._progress.set()
        if not self._acked_first:  # cancelling an at-most-once handler would lose its message
            self._listener.revoked(partition)

    def fail(self, error: CorgiError) -> None:
        if self.error is None:
            self.error = error
            self._listener.notify()

    # Internals

    def _attach(
        self, route: TopicRoute, number: int, credit: int, queue: bytes | None = None, start: int = -1
    ) -> QueuePartition:
        spec = WorkerSpec(
            route.topic, number, int(route.groups[number]), self._group, self._worker, credit, queue, self._session_ms,
            Offset(start),
        )  # fmt: skip
        self.partitions.append(QueuePartition(self._shell, route.name, spec, self, self._settler))
        return self.partitions[-1]

    def _make_ready(self, message: QueueMessage) -> None:
        partition: QueuePartition = message.held
        partition.make_ready(message, 0 if self._prefetch is None else self._prefetch.checks)
        if partition not in self._in_rotation:
            self._in_rotation.add(partition)
            self._rotation.append(partition)

    def _orphan_released(self, message: Any) -> None:
        self._make_ready(message)
        self._listener.notify()

    def _check_soon(self) -> None:
        if self._timer is None and not self._closing and self.error is None:
            self._timer = self._shell.loop.call_later(CHECK_INTERVAL_S, self._check)

    def _check(self) -> None:
        self._timer = None
        if self._prefetch is not None:
            self._prefetch.check(idle=self._listener.idle)
            if self._prefetch.active:
                self._check_soon()

    async def _commit(self, message: Delivered[Any], results: Sequence[Result], dead_reason: str | None) -> bool:
        """Store an acknowledgement, retrying while the lease lasts. Return whether it was stored under that lease."""
        partition: QueuePartition = message.held
        while partition.has(message):
            try:
                return await partition.commit(message, results, dead_reason)
            except CorgiError as error:
                if not (error.retryable or error.code == "outcome-unknown"):
                    raise
            await asyncio.sleep(COMMIT_RETRY_S)
        return False

    async def _flush(self) -> None:
        try:
            async with asyncio.timeout(CLOSE_S):
                while not all(partition.flushed for partition in self.partitions):
                    self._progress.clear()
                    await self._progress.wait()
        except TimeoutError:
            logger.warning("consumer group %r: some acknowledgements were not stored before closing", self._group)
