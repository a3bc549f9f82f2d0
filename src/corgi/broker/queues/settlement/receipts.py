"""Requests with receipts, which any connection may send.

A receipt names a delivery: the worker that received the message, and the number of the attempt. Extending it turns the
worker's lease into a timed lease, together with the other started messages of its queue.

Invariants: a receipt has no effect on a later delivery that has started, or in another history than it names. One
that names no history has no effect unless the consumer group has a record of a delivery. After a restore, a recovery or
a promotion, its holder must still have the message.
"""

from collections.abc import Callable, Iterable, Mapping
from functools import partial

from msgspec.structs import replace

from corgi.base.cluster.incarnation import foreign_receipt, history_id
from corgi.base.errors import CorgiError
from corgi.base.ids import Offset
from corgi.base.jobs.retry_tracebacks import tracebacks_by_offset
from corgi.base.jobs.settlements import Mode, Verdict
from corgi.base.mirroring.mirrors import primary_topic_id
from corgi.broker.options import NodeOptions
from corgi.broker.queues.dispatch.timed_leases import TimedLease, holder_number
from corgi.broker.queues.led_partitions import Answer
from corgi.broker.queues.partition import GroupConsumers
from corgi.broker.queues.settlement.leasing import Ending, Grant, Leasing, Terms
from corgi.broker.queues.transitions import State, transition
from corgi.broker.queues.workers import Worker
from corgi.broker.service.doubts import answer_in_doubt
from corgi.broker.service.host import ServiceHost
from corgi.core.state.partitions.index import PartitionLog
from corgi.core.state.queues.settled import Try
from corgi.wire.queue_bounds import DELAY_MS_MAX, LEASE_MS_MAX
from corgi.wire.queue_messages import SettleMessages

Write = Callable[[Answer], None]


class Receipts:
    """See the module."""

    def __init__(self, host: ServiceHost, leasing: Leasing) -> None:
        self._host = host
        self._leasing = leasing

    def plan(
        self, work: GroupConsumers, message: SettleMessages
    ) -> tuple[SettleMessages, list[Write], tuple[int, ...]]:
        """Return the entries that are ordinary settlements, the writes for the others, and the stale offsets.

        Raises CorgiError if the request cannot be decided yet.
        """
        options = self._host.options
        if message.history and message.history != history_id(options.cluster.hex(), options.cluster_incarnation or ""):
            raise foreign_receipt()
        if message.resets not in (-1, work.dispatch.settled.resets):
            raise CorgiError("not-delivered", "the consumer group was reset after the message was delivered")
        if work.dispatch.blocked and work.timed.leases:
            raise CorgiError("unsettled", "the new leader is still restoring the leases")
        receipts = _Receipts(work, message)
        stale: set[Offset] = set()
        if lacks_history(message):
            counts = receipts.is_held if _has_earlier_history(options, work.part.log) else receipts.was_delivered
            message, stale = _only(work, message, counts)
        stale.update([offset for offset in (*message.done, *dict(message.dead)) if receipts.is_superseded(offset)])
        gone = [at for at, _ in message.extended if message.polled and work.dispatch.is_gone(at)]
        stale.update(cancelled := [at for at, _ in message.extended if receipts.is_cancelled(at)])
        stale.update(gone, [at for at, _ in message.extended if not (receipts.is_current(at) or receipts.is_late(at))])
        if work.absent and any(offset in stale for offset, _ in message.extended):
            raise CorgiError("unsettled", "the new leader is waiting for the workers to report their messages")
        reasons = dict(message.reasons)
        if blocking := [at for at in gone if receipts.is_timed(at) and at not in cancelled]:
            self._leasing.drop(work, blocking)
            work.wake_consumers()
        writes: list[Write] = []
        if extended := {at: min(max(ms, 0), LEASE_MS_MAX) for at, ms in message.extended if at not in stale}:
            writes.append(partial(self._extend, work, extended, message))
        if again := {at: min(max(ms, 0), DELAY_MS_MAX) for at, ms in message.again if receipts.is_timed(at)}:
            verdicts = dict.fromkeys(message.postponed, Verdict.POSTPONE)
            tracebacks = tracebacks_by_offset(message.retry_tracebacks)
            endings = {
                at: Ending(verdicts.get(at, Verdict.FAIL), reasons.get(at, ""), ms, tracebacks.get(at, ""))
                for at, ms in again.items()
            }
            writes.append(partial(self._leasing.end, work, endings, message.worker))
        if dead := {offset: reason for offset, reason in message.dead if offset not in stale}:
            attempts = {offset: receipts.attempts.get(offset, 0) for offset in dead}
            bury = partial(self._leasing.bury, work, attempts, dead, message.worker, message.holder)
            writes.append(partial(bury, tracebacks=dict(message.tracebacks)))
        ordinary = replace(
            message,
            done=tuple([offset for offset in message.done if offset not in stale]),
            again=tuple([entry for entry in message.again if entry[0] not in work.timed.leases]),
            reasons=tuple([entry for entry in message.reasons if entry[0] not in work.timed.leases]),
        )
        return ordinary, writes, tuple(sorted(stale))

    @staticmethod
    def acknowledged(work: GroupConsumers, offsets: Iterable[Offset], holder: str, client: object) -> None:
        """End the timed leases of settled messages, if they belong to this holder or came from this connection."""
        timed, number = work.timed, holder_number(holder)
        own = [
            at
            for at in offsets
            if (lease := timed.leases.get(at)) and (lease.holder == number or lease.client is client is not None)
        ]
        Leasing.drop(work, own)

    def _extend(self, work: GroupConsumers, times: Mapping[Offset, int], message: SettleMessages, then: Answer) -> None:
        timed, holder = work.timed, holder_number(message.holder)
        late = [at for at in times if at not in timed.leases and work.dispatch.in_flight.taker_of(at) is None]
        for offset in late:
            timed.put([offset], TimedLease(holder, work.dispatch.settled.tries[offset].attempts, 0))
        if late:
            work.dispatch.handover.keep(timed, late)
        new = _take_from_worker(work, times, holder).union(late)
        durations: dict[Offset, int] = {}
        for offset, duration_ms in times.items():
            together = [offset] if message.polled else timed.run_of(offset)
            for one in together:
                if timed.holds_all(holder, [one]):
                    durations.setdefault(one, duration_ms)
        by_duration: dict[int, list[Offset]] = {}
        for offset in sorted(durations):
            by_duration.setdefault(durations[offset], []).append(offset)
        attempts_max = 0 if message.polled else message.attempts_max
        grants = [self._leasing.grant(work, some, Terms(holder, ms, attempts_max)) for ms, some in by_duration.items()]
        runs = sorted([run for grant in grants for run in grant.runs])
        leases = [lease for grant in grants for lease in grant.leases]
        flags = [entry for grant in grants for entry in grant.flags]
        renewed = frozenset(durations.keys() - new)
        work.wake_consumers()

        def written(error: int, text: str) -> None:
            if error and renewed:  # they keep their new time in memory, whereas new leases are taken back
                error, text = answer_in_doubt(error, text)
            then(error, text)

        self._leasing.write(work, Grant(tuple(runs), tuple(leases), renewed, tuple(flags)), holder, written)


