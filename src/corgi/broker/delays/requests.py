"""Requests that start, cancel and list timers. Any node accepts them, because they only append to or read the log."""

from collections.abc import Awaitable, Callable, Iterable, Iterator
from functools import partial
from hashlib import blake2b
from heapq import merge
from itertools import islice

import msgspec

from corgi.base.auth.access import Operation
from corgi.base.cluster.command import CommandKind, encode_append
from corgi.base.errors import BY_CODE, OK, UNSETTLED, CorgiError, error_from_number
from corgi.base.ids import DELAY, GroupId, Offset, TopicId
from corgi.base.jobs.end_notices import CANCELLED
from corgi.base.jobs.origin_headers import as_topic_id, is_named, is_partition_id, named_timer_id, timer_topic
from corgi.base.limits import CLOCK_SKEW_MS_MAX
from corgi.base.ports import ClientSession
from corgi.base.records import encode_batch
from corgi.broker.access.declarations import handles
from corgi.broker.access.permissions import on_topic
from corgi.broker.delays import rules
from corgi.broker.service.answers import QueryKind
from corgi.broker.service.bounds import GATHERED_BYTES_MAX, timeout_s
from corgi.broker.service.dates import required
from corgi.broker.service.end_notices import Append, EndNotices, Notice
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.futures import Future
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.permissions import is_restricted
from corgi.broker.service.queries import Queries
from corgi.broker.service.replies import answer
from corgi.broker.service.router import PartitionRoute, PartitionRouter
from corgi.broker.service.service import Service
from corgi.broker.service.validation import (
    check_capacity,
    check_not_mirrored,
    check_plain_batch,
    check_writable,
    has_capacity,
    split_items,
)
from corgi.broker.service.waits import submit
from corgi.core.state.commands import guard_timers_at
from corgi.core.state.data_records import request_entry
from corgi.core.state.delays.dedup import ID_BYTES, TOKEN_BYTES, DedupEntry
from corgi.core.state.delays.timer_keys import key_of, keyed_holders, name_holders, own_id, public_id
from corgi.core.state.delays.timer_table import Timer, id_of
from corgi.core.state.delays.timers import encode_ended, encode_timer, timer_record
from corgi.core.state.outcomes import Outcome
from corgi.wire import delay_messages as d
from corgi.wire.dedup_messages import PublishEachLater, PublishEachReply, PublishOnce, PublishOnceReply

CANCELLED_PER_COMMAND = 1_000  # timers with one name
_DUPLICATE = BY_CODE["duplicate"].number
_DEDUP_IDS_FULL = BY_CODE["too-many-dedup-ids"].number
_OF_SOME_TIMERS = (UNSETTLED, BY_CODE["overloaded"].number)


class _AppendCallback:
    """Passes the outcome of one append to a callback, as an error number and its detail."""

    __slots__ = ("_then",)

    def __init__(self, then: Callable[[int, str], None]) -> None:
        self._then = then

    def appended(self, outcome: Outcome, at: int) -> None:
        self._then(outcome.appends[at].error if outcome.appends else outcome.error, outcome.detail)


