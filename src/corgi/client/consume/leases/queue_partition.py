"""The messages that a consumer has leased from one partition of a topic with queues, and their settlement.

A failed message goes back to the leader together with the rest of its queue, and is redelivered after its backoff.

When the lease lapses, the messages that have not started are dropped. Settlements are kept until a leader stores them,
and so may be started messages: they are reported again, so that a task which outlasts an outage is not repeated.
"""

import asyncio
import logging
import threading
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from hashlib import blake2b
from typing import Any, Protocol, cast, override

from corgi.base.errors import CorgiError, error_from_number, write_error
from corgi.base.ids import Offset
from corgi.base.jobs.settlements import Cause
from corgi.client.consume.delivered import Delivered, Settler
from corgi.client.consume.leases.held_messages import RESERVED, STARTED, HeldMessages, Lane, QueueMessage
from corgi.client.consume.leases.pending_settlements import PendingRetry, PendingSettlements, SettlementBatch
from corgi.client.consume.result_batches import Result, pack
from corgi.client.consume.retry_policy import Postponed, Waiting
from corgi.client.consume.tracebacks import traceback_in
from corgi.client.core.links import Answer
from corgi.client.core.queue_workers import WorkerSpec
from corgi.client.core.requests import PendingRequest
from corgi.client.core.routing import NO_NODE
from corgi.client.transport.requests import ask_for
from corgi.client.transport.shell import Shell
from corgi.wire.group_bounds import NAME_CHARS_MAX
from corgi.wire.messages import WireMessage
from corgi.wire.queue_bounds import REASON_MAX, ROOM_MAX
from corgi.wire.queue_messages import SettleMessages, SettleMessagesReply, Taken

logger = logging.getLogger("corgi.client")
SETTLE_TIMEOUT_S = 30.0
GATHERED_MIN = 50  # with this many acknowledgements at once, a request waits for more,
GATHERED_PER_READY = 4  # until it has this many for each message that is ready,
GATHER_S = 0.03  # or for this long
LENT_STEP = 16  # in which waiting handlers raise the credit, since each change costs a request
REFUSED_DELAY_S = 1.0  # before a message whose settlement was refused is given back for redelivery

type WorkerMessage = QueueMessage[QueuePartition]
Watcher = Callable[[CorgiError | None], None]


class PartitionEvents(Protocol):
    """The consumer, as its partitions see it."""

    def reached_head(self, partition: QueuePartition, messages: list[WorkerMessage]) -> None:
        """Each of these messages is now the first unsettled one of its queue."""
        ...

    def delivered(self, partition: QueuePartition, count: int, size: int) -> None: ...

    def attached(self, partition: QueuePartition) -> None: ...

    def left(self, partition: QueuePartition, offsets: Collection[int]) -> None:
        """These messages were returned, or their settlement was answered."""
        ...

    def lost(self, partition: QueuePartition, count: int) -> None:
        """Messages were taken away, ``count`` of them because their lease has ended."""
        ...

    def lapsed(self) -> None:
        """A lease has lapsed, perhaps behind a delivery that has not arrived yet."""
        ...

    def cancelled(self, messages: list[WorkerMessage]) -> None:
        """An operator has cancelled these messages, which have started."""
        ...

    def survives(self, message: WorkerMessage) -> bool:
        """Return whether a started message continues after its lease has lapsed."""
        ...

    def fail(self, error: CorgiError) -> None: ...


