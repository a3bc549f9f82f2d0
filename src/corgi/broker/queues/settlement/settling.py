"""Settlement requests of workers: acknowledgements, retries and reopened messages, with or without results.

Clients resend a request whose outcome is unknown. An acknowledgement is idempotent by itself. A retry names the attempt
that failed, and counts only if that is the next one in the retry table. A postponement counts nothing, and is ignored
while its message waits, or if the retry table has its ID. A request to reopen messages takes its token like a
deduplication ID.

Invariant: an invalid entry never prevents the other entries of its request from being applied, unless the request
carries results, which are stored with all of its entries or not at all.
"""

from collections.abc import Callable
from functools import partial
from hashlib import blake2b
from typing import Protocol, cast, override

import msgspec

from corgi.base.batches.batch import check_batch
from corgi.base.cluster.command import Buffer, CommandKind, encode_data
from corgi.base.errors import BY_CODE, BY_NUMBER, CHECKPOINT_MOVED, NOT_LEADER, OK, UNSETTLED, CorgiError
from corgi.base.ids import CHECKPOINTS, Offset, TopicId
from corgi.base.jobs import legacy_settlements
from corgi.base.jobs.dead_letters import COPY_WINDOW_MS
from corgi.base.jobs.retry_tracebacks import RetryTracebacks, group_tracebacks, tracebacks_by_offset
from corgi.base.jobs.settlements import Cause, Mode, Verdict
from corgi.base.limits import COMMAND_BYTES_MAX
from corgi.base.ports import ClientSession
from corgi.broker.access.declarations import handles
from corgi.broker.access.entries import Entry
from corgi.broker.queues import rules
from corgi.broker.queues.endings import Ended, Endings, Hold, Order
from corgi.broker.queues.led_partitions import LedPartitions
from corgi.broker.queues.partition import GroupConsumers, Partition
from corgi.broker.queues.sessions import index_of
from corgi.broker.queues.settlement.dead_letters import DeadLetters
from corgi.broker.queues.settlement.receipts import Receipts, lacks_history
from corgi.broker.queues.settlement.redrives import check_redrive
from corgi.broker.queues.settlement.settlements import settlement_batch
from corgi.broker.queues.transitions import State, transition
from corgi.broker.queues.workers import Worker
from corgi.broker.service.bounds import timeout_s
from corgi.broker.service.doubts import answer_in_doubt
from corgi.broker.service.driver import Routine
from corgi.broker.service.end_notices import results_beside
from corgi.broker.service.futures import Future
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.router import PartitionRouter
from corgi.broker.service.service import Service
from corgi.broker.service.validation import check_capacity, check_writable
from corgi.broker.service.waits import error_number_of
from corgi.core.state.commands import guard_producer_at
from corgi.core.state.data_records import data_record
from corgi.core.state.delays import dedup
from corgi.core.state.delays.dedup import DedupEntry
from corgi.core.state.machine import Machine
from corgi.core.state.outcomes import Outcome
from corgi.core.state.queues.settled import Settled, Try, ranges_of, tries_max
from corgi.core.state.queues.settled_sets import can_reopen
from corgi.core.state.queues.settlement_records import SettledKey, Settlement
from corgi.wire.queue_bounds import DELAY_MS_MAX, REASON_MAX
from corgi.wire.queue_messages import SettleMessages, SettleMessagesReply, Taken

WARNING_INTERVAL_S = 60.0
SHARE_ROUND_S = 0.1  # an acknowledgement that nothing waits for may wait this long for the next write
DUPLICATE = BY_CODE["duplicate"].number
_ELSEWHERE = (
    "the results are in another Paxos group than the message; store them with a transaction, "
    "or create the results topic with colocate_with=<the queue topic>"
)

Appends = list[tuple[TopicId, int, Buffer]]


