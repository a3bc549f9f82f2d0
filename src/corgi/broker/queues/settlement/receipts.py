"""Requests with receipts, which any connection may send, and the expiry of timed leases.

A receipt names a delivery: the worker that received the message, and the number of the attempt. Extending it turns the
worker's lease into a timed lease, together with the other started messages of its queue. The lease changes in memory
when its write is submitted, so requests for one lease take effect in the order of the log.

Invariants: a receipt has no effect on a later delivery that has started, or in another history of the cluster. One that
names no history has no effect unless its holder still has the message.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial

from msgspec.structs import replace

from corgi.base import settled_by
from corgi.base.errors import CHECKPOINT_MOVED, UNSETTLED, CorgiError
from corgi.base.ids import Offset
from corgi.base.incarnation import foreign_receipt, history_id
from corgi.broker.queues.dispatch.queue_state import Queue, Taker
from corgi.broker.queues.dispatch.timed_leases import TimedLease, holder_number
from corgi.broker.queues.led_partitions import Answer, LedPartitions
from corgi.broker.queues.partition import GroupConsumers, Partition
from corgi.broker.queues.settlement.dead_letters import DeadLetters
from corgi.broker.queues.workers import Worker
from corgi.broker.service.host import ServiceHost
from corgi.state.settled import NO_WAIT, RANGES_MAX, Settlement, Try
from corgi.wire.queue_bounds import DELAY_MS_MAX, LEASE_MS_MAX, REASON_MAX
from corgi.wire.queue_messages import SettleMessages

EXPIRIES_AT_ONCE = 500  # for each consumer group and tick
RETRY_MS = 100  # after a write that ends a lease has failed
NO_HOLDER = holder_number("\0")  # of a lease that was refunded, but stays in flight

Write = Callable[[Answer], None]
Lent = Callable[[int, str, tuple[tuple[Offset, int], ...]], None]  # an error, its text, and (offset, attempt) of leases


class Receipts:
    """See the module. ``when_head_expired`` is called when a consumer group has new ``expired_heads``."""

    def __init__(self, host: ServiceHost, led: LedPartitions, letters: DeadLetters) -> None:
        self._host = host
        self._led = led
        self._letters = letters
        self.when_head_expired: list[Callable[[GroupConsumers], None]] = []
        led.when_ticked.append(self._tick)
        led.when_reset.append(self._reset)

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
            message, stale = _only_held(work, message, receipts)
        stale.update([offset for offset in (*message.done, *dict(message.dead)) if receipts.is_superseded(offset)])
        gone = [at for at, _ in message.extended if message.polled and work.dispatch.backlog.is_gone(at)]
        stale.update(gone, [at for at, _ in message.extended if not (receipts.is_current(at) or receipts.is_late(at))])
        if work.absent and any(offset in stale for offset, _ in message.extended):
            raise CorgiError("unsettled", "the new leader is waiting for the workers to report their messages")
        by, reasons = settled_by.worker_label(message.worker), dict(message.reasons)
        if blocking := list(filter(receipts.is_timed, gone)):
            self.drop(work, blocking)
            work.wake_consumers()
        writes: list[Write] = []
        if extended := {at: min(max(ms, 0), LEASE_MS_MAX) for at, ms in message.extended if at not in stale}:
            writes.append(partial(self._extend, work, extended, message))
        if again := {at: min(max(ms, 0), DELAY_MS_MAX) for at, ms in message.again if receipts.is_timed(at)}:
            writes.append(partial(self._retry, work, again, reasons, by))
        if dead := {offset: reason for offset, reason in message.dead if offset not in stale}:
            attempts = {offset: receipts.attempts.get(offset, 0) for offset in dead}
            writes.append(partial(self._bury, work, attempts, dead, by, message.holder))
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
        Receipts.drop(work, own)

    @staticmethod
    def drop(work: GroupConsumers, offsets: Sequence[Offset]) -> None:
        """End the timed leases of messages that are settled or deleted."""
        for offset in offsets:
            work.timed.leases.pop(offset, None)
            work.timed.released(offset)
        work.dispatch.done(offsets, work.timed.client)

    # -- polls ---------------------------------------------------------------------------------------------------------

    def lend(
        self,
        work: GroupConsumers,
        poll: Taker,
        offsets: Sequence[Offset],
        holder: int,
        ms: int,
        then: Lent,
        attempts: int = 0,
    ) -> None:
        """Give timed leases to all messages of a poll, renew those of its holder, and take over those of others.

        ``attempts``: if not 0, a message is dead-lettered when the lease of this attempt expires.
        """
        timed, tries = work.timed, work.dispatch.settled.tries
        until_ms, elapsed_ms = work.steady_ms() + ms, work.elapsed_ms() + ms
        new: dict[Offset, TimedLease] = {}
        for offset in offsets:
            if offset in poll.out:
                tried = tries.get(offset) if tries else None
                new[offset] = TimedLease(holder, 1 + (tried.attempts if tried else 0), until_ms)
            elif timed.leases[offset].holder != holder:
                new[offset] = TimedLease(holder, 1 + timed.leases[offset].attempt, until_ms)
            lease = new.get(offset) or timed.leases[offset]._replace(until_ms=until_ms)
            if 0 < attempts <= lease.attempt:
                lease = lease._replace(last=True)
                if offset in new:
                    new[offset] = lease
            timed.put(offset, lease)
        for queue in {queue.name: queue for queue in poll.out.values()}.values():
            work.dispatch.leases.transfer(queue, queue.out[-1], timed)
        leased = tuple([(offset, timed.leases[offset].attempt) for offset in offsets])
        work.part.leasing[work] = None

        def written(error: int, text: str) -> None:
            if error and not work.part.ended:  # the log decides whether they are locked
                failed = {at for at, lease in new.items() if timed.leases.get(at) is lease}  # not renewed since
                for offset in failed:
                    del timed.leases[offset]
                work.dispatch.give_back(timed, timed.out.keys() - failed, locked=False)
                work.wake_consumers()
            then(error, text, leased)

        locks = tuple([(offset, elapsed_ms, attempt) for offset, attempt in leased])
        settlement = Settlement(given=locks, by=settled_by.TIMED_LEASE, holder=holder)
        self._led.write_settlement(work.part, work.name, settlement, written)

    def refund(self, work: GroupConsumers, offsets: Sequence[Offset], then: Answer) -> None:
        """End timed leases whose messages never reached their consumer. They count as no attempt."""
        timed = work.timed
        heads = [at for at in offsets if timed.leases[timed.run_of(at)[-1]].holder != timed.leases[at].holder]
        others = [at for at in offsets if at not in heads]
        if heads:  # they were taken over, and the later leases of their queues must last
            for at in heads:
                timed.put(at, TimedLease(NO_HOLDER, timed.leases[at].attempt - 1, work.steady_ms()))
            locks = tuple([(at, work.elapsed_ms(), timed.leases[at].attempt) for at in heads])
            settlement = Settlement(given=locks, by=settled_by.TIMED_LEASE, holder=NO_HOLDER)
            self._led.write_settlement(work.part, work.name, settlement, _ignore if others else then)
        if others:
            self._retry(work, dict.fromkeys(others, 0), dict.fromkeys(others, settled_by.NO_ATTEMPT), "", then)
        elif not heads:
            then(0, "")

    def redrive_head(self, work: GroupConsumers, offset: Offset) -> None:
        """Dead-letter the message of an expired lease. The later leases of its queue last."""
        self._bury(
            work, {offset: work.timed.leases[offset].attempt}, {offset: settled_by.LEASE_EXPIRED}, "", "", _ignore
        )

    def redrive(self, work: GroupConsumers, queues: Iterable[Queue]) -> None:
        """Dead-letter the first message in flight of each queue. The others return to their queues."""
        timed, tries = work.timed, work.dispatch.settled.tries
        attempts: dict[Offset, int] = {}
        for queue in queues:
            offset = queue.out[0]
            work.dispatch.leases.transfer(queue, offset, timed)
            attempts[offset] = tries[offset].attempts
            timed.leases[offset] = TimedLease(0, attempts[offset], 0)  # if the move fails, it expires and is retried
        self._bury(work, attempts, dict.fromkeys(attempts, settled_by.LEASE_EXPIRED), "", "", _ignore)

    # -- writes --------------------------------------------------------------------------------------------------------

    def _extend(self, work: GroupConsumers, times: Mapping[Offset, int], message: SettleMessages, then: Answer) -> None:
        timed, holder = work.timed, holder_number(message.holder)
        steady_ms, elapsed_ms = work.steady_ms(), work.elapsed_ms()
        late = [at for at in times if at not in timed.leases and work.dispatch.leases.taker_of(at) is None]
        for at in late:
            timed.leases[at] = TimedLease(holder, work.dispatch.settled.tries[at].attempts, 0)
        if late:
            work.dispatch.keep(timed, late)
        new = _take_from_worker(work, times, holder).union(late)
        given: dict[Offset, tuple[int, int, int]] = {}
        for offset, ms in times.items():
            for at in () if offset in given else [offset] if message.polled else timed.run_of(offset):
                lease = timed.leases[at]
                last = lease.attempt >= message.attempts_max > 0 and not message.polled
                timed.put(at, lease._replace(until_ms=steady_ms + ms, last=last))
                given[at] = at, elapsed_ms + ms, lease.attempt
        work.part.leasing[work] = None
        work.wake_consumers()

        def written(error: int, text: str) -> None:
            if error and not work.part.ended:  # the log decides whether they are locked
                for offset in new:
                    timed.leases.pop(offset, None)
                work.dispatch.give_back(timed, timed.out.keys() - new, locked=False)
                work.wake_consumers()
            then(error, text)

        locks = tuple(sorted(given.values()))[:RANGES_MAX]
        settlement = Settlement(given=locks, by=settled_by.TIMED_LEASE, holder=holder)
        self._led.write_settlement(work.part, work.name, settlement, written)

    def _retry(
        self, work: GroupConsumers, delays: Mapping[Offset, int], reasons: Mapping[Offset, str], by: str, then: Answer
    ) -> None:
        """End timed leases as failed attempts. The later messages of their queues get their attempts back."""
        timed, now_ms = work.timed, work.elapsed_ms()
        ended: dict[Offset, TimedLease] = {}
        failed, tries, why = [], [], []
        for offset in sorted(delays):
            if offset in timed.leases:
                failed.append(offset)
                for at in [at for at in timed.run_of(offset) if at >= offset]:
                    lease = ended[at] = timed.leases.pop(at)
                    reason = reasons.get(at, "") if at == offset else settled_by.NO_ATTEMPT
                    refunded = reason is settled_by.NO_ATTEMPT
                    tries.append(
                        (at, NO_WAIT, lease.attempt - 1) if refunded else (at, now_ms + delays[at], lease.attempt)
                    )
                    why.append((at, reason[:REASON_MAX]))
                timed.released(offset)

        def written(error: int, text: str) -> None:
            if not work.part.ended:
                for offset in () if error else failed:
                    delay_ms = 0 if work.dispatch.settled.has(offset) else delays[offset]
                    work.dispatch.failed(offset, work.steady_ms() + delay_ms, timed.client)
                self._restore(work, ended if error else {})
            then(error, text)

        settlement = Settlement(tries=tuple(tries[:RANGES_MAX]), by=by, why=tuple(why[:RANGES_MAX]))
        self._led.write_settlement(work.part, work.name, settlement, written)

    def _bury(
        self,
        work: GroupConsumers,
        attempts: Mapping[Offset, int],
        reasons: Mapping[Offset, str],
        by: str,
        holder: str,
        then: Answer,
    ) -> None:
        """Dead-letter messages. An empty ``holder`` stands for that of their timed leases.

        A deleted message stays with its holder, which may still have a copy to write.
        """
        timed, dispatch, number = work.timed, work.dispatch, holder_number(holder)
        ended = {at: one for at in attempts if (one := timed.leases.get(at)) and (not holder or one.holder == number)}
        for offset in ended:
            del timed.leases[offset]
            timed.released(offset)

        def written(error: int) -> None:
            if not work.part.ended:
                dispatch.settled = self._led.settled(work.part, work.name)
                for offset in () if error else filter(dispatch.settled.has, attempts):
                    taker = dispatch.leases.taker_of(offset)
                    if taker is None or offset in ended or taker.name == holder:
                        dispatch.done([offset], None if taker is None else taker.client)
                        if isinstance(taker, Worker) and offset not in ended:
                            taker.notify_released([offset])
                self._restore(work, {at: one for at, one in ended.items() if error or not dispatch.settled.has(at)})
            then(UNSETTLED if error == CHECKPOINT_MOVED else error, "")

        tries = {int(offset): Try(0, attempt) for offset, attempt in attempts.items()}
        self._letters.bury(work.part, work.name, list(attempts), tries, written, reasons, by, keep_deleted=bool(holder))

    @staticmethod
    def _restore(work: GroupConsumers, leases: Mapping[Offset, TimedLease]) -> None:
        for offset, lease in leases.items():
            if offset in work.timed.out:
                work.timed.put(offset, lease._replace(until_ms=max(lease.until_ms, work.steady_ms() + RETRY_MS)))
                work.part.leasing[work] = None
        work.schedule()

    # -- events --------------------------------------------------------------------------------------------------------

    def _tick(self, _now: float) -> None:
        for part in self._led.partitions.values():
            for work in list(part.leasing) if not part.ended else ():
                self.expire(part, work)

    def expire(self, part: Partition, work: GroupConsumers) -> None:
        """End the leases that are due. The messages of one queue return when the last of their leases has ended.

        Until then, only the first can be delivered again, by a poll; see ``TimedLeases.expired_heads``.
        """
        timed, dispatch = work.timed, work.dispatch
        if dispatch.blocked:
            dispatch.named(timed, dict.fromkeys(dispatch.handover.unnamed(timed)))  # nobody can name their queues
            work.schedule()
            return
        if not timed.leases:
            part.leasing.pop(work, None)
            timed.expired_heads.clear()
            return
        now_ms = work.steady_ms()
        heads: dict[Offset, TimedLease] = {}
        known_heads = len(timed.expired_heads)
        for offset in timed.due(now_ms, EXPIRIES_AT_ONCE):
            run = timed.run_of(offset)
            if all(timed.leases[at].until_ms <= now_ms for at in run):
                heads[run[0]] = timed.leases[run[0]]
            elif offset == run[0]:
                timed.expired_heads[offset] = None
        for notify in self.when_head_expired if len(timed.expired_heads) > known_heads else ():
            notify(work)
        self._host.count("queue_leases_expired", len(heads))
        if last := {offset: lease.attempt for offset, lease in heads.items() if lease.last}:
            later = [run[1] for run in map(timed.run_of, last) if len(run) > 1]
            if later:  # they never had their turn
                self._retry(work, dict.fromkeys(later, 0), dict.fromkeys(later, settled_by.NO_ATTEMPT), "", _ignore)
            self._bury(work, last, dict.fromkeys(last, settled_by.LEASE_EXPIRED), "", "", _ignore)
        if others := [offset for offset in heads if offset not in last]:
            self._retry(work, dict.fromkeys(others, 0), dict.fromkeys(others, settled_by.LEASE_EXPIRED), "", _ignore)

    @staticmethod
    def _reset(work: GroupConsumers) -> None:
        work.timed.leases.clear()
        work.dispatch.give_back(work.timed, locked=False)


def lacks_history(message: SettleMessages) -> bool:
    """Return whether a request has receipts of release 0.4.0, which may come from another history."""
    return bool(message.attempts_max) and not message.history


def _only_held(
    work: GroupConsumers, message: SettleMessages, receipts: _Receipts
) -> tuple[SettleMessages, set[Offset]]:
    """Return the request without the settlements of messages that its holder does not have, and the stale offsets.

    A repeated verdict finds its message settled or retried, and is not reported as stale.
    """
    final = (*message.done, *dict(message.dead))
    others = {offset for offset in (*final, *dict(message.again)) if not receipts.is_held(offset)}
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
        self._number = holder_number(message.holder) if message.attempts_max else 0  # a worker's own request has none

    def is_timed(self, offset: Offset) -> bool:
        """Return whether the delivery has a timed lease that has not ended."""
        lease = self._work.timed.leases.get(offset)
        return lease is not None and (lease.holder, lease.attempt) == (self._number, self.attempts.get(offset))

    def is_held(self, offset: Offset) -> bool:
        """Return whether the holder has a lease of either kind on the message, for any attempt."""
        if (lease := self._work.timed.leases.get(offset)) is not None:
            return lease.holder == self._number
        taker = self._work.dispatch.leases.taker_of(offset)
        return isinstance(taker, Worker) and taker.name == self._holder

    def is_current(self, offset: Offset) -> bool:
        """Return whether the delivery has a lease of either kind."""
        dispatch = self._work.dispatch
        taker = dispatch.leases.taker_of(offset)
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
        if not self._may_be_late or offset in work.timed.leases or dispatch.backlog.is_gone(offset):
            return False
        taker, tried = dispatch.leases.taker_of(offset), dispatch.settled.tries.get(offset)
        if work.absent or dispatch.blocked or taker is work.timed:
            raise CorgiError("unsettled", "the message's lease is being ended or restored")
        if taker is not None or tried is None or offset in dispatch.withheld:
            return False
        expired = tried.attempts == self.attempts.get(offset) and tried.not_before_ms <= work.elapsed_ms()
        return expired and (dispatch.backlog.name_at(offset) or 0) < 0

    def is_superseded(self, offset: Offset) -> bool:
        """Return whether the message is unsettled, and another delivery of it has started."""
        work = self._work
        taker = work.dispatch.leases.taker_of(offset)
        if taker is None or work.dispatch.settled.has(offset) or self.is_current(offset):
            return False
        if isinstance(taker, Worker):
            return offset in taker.started and not taker.ended
        return taker is not work.timed or offset in work.timed.leases


def _take_from_worker(work: GroupConsumers, offsets: Iterable[Offset], holder: int) -> set[Offset]:
    """Give these messages timed leases if a worker has them, and the other started ones of their queues. Return all."""
    leases, tries, wanted = work.dispatch.leases, work.dispatch.settled.tries, set(offsets)
    taken: set[Offset] = set()
    released: dict[Worker, list[Offset]] = {}
    for offset in sorted(wanted):
        worker = leases.taker_of(offset)
        if isinstance(worker, Worker) and offset not in work.timed.leases:
            queue = worker.out[offset]
            released.setdefault(worker, []).extend(queue.out)
            leases.transfer(queue, max([at for at in queue.out if at in wanted or at in worker.started]), work.timed)
            for at in queue.out:
                attempt = 1 + (tries.get(at) or Try(0, 0)).attempts
                work.timed.leases[at] = TimedLease(holder, attempt, 0, client=worker.client)
            taken.update(queue.out)
    for worker, moved in released.items():
        worker.notify_released(moved)
    return taken


def _ignore(_error: int, _text: str) -> None:
    """A lease whose end was not written is restored, and expires again."""
