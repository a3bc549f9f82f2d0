"""Requests that start, cancel and list timers. Any node accepts them, because they only append to or read the log."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from hashlib import blake2b
from heapq import merge
from itertools import islice

import msgspec

from corgi.auth.access import Operation
from corgi.base import levels, mirrors
from corgi.base.command import CommandKind, encode_append, encode_data
from corgi.base.errors import BY_CODE, BY_NUMBER, OK, UNSETTLED, CorgiError
from corgi.base.ids import DELAY, GroupId, Offset, TopicId
from corgi.base.levels import Level
from corgi.base.limits import CLOCK_SKEW_MS_MAX
from corgi.base.origin_headers import is_named, named_timer_id, timer_name
from corgi.base.ports import ClientSession, Message
from corgi.broker.access.declarations import handles
from corgi.broker.access.permissions import (
    on_topic,
)
from corgi.broker.delays import rules
from corgi.broker.service.answers import QueryKind
from corgi.broker.service.bounds import GATHERED_BYTES_MAX, timeout_s
from corgi.broker.service.dates import required
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.permissions import is_restricted
from corgi.broker.service.queries import Queries, QueryResults
from corgi.broker.service.router import PartitionRouter
from corgi.broker.service.service import Service
from corgi.broker.service.validation import check_not_mirrored, check_plain_batch, check_writable
from corgi.state.commands import guard_timers_at
from corgi.state.data_records import data_record
from corgi.state.dedup import ID_BYTES, TOKEN_BYTES, Claim
from corgi.state.outcomes import Outcome
from corgi.state.timer_table import id_of
from corgi.state.timers import encode_ended, encode_timer
from corgi.wire import delay_messages as d

_OVER = BY_CODE["timer-over"].number
_DUPLICATE = BY_CODE["duplicate"].number
_CLAIMS_FULL = BY_CODE["too-many-dedup-ids"].number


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
        self, host: ServiceHost, router: PartitionRouter, queries: Queries, rising_to: Callable[[], Level]
    ) -> None:
        """``rising_to`` returns the feature level to which the cluster is being raised."""
        self._host = host
        self._rising_to = rising_to
        self._router = router
        self._queries = queries

    @handles(d.PublishLater, permission=on_topic(Operation.WRITE), messaging=True)
    def publish_later(
        self, client: ClientSession, correlation: int, message: d.PublishLater, payload: memoryview
    ) -> None:
        """Start a timer. Raises CorgiError if the request is refused before anything is proposed."""
        check_plain_batch(payload)
        if is_named(message.id):
            raise CorgiError("invalid-argument", "this timer id is reserved for named timers")
        place = self._router.to_publish(message.topic, message.partition)
        now_ms = self._host.wall_ms()
        check_repeatable(self._host, place.group, message.repeat_until_ms)
        due_ms = message.due_ms if message.due_ms >= 0 else required(self._host.timekeeper.date_ms()) + message.delay_ms
        check_writable(place.due_at(due_ms), payload, later=True)
        if self._host.groups[place.group].level < levels.DELAYS:
            if self._rising_to() >= levels.DELAYS:
                raise CorgiError("unsettled", "the cluster is rising to the feature level that this needs")
            text = "delayed messages need feature level 2; finish the cluster's upgrade first"
            raise CorgiError("unsupported-version", text, hint="see: corgi cluster level")
        if due_ms < message.not_before_ms <= due_ms + CLOCK_SKEW_MS_MAX:  # a faster clock timed the previous message
            due_ms = message.not_before_ms
        after = message.after if self._host.groups[place.group].level >= levels.ORDERED_TIMERS else b""

        def applied(error: int, detail: str) -> None:
            if error == UNSETTLED:  # an earlier attempt was stored, and may have been published since
                self._queries.ask_one(TIMER, place.group, message.id, timeout_s(message.timeout_ms), answered)
            else:
                reply(client, correlation, d.PublishLaterReply(error, detail or meaning(error), due_ms))

        def answered(error: int, timer: TimerStatus | None) -> None:
            stored_ms = due_ms if timer is None or timer.due_ms is None else timer.due_ms
            reply(client, correlation, d.PublishLaterReply(error, meaning(error), stored_ms))

        batch = encode_timer(message.id, due_ms, message.topic, message.partition, payload, now_ms, after)
        self._write(place.group, batch, applied, message.timeout_ms)

    @handles(d.CancelTimer, permission=on_topic(Operation.WRITE), audit=rules.audit_cancel, messaging=True)
    def cancel(self, client: ClientSession, correlation: int, message: d.CancelTimer) -> None:
        """Cancel a timer. Raises CorgiError if the request is refused before anything is proposed."""
        place = self._router.to_write(message.topic, message.partition)
        check_not_mirrored(place)
        if is_named(message.id):
            self._cancel_named(client, correlation, self._with_own_id(message), place.group)
            return

        def applied(error: int, _detail: str) -> None:
            if error == UNSETTLED:
                self._queries.ask_one(TIMER, place.group, message.id, timeout_s(message.timeout_ms), answered)
            else:
                answer(error)

        def answered(error: int, timer: TimerStatus | None) -> None:
            answer(error or (OK if timer is not None and timer.cancelled else _OVER))

        def answer(error: int) -> None:
            reply(client, correlation, d.CancelTimerReply(error, meaning(error)))

        def write() -> None:
            batch = encode_ended([message.id], self._host.wall_ms(), cancelled=True)
            self._write(place.group, batch, applied, message.timeout_ms)

        def check_topic(error: int, timer: TimerStatus | None) -> None:
            if error or (timer is not None and timer.topic not in (None, message.topic)):
                answer(error or _OVER)
            else:
                write()

        if is_restricted(client):  # only ``message.topic`` has been authorized
            self._queries.ask_one(TIMER, place.group, message.id, timeout_s(message.timeout_ms), check_topic)
        else:
            write()

    def _with_own_id(self, message: d.CancelTimer) -> d.CancelTimer:
        """Translate the id of a named timer that was started in the primary, before this topic was promoted."""
        primary = mirrors.primary_topic_id(self._host.meta.topics.by_id[message.topic].config)
        name = timer_name(message.id) or b""
        if primary is None or message.id != named_timer_id(primary, name):
            return message
        return msgspec.structs.replace(message, id=named_timer_id(message.topic, name))

    def _cancel_named(self, client: ClientSession, correlation: int, message: d.CancelTimer, group: GroupId) -> None:
        """Cancel the timer at one offset only. A claim remembers that for a minute, for repeated requests."""
        if not message.id.startswith(named_timer_id(message.topic, b"")):
            raise CorgiError("timer-over", "the timer belongs to another topic")
        self._host.require_level(self._host.groups[group].level, levels.DATA_RECORDS, "named timers")
        wait_s = timeout_s(message.timeout_ms)

        def answer(error: int, offset: int = -1) -> None:
            reply(client, correlation, d.CancelTimerReply(error, meaning(error), offset))

        def found(error: int, timer: TimerStatus | None) -> None:
            if error or timer is None or timer.offset is None:
                answer(error or _OVER)
            elif message.find:
                answer(OK, timer.offset)
            else:
                write(timer.offset, claim=True)

        def write(offset: int, *, claim: bool) -> None:
            def applied(outcome: Outcome) -> None:
                if outcome.error == _CLAIMS_FULL and claim:
                    write(offset, claim=False)
                else:
                    answer({_DUPLICATE: OK, UNSETTLED: _OVER}.get(outcome.error, outcome.error))

            ended = encode_ended([message.id], self._host.wall_ms(), cancelled=True)
            claim_id = blake2b(b"cancel/%d/%b" % (offset, message.id), digest_size=ID_BYTES).digest()
            records = [data_record(Claim(claim_id, bytes(TOKEN_BYTES), 0))] if claim else []
            body = encode_data([(DELAY, int(group), ended)], [guard_timers_at([(message.id, Offset(offset))])], records)
            self._host.submit(group, CommandKind.DATA, body, applied, timeout_s=wait_s, fence=Unfenced.REQUEST)

        if message.find or message.offset < 0:
            self._queries.ask_one(TIMER, group, message.id, wait_s, found)
        else:
            write(message.offset, claim=True)

    def _write(self, group: GroupId, batch: bytes, then: Callable[[int, str], None], timeout_ms: int) -> None:
        """Append a batch to `__delay`. Small batches share a command."""
        waiting, wait_s = _AppendCallback(then), timeout_s(timeout_ms)
        if len(batch) <= GATHERED_BYTES_MAX:
            self._host.append(group, DELAY, int(group), memoryview(batch), waiting, timeout_s=wait_s)
        else:
            body = encode_append(DELAY, int(group), batch)
            done = partial(waiting.appended, at=0)
            self._host.submit(group, CommandKind.DATA, body, done, timeout_s=wait_s, fence=Unfenced.REQUEST)

    @handles(d.ListTimers, permission=rules.may_list)
    def list_timers(self, client: ClientSession, correlation: int, message: d.ListTimers) -> None:
        """List the next timers of all Paxos groups. Raises CorgiError "overloaded"."""

        def answered(found: QueryResults[TimerPage]) -> None:
            if found.errors:
                reply(client, correlation, d.ListTimersReply(found.error, meaning(found.error)))
                return
            first = islice(merge(*[some.first for some in found.all()], key=_order), message.most)
            total = sum(some.total for some in found.all())
            reply(client, correlation, d.ListTimersReply(OK, "", total, tuple(first)))

        query = TimerQuery(message.most, message.topics, message.after)
        self._queries.ask_all(client, TIMERS, query, timeout_s(message.timeout_ms), answered)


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
    topics = timers.counts.keys() & machine.held.keys()  # the timers of deleted topics stay until they are due
    if asked.topics is not None:
        topics &= set(asked.topics)
    first: list[d.TimerInfo] = []
    total = sum(timers.counts[topic] for topic in topics)
    for found in timers.page(topics, asked.after or b"") if topics else ():
        if found is not None:
            key, timer = found
            position = b"" if asked.after is None else key
            first.append(d.TimerInfo(id_of(key), timer.topic, timer.partition, timer.due_ms, position))
            if len(first) >= asked.limit:
                break
        yield None
    yield TimerPage(total, tuple(first))


def _order(one: d.TimerInfo) -> tuple[bytes, int]:
    return one.position, one.due_ms


class TimerStatus(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The status of one timer. All but ``cancelled`` are None if it has ended. Older nodes omit the last two."""

    due_ms: int | None
    cancelled: bool
    topic: TopicId | None = None
    offset: Offset | None = None


def _timer(group: PaxosGroup, id_: bytes) -> Iterator[TimerStatus]:
    timers = group.machine.timers
    pending = timers.by_id.get(id_)
    cancelled = bool(timers.history.cancelled(id_))
    if pending is None:
        yield TimerStatus(None, cancelled)
    else:
        yield TimerStatus(pending.due_ms, cancelled, pending.topic, pending.offset)


TIMER = QueryKind(14, bytes, TimerStatus, _timer)
TIMERS = QueryKind(8, TimerQuery, TimerPage, _timers)


def check_repeatable(host: ServiceHost, group: GroupId, until_ms: int) -> None:
    """Refuse a retry whose first attempt may be forgotten, because the clocks have stepped forward since."""
    found = host.groups[group]
    if until_ms and max(host.wall_ms(), found.machine.log_time_ms if found.held else 0) > until_ms + CLOCK_SKEW_MS_MAX:
        raise CorgiError("timer-over", "the cluster would no longer recognise this retry")


def meaning(error: int) -> str:
    return BY_NUMBER[error].meaning if error else ""


def reply(client: ClientSession, correlation: int, message: Message) -> None:
    if not client.closed:
        client.reply(correlation, message)
