"""Granting, ending and expiring timed leases, for every protocol.

A protocol decides how a receive is filled and what a stale receipt is answered, and calls this for the rest. A lease
changes in memory when its write is submitted, so requests for one lease take effect in the order of the log. Its
message stays in flight until the write that ends the lease is applied.

Invariants: a message is sent only after its lease is in the log. A lease that ends early also ends in the log, because
a new leader would restore it.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple, override

from corgi.base.errors import BY_NUMBER, CHECKPOINT_MOVED, OK, UNSETTLED
from corgi.base.ids import Offset
from corgi.base.jobs.retry_tracebacks import group_tracebacks
from corgi.base.jobs.settlements import LEASE_EXPIRED, Cause, Verdict
from corgi.base.support.offset_ranges import difference, ranges_of
from corgi.broker.queues.dispatch.queue_state import Taker
from corgi.broker.queues.dispatch.timed_leases import TimedLease, consumer_of, holder_number
from corgi.broker.queues.led_partitions import Answer, LedPartitions
from corgi.broker.queues.partition import GroupConsumers
from corgi.broker.queues.settlement.dead_letters import DeadLetters
from corgi.broker.queues.transitions import Fate, State, is_exhausted, transition
from corgi.broker.queues.workers import Worker
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.service import Service
from corgi.core.state.queues.retry_table import LAST_ATTEMPT, UNORDERED, is_member
from corgi.core.state.queues.settled import NOTHING, RANGES_MAX, Try
from corgi.core.state.queues.settlement_records import NO_WAIT, SUSPECT, Leased, Settlement
from corgi.wire.queue_bounds import REASON_MAX

EXPIRIES_AT_ONCE = 500  # for each consumer group and tick
RETRY_MS = 100  # after a write that ends a lease has failed
PATIENCE_S = 10.0  # for dead letters that no client sends again
NO_HOLDER = holder_number("\0")  # of a lease that no consumer has, but whose message stays in flight


class Terms(NamedTuple):
    """What a consumer asks for. The fields after ``duration_ms`` are those of ``TimedLease``."""

    holder: int
    duration_ms: int
    attempts_max: int = 0
    dead_reason: str = LEASE_EXPIRED
    member: str = ""


class Grant(NamedTuple):
    """Leases that are in memory, and their ``runs`` and ``flags`` for the log. Those in ``renewed`` existed before."""

    runs: tuple[Leased, ...] = ()
    leases: tuple[TimedLease, ...] = ()
    renewed: frozenset[Offset] = frozenset()
    flags: tuple[tuple[int, int], ...] = ()


class Ending(NamedTuple):
    """A verdict that returns a message to its queue."""

    verdict: Verdict
    reason: str = ""
    delay_ms: int = 0
    traceback: str = ""


RELEASED = Ending(Verdict.RELEASE)


def _ignore(_error: int, _text: str) -> None:
    """A lease whose end was not written is restored, and expires again."""


class Leasing(Service):
    """See the module. ``when_head_expired`` is called when a consumer group has new ``expired_heads``."""

    def __init__(self, host: ServiceHost, led: LedPartitions, letters: DeadLetters) -> None:
        self._host = host
        self._led = led
        self._letters = letters
        self._retries: list[Callable[[], None]] = []  # of dead letters, at the next tick
        self._retry_at = 0.0
        self.when_head_expired: list[Callable[[GroupConsumers], None]] = []
        led.when_ticked.append(self._tick)
        led.when_reset.append(_reset)
        led.when_unlocked.append(_unlocked)

    # -- granting ------------------------------------------------------------------------------------------------------

    def grant(self, work: GroupConsumers, offsets: Sequence[Offset], terms: Terms, taker: Taker | None = None) -> Grant:
        """Lease these ascending messages in memory. The caller writes the result, and cancels it if that fails.

        They include all that ``taker`` has in flight. The others have leases, which are renewed or taken over.
        """
        timed, dispatch = work.timed, work.dispatch
        taken = [] if taker is None else list(filter(taker.out.__contains__, offsets))
        failed = dispatch.settled.tries.among(taken)
        now_ms = work.steady_ms()
        by_attempt: dict[tuple[int, object, int | None], list[Offset]] = {}  # and by ``client`` and ``started_ms``
        by_attempt[_next_attempt(0), None, now_ms] = [at for at in taken if at not in failed] if failed else taken
        for offset, tried in failed.items():
            by_attempt.setdefault((_next_attempt(tried.attempts), None, now_ms), []).append(Offset(offset))
        renewed: set[Offset] = set()
        for old, some in timed.grouped(sorted(set(offsets).difference(taken))) if len(taken) < len(offsets) else ():
            if consumer_of(old.holder) == consumer_of(terms.holder):
                attempt = transition(State.TIMED, Verdict.EXTEND, old.attempt).attempts
                by_attempt.setdefault((attempt, old.client, old.started_ms), []).extend(some)
                renewed.update(some)
            else:
                by_attempt.setdefault((_next_attempt(old.attempt), None, now_ms), []).extend(some)
        if taker is not None and taken:
            dispatch.returns.hand_over(taker, timed)
        holder, duration_ms, attempts_max, reason, member = terms
        until_ms, logged_ms = now_ms + duration_ms, work.elapsed_ms() + duration_ms
        runs: list[Leased] = []
        flags: list[tuple[int, int]] = []
        leases = []
        for (attempt, client, started_ms), some in by_attempt.items():
            if some:
                leases.append(TimedLease(holder, attempt, until_ms, attempts_max, reason, member, client, started_ms))
                timed.put(some, leases[-1])
                for first, end, bits in _flagged_ranges(work, some, leases[-1]):
                    runs.append((first, end, logged_ms, attempt))
                    if bits:
                        flags.append((first, bits))
        work.part.enlist(work.part.leasing, work)
        return Grant(tuple(sorted(runs)), tuple(leases), frozenset(renewed), tuple(flags))

    def write(self, work: GroupConsumers, grant: Grant, holder: int, then: Answer) -> None:
        """Write leases that are settled with receipts."""

        def written(error: int, text: str) -> None:
            if error:  # the log decides whether they are leased
                self.cancel(work, grant, locked=False)
            then(error, text)

        settlement = Settlement(
            leased=grant.runs[:RANGES_MAX], cause=Cause.TIMED_LEASE, holder=holder, lease_flags=grant.flags
        )
        self._led.write_settlement(work.part, work.name, settlement, written)

    @staticmethod
    def cancel(work: GroupConsumers, grant: Grant, *, locked: bool) -> None:
        """Take back the new leases of a grant, unless they have been renewed since. See ``Returns.put_back``."""
        if not work.part.ended:
            offsets = sorted([at for lease in grant.leases for at in lease.offsets - grant.renewed])
            work.timed.end(offsets)
            work.dispatch.returns.put_back(work.timed, offsets, locked=locked, spent=set(offsets))
            work.wake_consumers()

    # -- ending --------------------------------------------------------------------------------------------------------

    def end(self, work: GroupConsumers, endings: Mapping[Offset, Ending], by: str = "", then: Answer = _ignore) -> None:
        """Return leased messages to their queues. The later messages of those queues get their attempts back."""
        timed, now_ms = work.timed, work.elapsed_ms()
        ended: dict[Offset, TimedLease] = {}
        heads = []
        tries = []
        why = []
        verdicts = []
        for head in sorted(endings):
            if head not in timed.leases:
                continue
            heads.append(head)
            run = [at for at in timed.run_of(head) if at >= head]
            for offset in run:
                ending, lease = endings[head] if offset == head else RELEASED, timed.leases[offset]
                ended[offset] = lease
                result = transition(State.TIMED, ending.verdict, lease.attempt)
                tries.append(result.entry(offset, now_ms + ending.delay_ms))
                if len(tries) > RANGES_MAX:
                    continue
                if ending.verdict in (Verdict.RELEASE, Verdict.POSTPONE):
                    verdicts.append((offset, ending.verdict))
                else:
                    why.append((offset, ending.reason[:REASON_MAX]))
            timed.end(run)

        def written(error: int, text: str) -> None:
            if not work.part.ended:
                for head in () if error else heads:
                    delay_ms = 0 if work.dispatch.settled.has(head) else endings[head].delay_ms
                    work.dispatch.returns.failed(head, work.steady_ms() + delay_ms, timed.client)
                _restore(work, ended if error else {})
            then(error, text)

        tracebacks = group_tracebacks([(head, endings[head].traceback) for head in heads])
        settlement = Settlement(
            tries=tuple(tries[:RANGES_MAX]), by=by, why=tuple(why), verdicts=tuple(verdicts), tracebacks=tracebacks
        )
        self._led.write_settlement(work.part, work.name, settlement, written)

    def lapse(self, work: GroupConsumers, heads: Iterable[Offset], reason: str, by: str = "") -> None:
        """End the leases of these queues' first messages as failed attempts, or with dead letters."""
        timed = work.timed
        dead: dict[Offset, TimedLease] = {}
        endings: dict[Offset, Ending] = {}
        for head in heads:
            lease = timed.leases[head]
            if transition(State.TIMED, Verdict.LAPSE, lease.attempt, lease.attempts_max).fate is Fate.DEAD:
                dead[head] = lease
                endings.update(dict.fromkeys(timed.run_of(head)[1:2], RELEASED))  # the later ones never had their turn
            else:
                endings[head] = Ending(Verdict.LAPSE, reason)
        if endings:
            self.end(work, endings, by)
        if dead:
            self.bury_leased(work, {offset: lease.dead_reason for offset, lease in dead.items()})

    def refund(self, work: GroupConsumers, offsets: Sequence[Offset], then: Answer = _ignore) -> None:
        """End leases whose messages never reached their consumer. They count as no attempt."""
        timed = work.timed
        heads = [at for at in offsets if timed.leases[timed.run_of(at)[-1]].holder != timed.leases[at].holder]
        others = [at for at in offsets if at not in heads]
        if heads:  # they were taken over, and the later leases of their queues must last
            runs = []
            for head in heads:
                attempts = transition(State.TIMED, Verdict.RELEASE, timed.leases[head].attempt).attempts
                timed.put([head], TimedLease(NO_HOLDER, attempts, work.steady_ms()))
                runs.append((head, head + 1, work.elapsed_ms(), attempts))
            self.write(work, Grant(tuple(runs)), NO_HOLDER, _ignore if others else then)
        if others:
            self.end(work, dict.fromkeys(others, RELEASED), then=then)
        elif not heads:
            then(OK, "")

    @staticmethod
    def drop(work: GroupConsumers, offsets: Sequence[Offset]) -> None:
        """End the leases of messages that are settled or deleted."""
        work.timed.end(offsets)
        work.dispatch.returns.done(offsets, work.timed.client)

    # -- dead letters --------------------------------------------------------------------------------------------------

    def without_exhausted(
        self, work: GroupConsumers, taker: Taker, offsets: list[Offset], attempts_max: int, reason: str
    ) -> list[Offset]:
        """Dead-letter those of a taker's ascending messages that have no attempts left, and return what it keeps."""
        dispatch = work.dispatch
        failed = dispatch.settled.tries.among(offsets) if attempts_max else {}
        exhausted = [Offset(at) for at, tried in failed.items() if is_exhausted(tried.attempts, attempts_max)]
        if not exhausted:
            return offsets
        # One that follows an unsettled message of its key waits for its turn, because a key has only one taker.
        heads = [at for at in exhausted if dispatch.in_flight.in_queue_with(at)[0] == at]
        dispatch.returns.put_back(taker, set(exhausted).difference(heads), locked=False)
        for head in heads:
            dispatch.returns.transfer(head, work.timed)
            # If the dead letter cannot be stored, this lease expires, and the next consumer finds the message again.
            work.timed.put([head], TimedLease(NO_HOLDER, failed[head].attempts, work.steady_ms()))
        if heads:
            self.bury_leased(work, dict.fromkeys(heads, reason))
            work.schedule()
        return list(filter(taker.out.__contains__, offsets))

    def bury_leased(self, work: GroupConsumers, reasons: Mapping[Offset, str], then: Answer = _ignore) -> None:
        """Dead-letter messages that have timed leases. The later leases of their queues last."""
        attempts = {offset: work.timed.leases[offset].attempt for offset in reasons}
        self.bury(work, attempts, reasons, then=then, patience_s=PATIENCE_S)

    def bury(
        self,
        work: GroupConsumers,
        attempts: Mapping[Offset, int],
        reasons: Mapping[Offset, str],
        by: str = "",
        holder: str = "",
        then: Answer = _ignore,
        patience_s: float = 0.0,
        tracebacks: Mapping[Offset, str] = NOTHING,
    ) -> None:
        """Dead-letter messages. An empty ``holder`` stands for that of their timed leases.

        A deleted message stays with its holder, which may still have a copy to write. Passing errors, such as a
        dead-letter topic that is being created, are retried for ``patience_s``.
        """
        timed, dispatch, number = work.timed, work.dispatch, holder_number(holder)
        ended = {at: one for at in attempts if (one := timed.leases.get(at)) and (not holder or one.holder == number)}
        timed.end(ended)
        tries = {int(offset): Try(SUSPECT, attempt) for offset, attempt in attempts.items()}
        deadline = self._host.clock.now() + patience_s

        def written(error: int) -> None:
            if error or work.part.ended:
                finish(error)
            else:
                unlock_settled(self._led, work, ended, finish)

        def finish(error: int, _text: str = "") -> None:
            if not work.part.ended:
                dispatch.settled = self._led.settled(work.part, work.name)
                buried = [] if error else list(filter(dispatch.settled.has, attempts))
                _release_buried(work, buried, ended, holder)
                _restore(work, {at: one for at, one in ended.items() if error or not dispatch.settled.has(at)})
            then(error, "")

        write = partial(
            self._letters.bury, work.part, work.name, list(attempts), tries, why=reasons, by=by,
            keep_deleted=bool(holder), tracebacks=tracebacks,
        )  # fmt: skip
        self._write_until(deadline, work, write, written)

    def _write_until(
        self,
        deadline: float,
        work: GroupConsumers,
        write: Callable[[Callable[[int], None]], None],
        then: Callable[[int], None],
    ) -> None:
        """Repeat a write after passing errors. Closures that referred to each other would keep its tracebacks."""

        def written(result: int) -> None:
            error = UNSETTLED if result == CHECKPOINT_MOVED else result  # another request has just settled one of them
            if error and BY_NUMBER[error].retryable and self._host.clock.now() < deadline and not work.part.ended:
                self._retries.append(partial(self._write_until, deadline, work, write, then))
                self._retry_at = self._host.clock.now() + RETRY_MS / 1000
                self.wake()
            else:
                then(error)

        write(written)

    # -- time ----------------------------------------------------------------------------------------------------------

    @override
    def next_deadline(self) -> float | None:
        return self._retry_at if self._retries else None

    @override
    def advance(self, now: float) -> None:
        if self._retries and now >= self._retry_at:
            retries, self._retries = self._retries, []
            for write in retries:
                write()

    def _tick(self, _now: float) -> None:
        for part in list(self._led.active):
            for work in list(part.leasing) if not part.ended else ():
                self.expire(work)

    def expire(self, work: GroupConsumers) -> None:
        """End the leases that are due. The messages of one queue return when the last of their leases has ended.

        Until then, only the first can be delivered again, by a poll; see ``TimedLeases.expired_heads``.
        """
        timed, now_ms = work.timed, work.steady_ms()
        if work.dispatch.blocked:
            _give_up_deleted(work)
            return
        if not timed.leases:
            work.part.leasing.pop(work, None)
            timed.expired_heads.clear()
            return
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
        if locks := sum([is_member(lease.holder) for lease in heads.values()]):
            self._host.count("share_locks_over", locks)
        self._host.count("queue_leases_expired", len(heads) - locks)
        self.lapse(work, heads, LEASE_EXPIRED)