class Reply(Protocol):
    def __call__(
        self,
        error: int,
        text: str = "",
        stored: tuple[Offset, ...] = (),
        time_ms: int = -1,
        refused: tuple[int, ...] = (),
        stale: tuple[int, ...] = (),
    ) -> None: ...


class Settling(Service):
    """``heard`` is called for each request, which is a sign of life of its client.

    ``audit`` records a purge or a reopening. A declared rule would also cost every acknowledgement some time.
    """

    def __init__(
        self,
        host: ServiceHost,
        router: PartitionRouter,
        led: LedPartitions,
        receipts: Receipts,
        letters: DeadLetters,
        endings: Endings,
        heard: Callable[[ClientSession], None],
        audit: Callable[[ClientSession, Entry], None],
    ) -> None:
        self._host = host
        self._router = router
        self._led = led
        self._receipts = receipts
        self._letters = letters
        self._endings = endings
        self._heard = heard
        self._audit = audit
        self._warn_at = 0.0

    @override
    def gauges(self) -> dict[str, float]:
        sizes = [
            (len(work.dispatch.settled.tries), tries_max(self._host.groups[part.group].level))
            for part in self._led.partitions.values()
            for work in part.works.values()
        ]
        return {
            "queue_retries_waiting": sum(size for size, _ in sizes),
            "queue_retry_tables_full": sum(size >= capacity for size, capacity in sizes),
        }

    @handles(SettleMessages, permission=rules.may_settle, messaging=True)
    def settle(self, client: ClientSession, correlation: int, message: SettleMessages, payload: memoryview) -> None:
        """Reply once the settlement has been applied."""
        self._heard(client)
        if message.cause is None:  # Until level 12: see ``decode_request``.
            message = legacy_settlements.decode_request(message)
        has_begun = False

        def reply(
            error: int,
            text: str = "",
            stored: tuple[Offset, ...] = (),
            time_ms: int = -1,
            refused: tuple[int, ...] = (),
            stale: tuple[int, ...] = (),
        ) -> None:
            error, text = answer_in_doubt(error, text) if error == NOT_LEADER and has_begun else (error, text)
            self._audit_settlement(client, message, error)
            if not client.closed:
                text = text or (BY_NUMBER[error].meaning if error else "")
                client.reply(correlation, SettleMessagesReply(error, text, stored, time_ms, refused, stale))

        def go(part: Partition) -> None:
            nonlocal has_begun
            has_begun = True
            index_of(part)
            self._led.check_own_group(part, message.group)
            if message.mode != Mode.SESSION:
                self._settle_receipts(part, client, message, self._results(part, message, payload), reply)
            elif message.cause == Cause.PURGE:
                self._purge(self._led.consumers_of(part, message.group), message, reply)
            else:
                write = self._reopen if message.reopened else self._settle
                write(part, client, message, self._results(part, message, payload), reply)

        def confirmed(error: int) -> None:
            if error:
                reply(error)
            else:
                self._led.with_partition(message.topic, message.partition, go, reply)

        def go_if_known(part: Partition) -> None:
            if _last_offset(message) < part.log.end or part.index is None:
                go(part)
            else:  # a deposed leader may not know the message
                self._confirm_leadership(part, message, confirmed)

        self._led.with_partition(message.topic, message.partition, go_if_known, reply)

    def _audit_settlement(self, client: ClientSession, message: SettleMessages, error: int) -> None:
        if error or not (message.reopened or message.cause == Cause.PURGE):
            return
        topic = self._router.topics.by_id.get(message.topic)
        self._audit(client, rules.audit_settlement(message, str(message.topic) if topic is None else topic.name))

    def _confirm_leadership(self, part: Partition, message: SettleMessages, then: Callable[[int], None]) -> None:
        def passed(outcome: Outcome) -> None:
            then(NOT_LEADER if outcome.error else OK)

        wait_s = timeout_s(message.timeout_ms)
        self._host.barrier(part.group, passed, timeout_s=wait_s, fence=part.ballot)

    def _settle_receipts(
        self, part: Partition, client: ClientSession, message: SettleMessages, appends: Appends, reply: Reply
    ) -> None:
        """Reply when all writes of the request have ended, with the first error."""
        work, log = self._led.consumers_of(part, message.group), part.log
        work.dispatch.settled = settled = self._led.settled(part, message.group)
        missing = {at for at, _ in message.dead if at >= log.end or (at < log.start and not settled.has(at)) or at < 0}
        stored = msgspec.structs.replace(message, dead=tuple([one for one in message.dead if one[0] not in missing]))
        stored, refused = _valid_entries(stored, settled, part)
        ordinary, writes, stale = self._receipts.plan(work, stored)
        outcomes: list[tuple[int, str]] = []

        def written(error: int, text: str = "", *_: object, **__: object) -> None:
            if appends and error == CHECKPOINT_MOVED:  # another request has just settled the job, so decide again
                error, text = UNSETTLED, ""
            outcomes.append((error, text))
            if len(outcomes) > len(writes):
                error, text = next((outcome for outcome in outcomes if outcome[0]), (OK, ""))
                succeeded = [number for number, _ in outcomes].count(OK) - (not ordinary.done and not ordinary.again)
                if error and succeeded > 0:
                    error, text = answer_in_doubt(error, text)
                if message.dead and not error:
                    if part.ended:
                        reply(NOT_LEADER)
                        return
                    now = self._led.settled(part, message.group)
                    missing.update([at for at, _ in stored.dead if at not in stale and not now.has(at)])  # just deleted
                reply(error, text, refused=(*refused, *sorted(missing)), stale=stale)

        has_ended = appends and any(map(settled.has, ordinary.done))  # the job keeps its outcome; only its lease ends
        if has_ended and ordinary.done[0] in settled.tries:  # a new leader would restore this lease from the log
            self._settle(part, client, ordinary, [], written)
        elif has_ended:
            self._release_for_holder(work, ordinary, applied=True)
            written(OK)
        elif ordinary.done or ordinary.again:
            self._settle(part, client, ordinary, appends, written)
        elif not writes and lacks_history(message):
            self._confirm_leadership(part, message, written)  # a deposed leader may not know the lease
        else:
            written(OK)
        for write in writes:
            write(written)

    def _purge(self, work: GroupConsumers, message: SettleMessages, reply: Reply) -> None:
        """Settle messages that wait or have started. Those that a consumer may still start are stale.

        Of those, the ones with timed leases are settled and keep them, and the others stay.
        """
        _check_stored(*_valid_entries(message, work.dispatch.settled, work.part), work.part)
        order = Order(Cause.PURGE, message.worker, Hold.STARTED | Hold.TIMED)

        def ended(purge: Future[Ended]) -> None:
            if not isinstance(purge.error, CorgiError):
                reply(OK, stale=tuple(sorted(purge.result().unconfirmed)))
            elif cast("Routine[Ended]", purge).has_written:
                reply(*answer_in_doubt(purge.error.kind.number, purge.error.message))
            else:
                reply(purge.error.kind.number, purge.error.message)

        self._host.driver.start(self._endings.end(work, set(message.done), order)).when_done(ended)

    def _reopen(
        self, part: Partition, client: ClientSession, message: SettleMessages, appends: Appends, reply: Reply
    ) -> None:
        """Free the deduplication IDs of the messages' dead letters, and then apply the request."""

        def freed(outcome: Future[int]) -> None:
            if error := outcome.result():
                reply(error)
            else:
                write = partial(self._settle, client=client, message=message, appends=appends, reply=reply)
                self._led.with_partition(message.topic, message.partition, write, reply)

        dedup_entry = _entry_of(message)
        if dedup_entry is not None and self._host.groups[part.group].machine.dedup_ids.find(dedup_entry.id) is not None:
            reply(OK)
            return
        check_redrive(self._host.groups[part.group].machine, message)
        freeing = self._letters.free_ids(part, message.group, message.reopened)
        self._host.driver.start(error_number_of(freeing)).when_done(freed)

    def _results(self, part: Partition, message: SettleMessages, payload: memoryview) -> Appends:
        appends: Appends = []
        at = 0
        for topic, partition, length in message.results:
            batch = payload[at : at + length]
            at += length
            if check_batch(batch).producer_id >= 0:
                raise CorgiError(
                    "invalid-argument", "results must not have a producer ID: the settlement identifies them"
                )
            route = self._router.to_write(topic, partition)
            check_writable(route, batch)
            if route.group != part.group:
                raise CorgiError("invalid-argument", _ELSEWHERE)
            is_limited = route.check_size is not None and topic != message.topic  # a full queue must be able to drain
            if is_limited and not any(map(self._led.settled(part, message.group).has, message.done)):
                check_capacity(route, batch)
            appends.append((topic, partition, batch))
        return appends

    def _settle(
        self, part: Partition, client: ClientSession, message: SettleMessages, appends: Appends, reply: Reply
    ) -> None:
        settled = self._led.settled(part, message.group)
        machine, dedup_entry = self._host.groups[part.group].machine, _entry_of(message)
        if dedup_entry is not None and machine.dedup_ids.find(dedup_entry.id) is not None:
            reply(OK)
            return
        message, refused = _valid_entries(message, settled, part)
        if refused:
            _check_stored(message, refused, part, has_results=bool(appends))
        retrying = [(message.group, offset) for offset, _ in message.again]
        if not part.retrying.isdisjoint(retrying):
            raise CorgiError("unsettled", "another retry of the same message is being written")
        now_ms = self._host.elapsed_ms(part.group)
        message, repeated = _new_attempts(message, settled, now_ms)
        message = _without_extended(message, part.works.get(message.group))
        message = _without_late_delays(message, client, part.works.get(message.group))
        settlement = Settlement(
            ranges_of(message.done),
            self._retries(part, message, settled, now_ms),
            message.reopened,
            once=bool(appends),
            by=message.worker,
            why=message.reasons,
            resets=message.resets,
            verdicts=_postponements(message) if message.postponed else (),
            tracebacks=_tracebacks(message) if message.retry_tracebacks else (),
            postponements=message.postponement_ids,
            stores_outcomes=self._has_job_results(part, appends) if appends else None,
        )

        worker = _acknowledging(part, client, message)

        def applied(outcome: Outcome) -> None:
            if worker is not None:
                worker.acknowledging = frozenset()
            part.retrying.difference_update(retrying)
            work = part.works.get(message.group)
            if work is not None and not part.ended and outcome.error in (OK, CHECKPOINT_MOVED):
                if message.holder:
                    self._release_for_holder(work, message, applied=not outcome.error)
                else:
                    self._release(work, client, message, applied=not outcome.error)
            if outcome.error:
                stale = self._settled_before(part, message, outcome.error)
                reply(OK if outcome.error == DUPLICATE else outcome.error, outcome.detail, stale=stale)
            else:
                stored = tuple([result.base_offset for result in outcome.appends[: len(appends)]])
                reply(OK, "", stored, outcome.timestamp_ms, refused)
                if repeated and work is not None and not part.ended:
                    self._reconcile(work, client, message.holder, repeated)

        key = SettledKey(message.group, message.topic, message.partition)
        batch = settlement_batch(self._host, part.group, key, settlement)
        records = [data_record(dedup_entry)] if dedup_entry is not None and _accepts_entries(machine) else []
        body = encode_data(
            [*appends, (CHECKPOINTS, int(part.group), batch)], [guard_producer_at(0, 0)] if appends else (), records
        )
        if len(body) > COMMAND_BYTES_MAX:
            raise CorgiError(
                "record-too-large", f"the results have {len(body)} bytes; the limit is {COMMAND_BYTES_MAX}"
            )
        wait_s = 0.0
        if worker is not None:
            is_last = worker.at.dispatch.delivery.nothing_waits_for(worker, message.done)
            worker.refill(message.done, is_last=is_last)
            quiet = message.patient and not self._host.groups[part.group].replica.open_slots
            wait_s = SHARE_ROUND_S if quiet and is_last else 0.0
        part.retrying.update(retrying)
        self._host.submit(
            part.group,
            CommandKind.DATA,
            body,
            applied,
            timeout_s=timeout_s(message.timeout_ms),
            fence=part.ballot,
            wait_s=wait_s,
        )

    def _has_job_results(self, part: Partition, appends: Appends) -> bool:
        results = results_beside(self._host, part.group, part.log)
        return results is not None and any(topic == results.topic for topic, _, _ in appends)

    def _settled_before(self, part: Partition, message: SettleMessages, error: int) -> tuple[int, ...]:
        """Return the messages for whose sake the results of a request were refused."""
        if error != CHECKPOINT_MOVED or part.ended:
            return ()
        return tuple(filter(self._led.settled(part, message.group).has, message.done))

    def _retries(
        self, part: Partition, message: SettleMessages, settled: Settled, now_ms: int
    ) -> tuple[tuple[int, int, int], ...]:
        """Return the entries for the retry table. Those that do not fit wait in this leader's memory only."""
        level = self._host.groups[part.group].machine.level
        capacity = tries_max(level)
        free, entries = capacity - len(settled.tries), []
        verdicts = dict.fromkeys(message.postponed, Verdict.POSTPONE)
        for offset, delay_ms in message.again:
            tried = settled.tries.get(offset)
            free -= tried is None
            if tried is not None or free >= 0:
                result = transition(State.STARTED, verdicts.get(offset, Verdict.FAIL), tried.attempts if tried else 0)
                entries.append(result.entry(offset, now_ms + delay_ms))
        if len(entries) < len(message.again):
            self._host.count("queue_retries_not_recorded", len(message.again) - len(entries))
            if self._host.clock.now() >= self._warn_at:
                self._warn_at = self._host.clock.now() + WARNING_INTERVAL_S
                topic = self._router.topics.by_id.get(part.log.topic)
                where = f"{topic.name if topic else part.log.topic}/{part.log.partition}"
                text = f"{capacity} messages of {where} wait for a retry by consumer group {message.group!r}"
                text += "; the attempts of further messages are not counted"
                self._host.note("retry-table-full", part.group, text)
        return tuple(entries)

    def _reconcile(self, work: GroupConsumers, client: ClientSession, holder: str, repeated: list[Offset]) -> None:
        """Have the sender of a repeated retry report what it holds, because only it knows which delivery that is.

        The message may have stayed in flight, if the first copy was applied under another leader or connection. Or it
        may have been delivered again.
        """
        self._host.count("queue_retries_repeated", len(repeated))
        tries = work.dispatch.settled.tries
        for worker in dict.fromkeys(map(work.dispatch.in_flight.taker_of, repeated)):
            if not isinstance(worker, Worker) or worker.ended or worker.client.closed:
                continue
            if worker.name == holder:
                counted = tuple([(at, tries[at].attempts) for at in repeated if at in tries and at in worker.out])
                worker.client.push(Taken(worker.attachment.number, (), counted), ())
            elif worker.client is client and not holder:
                worker.request_reattach()

    def _release_for_holder(self, work: GroupConsumers, message: SettleMessages, *, applied: bool) -> None:
        """Release as if the named worker had sent the request, and notify it. Other workers keep their messages."""
        offsets = (*message.done, *[offset for offset, _ in message.again])
        takers = {
            offset: taker for offset in offsets if (taker := work.dispatch.in_flight.taker_of(offset)) is not None
        }
        others = {offset for offset, taker in takers.items() if taker.name != message.holder or taker is work.timed}
        own = msgspec.structs.replace(
            message,
            done=tuple([offset for offset in message.done if offset not in others]),
            again=tuple([entry for entry in message.again if entry[0] not in others]),
        )
        holders = {cast("Worker", taker): set(taker.out) for taker in [takers[at] for at in takers if at not in others]}
        self._release(work, None, own, applied=applied)
        if applied and work.timed.leases:
            self._receipts.acknowledged(work, message.done, message.holder, None)
            work.wake_consumers()
        for worker, before in holders.items():
            worker.notify_released(before.difference(worker.out))

    def _release(
        self, work: GroupConsumers, client: ClientSession | None, message: SettleMessages, *, applied: bool
    ) -> None:
        """Update the dispatcher. A request that was not applied had results for a message that was settled before."""
        dispatch = work.dispatch
        dispatch.settled = self._led.settled(work.part, work.name)
        done = message.done if applied else list(filter(dispatch.settled.has, message.done))
        dispatch.returns.done(done, client)
        if work.timed.leases:
            self._receipts.acknowledged(work, done, message.holder, client)
        for offset in message.waits:
            if isinstance(taker := dispatch.in_flight.taker_of(offset), Worker):
                taker.inherited.discard(offset)
        for offset in set(message.postponed).difference(message.waits) if message.postponed else ():
            if isinstance(taker := dispatch.in_flight.taker_of(offset), Worker) and taker in work.idle:
                work.idle.move_to_end(taker)  # another worker, such as one with newer code, may be able to run it
        now_ms = self._led.steady_ms()
        for offset, delay_ms in message.again if applied else ():
            if dispatch.settled.has(offset):  # it was purged, or it expired, while it was in flight
                dispatch.returns.failed(offset, 0, client)
            elif unsure := dispatch.returns.failed(offset, now_ms + delay_ms, client):
                cast("Worker", unsure).request_reattach()
        work.wake_consumers()


