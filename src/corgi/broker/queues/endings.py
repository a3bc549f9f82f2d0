"""The one way in which the broker ends jobs: cancellations, purges, queue limits, expiry times and retention (ADR 89).

1. A new leader waits until the workers have reported the jobs that they hold.
2. The jobs are withheld, and workers return those that they have only prefetched.
3. A job that a consumer still holds is left alone, unless the order takes it. It then stays in flight until its lease
   ends, so its key stays blocked. For a new leader, a timed lease stays in the retry table
   (``core/state/queues/settled_sets``), and a cancelled session lease is recorded (``steering/cancelled_leases``).
4. The end notices are written.
5. One command settles the jobs and stores their endings in the results topic, unless the group was reset meanwhile.

A cancelled or expired job with an open saga ends only after it has undone that (``flows/sagas``).

Retention cannot wait for a worker, so it skips to the settlement (``end_deleted``), as a reset does.

Invariant: a job that is not reported as held never starts afterwards.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, contextmanager, nullcontext
from enum import Flag, auto
from itertools import chain, filterfalse, islice, starmap
from typing import NamedTuple, Protocol

from corgi.base.errors import BY_NUMBER, CHECKPOINT_MOVED, CONSUMER_FENCED, CorgiError, error_from_number
from corgi.base.ids import CHECKPOINTS, GroupId, Offset
from corgi.base.jobs.settlements import Cause, settled_kind
from corgi.base.support.offset_ranges import Range, Ranges, contains, difference, ranges_of
from corgi.broker.queues.led_partitions import LedPartitions
from corgi.broker.queues.partition import GroupConsumers, Partition
from corgi.broker.queues.revocations import Revocations
from corgi.broker.queues.settlement.dead_letters import DeadLetters
from corgi.broker.queues.settlement.settlements import settlement_batch, submit_settlement
from corgi.broker.queues.steering.cancelled_leases import mark_cancelled, record_leases
from corgi.broker.queues.workers import Worker, continuing_jobs
from corgi.broker.service.end_notices import EndNotices, Notice, Tokens
from corgi.broker.service.futures import Future
from corgi.broker.service.host import ServiceHost
from corgi.core.state.commands import guard_producer_at
from corgi.core.state.outcomes import Outcome
from corgi.core.state.queues.settled import RANGES_MAX, Settled
from corgi.core.state.queues.settlement_records import SettledKey, Settlement

SPANS_MAX = 5_000  # ranges in one portion; each job in flight splits a range
NOTICED_MAX = 5_000  # jobs in one portion, if they have to be read
_OF_OPERATORS = (Cause.CANCELLATION, Cause.PURGE)
BY_EXPIRY = "its expiry time"  # in place of the client that has cancelled a saga

Record = tuple[int, bytes]


class Hold(Flag):
    """How a consumer holds a job after its revocation."""

    NONE = 0
    STARTED = auto()
    UNCONFIRMED = auto()  # its worker has not answered, and may still start it
    TIMED = auto()
    ANY = STARTED | UNCONFIRMED | TIMED


class Stage(NamedTuple):
    """How far the furthest of some jobs had come. These are the fields of a CancelJobReply."""

    started: bool
    running: bool


class Order(NamedTuple):
    """Why and how to end jobs.

    Attributes:
        by: The client that has asked for it, for traces.
        takes: The jobs that end although a consumer holds them.
        ends_leases: The timed leases of those jobs end too.
        is_bulk: It concerns so many jobs that the dispatcher scans its queues again.
        is_withheld: The caller withholds the jobs. Those of a limit's range always are.
        letter: The jobs become dead letters with this error.
        tokens: The jobs' tokens, if the caller has read them.
        answer: Returns the records by which repeated requests for the given jobs are recognised. One command then
            settles all jobs.
    """

    cause: Cause
    by: str = ""
    takes: Hold = Hold.NONE
    ends_leases: bool = False
    is_bulk: bool = False
    is_withheld: bool = False
    letter: bytes = b""
    tokens: Tokens | None = None
    answer: Callable[[Stage, Collection[Offset]], Sequence[Record]] | None = None


class Ended(NamedTuple):
    """The result of an order.

    Attributes:
        waiting: The number of waiting jobs that have ended.
        held: The jobs that have ended while a consumer held them.
        unconfirmed: The jobs that a consumer holds and may not have started, whether they have ended or not.
        more: The order was for a range, of which a part is left.
        jobs: All jobs that have ended, or will once they have undone a saga, if the order has an ``answer``.
    """

    waiting: int
    held: Sequence[Offset]
    unconfirmed: Collection[int]
    stage: Stage
    more: bool
    jobs: Sequence[Offset]


class Sparing(Protocol):
    def __call__(self, part: Partition, offsets: set[Offset], by: str, /) -> AbstractAsyncContextManager[set[Offset]]:
        """Yield the cancelled jobs that have to undo a saga first. The others cannot begin one inside the block."""


class Endings:
    """See the module."""

    sparing: Sparing

    def __init__(
        self, host: ServiceHost, led: LedPartitions, revocations: Revocations, notices: EndNotices, letters: DeadLetters
    ) -> None:
        self.are_noticed = notices.are_wanted
        self._host = host
        self._led = led
        self._revocations = revocations
        self._notices = notices
        self._letters = letters

    async def end(self, consumers: GroupConsumers, jobs: range | set[Offset], order: Order) -> Ended:
        """End the open ones among these jobs, or of a range the next portion.

        Raises CorgiError, after which some of the jobs may have ended.
        """
        has_flows = consumers.name == consumers.part.log.settings.results_group
        if order.cause not in (Cause.CANCELLATION, Cause.EXPIRY) or not has_flows or isinstance(jobs, range):
            return await self._end(consumers, jobs, order)
        consumers.require_reports()
        by = BY_EXPIRY if order.cause == Cause.EXPIRY else order.by
        with self._withholding(consumers, jobs, order):
            async with self.sparing(consumers.part, set(self._open_among(consumers, jobs)), by) as spared:
                ended = await self._end(consumers, jobs - spared, order._replace(is_withheld=True))
        if not spared:
            return ended
        if order.cause == Cause.EXPIRY:
            consumers.undoing = {*filterfalse(consumers.dispatch.is_gone, consumers.undoing), *spared}
        stage = ended.stage._replace(started=True)
        return ended._replace(waiting=ended.waiting + len(spared), stage=stage, jobs=[*ended.jobs, *sorted(spared)])

    async def _end(self, consumers: GroupConsumers, jobs: range | set[Offset], order: Order) -> Ended:
        part = consumers.part
        consumers.require_reports()
        resets = self._led.settled(part, consumers.name).resets
        with self._host.driver.only_while(part.refusal), self._withholding(consumers, jobs, order):
            unconfirmed = await self._revoke(consumers, jobs, order)
            holds = {at: _hold_of(consumers, at, unconfirmed) for at in _held_among(consumers, jobs, order)}
            held = [at for at in self._open_among(consumers, holds) if holds[at] in order.takes]
            waiting = [] if isinstance(jobs, range) else self._open_among(consumers, jobs - holds.keys())
            was_tried = any(map(consumers.dispatch.settled.tries.__contains__, waiting))
            stage = Stage(started=bool(held) or was_tried, running=bool(held))
            ending = _Ending(consumers, order, resets, frozenset(held), stage)
            try:
                first = await self._end_jobs(ending, sorted([*held, *waiting]) if order.answer else held)
                if order.cause == Cause.CANCELLATION and order.takes:
                    first += await self._stop_running(ending, jobs, first)
                elif order.cause == Cause.EXPIRY and first:  # it has undone a saga, and is about to be postponed
                    await self.stop_workers(consumers, first)
                if isinstance(jobs, range):
                    count, more = await self._end_portion(ending, jobs)
                else:
                    count, more = len(await self._end_jobs(ending, waiting)), False
            finally:  # a write that has timed out may have been applied
                if not part.ended:
                    _release(consumers, waiting, order)
        was_waiting = frozenset(waiting)
        held = [offset for offset in first if offset not in was_waiting]
        return Ended(count + len(first) - len(held), held, unconfirmed, stage, more, first)

    def end_deleted(self, group: GroupId, key: SettledKey, ranges: Ranges, then: Callable[[Outcome], None]) -> None:
        """Settle the jobs that retention has deleted. Workers are asked to return those that callers wait for."""
        consumers = self._led.find_consumers(key)
        if consumers is not None and key.group == consumers.part.log.settings.results_group:
            deleted = consumers.dispatch.in_flight.before(consumers.part.log.start)
            _ = self._revocations.revoke(consumers, frozenset(deleted))
        submit_settlement(self._host, group, key, Settlement(ranges, cause=Cause.RETENTION), then)

    async def stop_workers(self, consumers: GroupConsumers, offsets: Sequence[Offset]) -> None:
        """Let the keys of cancelled jobs continue, or notify the workers that hold the jobs."""
        consumers.dispatch.settled = self._led.settled(consumers.part, consumers.name)
        if held := [offset for offset in offsets if mark_cancelled(consumers, offset)]:
            await self._revocations.revoke(consumers, frozenset(held))

    @staticmethod
    def _withholding(
        consumers: GroupConsumers, jobs: range | set[Offset], order: Order
    ) -> AbstractContextManager[None]:
        if order.is_withheld:
            return nullcontext()
        if isinstance(jobs, range):
            return purging(consumers) if order.cause in _OF_OPERATORS else nullcontext()
        return withholding(consumers, jobs)

    async def _revoke(self, consumers: GroupConsumers, jobs: Collection[int], order: Order) -> Collection[int]:
        """Take back the prefetched jobs, and return those that may still start. Limits leave them to their workers."""
        if order.cause not in _OF_OPERATORS:
            return ()
        held = _held_among(consumers, jobs, order)
        unconfirmed = await self._revocations.revoke(consumers, {at for at in held if not _has_started(consumers, at)})
        if order.takes == Hold.ANY and _awaits_lease(consumers, jobs):
            await self._led.barrier(consumers.part)
            if _awaits_lease(consumers, jobs):
                raise CorgiError("unsettled", "the job's lease is being written")
        return unconfirmed

    def _open_among(self, consumers: GroupConsumers, offsets: Iterable[Offset]) -> list[Offset]:
        """Return the committed and unsettled jobs, in order."""
        undecided = self._led.undecided(consumers.part)
        stored = [at for at in sorted(offsets) if at < consumers.part.log.end and not consumers.dispatch.is_gone(at)]
        return [offset for offset in stored if not contains(undecided, offset)] if undecided else stored

    async def _stop_running(self, ending: _Ending, jobs: Collection[int], cancelled: list[Offset]) -> list[Offset]:
        """Notify the workers, also of the jobs that continue after their acknowledgement. Return those jobs."""
        continuing = sorted({offset for offset in continuing_jobs(ending.consumers) if offset in jobs} - set(cancelled))
        await self._notify(ending._replace(running=frozenset(continuing)), continuing)
        await self.stop_workers(ending.consumers, [*cancelled, *continuing])
        return continuing

    async def _end_portion(self, ending: _Ending, jobs: range) -> tuple[int, bool]:
        """End the first waiting jobs in a range. Return their number, and whether any are left."""
        consumers, part = ending.consumers, ending.consumers.part
        settled = self._led.visible_set(part, consumers.name)
        staying = consumers.dispatch.in_flight.before(Offset(jobs.stop))
        spans = difference(_spans_between(settled, jobs.start, (*staying, jobs.stop)), self._led.undecided(part))
        if not spans:
            return 0, False
        if self.are_noticed(part.log.topic, consumers.name):
            unsettled = map(Offset, chain.from_iterable(starmap(settled.open_in, spans)))
            offsets = list(islice(unsettled, NOTICED_MAX))
            tokens = await self._notify(ending, offsets, is_portion=True)
            return len(await self._settle(ending, tokens)), len(tokens) < len(offsets) or next(unsettled, -1) >= 0
        some = spans[:SPANS_MAX]
        (first, _), (_, end) = some[0], some[-1]
        await self._write(ending, Settlement(some, by=ending.order.by, cause=ending.order.cause, resets=ending.resets))
        skipped = [offset for offset in staying if first <= offset < end and not settled.has(offset)]
        return settled.count_open(first, end) - len(skipped), len(spans) > SPANS_MAX

    async def _end_jobs(self, ending: _Ending, offsets: Sequence[Offset]) -> list[Offset]:
        """Write the notices and the settlements. Return the jobs that have not ended in another way first."""
        ended: list[Offset] = []
        for first in range(0, len(offsets), RANGES_MAX):
            some = [at for at in offsets[first : first + RANGES_MAX] if not ending.consumers.dispatch.is_gone(at)]
            tokens = await self._notify(ending, some)
            is_buried = ending.order.letter and await self._bury(ending, tokens)
            ended += some if is_buried else await self._settle(ending, tokens)
            ending.consumers.notified.pop(ending.order.cause, None)
        return ended

    async def _notify(self, ending: _Ending, offsets: Sequence[Offset], *, is_portion: bool = False) -> Tokens:
        """Write the end notices. The broker repeats its own orders soon after an error, but not their notices."""
        consumers, order = ending.consumers, ending.order
        is_bulk = order.is_bulk and order.cause == Cause.CANCELLATION
        notice = Notice(settled_kind(order.cause), ending.running, is_bulk, consumers.notified.get(order.cause, ()))
        tokens = await self._notices.write_for_messages(
            consumers.part.group,
            consumers.part.log,
            consumers.name,
            offsets,
            notice,
            order.tokens,
            is_portion=is_portion,
        )
        if tokens and not is_portion and order.cause not in _OF_OPERATORS:
            consumers.notified[order.cause] = tokens.keys()
        return tokens

    async def _bury(self, ending: _Ending, tokens: Tokens) -> bool:
        """Make dead letters of the jobs. Return False if their topic refuses them permanently."""
        consumers, part, error_text = ending.consumers, ending.consumers.part, ending.order.letter
        if self._led.settled(part, consumers.name).resets != ending.resets:
            raise CorgiError("unsettled", "the consumer group has just been reset")
        buried: Future[int] = Future()
        self._letters.bury(
            part, consumers.name, list(tokens), consumers.dispatch.settled.tries, buried.resolve, error_text
        )
        error = await buried
        consumers.dispatch.settled = self._led.settled(part, consumers.name)
        if error and (error == CHECKPOINT_MOVED or BY_NUMBER[error].retryable):
            raise error_from_number(error)
        if error:
            self._host.note("dead-letters-refused", part.group, BY_NUMBER[error].meaning)
        return not error

    async def _settle(self, ending: _Ending, tokens: Tokens) -> list[Offset]:
        """Settle the jobs that are still open, and return them. No job's ending is stored over an earlier one.

        An open transaction that acknowledges a job can outlast a request's timeout. Only a cancellation waits for it.
        """
        consumers, order = ending.consumers, ending.order
        once = order.cause == Cause.CANCELLATION or any(tokens.values())
        while tokens := {at: token for at, token in tokens.items() if not consumers.dispatch.is_gone(at)}:
            keeps_leases = order.cause == Cause.PURGE and not (order.ends_leases or ending.running.isdisjoint(tokens))
            settlement = Settlement(
                ranges_of(tokens),
                once=once,
                by=order.by,
                cause=order.cause,
                resets=ending.resets,
                keeps_leases=keeps_leases,
            )
            if order.cause == Cause.CANCELLATION:
                settlement = record_leases(consumers, tokens, settlement)
            try:
                await self._write(ending, settlement, tokens)
            except CorgiError as error:
                if error.code == "transaction-in-progress" and once and order.cause != Cause.CANCELLATION:
                    once = False
                elif error.code != "checkpoint-moved":
                    raise
                elif not any(map(consumers.dispatch.is_gone, tokens)):
                    raise CorgiError("unsettled", "one of the jobs has just been settled and reopened") from error
            else:
                break
        return list(tokens)

    async def _write(self, ending: _Ending, settlement: Settlement, jobs: Tokens = frozendict()) -> None:
        consumers, part, cause = ending.consumers, ending.consumers.part, ending.order.cause
        records = ending.order.answer(ending.stage, jobs) if ending.order.answer else ()
        endings = await self._notices.endings_of(
            part.log.topic, part.log.partition, jobs.values(), state=settled_kind(cause)
        )
        key = SettledKey(consumers.name, part.log.topic, part.log.partition)
        outcome = await self._notices.submit_with(
            endings,
            part.group,
            [(CHECKPOINTS, int(part.group), settlement_batch(self._host, part.group, key, settlement))],
            [guard_producer_at(0, 0)] if records else (),
            records,
            frees_space=cause == Cause.PURGE,
            fence=part.ballot,
        )
        consumers.dispatch.settled = self._led.settled(part, consumers.name)
        if outcome.error == CONSUMER_FENCED:
            raise CorgiError("unsettled", "the consumer group has just been reset")
        if outcome.error:
            raise error_from_number(outcome.error, outcome.detail)
        self._host.driver.record_write()


class _Ending(NamedTuple):
    """An order whose jobs are chosen. ``resets`` is the consumer group's count from before that."""

    consumers: GroupConsumers
    order: Order
    resets: int
    running: frozenset[Offset]
    stage: Stage