def lacks_history(message: SettleMessages) -> bool:
    """Return whether a request has receipts of release 0.4.0, which another cluster or history may have issued."""
    return message.mode == Mode.RECEIPTS and not message.history


def _has_earlier_history(options: NodeOptions, log: PartitionLog) -> bool:
    """Return whether a restore, a recovery or a promotion has used the topic's id and offsets again."""
    return not options.original_history or primary_topic_id(log.config) == log.topic


def _only(
    work: GroupConsumers, message: SettleMessages, counts: Callable[[Offset], bool]
) -> tuple[SettleMessages, set[Offset]]:
    """Return the request with only the settlements for which ``counts`` holds, and the stale offsets.

    A repeated verdict finds its message settled or retried, and is not reported as stale.
    """
    final = (*message.done, *dict(message.dead))
    others = {offset for offset in (*final, *dict(message.again)) if not counts(offset)}
    unsettled = {offset for offset in others if not work.dispatch.settled.has(offset)}
    if unsettled and work.absent:
        raise CorgiError("unsettled", "the new leader is waiting for the workers to report their messages")
    held = replace(
        message,
        done=tuple([offset for offset in message.done if offset not in others]),
        again=tuple([entry for entry in message.again if entry[0] not in others]),
        reasons=tuple([entry for entry in message.reasons if entry[0] not in others]),
        dead=tuple([entry for entry in message.dead if entry[0] not in others]),
    )
    return held, unsettled.intersection(final)