class DelayRequests(Service):
    """Sets, cancels and lists timers."""

    def __init__(
        self,
        host: ServiceHost,
        router: PartitionRouter,
        queries: Queries,
        notices: EndNotices,
    ) -> None:
        self._host = host
        self._notices = notices
        self._router = router
        self._queries = queries

    @handles(d.PublishLater, permission=on_topic(Operation.WRITE), messaging=True)
    def publish_later(
        self, client: ClientSession, correlation: int, message: d.PublishLater, payload: memoryview
    ) -> None:
        """Start a timer. Raises CorgiError if the request is refused before anything is proposed."""
        check_plain_batch(payload)
        _check_unnamed(message)
        place = self._router.to_publish(message.topic, message.partition)
        now_ms = self._host.wall_ms()
        check_repeatable(self._host, place.group, message.repeat_until_ms)
        due_ms = self._checked_due_ms(place, message, payload)
        if place.check_size is not None and not self._knows_timer(place.group, message.id):
            check_capacity(place, payload)
        batch = encode_timer(message.id, due_ms, message.topic, message.partition, payload, now_ms)

        def applied(error: int, detail: str) -> None:  # a hot path, so only a failure starts a coroutine
            if error:
                reply = self._after_failure(place.group, message, due_ms, error_from_number(error, detail))
                self._host.driver.spawn(answer(client, correlation, reply, d.PublishLaterReply))
            elif not client.closed:
                client.reply(correlation, d.PublishLaterReply(OK, "", due_ms))

        self._write(place.group, batch, timeout_s(message.timeout_ms), applied)

    @handles(PublishEachLater, permission=on_topic(Operation.WRITE), messaging=True)
    def publish_each_later(
        self, client: ClientSession, message: PublishEachLater, payload: memoryview
    ) -> Awaitable[PublishEachReply]:
        """Start timers with one batch. Raises CorgiError if the request is refused before anything is proposed."""
        place = self._router.to_publish(message.topic, message.partition)
        check_repeatable(self._host, place.group, message.repeat_until_ms)
        now_ms = self._host.wall_ms()
        due: dict[bytes, int] = {}
        records = []
        batches = split_items(payload, [item.length for item in message.items])
        for item, batch in zip(message.items, batches, strict=True):
            _check_unnamed(item)
            due_ms = self._checked_due_ms(place, item, batch)
            records.append(timer_record(item.id, due_ms, item.topic, item.partition, batch, now_ms))
            due[item.id] = due_ms
        if not has_capacity(place):
            return self._earlier_attempts(place.group, message, due)
        return self._start_each(place.group, message, due, encode_batch(records))

    async def _start_each(
        self, group: GroupId, message: PublishEachLater, due: dict[bytes, int], batch: bytes
    ) -> PublishEachReply:
        body, wait_s = encode_append(DELAY, int(group), batch), timeout_s(message.timeout_ms)
        outcome = await submit(self._host, group, CommandKind.DATA, body, timeout_s=wait_s, fence=Unfenced.REQUEST)
        error = outcome.error or outcome.appends[0].error
        if error in _OF_SOME_TIMERS:
            return await self._earlier_attempts(group, message, due)
        if error:
            raise error_from_number(error, outcome.detail)
        return _results(message, due)

    async def _earlier_attempts(
        self, group: GroupId, message: PublishEachLater, due: dict[bytes, int]
    ) -> PublishEachReply:
        """Answer a request that has stored nothing, with the timers that were started before."""
        started = await self._queries.query_one(STARTED, group, due, timeout_s(message.timeout_ms))
        return _results(message, started or {})

    def _checked_due_ms(self, place: PartitionRoute, message: d.PublishLater, batch: memoryview) -> int:
        """Return a timer's due time. Raises CorgiError if its partition would refuse the verified batch."""
        due_ms = due_time(self._host, message)
        check_writable(place.due_at(due_ms), batch, later=True)
        return due_ms

    def _knows_timer(self, group: GroupId, id_: bytes) -> bool:
        """Return whether this node serves the Paxos group, and has stored an earlier attempt of the request."""
        replica = self._host.groups[group]
        if not replica.is_serving:
            return False
        timers = replica.machine.timers
        return id_ in timers.by_id or id_ in timers.history

    async def _after_failure(
        self, group: GroupId, message: d.PublishLater, due_ms: int, error: CorgiError
    ) -> d.PublishLaterReply:
        if error.code != "unsettled":
            raise error
        # An earlier attempt was stored, and may have been published since.
        timer = await self._queries.query_one(TIMER, group, message.id, timeout_s(message.timeout_ms))
        if timer is not None and timer.due_ms is not None:
            due_ms = timer.due_ms
        return d.PublishLaterReply(OK, "", due_ms)

    @handles(d.CancelTimer, permission=on_topic(Operation.WRITE), audit=rules.audit_cancel, messaging=True)
    def cancel(self, client: ClientSession, message: d.CancelTimer) -> Awaitable[d.CancelTimerReply]:
        """Cancel a timer. Raises CorgiError if the request is refused before anything is proposed."""
        place = self._router.to_write(message.topic, message.partition)
        check_not_mirrored(place)
        if not is_named(message.id):
            return self._cancel_unnamed(client, message, place.group)
        message = self._with_own_id(message)
        if not as_topic_id(message.id).startswith(named_timer_id(message.topic, b"")):
            raise CorgiError("timer-over", "the timer belongs to another topic")
        return self._cancel_named(message, place.group)

    async def _cancel_unnamed(
        self, client: ClientSession, message: d.CancelTimer, group: GroupId
    ) -> d.CancelTimerReply:
        wait_s = timeout_s(message.timeout_ms)
        if is_restricted(client):  # only ``message.topic`` has been authorized
            timer = await self._queries.query_one(TIMER, group, message.id, wait_s)
            if timer is not None and timer.topic not in (None, message.topic):
                raise CorgiError("timer-over")
        endings = await self._notices.write_for_timers(group, message.topic, [message.id], Notice(CANCELLED))
        ended = encode_ended([message.id], self._host.wall_ms(), cancelled=True)
        written: Future[None] = Future()
        if endings:
            appends = [(DELAY, int(group), ended)]
            outcome = await self._notices.submit_with(endings, group, appends, timeout_s=wait_s, fence=Unfenced.REQUEST)
            written.finish(outcome.error, outcome.detail)
        else:
            self._write(group, ended, wait_s, written.finish)
        try:
            await written
        except CorgiError as error:
            if error.code != "unsettled":
                raise
            timer = await self._queries.query_one(TIMER, group, message.id, wait_s)
            if timer is None or not timer.cancelled:
                raise CorgiError("timer-over") from None
        return d.CancelTimerReply(OK, "")

    def _with_own_id(self, message: d.CancelTimer) -> d.CancelTimer:
        config = self._host.meta.topics.by_id[message.topic].config
        return msgspec.structs.replace(message, id=own_id(message.id, message.topic, config))

    async def _cancel_named(self, message: d.CancelTimer, group: GroupId) -> d.CancelTimerReply:
        """Cancel the timers up to one offset only. A deduplication ID lasts a minute, for repeated requests.

        A topic's id means all timers with the name in this Paxos group, because SDKs send one request to each group.
        """
        key = key_of(message.id, message.partition)
        pending = await self._pending_with_name(group, key, timeout_s(message.timeout_ms))
        offset = Offset(message.offset)
        if message.find or offset < 0:
            if not pending:
                raise CorgiError("timer-over", "no timer with this name is pending")
            offset = max(pending.values())
        if message.find:
            return d.CancelTimerReply(OK, "", offset)
        holders = [(holder, at) for holder, at in pending.items() if at <= offset]
        holders = holders or [(key, offset)]  # its guard fails, and the ID shows whether the request is a repetition
        for first in range(0, len(holders), CANCELLED_PER_COMMAND):
            timers = dict(holders[first : first + CANCELLED_PER_COMMAND])
            endings = await self._notices.write_for_timers(
                group, message.topic, timers, Notice(CANCELLED), before=offset + 1
            )
            is_last = first + len(timers) == len(holders)
            outcome = await self._end_named(message, group, timers, offset, endings, remember=is_last)
            if outcome.error == _DEDUP_IDS_FULL:
                outcome = await self._end_named(message, group, timers, offset, endings, remember=False)
            if outcome.error == UNSETTLED and len(holders) > 1:
                raise CorgiError("unsettled", "one of the timers has just ended")
            if outcome.error == UNSETTLED:
                raise CorgiError("timer-over")
            if outcome.error not in (OK, _DUPLICATE):
                raise error_from_number(outcome.error)
        return d.CancelTimerReply(OK, "")

    async def _pending_with_name(self, group: GroupId, key: bytes, wait_s: float) -> dict[bytes, Offset]:
        """Return the offsets in `__delay` of the pending timers that have a key's name, by their own keys."""
        statuses = await self._queries.query(None, TIMER, {group: key}, wait_s)
        statuses.check()
        return {holder.key: holder.offset for status in statuses.all() for holder in status.holders or ()}

    async def _end_named(
        self,
        message: d.CancelTimer,
        group: GroupId,
        timers: dict[bytes, Offset],
        offset: Offset,
        endings: list[Append],
        *,
        remember: bool,
    ) -> Outcome:
        ended = encode_ended(timers, self._host.wall_ms(), cancelled=True)
        dedup_id = blake2b(b"cancel/%d/%b" % (offset, message.id), digest_size=ID_BYTES).digest()
        records = [request_entry(DedupEntry(dedup_id, bytes(TOKEN_BYTES), 0))] if remember else []
        appends = [(DELAY, int(group), ended)]
        guards = [guard_timers_at(list(timers.items()))]
        wait_s = timeout_s(message.timeout_ms)
        return await self._notices.submit_with(
            endings, group, appends, guards, records, timeout_s=wait_s, fence=Unfenced.REQUEST
        )

    def _write(self, group: GroupId, batch: bytes, wait_s: float, then: Callable[[int, str], None]) -> None:
        """Append a batch to `__delay`. Small batches share a command."""
        append = _AppendCallback(then)
        if len(batch) <= GATHERED_BYTES_MAX:
            self._host.append(group, DELAY, int(group), memoryview(batch), append, timeout_s=wait_s)
        else:
            body = encode_append(DELAY, int(group), batch)
            done = partial(append.appended, at=0)
            self._host.submit(group, CommandKind.DATA, body, done, timeout_s=wait_s, fence=Unfenced.REQUEST)

    @handles(d.ListTimers, permission=rules.may_list)
    async def list_timers(self, client: ClientSession, message: d.ListTimers) -> d.ListTimersReply:
        """List the next timers of all Paxos groups."""
        query = TimerQuery(message.most, message.topics, message.after)
        pages = await self._queries.query_all(client, TIMERS, query, timeout_s(message.timeout_ms))
        pages.check()
        first = islice(merge(*[page.first for page in pages.all()], key=_order), message.most)
        total = sum(page.total for page in pages.all())
        return d.ListTimersReply(OK, "", total, tuple(first))