@contextmanager
def purging(consumers: GroupConsumers) -> Iterator[None]:
    """Deliver nothing to a consumer group during the block."""
    consumers.dispatch.delivery.purging += 1
    try:
        yield
    finally:
        consumers.dispatch.delivery.purging -= 1
        if not consumers.part.ended:
            consumers.schedule()


@contextmanager
def withholding(consumers: GroupConsumers, offsets: Collection[Offset]) -> Iterator[None]:
    """Deliver none of these jobs during the block. Raises CorgiError "unsettled" if one is being ended already."""
    withheld = consumers.dispatch.withheld
    if not withheld.ending.isdisjoint(offsets):
        raise CorgiError("unsettled", "the job is being ended")
    withheld.begin_ending(offsets)
    try:
        yield
    finally:
        withheld.end_ending(offsets)


def _held_among(consumers: GroupConsumers, jobs: Collection[int], order: Order) -> list[Offset]:
    """A purge does not wait for the key index, so it also counts the reports that have no taker yet."""
    in_flight = consumers.dispatch.in_flight
    if order.cause == Cause.PURGE:
        return [offset for offset in in_flight.before(consumers.part.log.end) if offset in jobs]
    return [] if isinstance(jobs, range) else [Offset(offset) for offset in jobs if in_flight.taker_of(Offset(offset))]