def _postponements(message: SettleMessages) -> tuple[tuple[Offset, Verdict], ...]:
    """Return the ``Settlement.verdicts`` of a request."""
    postponed = frozenset(message.postponed)
    return tuple([(offset, Verdict.POSTPONE) for offset, _ in message.again if offset in postponed])


def _tracebacks(message: SettleMessages) -> RetryTracebacks:
    """Return the tracebacks of the retries that remain in a request."""
    tracebacks = tracebacks_by_offset(message.retry_tracebacks)
    return group_tracebacks([(offset, tracebacks.get(offset, "")) for offset, _ in message.again])


def _last_offset(message: SettleMessages) -> int:
    pairs = (*message.again, *message.dead, *message.extended)
    return max((-1, *message.done, *message.reopened, *[pair[0] for pair in pairs]))


def _acknowledging(part: Partition, client: ClientSession, message: SettleMessages) -> Worker | None:
    """Return the worker that acknowledges its own messages with this request, if that is all the request does."""
    work = part.works.get(message.group)
    if work is None or not message.done or message.again or message.results or message.holder:
        return None
    taker = work.dispatch.in_flight.taker_of(message.done[0])
    return taker if isinstance(taker, Worker) and taker.client is client else None


def _new_attempts(message: SettleMessages, settled: Settled, now_ms: int) -> tuple[SettleMessages, list[Offset]]:
    """Return the request without the retries that were counted before, and their offsets.

    If the request does not name the attempt, a message that still waits for its retry cannot have failed again.
    """
    if not message.again:
        return message, []
    attempts, postponed = dict(message.attempts), frozenset(message.postponed)
    postponement_ids = dict(message.postponement_ids)

    def is_repeated(offset: Offset) -> bool:
        tried = settled.tries.get(offset) or Try(0, 0)
        if offset in postponed and (tried.not_before_ms > now_ms or tried.postponement == postponement_ids.get(offset)):
            return True
        if offset in attempts:
            return attempts[offset] != tried.attempts + 1 and not settled.has(offset)
        return tried.not_before_ms > now_ms

    repeated = {offset: None for offset, _ in message.again if is_repeated(offset)}
    if not repeated:
        return message, []
    again = tuple([entry for entry in message.again if entry[0] not in repeated])
    reasons = tuple([entry for entry in message.reasons if entry[0] not in repeated])
    return msgspec.structs.replace(message, again=again, reasons=reasons), list(repeated)