def _check_unnamed(message: d.PublishLater) -> None:
    if is_named(message.id):
        raise CorgiError("invalid-argument", "this timer id is reserved for named timers")


def _results(message: PublishEachLater, due: dict[bytes, int]) -> PublishEachReply:
    results = [PublishOnceReply(OK, due_ms=due[item.id]) if item.id in due else None for item in message.items]
    return PublishEachReply(OK, "", tuple(results))


class TimerQuery(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Query for the next ``limit`` timers of these topics (None: of all topics)."""

    limit: int
    topics: tuple[TopicId, ...] | None
    after: bytes | None = None


class TimerPage(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The number of matching timers in one Paxos group, and the next ones."""

    total: int
    first: tuple[d.TimerInfo, ...]


def _timers(group: PaxosGroup, asked: TimerQuery) -> Iterator[TimerPage | None]:
    machine = group.machine
    timers = machine.timers.by_id
    topics = (
        timers.counts.keys() & machine.open_partitions.keys()
    )  # the timers of deleted topics stay until they are due
    if asked.topics is not None:
        topics &= set(asked.topics)
    first: list[d.TimerInfo] = []
    total = sum(timers.counts[topic] for topic in topics)
    for found in timers.page(topics, asked.after or b"") if topics else ():
        if found is not None:
            key, timer = found
            position = b"" if asked.after is None else key
            first.append(d.TimerInfo(public_id(id_of(key)), timer.topic, timer.partition, timer.due_ms, position))
            if len(first) >= asked.limit:
                break
        yield None
    yield TimerPage(total, tuple(first))


def _order(one: d.TimerInfo) -> tuple[bytes, int]:
    return one.position, one.due_ms


class NameHolder(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A pending named timer."""

    key: bytes
    offset: Offset
    due_ms: int


class TimerStatus(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The status of one timer. All but ``cancelled`` are None if it has ended.

    ``holders`` has the result of ``name_holders`` for a named timer. A further row follows for each of its
    ``keyed_holders``.
    """

    due_ms: int | None
    cancelled: bool
    topic: TopicId | None = None
    offset: Offset | None = None
    holders: tuple[NameHolder, ...] | None = None


def _timer(group: PaxosGroup, id_: bytes) -> Iterator[TimerStatus | None]:
    timers = group.machine.timers
    pending = timers.by_id.get(id_)
    cancelled = bool(timers.history.cancelled(id_))
    holders = _holders(group, id_)
    if pending is None:
        yield TimerStatus(None, cancelled, holders=holders)
    else:
        yield TimerStatus(pending.due_ms, cancelled, pending.topic, pending.offset, holders)
    if holders is not None:
        for found in keyed_holders(timers.by_id, id_, _partitions_of(group, id_)):
            yield None if found is None else TimerStatus(None, False, holders=(_holder(*found),))


def _holders(group: PaxosGroup, key: bytes) -> tuple[NameHolder, ...] | None:
    if not (is_partition_id(key) or is_named(key)):
        return None
    return tuple([_holder(*one) for one in name_holders(group.machine.timers.by_id, key, _partitions_of(group, key))])


def _holder(key: bytes, timer: Timer) -> NameHolder:
    return NameHolder(key, timer.offset, timer.due_ms)


def _partitions_of(group: PaxosGroup, key: bytes) -> Iterable[int]:
    return group.machine.open_partitions.get(TopicId(timer_topic(key)), ())


def _started(group: PaxosGroup, due: dict[bytes, int]) -> Iterator[dict[bytes, int] | None]:
    """Yield one row, with the due times of those timers that were started. One that has ended keeps the given time."""
    timers = group.machine.timers
    pending = {id_: timer.due_ms for id_ in due if (timer := timers.by_id.get(id_)) is not None}
    yield {id_: due_ms for id_, due_ms in due.items() if id_ in timers.history} | pending


STARTED = QueryKind(67, dict[bytes, int], dict[bytes, int], _started)
TIMER = QueryKind(14, bytes, TimerStatus, _timer)
TIMERS = QueryKind(8, TimerQuery, TimerPage, _timers)


def due_time(host: ServiceHost, message: d.PublishLater | PublishOnce) -> int:
    """Return a message's due time, or -1 if it is not delayed. Raises CorgiError."""
    if message.due_ms >= 0 or message.delay_ms < 0:
        return message.due_ms
    due_ms = required(host.timekeeper.date_ms()) + message.delay_ms
    if due_ms < message.not_before_ms <= due_ms + CLOCK_SKEW_MS_MAX:  # a faster clock timed the previous message
        return message.not_before_ms
    return due_ms


def check_repeatable(host: ServiceHost, group: GroupId, until_ms: int) -> None:
    """Refuse a retry whose first attempt may be forgotten, because the clocks have stepped forward since."""
    found = host.groups[group]
    if (
        until_ms
        and max(host.wall_ms(), found.machine.log_time_ms if found.is_serving else 0) > until_ms + CLOCK_SKEW_MS_MAX
    ):
        raise CorgiError("timer-over", "the cluster would no longer recognise this retry")
