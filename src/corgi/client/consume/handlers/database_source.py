"""The runner's source for ``mq.run_in``: batches of messages, each handled in one transaction of a database.

The runner sees the first message of each batch and calls ``transact`` as its handler. If a batch of several messages
fails, they are tried one by one, so that attempts are only counted for the message at fault.

The database holds the authoritative offsets. The consumer group's committed offsets follow it, to show the lag. Owner
epochs fence a consumer that has lost its partition:

1. A consumer stalls for so long that its partition is reassigned, with the next owner epoch.
2. The new owner writes that epoch to the database before it reads its start offset, and so waits for any open
   transaction of the old owner.
3. The old owner resumes. Its next transaction names an outdated epoch and is refused with "consumer-fenced".

The offset in memory is only a cache. Each transaction names it, and after any doubt the stored one is read again. If
that is neither the start nor the end of the transaction, as after a failover, the partition restarts there. The offsets
of idle partitions are checked periodically.

Invariant: each partition has one transaction at a time, in offset order.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Sequence
from math import inf
from typing import Any

from corgi.base.errors import CorgiError
from corgi.base.jobs.trace_records import FailedAttempt
from corgi.base.limits import MIB
from corgi.client.arguments import Duration
from corgi.client.consume.delivered import Delivered, location
from corgi.client.consume.failures import FailureHandler
from corgi.client.consume.handlers.database_history import DatabaseHistory
from corgi.client.consume.handlers.database_letters import DatabaseLetters
from corgi.client.consume.handlers.threads import ends_run
from corgi.client.consume.options import ConsumeOptions
from corgi.client.consume.partitions.crash_suspects import CrashSuspects, give_up, has_crashed, is_exhausted
from corgi.client.consume.partitions.group_member import GroupMember
from corgi.client.consume.partitions.units import AssignedUnit, InFlightCommit, UnitMessage, UnitState, is_held
from corgi.client.consume.result_batches import Result
from corgi.client.consume.retry_policy import error_text
from corgi.client.consume.source import AttemptWithdrawn, NoListener, SourceListener, SourceStatistics
from corgi.client.consume.store import NOT_BEGUN, ExactStore, HandlerFailedError, LocalUnit, Store, StoreTroubleError
from corgi.client.consume.verdicts import Decision
from corgi.client.core.subscriber import Start
from corgi.client.publish.dropped_receipts import receipt_owner
from corgi.client.tasks import start_task
from corgi.client.topics.api import Topics
from corgi.client.trace_context import follow_trace
from corgi.client.transport.requests import ask_for
from corgi.client.transport.shell import Shell
from corgi.wire.group_bounds import DATABASE_NOTE
from corgi.wire.group_messages import Cursors, CursorsReply

logger = logging.getLogger("corgi.client")
QUEUED_BATCHES_MAX = 4  # per partition; beyond this or the next limit it is not read
QUEUED_BYTES_MAX = 16 * MIB
CLOSE_S = 5.0  # to learn the outcome of a transaction at shutdown
IDLE_CHECK_S = 10.0  # between rounds over the idle partitions
IDLE_CHECK_GAP_S = 0.05  # between the partitions of a round


class _Backlog:
    """The unhandled messages of one partition. ``busy``: in the rotation, in a transaction, or backing off."""

    def __init__(self, unit: AssignedUnit, batch_size: int) -> None:
        self.unit = unit
        self.stored_offset = unit.start
        self.batch_size = batch_size
        self.queue: deque[UnitMessage] = deque()
        self.bytes = 0
        self.batch: list[UnitMessage] = []
        self.batch_end = 0  # the offset to store with it, which is past the transaction markers that follow it
        self.busy = False
        self.timer: asyncio.TimerHandle | None = None


class _BatchSettler:
    """Receives the calls that a handler makes on the messages of one transaction."""

    def __init__(self, first: Delivered[Any]) -> None:
        self.keeper = self
        self._first = first

    def extend(self, message: Delivered[Any], by: Duration | None) -> None:
        self._first.extend(by)

    def settle(self, message: Delivered[Any], verdict: Decision) -> None:
        raise CorgiError(
            "invalid-argument",
            "a message in a database transaction is acknowledged when the transaction commits",
            hint="raise an exception to roll the transaction back",
        )


class DatabaseSource:
    """Implements ``Source``.

    Attributes:
        handled: Messages in committed transactions.
        transactions: Committed transactions.
        withdrawn: Transactions that were rolled back without counting as an attempt of any message.
    """

    delay_max_s = inf
    stores_results = False

    def __init__(
        self,
        shell: Shell,
        store: Store,
        options: ConsumeOptions,
        batch_max: int,
        failures: FailureHandler,
    ) -> None:
        self.abort: Callable[[BaseException], None] = lambda _: None  # ends the run with an error
        self.handled = self.transactions = self.withdrawn = 0
        self._shell = shell
        self._store = store
        self._exact_store = store if isinstance(store, ExactStore) else None
        self._first_offsets: dict[LocalUnit, int] = {}  # where this run began, in case the database loses the row
        self._batch_max = batch_max
        self._failures = failures
        self.listener: SourceListener = NoListener()
        self._backlogs: dict[AssignedUnit, _Backlog] = {}
        self._started: dict[tuple[str, int], _Backlog] = {}  # from its start until transact()
        self._rotation: deque[_Backlog] = deque()
        self._yielding: list[_Backlog] = []  # those that wait for the other unit of their pair (``retry_units``)
        self._recoveries: set[asyncio.Task[None]] = set()
        self._member = GroupMember(shell, options, self, None, self._find_offset)
        self._member.retry_units.are_ordered = True
        self._suspects = CrashSuspects(shell, self._member)
        self._idle_checks = start_task(self._check_idle_partitions(), loop=shell.loop)

    async def transact(self, first: Delivered[Any]) -> None:
        """Run the transaction of the batch that starts with this message."""
        backlog = self._started.pop((first.topic, first.partition))
        unit, batch, settler = backlog.unit, backlog.batch, _BatchSettler(first)
        receipt_owner.set(None)  # the store commits before the attempt ends, so only the store can wait for outputs
        if len(batch) > 1:
            follow_trace(None)  # the batch belongs to no single trace
        copies = [
            Delivered(m.topic, m.partition, m.offset, m.timestamp, m.key, m.value, m.headers, m.attempt, settler)
            for m in batch
        ]
        try:
            await self._act(unit, copies, backlog.stored_offset, backlog.batch_end)
        except BaseException as failure:
            if ends_run(failure):
                raise
            if isinstance(failure, Exception) and not isinstance(failure, HandlerFailedError):  # from the database
                task = start_task(self._recover(backlog, failure), loop=self._shell.loop)
                self._recoveries.add(task)
                task.add_done_callback(self._recoveries.discard)
                raise AttemptWithdrawn from None
            error = failure.error if isinstance(failure, HandlerFailedError) else failure
            if len(batch) == 1:
                raise error from None
            logger.info("%s and %d more: %s; trying each alone", location(first), len(batch) - 1, error_text(error))
            self.withdrawn += 1
            self._roll_back(backlog, self._failures.policy.delay_s(1), batch_size=1)
            raise AttemptWithdrawn from None

    async def _act(self, unit: AssignedUnit, messages: Sequence[Delivered[Any]], start: int, end: int) -> None:
        """Run a transaction that moves the stored offset from ``start`` to ``end``."""
        if self._exact_store is None:
            await self._store.act(self._identity(unit), unit.owner_epoch, messages, end)
        else:
            await self._exact_store.act_from(self._identity(unit), unit.owner_epoch, messages, end, start)

    # Source

    @property
    def error(self) -> CorgiError | None:
        return self._member.error

    def starts(self, until: float) -> Iterator[tuple[UnitMessage]]:
        return zip(iter(self._take, None))

    def _take(self) -> UnitMessage | None:
        self._read()
        self._rotation.extendleft(self._yielding)
        self._yielding.clear()
        while self._rotation:
            backlog = self._rotation.popleft()
            unit, queue = backlog.unit, backlog.queue
            if self._backlogs.get(unit) is not backlog:
                continue
            pairs = self._member.retry_units
            if not pairs.may_run(unit) or ((partner := pairs.partner_of(unit)) is not None and partner.running):
                self._yielding.append(backlog)
                continue
            if has_crashed(queue[0]):
                backlog.batch_size = 1
            backlog.batch = [queue.popleft() for _ in range(min(backlog.batch_size, len(queue)))]
            backlog.batch_end = backlog.batch[-1].offset + 1 if queue else unit.progress.position
            backlog.bytes -= sum(map(_size, backlog.batch))
            if len(queue) <= self._batch_max and backlog.bytes <= QUEUED_BYTES_MAX:
                unit.full = False
            unit.running += 1
            if is_exhausted(backlog.batch[0], self._failures):
                give_up(backlog.batch[0], self._failures, self)
                continue
            self._started[unit.topic, unit.partition] = backlog
            return backlog.batch[0]
        return None

    def holds(self, message: UnitMessage) -> bool:
        return is_held(message)

    async def start(self, message: UnitMessage) -> bool:
        """Mark the first message of a batch. After a crash it runs alone, and the batches grow again."""
        return await self._suspects.start(message)

    def drain(self) -> None:
        """Do nothing: a partition is handed over as a whole."""

    async def ack_first(self, message: UnitMessage) -> bool:
        raise AssertionError("a database source has no at-most-once mode")

    def ack(self, message: UnitMessage) -> None:
        if (backlog := self._backlogs.get(message.held)) is not None:
            backlog.batch_size = min(self._batch_max, backlog.batch_size * 2)
            self._count_committed(backlog.batch)
            self._finish(backlog, len(backlog.batch))

    def requeue(self, message: UnitMessage, delay_s: float, reason: str) -> None:
        self._member.count_failure(message, delay_s)
        message.attempt += 1
        self._roll_back(self._backlogs[message.held], delay_s, batch_size=1)

    async def commit(
        self, message: UnitMessage, results: Sequence[Result], failure: FailedAttempt | None = None
    ) -> None:
        """Move the database's offset past a message whose dead letter has been published."""
        unit = message.held
        backlog = self._backlogs.get(unit)
        if backlog is None:
            return
        end = backlog.batch_end if len(backlog.batch) == 1 else message.offset + 1

        async def skip() -> int:
            stored = await self._claim(unit)
            if stored != backlog.stored_offset:
                return stored
            await self._letters_of(unit).record(message)
            await self._act(unit, (), stored, end)
            return end

        try:
            stored = await self._until_answered(unit, skip)
        except Exception as error:  # noqa: BLE001 - classified in _give_up
            await self._give_up(unit, error)
            return
        if stored != end:
            self._restart(backlog, stored)
        elif unit in self._backlogs:
            self._member.commit(message, (), failure)
            self._finish(backlog, 1)

    def statistics(self) -> SourceStatistics:
        member = self._member
        return SourceStatistics(member.handovers, member.lost_units, member.committer.commits, 0)

    async def close(self) -> None:
        self._idle_checks.cancel()
        try:
            if self._recoveries:
                await asyncio.wait(self._recoveries, timeout=CLOSE_S)
            await self._failures.close()
        finally:
            for unit in self._member.units.values():
                self._suspects.end_all(unit)
            for task in self._recoveries:
                task.cancel()
            await self._member.close()

    # MemberListener

    def notify(self) -> None:
        self.listener.notify()

    def drained(self, unit: AssignedUnit) -> None:
        """Forget a partition that is being handed over, unless its last transaction is still running."""
        if not unit.running:
            self._forget(unit)

    def dropped(self, unit: AssignedUnit) -> None:
        self.listener.revoked(unit)
        self._suspects.end_all(unit)
        self._forget(unit)

    def _forget(self, unit: AssignedUnit) -> None:
        backlog = self._backlogs.pop(unit, None)
        if backlog is not None and backlog.timer is not None:
            backlog.timer.cancel()

    def stored(self, unit: AssignedUnit, commit: InFlightCommit) -> None:
        self.listener.notify()

    def copy_refused(self) -> None:
        """Do nothing: dead letters are never part of this source's commits."""

    # Batches

    def _read(self) -> None:
        """Distribute the messages that have arrived to their partitions' backlogs."""
        try:
            while messages := self._member.take(fair=True):
                unit = messages[0].held
                backlog = self._backlog_of(unit)
                backlog.queue.extend(messages)
                backlog.bytes += sum(map(_size, messages))
                queued = len(backlog.queue) / self._batch_max
                unit.full = queued > QUEUED_BATCHES_MAX or backlog.bytes > QUEUED_BYTES_MAX
                if not backlog.busy:
                    self._resume(backlog)
        except CorgiError as error:
            self._member.fail(error)

    def _backlog_of(self, unit: AssignedUnit) -> _Backlog:
        if unit not in self._backlogs:
            self._backlogs[unit] = _Backlog(unit, self._batch_max)
        return self._backlogs[unit]

    def _resume(self, backlog: _Backlog) -> None:
        backlog.timer = None
        backlog.busy = bool(backlog.queue)
        if backlog.busy:
            self._rotation.append(backlog)
        self.listener.notify()

    def _count_committed(self, messages: Sequence[UnitMessage]) -> None:
        self.transactions += 1
        self.handled += len(messages)

    def _finish(self, backlog: _Backlog, count: int, delay_s: float = 0.0) -> None:
        """End the transaction. The first ``count`` messages are acknowledged, and the rest are queued again."""
        unit, batch, backlog.batch = backlog.unit, backlog.batch, []
        self._suspects.end_all(unit)
        for message in batch[:count]:
            unit.progress.open.pop(message.offset, None)
            backlog.stored_offset = backlog.batch_end if message is batch[-1] else message.offset + 1
        backlog.queue.extendleft(reversed(batch[count:]))
        backlog.bytes += sum(map(_size, batch[count:]))
        unit.running -= 1
        if not unit.may_begin():
            self._forget(unit)
        elif delay_s:
            backlog.timer = self._shell.loop.call_later(delay_s, self._resume, backlog)
        else:
            self._resume(backlog)
        self._member.finished(unit)

    def _roll_back(self, backlog: _Backlog, delay_s: float, *, batch_size: int) -> None:
        backlog.batch_size = batch_size
        self._finish(backlog, 0, delay_s)

    # Errors of the database

    async def _recover(self, backlog: _Backlog, error: Exception) -> None:
        """After a transient error, read the stored offset to learn whether the transaction was committed."""
        unit, batch = backlog.unit, backlog.batch
        if not _is_offset_in_doubt(error):
            await self._give_up(unit, error)
            return
        logger.warning("%s: %s", location(batch[0]), error)
        try:
            next_offset = await self._until_answered(unit, lambda: self._claim(unit))
        except Exception as fault:  # noqa: BLE001 - classified in _give_up
            await self._give_up(unit, fault)
            return
        delay_s = self._failures.policy.delay_s(1)
        if next_offset == backlog.batch_end:
            self._count_committed(batch)
            self._finish(backlog, len(batch), delay_s)
            return
        self.withdrawn += 1
        if next_offset == backlog.stored_offset:
            self._roll_back(backlog, delay_s, batch_size=max(1, len(batch) // 2))  # its size may be the cause
        else:
            self._restart(backlog, next_offset)

    async def _check_idle_partitions(self) -> None:
        """Find lost commits where no transaction would."""
        while self._exact_store is not None:
            await asyncio.sleep(IDLE_CHECK_S)
            for unit in list(self._member.units.values()):
                if unit.may_begin() and not (backlog := self._backlog_of(unit)).busy:
                    await self._check_idle(backlog)
                    await asyncio.sleep(IDLE_CHECK_GAP_S)

    async def _check_idle(self, backlog: _Backlog) -> None:
        unit = backlog.unit
        backlog.busy = True
        try:
            stored = await self._until_answered(unit, lambda: self._store.claim(self._identity(unit), unit.owner_epoch))
        except Exception as error:  # noqa: BLE001 - classified in _give_up
            await self._give_up(unit, error)
            return
        if stored == backlog.stored_offset:
            self._resume(backlog)
        else:
            self._restart(backlog, stored)

    def _restart(self, backlog: _Backlog, stored: int) -> None:
        """Restart a partition at its stored offset. Idle partitions restart too, since they may share the loss."""
        unit = backlog.unit
        if unit.state is UnitState.GONE:
            return
        logger.warning("%s/%d continues at the database's offset %d instead of %d",
                       unit.topic, unit.partition, stored, backlog.stored_offset)  # fmt: skip
        busy = {other.unit for other in self._backlogs.values() if other.busy}
        idle = [other for other in self._member.units.values() if other.may_begin() and other not in busy]
        for one in (unit, *idle):
            self._member.moved(one)

    async def _give_up(self, unit: AssignedUnit, error: Exception) -> None:
        """Drop the partition if this consumer was fenced. Any other permanent error ends the run."""
        if not (isinstance(error, CorgiError) and error.code == "consumer-fenced"):
            self.abort(error)
            return
        logger.warning("%s/%d: %s", unit.topic, unit.partition, error)
        try:
            if unit.state is not UnitState.GONE:
                await self._confirm_fenced(unit, error)
        except CorgiError as fault:
            self._member.fail(fault)
        else:
            if unit.state is not UnitState.GONE:
                self._member.fenced(unit)

    async def _confirm_fenced(self, unit: AssignedUnit, error: CorgiError) -> None:
        """Raise CorgiError if the cluster still names this consumer as the owner, in conflict with the database."""
        if await self._is_owner(unit):
            group = self._member.options.member.group
            raise CorgiError(
                "invalid-argument",
                f"{error.message}, but the cluster's latest owner epoch is {unit.owner_epoch}",
                hint=f"if the consumer group was deleted and recreated, call database.forget({group!r})",
            )

    async def _is_owner(self, unit: AssignedUnit) -> bool:
        request = Cursors(self._member.options.member.group, (unit.key,))
        reply = await self._until_answered(unit, lambda: ask_for(self._shell, request, CursorsReply))
        cursor = reply.cursors[0]
        return (cursor.owner_epoch, cursor.member) == (unit.owner_epoch, self._member.membership.member)

    async def _until_answered[R](self, unit: AssignedUnit, request: Callable[[], Awaitable[R]]) -> R:
        """Repeat a request for as long as the database or the cluster has transient errors."""
        failures = 0
        while True:
            try:
                return await request()
            except (StoreTroubleError, CorgiError) as error:
                if isinstance(error, CorgiError) and not (error.retryable or _is_offset_in_doubt(error)):
                    raise
                failures += 1
                logger.warning("%s/%d is paused after a transient error: %s", unit.topic, unit.partition, error)
            await asyncio.sleep(self._failures.policy.delay_s(failures))

    # Start offsets

    async def _find_offset(self, unit: AssignedUnit) -> int:
        """Claim a newly assigned partition and return its start offset."""
        unit.metadata = DATABASE_NOTE  # so that the cluster refuses a reset
        try:
            offset = await self._until_answered(unit, lambda: self._claim(unit))
            await self._until_answered(unit, lambda: self._letters_of(unit).write_lost(offset))
        except CorgiError as error:
            if error.code == "consumer-fenced":
                await self._confirm_fenced(unit, error)
            raise
        except Exception as fault:
            self.abort(fault)
            raise CorgiError("closed", f"the database raised {error_text(fault)}") from fault
        return offset

    def _letters_of(self, unit: AssignedUnit) -> DatabaseLetters:
        return DatabaseLetters(self._shell, self._store, unit, self._identity(unit))

    async def _claim(self, unit: AssignedUnit) -> int:
        """Call the store's ``claim``, and give the partition an offset that is valid in the cluster's history."""
        identity = self._identity(unit)
        history = DatabaseHistory(self._shell, self._store, unit, identity)
        try:
            offset = await self._store.claim(identity, unit.owner_epoch)
        except CorgiError as error:
            may_be_outdated = error.code == "consumer-fenced" and await self._is_owner(unit)
            if not (may_be_outdated and await history.forget_earlier_owner()):
                raise
            offset = await self._store.claim(identity, unit.owner_epoch)
        await history.check(offset)
        if offset == NOT_BEGUN:
            if unit.topic in self._member.options.optional or not self._starts_at_given_offset():
                offset = await history.inherited_offset()
            if offset == NOT_BEGUN:
                offset = await self._initial_offset(unit)
            offset = min(offset, self._first_offsets.get(identity, offset))
            await self._act(unit, (), NOT_BEGUN, offset)
        self._first_offsets.setdefault(identity, offset)
        return offset

    def _starts_at_given_offset(self) -> bool:
        start = self._member.options.start
        return isinstance(start, dict) or start.kind in ("offset", "time")

    async def _initial_offset(self, unit: AssignedUnit) -> int:
        options = self._member.options
        start = Start("earliest") if unit.topic in options.optional else options.start
        if isinstance(start, dict):
            start = start.get(unit.partition, Start("earliest"))
        elif await self._member.start_offsets.is_new(unit):
            start = Start("earliest")
        if start.kind == "offset":
            return start.number
        at = start.number if start.kind == "time" else start.kind
        return (await Topics(self._shell).offsets(unit.topic, at))[unit.partition]

    def _identity(self, unit: AssignedUnit) -> LocalUnit:
        routing, member = self._shell.core.routing, self._member.options.member
        return LocalUnit(routing.cluster, member.group, unit.topic, int(unit.topic_id), unit.partition)


def _is_offset_in_doubt(error: Exception) -> bool:
    if isinstance(error, CorgiError):
        return error.code == "checkpoint-moved"
    return isinstance(error, StoreTroubleError)


def _size(message: UnitMessage) -> int:
    return len(message.value or b"") + len(message.key or b"")
