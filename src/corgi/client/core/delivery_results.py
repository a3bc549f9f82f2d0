"""Handles the result of each produce attempt (stored, retry or rejected) and schedules the queue's next step."""

import heapq
from collections.abc import Callable

from corgi.base.errors import (
    BY_CODE,
    BY_NUMBER,
    NO_QUORUM,
    NOT_LEADER,
    OUT_OF_ORDER_SEQUENCE,
    OVERLOADED,
    PRODUCER_FENCED,
    RECOVERING,
    TIMEOUT,
    CorgiError,
    error_from_number,
    write_error,
)
from corgi.base.ids import NodeId
from corgi.client.core.batch import OutgoingBatch, PartitionQueue
from corgi.client.core.congestion import LAST_ANSWER_S
from corgi.client.core.routing import Routing

OUTCOME_UNKNOWN = BY_CODE["outcome-unknown"].number
UNSURE = frozenset((TIMEOUT, NO_QUORUM, OUTCOME_UNKNOWN))  # the batch may have been stored, or may be stored later
NODE_TROUBLE = frozenset((NOT_LEADER, NO_QUORUM, TIMEOUT, RECOVERING))  # another node may succeed
SEQUENCE_TROUBLE = frozenset((OUT_OF_ORDER_SEQUENCE, PRODUCER_FENCED))
REFUSALS_MAX = 3  # sequence errors on the first in-flight batch before the producer id is presumed expired
THROTTLED_S = 3.0  # after an overloaded node has refused a batch, it would refuse a window of them too
ANSWER_FACTOR = 2.0  # the time that a batch needs, in usual answer times
EARLY_MAX_S = 5.0  # how long before its deadline a batch may fail for lack of that time


class SenderCounters:
    """Totals since the client was created."""

    __slots__ = ("batches", "bytes", "hedges", "lost", "refused", "requests", "resent", "stored", "throttled")

    def __init__(self) -> None:
        self.requests = 0
        self.batches = 0
        self.bytes = 0
        self.resent = 0
        self.lost = 0
        self.refused = 0
        self.hedges = 0
        self.stored = 0
        self.throttled = 0  # reports of nodes that the user is over its quota