class _Receipts:
    """The deliveries that one request names."""

    def __init__(self, work: GroupConsumers, message: SettleMessages) -> None:
        self.attempts = dict(message.attempts)
        self._work = work
        self._holder = message.holder
        self._may_be_late = message.polled and bool(message.history)
        self._number = holder_number(message.holder) if message.mode == Mode.RECEIPTS else 0

    def is_timed(self, offset: Offset) -> bool:
        """Return whether the delivery has a timed lease that has not ended."""
        lease = self._work.timed.leases.get(offset)
        return lease is not None and (lease.holder, lease.attempt) == (self._number, self.attempts.get(offset))

    def is_cancelled(self, offset: Offset) -> bool:
        """Return whether the lease lasts but cannot be extended, because an operator has settled a message in it.

        The log stores no new lease on a settled message, so a session lease must not become a timed one. Raises
        CorgiError while that settlement is being written.
        """
        dispatch, log = self._work.dispatch, self._work.part.log
        if not isinstance(dispatch.in_flight.taker_of(offset), Worker):
            return offset in dispatch.settled.tries and dispatch.settled.has(offset)
        run = dispatch.in_flight.in_queue_with(offset)
        if any(map(dispatch.withheld.is_settling, run)):
            raise CorgiError("unsettled", "the message is being cancelled or purged")
        first = 0 if log.settings.settling_groups else log.start  # what retention has deleted counts as settled
        return any(at >= first and dispatch.settled.has(at) for at in run)

    def is_held(self, offset: Offset) -> bool:
        """Return whether the holder has a lease of either kind on the message, for any attempt."""
        if (lease := self._work.timed.leases.get(offset)) is not None:
            return lease.holder == self._number
        taker = self._work.dispatch.in_flight.taker_of(offset)
        return isinstance(taker, Worker) and taker.name == self._holder

    def was_delivered(self, offset: Offset) -> bool:
        """Return whether the message is held or settled, or has had an attempt or a worker that died."""
        settled = self._work.dispatch.settled
        if self.is_held(offset) or settled.has(offset):
            return True
        tried = settled.tries.get(offset)
        return tried is not None and (tried.attempts > 0 or tried.suspect)

    def is_current(self, offset: Offset) -> bool:
        """Return whether the delivery has a lease of either kind."""
        dispatch = self._work.dispatch
        taker = dispatch.in_flight.taker_of(offset)
        if offset in self._work.timed.leases or not isinstance(taker, Worker) or taker.name != self._holder:
            return self.is_timed(offset)
        if taker.ended or (self._work.name, offset) in self._work.part.retrying:
            return False
        return self.attempts.get(offset) == 1 + (dispatch.settled.tries.get(offset) or Try(0, 0)).attempts

    def is_late(self, offset: Offset) -> bool:
        """Return whether a poll's lease on an unordered message has expired, and nobody has received it since.

        Raises CorgiError if that cannot be decided yet.
        """
        work, dispatch = self._work, self._work.dispatch
        if not self._may_be_late or offset in work.timed.leases or dispatch.is_gone(offset):
            return False
        taker, tried = dispatch.in_flight.taker_of(offset), dispatch.settled.tries.get(offset)
        if work.absent or dispatch.blocked or taker is work.timed:
            raise CorgiError("unsettled", "the message's lease is being ended or restored")
        if taker is not None or tried is None or offset in dispatch.withheld:
            return False
        expired = tried.attempts == self.attempts.get(offset) and tried.not_before_ms <= work.elapsed_ms()
        return expired and dispatch.in_flight.is_unordered(offset)

    def is_superseded(self, offset: Offset) -> bool:
        """Return whether the message is unsettled, and another delivery of it has started."""
        work = self._work
        taker = work.dispatch.in_flight.taker_of(offset)
        if taker is None or work.dispatch.settled.has(offset) or self.is_current(offset):
            return False
        if isinstance(taker, Worker):
            return offset in taker.started and not taker.ended
        return taker is not work.timed or offset in work.timed.leases


def _take_from_worker(work: GroupConsumers, offsets: Iterable[Offset], holder: int) -> set[Offset]:
    """Give these messages timed leases if a worker has them, and the other started ones of their queues. Return all."""
    dispatch, wanted = work.dispatch, set(offsets)
    taken: set[Offset] = set()
    released: dict[Worker, list[Offset]] = {}
    for offset in sorted(wanted):
        worker = dispatch.in_flight.taker_of(offset)
        if isinstance(worker, Worker) and offset not in work.timed.leases:
            in_flight = dispatch.in_flight.in_queue_with(offset)
            released.setdefault(worker, []).extend(in_flight)
            dispatch.returns.transfer(max([at for at in in_flight if at in wanted or at in worker.started]), work.timed)
            for one in dispatch.in_flight.in_queue_with(offset):
                tried = dispatch.settled.tries.get(one)
                attempt = transition(State.STARTED, Verdict.EXTEND, tried.attempts if tried else 0).attempts
                started_ms = worker.started.get(one, work.steady_ms())
                work.timed.put([one], TimedLease(holder, attempt, 0, client=worker.client, started_ms=started_ms))
                taken.add(one)
    for worker, moved in released.items():
        worker.notify_released(moved)
    return taken
