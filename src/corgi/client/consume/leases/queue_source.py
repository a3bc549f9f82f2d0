"""The source of messages for topics with queues, under ``mq.run``, ``mq.queue`` and ``mq.receiver``.

It attaches to the leader of each partition. Partitions of all topics take turns by message or by run of quick jobs,
and share one prefetch limit. A message is *reserved* until it starts, and returns to its queue without using up an
attempt.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Hashable, Iterator, Mapping, Sequence
from functools import partial
from itertools import chain, groupby, repeat
from operator import attrgetter
from typing import Literal

from corgi.base.errors import CorgiError
from corgi.base.ids import Offset
from corgi.base.jobs.declarations import Declaration
from corgi.base.jobs.settlements import NO_ATTEMPTS_LEFT
from corgi.base.jobs.trace_records import FailedAttempt
from corgi.client.consume.delivered import Settler
from corgi.client.consume.failures import FailureHandler
from corgi.client.consume.leases.held_messages import MANY, REPORTED, RESERVED, STARTED
from corgi.client.consume.leases.job_transactions import JobTransactions
from corgi.client.consume.leases.keeper import keep_leases
from corgi.client.consume.leases.prefetch import CHECK_INTERVAL_S, Prefetch, even_credit, prefetch_limit
from corgi.client.consume.leases.queue_partition import QueuePartition, WorkerMessage, is_passing
from corgi.client.consume.leases.rejections import Rejections
from corgi.client.consume.leases.suspects import Suspects, is_isolated
from corgi.client.consume.result_batches import Result
from corgi.client.consume.retry_policy import Postponed, Rejected
from corgi.client.consume.source import NoListener, SourceListener, SourceStatistics, Supply, runs_alone
from corgi.client.core.queue_workers import WorkerSpec
from corgi.client.core.routing import TopicRoute
from corgi.client.transport.shell import Shell
from corgi.wire.queue_bounds import DELAY_MS_MAX
from corgi.wire.transaction_messages import Acknowledgement

logger = logging.getLogger("corgi.client")
READER_CREDIT = 2_000  # for the reader of a single queue
CLOSE_S = 5.0
STOP_S = 1.0  # for the leaders' replies; without them they return the messages a few seconds later
COMMIT_RETRY_S = 0.1
RUN_MAX = 100  # quick jobs of one partition, before the next partition has its turn

_attempt_of = attrgetter("attempt")

Survivors = Literal["all", "unordered", "none"]


class QueueSource:
    """Implements ``BatchSource``."""

    delay_max_s = DELAY_MS_MAX / 1000
    stores_results = True

    def __init__(
        self,
        shell: Shell,
        routes: Sequence[TopicRoute],
        group: str,
        session_ms: int,
        failures: FailureHandler,
        *,
        queue: bytes | None = None,
        settler: Settler | None = None,
        concurrency: int = 1,
        batch: int = 1,
        prefetch_bytes: int = 0,
        starts: Mapping[tuple[str, int], int] | None = None,
        exact: bool = False,
        deliver_exhausted: bool = False,
        survivors: Survivors | Mapping[str, Survivors] = "all",
        declarations: Mapping[str, Declaration] | None = None,
    ) -> None:
        """Attach to all partitions of ``routes``, or only to the one that stores ``queue``.

        ``starts`` gives the first offset of a new consumer group by topic and partition. The default is the oldest.
        With ``exact``, nothing is attached until ``select`` is called. With ``deliver_exhausted``, a message that has
        no attempts left is delivered instead of being dead-lettered. ``survivors`` selects the started messages that
        continue when their lease lapses: those of handlers that cannot be stopped, or that have no order to break.
        It can differ by topic. ``declarations`` has those of an app's functions, by topic.
        """
        self.error = shell.core.refusal
        self.waits_for_space = True  # otherwise a commit raises "topic-full" or "overloaded"
        self._shell = shell
        self._group = group
        self._failures = failures
        self.listener: SourceListener = NoListener()
        self._suspects = Suspects(shell.loop, shell.core.queue_workers, failures.policy_of, self._offer)
        self._isolation = shell.core.queue_workers.isolation
        self._exclusive = self._isolation.exclusive if queue is None else ()  # a job may need a reader to finish
        self._rejections = Rejections(shell, failures.policy_of)
        self._transactions = JobTransactions(shell)
        failures.reject_at_leader = self._reject
        failures.postpone_at_leader = _postpone
        self._survivors = survivors
        self._declarations = declarations or {}
        self._rotation: deque[QueuePartition] = deque()  # partitions that may have ready messages
        self._in_rotation: set[QueuePartition] = set()
        self._acked_first: set[int] = set()  # by id(): at-most-once messages that are running
        self._progress = asyncio.Event()
        self._timer: asyncio.TimerHandle | None = None
        self._closing = self._draining = self._follows = False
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
        credit = even_credit(prefetch_limit(concurrency, batch), len(wanted)) if queue is None else READER_CREDIT
        self.partitions: list[QueuePartition] = []
        for route, number in wanted:
            self._attach(route, number, credit, queue, (starts or {}).get((route.name, number), -1))
        pooled = queue is None and not exact
        self._prefetch = Prefetch(self.partitions, concurrency, prefetch_bytes, batch=batch) if pooled else None
        if queue is None:
            self._isolation.consumers[self] = lambda: self.listener.running
        shell.on_close[self.close] = None
        keep_leases(shell, session_ms / 1000)

    def select(self, routes: Sequence[TopicRoute], limit: int) -> None:
        """Share a budget of ``limit`` messages among the partitions of ``routes``.

        Other partitions stay attached without credit, so that their started messages can be settled.
        """
        if self._closing:
            return
        self._draining = False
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

    def follow(self, routes: Sequence[TopicRoute]) -> None:
        """Consume the partitions of ``routes`` from now on. The deletion of a topic is no longer an error.

        Other partitions lose their credit, and stay attached so that their started messages can be settled.
        """
        self._follows = True
        if self._closing or self.error is not None or self._prefetch is None:
            return
        wanted = {(route.topic, number): route for route in routes for number in range(route.partitions)}
        for partition in self.partitions.copy():
            spec = partition.work.spec
            if partition.work.ended:
                self._prefetch.remove(partition)
                self.partitions.remove(partition)
            elif wanted.pop((spec.topic, spec.partition), None) is None:
                self._prefetch.remove(partition)
            else:
                self._prefetch.add(partition)
        credit = self._prefetch.first_credit(len(wanted))
        for (_, number), route in wanted.items():
            self._prefetch.add(self._attach(route, number, credit))

    # Source

    def starts(self, until: float) -> Iterator[tuple[WorkerMessage]]:
        return chain.from_iterable(first.held.run_from(first, RUN_MAX, until) for first in iter(self.take, None))

    def take(self, *, reserve: bool = False) -> WorkerMessage | None:
        """Return a message that has now started, unless it is a suspect or ``reserve`` is set; see ``start``."""
        rotation = self._rotation
        while rotation and not (self._closing or self._draining):
            partition = rotation[0]
            if not (partition.ready and self._shell.core.queue_workers.holds(partition.work)):
                self._in_rotation.remove(rotation.popleft())
                continue
            rotation.rotate(-1)
            message = partition.ready.popleft()
            if message._suspect:
                if not self._suspects.admit(message):
                    continue
            elif self._exclusive and not self._suspects.lets_pass(message):
                continue
            elif not reserve:
                message.state, partition.work.has_started = STARTED, True
                if partition.work.kept:  # see ``keeper``
                    message.state = RESERVED
                    continue
            if self._prefetch is not None:
                self._prefetch.started(partition)
            return message
        if self._prefetch is not None and not self._closing:
            self._prefetch.starved()
        return None

    def supply(self, limit: int, *, followers: bool) -> Supply:
        count = sum([len(partition.ready) for partition in self._rotation])
        if count >= limit:
            return Supply(count)
        if self._prefetch is not None and not self._closing:
            self._prefetch.starved()
        following = [len(head.line) - 1 for partition in self._rotation for head in partition.ready if head.line]
        return Supply(count, sum(following))

    def take_batch(self, limit: int, *, followers: bool) -> list[WorkerMessage]:
        batch: list[WorkerMessage] = []
        rotation, lost = self._rotation, self._lost
        while rotation and len(batch) < limit and not (self._closing or self._draining):
            partition = rotation[0]
            if not (partition.ready and self._shell.core.queue_workers.holds(partition.work)):
                self._in_rotation.remove(rotation.popleft())
                continue
            head = partition.ready[0]
            alone = runs_alone(head, self._failures.policy) or (head._suspect and is_isolated(head))
            if alone and batch:
                break
            rotation.rotate(-1)
            share = even_credit(limit - len(batch), len(rotation))
            started = self._start_next(partition, share, followers=followers)
            if self._prefetch is not None:
                self._prefetch.started(partition, len(started))
            batch += started
            if alone and batch:
                break
        return batch if self._lost == lost else list(filter(self.holds, batch))  # a lease may have lapsed meanwhile

    def lane_of(self, message: WorkerMessage) -> Hashable:
        return message.held, message.lane

    def ack_batch(self, messages: Sequence[WorkerMessage]) -> None:
        for partition, run in groupby(messages, attrgetter("held")):
            partition.ack_batch(run)

    def put_back(self, message: WorkerMessage) -> None:
        if message.held.has(message):
            message.held.put_back(message)

    def start_suspect(self, message: WorkerMessage, then: Callable[[bool], None]) -> None:
        """Start a suspect that was taken. ``then`` receives whether it may run. If not, it has been returned."""

        def confirmed(started: bool) -> None:
            if not started and message.held.has(message):
                message.held.release(message, lambda _: None)
            then(started)

        self._suspects.start(message, confirmed)

    async def start(self, message: WorkerMessage) -> bool:
        started: asyncio.Future[bool] = self._shell.loop.create_future()
        self.start_suspect(message, lambda result: None if started.done() else started.set_result(result))
        try:
            return await started
        except asyncio.CancelledError:
            if message.held.has(message):
                message.held.release(message, lambda _: None)
            raise

    def drain(self) -> None:
        self._draining, self._prefetch = True, None
        for partition in self.partitions:
            held = len(partition.open)
            partition.withdraw()
            if partition.credit or len(partition.open) < held:
                partition.set_credit(0)

    def holds(self, message: WorkerMessage) -> bool:
        return bool(message.held.has(message))

    async def ack_first(self, message: WorkerMessage) -> bool:
        if not await self._commit(message, (), None):
            return False
        self._acked_first.add(id(message))
        return True

    def ack(self, message: WorkerMessage) -> None:
        partition = message.held
        if partition.open.get(message.offset) is message:
            partition.ack(message)
        elif id(message) in self._acked_first:
            self._acked_first.remove(id(message))
            partition.advance((message,))

    def requeue(self, message: WorkerMessage, delay_s: float, reason: str) -> None:
        message.held.retry(message, delay_s, reason)

    async def commit(
        self, message: WorkerMessage, results: Sequence[Result], failure: FailedAttempt | None = None
    ) -> None:
        message.committing = True
        if any(result.group != message.held.work.spec.home for result in results):
            await self._commit_in_two_phases(message, results)
        elif await self._commit(message, results, None if failure is None else failure.error):
            message.held.advance((message,))
            self.listener.notify()

    def statistics(self) -> SourceStatistics:
        commits = sum([partition.commits for partition in self.partitions])
        return SourceStatistics(len(self.partitions), self._lost, commits, self._transactions.commits)

    async def close(self) -> None:
        if self._closing:
            return
        self._closing = True
        self._shell.on_close.pop(self.close, None)
        if self._timer is not None:
            self._timer.cancel()
        self._suspects.close()
        self._isolation.consumers.pop(self, None)
        try:
            await self._failures.close()
            if self.error is None and not await self._wait_until(self._is_flushed, CLOSE_S):
                logger.warning("consumer group %r: some acknowledgements were not stored before closing", self._group)
        finally:
            self._rejections.close()
            running = set(self.partitions)
            for partition in self.partitions:
                self._shell.core.queue_workers.end(partition.work, partial(self._stopped, running, partition))
                partition.failed(CorgiError("closed", "the consumer is closed"))
            self.fail(CorgiError("closed", "the consumer is closed"))
        await self._wait_until(lambda: not running, STOP_S)

    # PartitionEvents

    def reached_head(self, partition: QueuePartition, messages: list[WorkerMessage]) -> None:
        checks = 0 if self._prefetch is None else self._prefetch.checks
        if len(messages) >= MANY and max(map(_attempt_of, messages)) == 1:
            deque(map(setattr, messages, repeat("ready_since"), repeat(checks)), maxlen=0)
            partition.ready.extend(messages)
            messages = []
        for message in messages:
            if message.attempt > 1 and self._is_exhausted(message):
                if not self._deliver_exhausted:
                    message.state = REPORTED  # it stays here until its dead letter is stored
                    self._failures.fail(self, message, Rejected(NO_ATTEMPTS_LEFT))
                    continue
                message._suspect = False  # it will not run
            message.ready_since = checks
            partition.ready.append(message)
        if partition not in self._in_rotation:
            self._in_rotation.add(partition)
            self._rotation.append(partition)

    def _is_exhausted(self, message: WorkerMessage) -> bool:
        policy = self._failures.policy_of(message.topic)
        return not (policy.restarts or policy.allows(message.attempt))

    def delivered(self, partition: QueuePartition, count: int, size: int) -> None:
        if self._prefetch is not None:
            self._prefetch.delivered(partition, count, size)
            self._check_soon()
        self.listener.notify()

    def attached(self, partition: QueuePartition) -> None:
        self._suspects.attached(partition)
        self._progress.set()
        self.listener.notify()

    def left(self, partition: QueuePartition, offsets: Collection[int]) -> None:
        self._suspects.left(partition, offsets)
        self._progress.set()

    def lost(self, partition: QueuePartition, count: int) -> None:
        self._lost += 0 if self._closing else count
        self._suspects.lost(partition)
        self._progress.set()
        if not self._acked_first:  # cancelling an at-most-once handler would lose its message
            self.listener.revoked(partition, partition.open)

    def cancelled(self, messages: list[WorkerMessage]) -> None:
        self.listener.cancelled(messages)
        self.listener.notify()

    def lapsed(self) -> None:
        if self._prefetch is not None and not self._closing:
            self._prefetch.fit_link(self.listener.running, self._ahead_bytes())

    def survives(self, message: WorkerMessage) -> bool:
        survivors = self._survivors if isinstance(self._survivors, str) else self._survivors[message.topic]
        return survivors == "all" or (survivors == "unordered" and isinstance(message.lane, int))

    def fail(self, error: CorgiError) -> None:
        if self.error is None and not (self._follows and error.code == "unknown-topic"):
            self.error = error
            self.listener.notify()

    # Internals

    def _attach(
        self, route: TopicRoute, number: int, credit: int, queue: bytes | None = None, start: int = -1
    ) -> QueuePartition:
        policy = self._failures.policy_of(route.name)
        attempts_max = 0 if self._deliver_exhausted or policy.restarts else policy.attempts
        spec = WorkerSpec(
            route.topic, number, int(route.groups[number]), self._group, self._worker, credit, queue, self._session_ms,
            Offset(start), sleeps=True, attempts_max=attempts_max,
            declaration=None if number else self._declarations.get(route.name),
        )  # fmt: skip
        self.partitions.append(QueuePartition(self._shell, route.name, spec, self, self._settler))
        return self.partitions[-1]

    def _start_next(self, partition: QueuePartition, limit: int, *, followers: bool) -> list[WorkerMessage]:
        """Take messages for a batch. One that has failed before, or is a suspect, comes without its followers."""
        head = partition.ready[0]
        if head.attempt == 1 and not head._suspect and not self._exclusive:
            return partition.start_batch(limit, followers=followers)
        partition.ready.popleft()
        if head._suspect:
            return [head] if self._suspects.admit(head) else []
        if self._exclusive and not self._suspects.lets_pass(head):
            return []
        if partition.start(head):
            return [head]
        partition.put_back(head)
        return []

    def _offer(self, message: WorkerMessage) -> None:
        self.reached_head(message.held, [message])
        self.listener.notify()

    def _ahead_bytes(self) -> float:
        return self._shell.core.routing.downlink.ahead_bytes(self._shell.loop.time())

    def _check_soon(self) -> None:
        if self._timer is None and not self._closing and self.error is None:
            self._timer = self._shell.loop.call_later(CHECK_INTERVAL_S, self._check)

    def _check(self) -> None:
        self._timer = None
        if self._prefetch is not None:
            for partition in filter(attrgetter("run_starts"), self.partitions):
                self._prefetch.started(partition, partition.run_starts)
                partition.run_starts = 0
            listener = self.listener
            self._prefetch.check(
                idle=listener.idle,
                running=listener.running,
                ahead_bytes=self._ahead_bytes(),
                computes=listener.computes,
            )
            if self._prefetch.active:
                self._check_soon()

    async def _reject(self, message: WorkerMessage, reason: str) -> bool:
        stored = await self._rejections.reject(message, reason)
        self.listener.notify()
        return stored

    async def _commit(self, message: WorkerMessage, results: Sequence[Result], dead_reason: str | None) -> bool:
        """Store an acknowledgement, retrying while the lease lasts. Return whether it was stored under that lease."""
        return bool(await self._while_leased(message, partial(message.held.commit, message, results, dead_reason)))

    async def _commit_in_two_phases(self, message: WorkerMessage, results: Sequence[Result]) -> None:
        """Store the results and settle the job. The acknowledgement after that frees its key at the leader."""
        work = message.held.work
        spec = work.spec
        acknowledgement = Acknowledgement(spec.group, spec.topic, spec.partition, Offset(message.offset), work.resets)
        await self._while_leased(message, partial(self._transactions.commit, acknowledgement, spec.home, results))
        self.ack(message)
        self.listener.notify()

    async def _while_leased[T](self, message: WorkerMessage, store: Callable[[], Awaitable[T]]) -> T | None:
        """Repeat a write until it succeeds. Return None if the message's lease ends first."""
        partition = message.held
        while partition.has(message):
            try:
                return await store()
            except CorgiError as error:
                if error.code == "consumer-fenced":  # the group was reset
                    partition.lost()
                    partition.set_credit(partition.credit)
                elif not is_passing(error) or (error.code in ("topic-full", "overloaded") and not self.waits_for_space):
                    raise
            await asyncio.sleep(COMMIT_RETRY_S)
        return None

    def _is_flushed(self) -> bool:
        return all(partition.flushed for partition in self.partitions)

    def _stopped(self, running: set[QueuePartition], partition: QueuePartition) -> None:
        running.discard(partition)
        self._progress.set()

    async def _wait_until(self, condition: Callable[[], bool], timeout_s: float) -> bool:
        try:
            async with asyncio.timeout(timeout_s):
                while not condition():
                    self._progress.clear()
                    await self._progress.wait()
        except TimeoutError:
            return False
        return True


def _postpone(message: WorkerMessage, postponed: Postponed) -> None:
    message.held.postpone(message, postponed)