def unlock_settled(led: LedPartitions, work: GroupConsumers, offsets: Iterable[Offset], then: Answer) -> None:
    """Remove from the log the leases that these messages have kept through a cancellation or a purge.

    Dead letters and purges pass over settled messages, so their own writes do not end such a lease.
    """
    settled = led.settled(work.part, work.name)
    kept = [offset for offset in offsets if offset in settled.tries and settled.has(offset)]
    if not kept:
        then(OK, "")
        return

    def written(error: int, text: str) -> None:
        if error or work.part.ended:
            then(error, text)
        else:
            unlock_settled(led, work, kept[RANGES_MAX:], then)

    tries = tuple([(offset, NO_WAIT, 0) for offset in kept[:RANGES_MAX]])
    settlement = Settlement(tries=tries, cause=Cause.TIMED_LEASE, resets=settled.resets)
    led.write_settlement(work.part, work.name, settlement, written)


def _flagged_ranges(work: GroupConsumers, offsets: Sequence[Offset], lease: TimedLease) -> list[tuple[int, int, int]]:
    """Divide the messages of a lease into ranges, each with the ``Try.flags`` that a new leader needs."""
    flags = LAST_ATTEMPT if is_exhausted(lease.attempt, lease.attempts_max) else 0
    unordered = ranges_of(work.dispatch.in_flight.unordered_keys_of(offsets))
    ranges = [(first, end, flags) for first, end in difference(ranges_of(offsets), unordered)]
    return ranges + [(first, end, flags | UNORDERED) for first, end in unordered]