def _has_started(consumers: GroupConsumers, offset: Offset) -> bool:
    taker = consumers.dispatch.in_flight.taker_of(offset)
    return isinstance(taker, Worker) and offset in taker.started


def _hold_of(consumers: GroupConsumers, offset: Offset, unconfirmed: Collection[int]) -> Hold:
    if offset in consumers.timed.leases or offset in consumers.timed.out:
        return Hold.TIMED
    return Hold.UNCONFIRMED if offset in unconfirmed else Hold.STARTED


def _awaits_lease(consumers: GroupConsumers, jobs: Collection[int]) -> bool:
    """Return whether the timed lease of one of these jobs is just beginning or ending."""
    unleased = [Offset(offset) for offset in jobs if offset not in consumers.timed.leases]
    return any(not isinstance(taker, Worker | None) for taker in map(consumers.dispatch.in_flight.taker_of, unleased))


def _release(consumers: GroupConsumers, waiting: Sequence[Offset], order: Order) -> None:
    """Let the keys of the jobs that were waiting continue."""
    dispatch = consumers.dispatch
    if order.is_bulk:
        dispatch.rechecks.purged()
    elif settled := list(filter(dispatch.is_gone, waiting)):
        dispatch.returns.done(settled, consumers.part.client)
        consumers.wake_consumers()


def _spans_between(settled: Settled, start: int, gaps: Iterable[int]) -> list[Range]:
    """Return the ranges from an unsettled offset up to each of the ascending ``gaps``, which they leave out."""
    spans: list[Range] = []
    first = settled.next_open(start)
    for gap in gaps:
        if first < gap:
            spans.append((first, gap))
        if first <= gap:
            first = settled.next_open(gap + 1)
    return spans
