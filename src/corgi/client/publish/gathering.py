"""Deduplicated, delayed and unique publishes that share a request and a command (``PublishEach``).

Such a request stores all of its items or none. An item without a result is sent again with its token, so a late copy of
the shared request cannot store it twice. An item that is sent alone gets its own error, if it was the one refused.

The first call of a key (``call_order``) takes the calls that wait behind it into the same request.

Invariant: a publish reports a refusal only if no request that carried it is in doubt.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple, cast

from corgi.base.errors import OK, CorgiError
from corgi.base.jobs.job_headers import FOLLOWS, RETRY_OF
from corgi.base.records import Header
from corgi.client.publish.call_order import CallOrder, Turn
from corgi.client.publish.timer_order import LastDueTimes
from corgi.client.tasks import start_task
from corgi.client.transport.requests import ask, ask_for, error_in, retryable_error, time_left
from corgi.client.transport.shell import Shell
from corgi.client.transport.write_calls import WriteCall, current_call, write_call
from corgi.wire.dedup_messages import (
    GATHERED_BYTES,
    GATHERED_MAX,
    PublishEach,
    PublishEachLater,
    PublishEachReply,
    PublishOnce,
    PublishOnceReply,
)
from corgi.wire.delay_messages import PublishLater, PublishLaterReply

ALONE_MAX = 16  # publishes in flight, up to which each has its own request at once
SAME_DEADLINE_SHARE = 0.05  # of their timeout: calls of a key whose deadlines differ by less can share a request


class Item(NamedTuple):
    """A publish, the Paxos group of its partition, and the size limit of a batch in its topic.

    Attributes:
        marks: The result of ``marks_in``.
    """

    request: PublishOnce | PublishLater
    batch: bytes
    group: int
    bytes_max: int
    marks: tuple[Header, ...]

    @property
    def kind(self) -> object:
        """What the items of a shared request have in common."""
        request = self.request
        options = (request.is_delayed, request.window_ms) if isinstance(request, PublishOnce) else None
        return request.topic, request.partition, options, self.marks

    def fits(self, count: int, size: int) -> bool:
        """Return whether it can join this many items of this total size."""
        return count < GATHERED_MAX and size + len(self.batch) <= min(self.bytes_max, GATHERED_BYTES)


def marks_in(headers: Sequence[Header]) -> tuple[Header, ...]:
    """Return the headers by which a full disk or topic accepts a message. It accepts a command only as a whole."""
    return tuple([header for header in headers if header[0] in (FOLLOWS, RETRY_OF)])


class _Outcome(NamedTuple):
    """What a shared request has yielded for one item. With neither a reply nor an error, it must be sent again.

    Attributes:
        is_hindered: The request was refused because of other items, which now have their replies.
    """

    reply: PublishOnceReply | None
    error: CorgiError | None
    in_doubt: bool
    is_hindered: bool = False


class _Offer(NamedTuple):
    """The item of a call in a lane, with the time at which the call began."""

    item: Item
    began: float
    timeout_s: float
    call: WriteCall | None

    def can_follow(self, first: _Offer) -> bool:
        """Return whether it can share a request that ends at the deadline of ``first``."""
        apart_s = abs(self.began + self.timeout_s - first.began - first.timeout_s)
        return self.item.kind == first.item.kind and apart_s <= SAME_DEADLINE_SHARE * self.timeout_s


@dataclass(slots=True)
class _Gathering:
    """The items of a request that has not been sent yet, and the futures and turns of their callers."""

    items: list[Item] = field(default_factory=list)
    futures: list[asyncio.Future[_Outcome]] = field(default_factory=list)
    turns: list[Turn] = field(default_factory=list)
    size: int = 0

    def add(self, item: Item, future: asyncio.Future[_Outcome], turn: Turn | None, call: WriteCall | None) -> None:
        self.items.append(item)
        self.futures.append(future)
        self.size += len(item.batch)
        if turn is not None:
            self.turns.append(turn)
            turn.holders += 1
        if call is not None:
            call.unfinished += 1  # it remains so if the caller is cancelled


class Gatherer:
    """Sends ``PublishOnce`` and ``PublishLater``. Under load, those of one event loop iteration are combined."""

    def __init__(self, shell: Shell) -> None:
        self.shell = shell
        self.order = CallOrder(shell)
        self._due_times = LastDueTimes()
        self._in_flight = 0
        self._open: dict[object, _Gathering] = {}
        self._sending: set[asyncio.Task[None]] = set()

    async def send(self, item: Item, timeout_s: float) -> PublishOnceReply:
        """Publish an item in the running task's turn, as a step of a ``write_call``. Raises CorgiError."""
        shell, turn, began = self.shell, self.order.current(), self.shell.loop.time()
        if turn is not None:
            turn.offer = _Offer(item, began, timeout_s, current_call()) if self._can_share(item) else None
        self._in_flight += 1
        try:
            reply, left_s = None, timeout_s
            while reply is None:
                outcome = await self._share(item, turn, left_s)
                reply = outcome and _result_of(outcome, current_call())
                left_s = timeout_s if reply else time_left(shell, timeout_s, began)
                if reply is None and (outcome is None or not outcome.is_hindered):
                    reply = await self.send_alone(item, await self._wait_alone(turn, left_s) if outcome else left_s)
        finally:
            self._in_flight -= 1
        if not reply.duplicate:
            self._due_times.note(item.request, reply.due_ms)
        return reply

    async def _wait_alone(self, turn: Turn | None, timeout_s: float) -> float:
        """Wait to send an item whose shared request was refused, and return the remaining timeout."""
        if turn is not None:
            turn.offer = None
        return await self.order.wait(timeout_s)

    async def _share(self, item: Item, turn: Turn | None, timeout_s: float) -> _Outcome | None:
        """Wait for an item's turn. Under load, send it in a shared request. Raises "timeout"."""
        call, outcome = current_call(), None
        if turn is not None:
            began, was_first = self.shell.loop.time(), turn.previous is None
            await self.order.until_stored(turn, timeout_s)
            if not was_first:
                outcome = await self.order.until_first(turn, time_left(self.shell, timeout_s, began))
                if outcome is None:  # plain messages may have left the lane meanwhile
                    await self.order.until_stored(turn, time_left(self.shell, timeout_s, began))
            timeout_s = time_left(self.shell, timeout_s, began)
        if outcome is None:
            is_busy = self._in_flight > ALONE_MAX or (turn is not None and turn.following is not None)
            if not (is_busy and self._can_share(item)):
                return None
            outcome = await self._gather(item, turn, call, timeout_s)
        if call is not None:
            call.unfinished -= 1
        return outcome

    async def send_in_order(
        self, items: Sequence[Item], timeout_s: float, report: Callable[[Item, PublishOnceReply | CorgiError], None]
    ) -> None:
        """Store items with equal options in order, and report each result. Nothing is sent after the first error."""
        left = deque(items)
        while left:
            some = self._take(left)
            outcomes = await self._send_shared(some, timeout_s) if len(some) > 1 else [_Outcome(None, None, False)]
            if any(outcome.reply for outcome in outcomes):  # the others were refused because of these duplicates
                for item, outcome in zip(some, outcomes, strict=True):
                    if outcome.reply is not None:
                        report(item, outcome.reply)
                again = [item for item, outcome in zip(some, outcomes, strict=True) if outcome.reply is None]
                if not outcomes[0].in_doubt:
                    left.extendleft(reversed(again))
                    continue
                some, outcomes = again, [_Outcome(None, None, True)] * len(again)
            for at, item in enumerate(some):
                try:
                    report(item, await self._complete(item, outcomes[at], timeout_s))
                except CorgiError as error:
                    for unstored in some[at:] if outcomes[at].in_doubt else (item,):
                        report(unstored, error)
                    return

    @write_call
    async def _complete(self, item: Item, outcome: _Outcome, timeout_s: float) -> PublishOnceReply:
        return _result_of(outcome, current_call()) or await self.send_alone(item, timeout_s)

    def _take(self, left: deque[Item]) -> list[Item]:
        """Remove and return the first items that fit in one request."""
        some = [left.popleft()]
        size = len(some[0].batch)
        while left and self._can_share(some[0]) and left[0].fits(len(some), size):
            size += len(left[0].batch)
            some.append(left.popleft())
        return some

    def _can_share(self, item: Item) -> bool:
        is_named = isinstance(item.request, PublishOnce) and item.request.timer_name
        return not is_named and item.fits(1, len(item.batch))

    def _gather(
        self, item: Item, turn: Turn | None, call: WriteCall | None, timeout_s: float
    ) -> asyncio.Future[_Outcome]:
        self.shell.check_loop()
        key = item.kind, timeout_s
        gathering = self._open.get(key)
        if gathering is None or not item.fits(len(gathering.items), gathering.size):
            gathering = self._open[key] = _Gathering()
            task = start_task(self._flush(key, gathering, timeout_s), loop=self.shell.loop)
            self._sending.add(task)
            task.add_done_callback(self._sending.discard)
        future: asyncio.Future[_Outcome] = self.shell.loop.create_future()
        gathering.add(item, future, turn, call)
        return future

    async def _flush(self, key: object, gathering: _Gathering, timeout_s: float) -> None:
        if self._open.get(key) is gathering:
            del self._open[key]
        try:
            for turn in gathering.turns.copy():
                _take_following(gathering, turn)
            for future, outcome in zip(
                gathering.futures, await self._send_shared(gathering.items, timeout_s), strict=True
            ):
                if not future.done():
                    future.set_result(outcome)
        finally:
            for future in gathering.futures:
                future.cancel()
            for turn in gathering.turns:
                self.order.release(turn)

    async def send_alone(self, item: Item, timeout_s: float) -> PublishOnceReply:
        """Like ``send``, with a request of its own that is sent at once."""
        request = self._due_times.applied_to(item.request)
        asking = partial(ask_for, self.shell, request, group=item.group, payload=(item.batch,), timeout_s=timeout_s)
        if isinstance(item.request, PublishOnce):
            return await asking(PublishOnceReply)
        return PublishOnceReply(OK, due_ms=(await asking(PublishLaterReply)).due_ms)

    async def _send_shared(self, items: Sequence[Item], timeout_s: float) -> list[_Outcome]:
        first = items[0]
        kind = PublishEach if isinstance(first.request, PublishOnce) else PublishEachLater
        requests: tuple[Any, ...] = tuple([self._due_times.applied_to(item.request) for item in items])
        request = kind(first.request.topic, first.request.partition, requests)
        batches = (b"".join([item.batch for item in items]),)
        try:
            answer, asked = await ask(
                self.shell, request, group=first.group, judge=retryable_error, payload=batches, timeout_s=timeout_s
            )
        except CorgiError as error:  # a retryable one has lasted until the timeout
            is_final = error.in_doubt or error.retryable or error.code == "unreachable"
            return [_Outcome(None, error if is_final else None, error.in_doubt)] * len(items)
        if (refusal := error_in(answer)) is not None:
            in_doubt = asked.in_doubt or refusal.in_doubt  # it may then be stored, and forgotten during further retries
            return [_Outcome(None, refusal if in_doubt else None, in_doubt)] * len(items)
        replies = cast("PublishEachReply", answer).results
        is_hindered = any(replies) and not asked.in_doubt
        return [_Outcome(reply, None, asked.in_doubt, is_hindered) for reply in replies]


def _take_following(gathering: _Gathering, turn: Turn) -> None:
    """Add the calls that wait directly behind a turn to its request, as far as they can share it."""
    first: _Offer | None = turn.offer  # None if the call began before the feature level rose
    while first is not None and (following := turn.following) is not None and following.offer is not None:
        offer: _Offer = following.offer
        waiter = following.waiter
        if waiter is None or waiter.done():
            return
        if not (offer.can_follow(first) and offer.item.fits(len(gathering.items), gathering.size)):
            return
        following.waiter = None
        gathering.add(offer.item, waiter, turn := following, offer.call)


def _result_of(outcome: _Outcome, call: WriteCall | None) -> PublishOnceReply | None:
    """Note an outcome in a call, and return its reply. Raises its error."""
    reply, error, in_doubt, _ = outcome
    if call is not None:
        call.has_effect |= in_doubt or (reply is not None and not reply.duplicate)
    if error is not None:
        own = error.copy()
        own.in_doubt = in_doubt
        raise own
    return reply