def _next_attempt(attempts: int) -> int:
    return transition(State.RESERVED, Verdict.EXTEND, attempts).attempts


def _give_up_deleted(work: GroupConsumers) -> None:
    """Stop waiting for the restored leases on deleted messages, whose queues nobody can name.

    A share lock is short, so the whole partition waits until it ends. Other leases may last for hours.
    """
    timed, now_ms = work.timed, work.steady_ms()

    def is_awaited(offset: Offset) -> bool:
        lease = timed.leases.get(offset)
        return lease is not None and is_member(lease.holder) and lease.until_ms > now_ms

    work.dispatch.handover.named(
        timed, {at: None for at in work.dispatch.handover.unnamed(timed) if not is_awaited(at)}
    )
    work.schedule()


def _release_buried(work: GroupConsumers, offsets: Iterable[Offset], leased: Collection[Offset], holder: str) -> None:
    """Release dead-lettered messages, unless another consumer has received them since."""
    for offset in offsets:
        taker = work.dispatch.in_flight.taker_of(offset)
        if taker is None:
            work.dispatch.returns.done([offset], work.timed.client if offset in leased else None)
        elif offset in leased or taker.name == holder:
            work.dispatch.returns.done([offset], taker.client)
            if isinstance(taker, Worker) and offset not in leased:
                taker.notify_released([offset])


def _restore(work: GroupConsumers, leases: Mapping[Offset, TimedLease]) -> None:
    """Reinstate leases whose end was not written."""
    earliest_ms = work.steady_ms() + RETRY_MS
    for offset, lease in leases.items():
        if offset in work.timed.out:
            work.timed.put([offset], replace(lease, until_ms=max(lease.until_ms, earliest_ms)))
            work.part.enlist(work.part.leasing, work)
    work.schedule()


def _reset(work: GroupConsumers) -> None:
    work.timed.end(list(work.timed.leases))
    work.dispatch.returns.give_back(work.timed, locked=False, spent=work.timed.out)


def _unlocked(work: GroupConsumers, settlement: Settlement) -> None:
    """End the leases that were settled through the previous leader, unless this one has renewed them."""
    timed = work.timed
    settled = [Offset(offset) for first, end in settlement.done for offset in range(first, end)]
    renewed = {at for lease, some in timed.grouped(settled) if lease.holder != settlement.holder for at in some}
    Leasing.drop(work, [offset for offset in settled if offset not in renewed])
    work.schedule()