class QueuePartition(HeldMessages["QueuePartition"]):
    """The messages of a consumer that settles them itself.

    Attributes:
        run_starts: The messages that ``run_from`` has started, and that the prefetch has yet to count.
        watchers: Callbacks for the outcome of the next settlement of an offset.
    """

    def __init__(
        self, shell: Shell, topic: str, spec: WorkerSpec, events: PartitionEvents, settler: Settler | None
    ) -> None:
        self.credit = spec.room
        self.commits = 0
        self.run_starts = 0
        self.attached_once = False
        self.watchers: dict[int, Watcher] = {}
        self._watched_in_doubt: set[int] = set()  # those offsets whose settlement may have been stored
        self._release_watchers: list[Watcher] = []
        # Orders a start in another thread and the withdrawal of its message. A signal handler may interrupt its holder.
        self._starting = threading.RLock()
        self._revocations = 0
        self._lent = 0  # the messages whose handlers only wait; the leader grants them in addition to the credit
        self._postponements = 0
        self._shell = shell
        self._events = events
        self._pending = PendingSettlements()
        self._failed_queues: dict[Lane, int] = {}  # the offset of a failure that the leader has not confirmed
        self._inherited: frozenset[int] = frozenset()  # from an earlier leader, which may have queued them differently
        self._term: int | None = None
        self._flush_due = False
        self._gathering: asyncio.TimerHandle | None = None
        self._reattaching = False  # for a change of credit
        self._renew_when_attached = False
        self._settled_in_term: int | None = None  # the oldest term of acknowledgements confirmed while detached
        super().__init__(shell.core.queue_workers, topic, spec)
        self.keeper = settler or self.keeper

    def is_leased(self, message: WorkerMessage) -> bool:
        """Return whether no other consumer can have this message. Any thread may call this."""
        return self.has(message) and not message.lapsed and self.work.trusted_at(self._shell.precise_time())

    def start(self, message: WorkerMessage) -> bool:
        """Mark a message as started, and return whether it is still leased. Any thread may call this."""
        with self._starting:
            before, message.state = message.state, message.state or STARTED
            if self.is_leased(message):
                self.work.has_started = True
                return True
            message.state = before
            return False

    def start_batch(self, limit: int, *, followers: bool) -> list[WorkerMessage]:
        """Start ready messages and optionally their followers, up to the first retry or suspect."""
        batch: list[WorkerMessage] = []
        ready, space = self.ready, limit
        while space and ready and ready[0].attempt == 1 and not ready[0]._suspect:
            head = ready.popleft()
            for message in head.line if followers and head.line else (head,):
                if not space or message.attempt > 1 or message._suspect:
                    break
                message.state = STARTED
                batch.append(message)
                space -= 1
        self.work.has_started = True
        if self.work.kept:  # see ``keeper``
            for message in batch:
                message.state = RESERVED
            return []
        return batch

    def run_from(self, message: WorkerMessage, limit: int, until: float) -> Iterator[tuple[WorkerMessage]]:
        """Yield a started message, and start further ready ones while each was quick, up to ``limit`` in all.

        A job is *quick* if it is acknowledged, without a result, before the event loop runs again. Nothing else has
        happened then, so the next one needs none of the checks of ``QueueSource.take``. None starts after ``until``.
        """
        yield (message,)
        work, acks = self.work, self._pending.acks
        is_leased = until <= work.confirmed_at + work.held_s
        if not is_leased or self._pending.results or self._shell.core.queue_workers.isolation.exclusive:
            return
        for _ in range(limit - 1):
            if message.offset not in acks or not (ready := self.ready) or ready[0]._suspect:
                return
            message = ready.popleft()
            message.state = STARTED
            if work.kept:  # see ``keeper``
                message.state = RESERVED
                return
            self.run_starts += 1
            yield (message,)

    def put_back(self, message: WorkerMessage) -> None:
        """Undo the start of a message. It runs again without using an attempt."""
        if message.is_head or message.lapsed or message.cancelled:
            self.release(message, lambda _: None)
        else:
            message.state = RESERVED

    @override
    def reached_head(self, messages: list[WorkerMessage]) -> None:
        self._events.reached_head(self, messages)

    @property
    def flushed(self) -> bool:
        """Whether the leader knows about every settlement and change of credit."""
        return not (self._pending.count or self._reattaching)

    # Listener

    @override
    def held(self) -> Sequence[Offset]:
        return cast("list[Offset]", [*self.open, *self._pending.offsets()])

    def busy(self) -> Sequence[Offset]:
        return [*self.started(unreported=False), *map(Offset, self._pending.offsets())]

    @override
    def taken(self, message: Taken, payload: memoryview) -> None:
        if message.settled:
            self._handed_over(message.settled)
        before = len(self.open)
        # What the leader sent before it learned of a failure in the same queue will be redelivered in order.
        self.admit(message, payload, skipped=self._failed_queues)
        self._events.delivered(self, len(self.open) - before, sum(message.lengths))

    @override
    def attached(self) -> None:
        self.attached_once = True
        if self._term != self.work.term:
            self._term, self._inherited = self.work.term, frozenset(self.held())
        super().attached()
        term, self._settled_in_term = self._settled_in_term, None
        if self._renew_when_attached or term not in (None, self.work.term):
            self._renew_when_attached = False
            self._shell.core.queue_workers.renew(self.work)
        else:
            self._reattaching = False
            self._report_releases(None)
        self._events.attached(self)

    @override
    def lapsed(self) -> None:
        with self._starting:
            dropped = self._drop([one for one in self.open.values() if not self._survives(one)])
            for message in self.open.values():
                message.lapsed = True
        self._events.lost(self, dropped)
        self._events.lapsed()

    def _survives(self, message: WorkerMessage) -> bool:
        """A settlement is sent until it is answered, and would free the key of a redelivery that is still running."""
        return message.committing or message.rejected or bool(message.state and self._events.survives(message))

    @override
    def withdraw(self) -> None:
        with self._starting:
            self._drop([message for message in self.open.values() if not message.state])
        self._events.lost(self, 0)

    @override
    def cancel(self, offsets: Sequence[Offset]) -> None:
        with self._starting:
            messages = [one for one in map(self.open.get, offsets) if one is not None and not one.cancelled]
            for message in messages:
                message.cancelled = True
            dropped = self._drop([message for message in messages if not message.state])
        if dropped:
            self._events.lost(self, 0)
        if messages:
            self._events.cancelled([message for message in messages if message.state])

    @override
    def lost(self) -> None:
        count, self._revocations = len(self.open), self._revocations + 1
        self.forget_all()
        self._failed_queues.clear()
        self.work.spent.update(self._pending.offsets())
        self._pending.discard()
        if self.watchers:
            error = CorgiError("not-delivered", f"the lease on the messages of {self.topic!r} has ended")
            self._report(self.watchers.keys() - self._pending.in_flight, error)
        self._events.lost(self, count)

    @override
    def failed(self, error: CorgiError) -> None:
        self._reattaching = False
        self.abandon(error)
        self.lost()
        self._events.fail(error)

    # CreditedPartition

    @property
    def held_count(self) -> int:
        return len(self.open) + self._pending.count - self._lent

    @property
    def ready_since(self) -> int | None:
        return self.ready[0].ready_since if self.ready else None

    @property
    def ready_count(self) -> int:
        return len(self.ready)

    @property
    def has_unstarted(self) -> bool:
        return bool(self.ready or self.waiting_followers())

    def set_credit(self, credit: int, *, return_unstarted: bool = False) -> None:
        """Reattach with a new credit. The leader takes back what the request does not list, without an attempt."""
        if return_unstarted:
            self._drop([*self.ready, *self.waiting_followers()])
        self.credit = credit
        extra = -(-self._lent // LENT_STEP) * LENT_STEP
        self.work.spec = self.work.spec._replace(room=credit and min(credit + extra, ROOM_MAX))
        self._reattaching = not self.work.ended
        if self.work.node != NO_NODE:
            self._shell.core.queue_workers.renew(self.work)
        elif not self.work.attach_due:  # a request with the old values is in flight
            self._renew_when_attached = True

    def count_lent(self, change: int) -> None:
        """Note that handlers have begun or ceased to wait, so that they use up no credit."""
        self._lent += change
        if self.credit and self.work.spec.room < min(self.credit + self._lent, ROOM_MAX):
            self.set_credit(self.credit)

    # Queues

    def _drop(self, messages: list[WorkerMessage]) -> int:
        """Forget these messages, and return their number."""
        self.forget(messages)
        dropped = {message.offset for message in messages}
        self._report(dropped, CorgiError("not-delivered", f"the lease on the messages of {self.topic!r} has ended"))
        self._events.left(self, dropped)
        return len(dropped)

    def _handed_over(self, offsets: Iterable[int]) -> None:
        """Forget messages that were settled or extended with their receipts, and the rest of their queues."""
        ready = set(map(id, self.ready))
        for message in filter(None, map(self.open.get, sorted(offsets))):
            if not (message.rejected or id(message) in ready) and message.is_head:
                message.handed_over = True
                self.release(message, lambda _: None)
        self._events.lost(self, 0)

    # Settlement

    def ack(self, message: WorkerMessage) -> None:
        """Acknowledge a leased head with the next request, and let its successor start."""
        self._pending.acks[message.offset] = None  # first, so that ``busy`` never misses it
        del self.open[message.offset]
        if line := message.line:
            if len(line) == 1:  # as in ``advance``
                del line[0], self._lines[message.lane]
            else:
                self.advance((message,))
        if not self._flush_due:
            self._flush_soon()

    def ack_with_result(self, message: WorkerMessage, result: Result) -> None:
        """Like ``ack``, and store a result atomically with the acknowledgement, unless the job was settled before."""
        self._pending.results[message.offset] = result
        self.ack(message)

    def ack_batch(self, messages: Iterable[WorkerMessage]) -> None:
        """Like ``ack``, for messages in the order of their lines. Those that are no longer leased are ignored."""
        leased = self.open
        held = {one.offset: one for one in messages if one.offset in leased and leased[one.offset] is one}
        self._pending.acks.update(dict.fromkeys(held))
        for offset in held:
            del leased[offset]
        self.advance(held.values())
        self._flush_soon()

    def retry(self, message: WorkerMessage, delay_s: float, reason: str) -> None:
        """Return a leased message, and the rest of its queue, with the next request."""
        delay_ms, traceback = int(delay_s * 1000), traceback_in(reason)
        self._return(message, PendingRetry(message.attempt, delay_ms, reason[:REASON_MAX], traceback=traceback))

    def postpone(self, message: WorkerMessage, postponed: Postponed) -> None:
        """Like ``retry``, but the attempt does not count."""
        delay_ms, is_wait = int(postponed.delay_s * 1000), isinstance(postponed, Waiting)
        self._return(message, PendingRetry(message.attempt, delay_ms, "", self._next_postponement(), is_wait=is_wait))

    def _return(self, message: WorkerMessage, retry: PendingRetry) -> None:
        self._pending.retries[message.offset] = retry
        self.forget(message.with_followers())
        self._failed_queues[message.lane] = message.offset
        self._flush_soon()

    def release(self, message: WorkerMessage, then: Watcher) -> None:
        """Return a leased message, and the rest of its queue, without counting an attempt."""
        self._release_watchers.append(then)
        self._drop(message.with_followers())
        self.set_credit(self.credit)

    def release_unstarted(self, heads: Iterable[WorkerMessage]) -> None:
        """Like ``release``, for several messages with one request."""
        self._drop([message for head in heads for message in head.with_followers()])
        self.set_credit(self.credit)

    def begin_rejection(self, offset: int) -> bool:
        """Put a watched message in doubt before its dead letter is written. Return False if it already was."""
        is_new = offset in self.watchers and offset not in self._watched_in_doubt
        if is_new:
            self._watched_in_doubt.add(offset)
        return is_new

    def rejection_refused(self, offset: int) -> None:
        """End the doubt that ``begin_rejection`` has started."""
        self._watched_in_doubt.discard(offset)

    def abandon(self, error: CorgiError) -> None:
        """Fail all watchers, because the attachment has ended."""
        if self._shell.core.closed and self.watchers:  # its requests end next, and know whether they were sent
            self._shell.loop.call_soon(self._report, list(self.watchers), error)
        else:
            self._report(list(self.watchers), error)
        self._report_releases(error)

    async def commit(self, message: Delivered[Any], results: Sequence[Result], dead_reason: str | None) -> bool:
        """Acknowledge one message atomically with its results. Return whether its lease lasted. Raises CorgiError."""
        parts = pack(results)
        batches = [part.batch for part in parts]
        offset, spec, term = Offset(message.offset), self.work.spec, self.work.term
        request = SettleMessages(
            spec.topic, spec.partition, spec.group, (offset,), (),
            tuple([(*part.place, len(part.batch)) for part in parts]),
            worker=self._worker_name(),
            reasons=() if dead_reason is None else ((offset, dead_reason[:REASON_MAX]),), resets=self.work.resets,
            cause=Cause.CONSUMER,
        )  # fmt: skip
        number = self.work.number
        try:
            await ask_for(
                self._shell,
                request,
                SettleMessagesReply,
                group=spec.home,
                payload=batches,
                timeout_s=SETTLE_TIMEOUT_S,
                patient=True,
            )
        except CorgiError as error:
            if error.code != "checkpoint-moved":  # that means it was acknowledged before, with its results
                raise
        return self.committed(message, number, term)

    def committed(self, message: Delivered[Any], number: int, term: int) -> bool:
        """Forget a message that was settled under this attachment and term. Return whether its lease lasted."""
        offset, leased = message.offset, self.has(message)
        if leased:
            del self.open[offset]
        self.commits += 1
        self._acknowledged(number, term)
        self._report((offset,), None)
        self._events.left(self, (offset,))
        return leased

    def _next_postponement(self) -> int:
        """Return an ID by which the leader recognises a postponement that is sent again."""
        self._postponements += 1
        digest = blake2b(f"{self.work.spec.worker}/{self._postponements}".encode(), digest_size=7).digest()
        return 2 + int.from_bytes(digest)

    def _worker_name(self) -> str:
        return self._shell.process_name[:NAME_CHARS_MAX]

    def _flush_soon(self) -> None:
        if not self._flush_due and (self._pending.acks or self._pending.retries):
            self._flush_due = True
            self._shell.before_end(self._flush)

    def _gathers(self) -> bool:
        """Return whether to wait for more acknowledgements, because each request costs a consensus round.

        That pays only for fast handlers with plenty of ready messages, which do not need the refill yet.
        """
        is_early = GATHERED_MIN <= len(self._pending.acks) < len(self.ready) * GATHERED_PER_READY and not self.watchers
        if is_early and self._gathering is None:
            self._gathering = self._shell.loop.call_later(GATHER_S, self._gathered)
        elif self._gathering is not None and not is_early:
            self._gathering.cancel()
            self._gathering = None
        return is_early

    def _gathered(self) -> None:
        self._gathering = None
        self._flush(gather=False)

    def _flush(self, *, gather: bool = True) -> None:
        """Send the pending settlements, unless a request is in flight."""
        self._flush_due = False
        pending = self._pending
        if pending.in_flight or not (pending.acks or pending.retries) or (gather and self._gathers()):
            return
        if self.work.attach_due:
            self._flush_soon()  # after the attach request of this iteration, which would otherwise have to be repeated
            return
        batch = pending.take()
        acks, retries, parts = batch
        self.commits += 1
        spec, number, term, revocations = self.work.spec, self.work.number, self.work.term, self._revocations
        request = batch.request(spec, self._worker_name(), self.work.resets, patient=not (self.watchers or self.open))

        def answered(ask: PendingRequest, answer: Answer, _: memoryview) -> None:
            offsets = pending.answered()
            self.work.spent.update(offsets)
            error = answer if isinstance(answer, CorgiError) else _error_in(answer)
            if error is not None and error.in_doubt:
                self._watched_in_doubt |= offsets.intersection(self.watchers)
            if parts and error is not None and not is_passing(error) and error.code != "consumer-fenced":
                self._results_refused(acks, answer, error, is_current=revocations == self._revocations)
            elif error is not None and error.code in _ENTRY_ERRORS and not self.work.ended:
                self._isolate(batch, offsets, error)
            elif error is not None and is_passing(error) and revocations == self._revocations and not self.work.ended:
                pending.send_again(acks, retries)
            else:
                pending.finish(batch)
                self._forget_failures(offsets)
                if error is not None:
                    self._warn(len(offsets), error)
                partial = answer.refused if isinstance(answer, SettleMessagesReply) else ()
                if self.watchers:
                    self._report(partial, CorgiError("offset-out-of-range", "the message is no longer stored"))
                    self._report(offsets, error)
                overtook_attach = self.work.number != number or self.work.node == NO_NODE  # which lists it as held
                is_stored = error is None and not partial
                unsure = not is_stored or (retries and overtook_attach)
                # A retry on the attachment's own link has ended the lease. A later one is for a dropped redelivery.
                is_own_link = self.work.known_on is self._shell.core.routing.links.get(ask.node)
                self.work.spent.difference_update(offsets if not unsure or (is_stored and is_own_link) else ())
                if unsure or not self._inherited.isdisjoint(retries):
                    self._shell.core.queue_workers.renew(self.work)
                else:
                    self._acknowledged(number, term)
            self._flush_soon()
            self._events.left(self, offsets)

        self._shell.core.ask(
            request, answered, group=spec.home, judge=_retryable_in if parts else _error_in,
            timeout_s=SETTLE_TIMEOUT_S, patient=True, payload=[part.batch for part in parts] if parts else (),
        )  # fmt: skip

    def _results_refused(self, acks: Sequence[Offset], answer: Answer, error: CorgiError, *, is_current: bool) -> None:
        """Send the results of the unsettled jobs again, if others were settled before. Any other refusal is fatal."""
        stale = frozenset(answer.stale or ()) if isinstance(answer, SettleMessagesReply) else frozenset()
        if stale and is_current:
            self._pending.forget_results(stale)
            self._pending.send_again([offset for offset in acks if offset not in stale], {})
        else:
            self._pending.forget_results(acks)
        if error.code == "checkpoint-moved":
            self._shell.core.queue_workers.renew(self.work)
        else:
            self._events.fail(error)

    def _isolate(self, batch: SettlementBatch, offsets: frozenset[int], error: CorgiError) -> None:
        """Bisect a refused request, or fail its only entry."""
        if len(offsets) > 1:
            self._pending.bisect(batch)
            return
        self._warn(1, error)
        self._report(offsets, error)
        self._pending.refused |= offsets
        self._shell.loop.call_later(REFUSED_DELAY_S, self._release_refused, offsets)

    def _release_refused(self, offsets: frozenset[int]) -> None:
        if self._pending.refused & offsets:
            self._pending.refused -= offsets
            self._forget_failures(offsets)
            self._shell.core.queue_workers.renew(self.work)

    def _report(self, offsets: Iterable[int], error: CorgiError | None) -> None:
        for offset in offsets:
            if (watcher := self.watchers.pop(offset, None)) is not None:
                in_doubt = offset in self._watched_in_doubt or offset in self._pending.in_flight
                self._watched_in_doubt.discard(offset)
                watcher(None if error is None else write_error(error, in_doubt=in_doubt))

    def _report_releases(self, error: CorgiError | None) -> None:
        watchers, self._release_watchers = self._release_watchers, []
        for watcher in watchers:
            watcher(error)

    def _forget_failures(self, offsets: frozenset[int]) -> None:
        for key in [key for key, offset in self._failed_queues.items() if offset in offsets]:
            del self._failed_queues[key]

    def _warn(self, count: int, error: CorgiError) -> None:
        logger.warning("%s/%d: %d messages may be redelivered because their settlement failed: %s",
                       self.topic, self.work.spec.partition, count, error)  # fmt: skip

    def _acknowledged(self, number: int, term: int) -> None:
        """Correct a new leader that was notified of a message whose acknowledgement another node has processed.

        ``number`` and ``term`` are those of the attachment when the acknowledgement was sent.
        """
        if self.work.number == number and not self.work.attach_due:
            return
        if self.work.node == NO_NODE:
            self._settled_in_term = term if self._settled_in_term is None else min(term, self._settled_in_term)
        elif self.work.term != term:
            self._shell.core.queue_workers.renew(self.work)


_ENTRY_ERRORS = frozenset(("invalid-argument", "offset-out-of-range"))  # a single entry can cause these


def is_passing(error: CorgiError) -> bool:
    """Return whether a settlement that failed with this error should be sent again."""
    return error.retryable or error.code == "outcome-unknown"


def _retryable_in(answer: WireMessage) -> CorgiError | None:
    error = _error_in(answer)
    return error if error is not None and error.retryable else None


def _error_in(answer: WireMessage) -> CorgiError | None:
    if not isinstance(answer, SettleMessagesReply):
        return CorgiError("malformed-frame", f"expected a SettleMessagesReply, got a {type(answer).__name__}")
    return error_from_number(answer.error, answer.message) if answer.error else None
