"""Requests of messages that are published later: at any node, for what they want is a record in the log."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import partial
from heapq import nsmallest
from typing import cast

import msgspec

from corgi.base import levels
from corgi.base.batch import ATTRIBUTE_CODEC, check_batch
from corgi.base.command import CommandKind, encode_append
from corgi.base.errors import BY_CODE, BY_NUMBER, OK, UNSETTLED, CorgiError
from corgi.base.ids import DELAY, GroupId, TopicId
from corgi.base.levels import Level
from corgi.base.ports import ClientSession, Message
from corgi.broker.service.answers import Kind
from corgi.broker.service.bounds import GATHERED_BYTES_MAX, timeout_s
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.questions import Questions, Told
from corgi.broker.service.router import PartitionRouter
from corgi.broker.service.service import Handler, Service, plain
from corgi.broker.service.steps import STEP
from corgi.broker.service.validation import check_writable
from corgi.state.outcomes import Outcome
from corgi.state.timers import encode_over, encode_timer
from corgi.wire import delay_messages as d

_OVER = BY_CODE["timer-over"].number


class _Waiting:
    """Who wants to know what became of one record: the number of an error, and more about it."""

    __slots__ = ("_then",)

    def __init__(self, then: Callable[[int, str], None]) -> None:
        self._then = then

    def appended(self, outcome: Outcome, at: int) -> None:
        self._then(outcome.appends[at].error if outcome.appends else outcome.error, outcome.detail)


class DelayRequests(Service):
    """Sets, cancels and lists timers."""

    def __init__(
        self, host: ServiceHost, router: PartitionRouter, questions: Questions, rising_to: Callable[[], Level]
    ) -> None:
        """``rising_to``: the feature level that the cluster is about to have."""
        self._host = host
        self._rising_to = rising_to
        self._router = router
        self._questions = questions

    def handlers(self) -> Mapping[type, Handler]:
        return {
            d.PublishLater: cast("Handler", self.publish_later),
            d.CancelTimer: plain(self.cancel),
            d.ListTimers: plain(self.list_timers),
        }

    def publish_later(
        self, client: ClientSession, correlation: int, message: d.PublishLater, payload: memoryview
    ) -> None:
        """Raises CorgiError when nothing of it was tried."""
        header = check_batch(payload)
        if header.attributes & ~ATTRIBUTE_CODEC or header.producer_id >= 0:
            raise CorgiError("invalid-argument", "a batch that is published later names no producer or transaction")
        place = self._router.to_write(message.topic, message.partition)
        check_writable(place, payload, later=True)
        if self._host.groups[place.group].level < levels.DELAYS:
            if self._rising_to() >= levels.DELAYS:
                raise CorgiError("unsettled", "the cluster is rising to the feature level that this needs")
            text = "messages can be published later when the cluster is upgraded"
            raise CorgiError("unsupported-version", text, hint="see: corgi cluster level")
        now_ms = self._host.wall_ms()
        due_ms = message.due_ms if message.due_ms >= 0 else now_ms + message.delay_ms

        def applied(error: int, detail: str) -> None:
            if error == UNSETTLED:  # an earlier sending of it was stored, and perhaps is published by now
                self._questions.ask_one(TIMER, place.group, message.id, timeout_s(message.timeout_ms), told)
            else:
                _reply(client, correlation, d.PublishLaterReply(error, detail or _meaning(error), due_ms))

        def told(error: int, timer: TimerTold | None) -> None:
            told_ms = due_ms if timer is None or timer.due_ms is None else timer.due_ms
            _reply(client, correlation, d.PublishLaterReply(error, _meaning(error), told_ms))

        batch = encode_timer(message.id, due_ms, message.topic, message.partition, payload, now_ms)
        self._write(place.group, batch, applied, message.timeout_ms)

    def cancel(self, client: ClientSession, correlation: int, message: d.CancelTimer) -> None:
        """Raises CorgiError when nothing of it was tried."""
        place = self._router.to_write(message.topic, message.partition)

        def applied(error: int, _detail: str) -> None:
            if error == UNSETTLED:
                self._questions.ask_one(TIMER, place.group, message.id, timeout_s(message.timeout_ms), told)
            else:
                answer(error)

        def told(error: int, timer: TimerTold | None) -> None:
            answer(error or (OK if timer is not None and timer.cancelled else _OVER))

        def answer(error: int) -> None:
            _reply(client, correlation, d.CancelTimerReply(error, _meaning(error)))

        batch = encode_over([message.id], self._host.wall_ms(), cancelled=True)
        self._write(place.group, batch, applied, message.timeout_ms)

    def _write(self, group: GroupId, batch: bytes, then: Callable[[int, str], None], timeout_ms: int) -> None:
        """Small ones share a command with others."""
        waiting, patience_s = _Waiting(then), timeout_s(timeout_ms)
        if len(batch) <= GATHERED_BYTES_MAX:
            self._host.append(group, DELAY, int(group), memoryview(batch), waiting, timeout_s=patience_s)
        else:
            body = encode_append(DELAY, int(group), batch)
            done = partial(waiting.appended, at=0)
            self._host.submit(group, CommandKind.DATA, body, done, timeout_s=patience_s)

    def list_timers(self, client: ClientSession, correlation: int, message: d.ListTimers) -> None:
        """Raises CorgiError "overloaded"."""

        def told(found: Told[Timers]) -> None:
            if found.errors:
                _reply(client, correlation, d.ListTimersReply(found.error, _meaning(found.error)))
                return
            first = nsmallest(message.most, [one for some in found.all() for one in some.first], key=_due_ms)
            total = sum(some.total for some in found.all())
            _reply(client, correlation, d.ListTimersReply(OK, "", total, tuple(first)))

        question = TimersOf(message.most, message.topics)
        self._questions.ask_all(client, TIMERS, question, timeout_s(message.timeout_ms), told)


class TimersOf(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The ``most`` next ones of these topics; None: of all."""

    most: int
    topics: tuple[TopicId, ...] | None