class DeliveryResults:
    """Applies produce results to the queues.

    Calls ``removed`` for each batch that leaves its queue, ``offer`` for each queue that has something to send, and
    ``doubt_topic`` for each topic that a node reports as unknown.
    """

    def __init__(
        self,
        routing: Routing,
        counters: SenderCounters,
        removed: Callable[[OutgoingBatch], None],
        offer: Callable[[PartitionQueue], None],
        doubt_topic: Callable[[str], None],
    ) -> None:
        self.active: dict[PartitionQueue, None] = {}  # queues that hold batches
        self.full: dict[PartitionQueue, None] = {}  # those whose first batch was refused by a full topic or disk
        self._routing = routing
        self._counters = counters
        self._removed = removed
        self._offer = offer
        self._doubt_topic = doubt_topic
        self._retries: list[tuple[float, int, PartitionQueue]] = []  # heap
        self._retry_count = 0

    # Results

    def succeed(self, batch: OutgoingBatch, base_offset: int, timestamp_ms: int) -> None:
        """Complete a batch that was stored."""
        self._counters.stored += 1
        if self.full:
            self.full.pop(batch.queue, None)
        batch.queue.backoff.reset()
        batch.queue.is_failing = False
        batch.queue.group.refused_by.clear()
        self._remove(batch)
        if not batch.done:
            batch.succeed(base_offset, timestamp_ms)

    def failed(self, batch: OutgoingBatch, node: NodeId, number: int, message: str, *, full: bool = False) -> None:
        """Handle the latest attempt of a batch, sent to ``node``, being lost or rejected.

        ``full`` means that it was rejected by a full topic or disk.
        """
        queue = batch.queue
        if full:
            self.full[queue] = None
        elif queue in self.full and queue.in_flight[0] is batch:
            del self.full[queue]
        if number in NODE_TROUBLE:
            queue.group.refused_by.add(node)
        batch.live = False
        callbacks, batch.on_answer = batch.on_answer, None
        for callback in callbacks or ():
            callback()
        error = error_from_number(number, message)
        queue.last_error, queue.is_failing = error, True
        if number in UNSURE:
            self._counters.lost += 1
            batch.unknown = True
            queue.refused |= number != OUTCOME_UNKNOWN
            if not queue.safe:
                self.end(batch, CorgiError("outcome-unknown", message))
                return
            queue.stale = True
            return
        self._counters.refused += 1
        queue.refused = True
        queue.is_overloaded |= number == OVERLOADED
        if number in SEQUENCE_TROUBLE and queue.safe and not queue.spooling:
            self._on_sequence_break(batch, error)
        elif BY_NUMBER.get(number, error.kind).retryable:
            queue.stale = True
        elif self._routing.lags(number, queue.topic_name, queue.topic, queue.partition):
            self._doubt_topic(queue.topic_name)  # if the topic was deleted, the next rejection is final
            queue.stale = True
        else:
            self._reject(batch, error)

    def _on_sequence_break(self, batch: OutgoingBatch, error: CorgiError) -> None:
        """Handle a sequence break: usually the previous batch was lost and is resent, or the producer id expired."""
        queue = batch.queue
        queue.stale = True
        if queue.in_flight[0] is not batch:
            return
        batch.refusals += 1
        if batch.refusals < REFUSALS_MAX:
            return
        if batch.unknown:
            self._reject(batch, error)
        else:
            self._hold_from(queue, 0)

    def _reject(self, batch: OutgoingBatch, error: CorgiError) -> None:
        queue = batch.queue
        if queue.safe and not queue.spooling:  # a spool accepts later batches despite the break
            self._hold_from(queue, queue.in_flight.index(batch) + 1)
            queue.doubtful |= batch.unknown
        if batch.unknown:
            error = CorgiError("outcome-unknown", f"rejected, but an earlier attempt may be stored: {error.message}")
        self.end(batch, error)

    def _hold_from(self, queue: PartitionQueue, place: int) -> None:
        """Hold the batches from index ``place`` on: they were not, and never will be, stored under their sequences."""
        queue.renew = True
        for batch in queue.in_flight[place:]:
            batch.awaits_identity = True

    def resolve(self, queue: PartitionQueue, now: float) -> None:
        """Schedule the queue's next step. A resend waits until all of its attempts are answered."""
        if (queue.stale or queue.renew) and not queue.is_answered:
            return
        if queue.refused:
            self.expire(queue, now)  # before another attempt puts an overdue batch in doubt
        if queue.doubtful:
            queue.doubtful = False
            for batch in [batch for batch in queue.in_flight if batch.awaits_identity and batch.unknown]:
                self.end(batch, CorgiError("outcome-unknown", "an earlier batch of the partition was rejected"))
        queue.stale = queue.stale and bool(queue.in_flight)
        if queue.refused:
            queue.refused = False
            if queue.is_overloaded:
                queue.is_overloaded = False
                queue.throttled_until = now + THROTTLED_S
            queue.retry_at = now + queue.backoff.next()
            self._retry_count += 1
            heapq.heappush(self._retries, (queue.retry_at, self._retry_count, queue))
        elif queue.stale:
            queue.retry_at = 0.0  # the link broke: retry on another without backoff
        if not queue:
            self.active.pop(queue, None)
        elif queue.waiting:
            self._offer(queue)

    def _remove(self, batch: OutgoingBatch) -> None:
        queue = batch.queue
        batch.gone = True
        batch.live = False
        if batch in queue.in_flight:
            queue.in_flight.remove(batch)
        elif batch is queue.filling:
            queue.filling = None
        else:
            queue.sealed.remove(batch)
        if self.full and not queue:
            self.full.pop(queue, None)
        self._removed(batch)

    def end(self, batch: OutgoingBatch, error: CorgiError) -> None:
        """Fail a batch that was not stored, or whose outcome will never be known."""
        self._remove(batch)
        if not batch.done:
            batch.fail(error)

    def expects_refusal(self, batch: OutgoingBatch) -> bool:
        """Return whether only the attempt in flight is in doubt, and will probably be refused like earlier ones."""
        was_refused = batch.attempt > 1 or batch.awaits_identity or batch.queue in self.full
        return batch.live and not batch.unknown and was_refused

    def withdraw(self, batch: OutgoingBatch, index: int, error: CorgiError) -> None:
        """Drop one record of a batch that is not in doubt. If it is the last one, the batch fails with ``error``.

        A batch that was sent now takes fewer sequence numbers, so it is renumbered as after a rejection.
        """
        queue = batch.queue
        if batch.count == 1:
            batch.unobserved = None
            self._drop(batch, error)
            if not queue:
                self.active.pop(queue, None)
            return
        batch.withdraw(index)
        if batch.attempt and queue.safe and not queue.spooling:
            self._hold_from(queue, queue.in_flight.index(batch))
        elif batch.attempt:
            batch.encode(queue.identity, batch.sequence)

    def _drop(self, batch: OutgoingBatch, error: CorgiError) -> None:
        """Fail a batch that was never sent or always refused, so that it is never stored."""
        if batch.attempt:
            self._reject(batch, error)
        else:
            self.end(batch, error)

    # Timers

    def advance(self, now: float) -> None:
        """Resume the queues whose backoff has ended."""
        while self._retries and self._retries[0][0] <= now:
            queue = heapq.heappop(self._retries)[2]
            if queue.waiting:
                self._offer(queue)

    def next_deadline(self) -> float | None:
        return self._retries[0][0] if self._retries else None

    def expire(self, queue: PartitionQueue, now: float) -> None:
        """Fail the batches whose deadline has passed. Idempotent ones in doubt stay in flight (``sender``, point 4).

        A batch that was never sent or always refused is dropped, so that it is not stored after it has failed.

        While answers are slow, an unsent batch that would not get one in time fails early, if a newer one can use its
        turn. Otherwise each batch would be sent just before its deadline, and be stored after it had failed.
        """
        batches = queue.unfinished()
        answered_at = now + min(ANSWER_FACTOR * queue.answer_times.usual_s, EARLY_MAX_S)
        unsent_due = answered_at if batches and batches[-1].deadline > answered_at else now
        for batch in batches:
            if batch.is_patient:
                batch.deadline = max(batch.deadline, queue.patient_until)
            if batch.done or batch.deadline > (now if batch.attempt or batch.is_patient else unsent_due):
                continue
            if self.expects_refusal(batch) and now < batch.deadline + LAST_ANSWER_S:
                break
            error = self._routing.with_link_failure(self._timeout_error(queue, batch))
            error = write_error(error, in_doubt=batch.in_doubt)
            if not batch.in_doubt:
                self._drop(batch, error)
            elif queue.safe:
                batch.fail(error)
            else:
                self.end(batch, error)
        if not queue:
            self.active.pop(queue, None)

    def _timeout_error(self, queue: PartitionQueue, batch: OutgoingBatch) -> CorgiError:
        last_error = queue.last_error
        if last_error is not None and last_error.kind.number == OUTCOME_UNKNOWN:
            last_error = None
        fate = "it was not stored" if batch.attempt else "it was never sent"
        fate = "it may be stored or not" if batch.in_doubt else fate
        alone = self._routing.no_majority(self._routing.group_of(queue.topic_name, queue.partition), fate)
        if alone is not None and (last_error is None or last_error.kind.number in NODE_TROUBLE):
            return alone
        if last_error is None and not self._routing.links:
            return CorgiError("unreachable", f"no node can be reached and the publish timed out: {fate}")
        if last_error is None or not last_error.retryable:  # a permanent error here came from a lagging node
            said = "" if last_error is None else f"; a lagging node reported: {last_error.message}"
            return CorgiError("timeout", f"the publish timed out; {fate}{said}")
        return CorgiError(
            last_error.code, f"{last_error.message} (the publish timed out: {fate})", hint=last_error.hint
        )