def _without_extended(message: SettleMessages, work: GroupConsumers | None) -> SettleMessages:
    """Leave out the retries of messages with timed leases, which only their receipts can end."""
    if work is None or not (message.again and work.timed.leases):
        return message
    again = tuple([entry for entry in message.again if entry[0] not in work.timed.leases])
    reasons = tuple([entry for entry in message.reasons if entry[0] not in work.timed.leases])
    return msgspec.structs.replace(message, again=again, reasons=reasons)


def _without_late_delays(message: SettleMessages, client: ClientSession, work: GroupConsumers | None) -> SettleMessages:
    """Remove the delay of each wait whose sender may have lost its job. Another attempt can use up its wake-up."""
    if not message.waits:
        return message

    def is_held(offset: Offset) -> bool:
        taker = None if work is None else work.dispatch.in_flight.taker_of(offset)
        return isinstance(taker, Worker) and taker.client is client and offset not in taker.inherited

    late = {offset for offset in message.waits if not is_held(offset)}
    again = tuple([(offset, 0 if offset in late else delay_ms) for offset, delay_ms in message.again])
    return msgspec.structs.replace(message, again=again)


def _entry_of(message: SettleMessages) -> DedupEntry | None:
    if not (message.token and message.reopened):
        return None
    id_ = blake2b(b"reopen/" + message.token, digest_size=dedup.ID_BYTES).digest()
    return DedupEntry(id_, id_[: dedup.TOKEN_BYTES], window_ms=COPY_WINDOW_MS)