class Timers(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """How many there are in one Paxos group, and the next ones."""

    total: int
    first: tuple[d.TimerInfo, ...]


def _timers(group: PaxosGroup, asked: TimersOf) -> Iterator[Timers | None]:
    machine = group.machine
    topics = None if asked.topics is None else frozenset(asked.topics)
    found: list[d.TimerInfo] = []  # the next ones, and some more
    total = 0
    for some in machine.timers.by_id.freeze().pieces():
        mine = [
            d.TimerInfo(id_, one.topic, one.partition, one.due_ms)
            for id_, one in some
            if (one.topic, one.partition) in machine.partitions and (topics is None or one.topic in topics)
        ]
        total += len(mine)
        found.extend(mine)
        if len(found) > 2 * asked.most + 10 * STEP:
            found[:] = nsmallest(asked.most, found, key=_due_ms)
        for _ in range(1 + len(some) // 10):
            yield None
    yield Timers(total, tuple(nsmallest(asked.most, found, key=_due_ms)))


def _due_ms(one: d.TimerInfo) -> int:
    return one.due_ms


class TimerTold(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One timer; ``due_ms`` None: it is over."""

    due_ms: int | None
    cancelled: bool


def _timer(group: PaxosGroup, id_: bytes) -> Iterator[TimerTold]:
    timers = group.machine.timers
    waiting, over = timers.by_id.get(id_), timers.over.get(id_)
    yield TimerTold(None if waiting is None else waiting.due_ms, over is not None and over.cancelled)


TIMER = Kind(14, bytes, TimerTold, _timer)
TIMERS = Kind(8, TimersOf, Timers, _timers)


def _meaning(error: int) -> str:
    return BY_NUMBER[error].meaning if error else ""


def _reply(client: ClientSession, correlation: int, message: Message) -> None:
    if not client.closed:
        client.reply(correlation, message)