def _accepts_entries(machine: Machine) -> bool:
    """Return False also for a full table of deduplication IDs, which must not prevent reopening messages."""
    return len(machine.dedup_ids) < dedup.IDS_MAX


def _check_stored(
    valid: SettleMessages, refused: tuple[int, ...], part: Partition, *, has_results: bool = False
) -> None:
    """Raise CorgiError "offset-out-of-range" if the rest of a request is empty, or cannot be applied by itself."""
    if refused and (has_results or not (valid.done or valid.again or valid.reopened)):
        text = f"message {refused[0]} is not stored; the partition holds offsets {part.log.start} to {part.log.end}"
        raise CorgiError("offset-out-of-range", text)


def _valid_entries(
    message: SettleMessages, settled: Settled, part: Partition
) -> tuple[SettleMessages, tuple[int, ...]]:
    """Return the request without entries that cannot be applied, and their offsets. Delays and reasons are capped."""
    end = part.log.end
    offsets = (*message.done, *[offset for offset, _ in message.again])
    are_stored = not offsets or (min(offsets) >= 0 and max(offsets) < end)
    refused = [] if are_stored else [offset for offset in offsets if not 0 <= offset < end]
    reopened = tuple([offset for offset in message.reopened if can_reopen(settled, offset, part.log)])
    if not (refused or message.again or message.reopened or message.reasons):
        return message, ()
    refused += sorted(set(message.reopened).difference(reopened))
    valid = msgspec.structs.replace(
        message,
        done=tuple([offset for offset in message.done if 0 <= offset < end]),
        again=tuple(
            [(offset, min(max(delay, 0), DELAY_MS_MAX)) for offset, delay in message.again if 0 <= offset < end]
        ),
        reopened=reopened,
        reasons=tuple([(offset, reason[:REASON_MAX]) for offset, reason in message.reasons if 0 <= offset < end]),
    )
    return valid, tuple(refused)
