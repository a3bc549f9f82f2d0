"""Deduplicated, delayed and unique publishes that share a request and a command (``PublishEach``).

Such a request stores all of its items or none. An item without a result is sent again with its token, so a late copy of
the shared request cannot store it twice. An item that is sent alone gets its own error, if it was the one refused.

So an item in a shared request can be overtaken. A timer names its predecessor, which prevents that (``timer_order``).
A delayed or unique job with a key has none, so it is sent alone and at once.

Invariant: a publish reports a refusal only if no request that carried it is in doubt.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple, cast

from corgi.base import levels
from corgi.base.errors import OK, CorgiError
from corgi.base.job_headers import FOLLOWS, RETRY_OF
from corgi.base.records import Header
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


class Item(NamedTuple):
    """A publish, the Paxos group of its partition, and the size limit of a batch in its topic.

    Attributes:
        marks: The result of ``marks_in``.
        is_ordered: Later calls must not overtake it.
    """

    request: PublishOnce | PublishLater
    batch: bytes
    group: int
    bytes_max: int
    marks: tuple[Header, ...]
    is_ordered: bool = False

    def fits(self, count: int, size: int) -> bool:
        """Return whether it can join this many items of this total size."""
        return count < GATHERED_MAX and size + len(self.batch) <= min(self.bytes_max, GATHERED_BYTES)


def marks_in(headers: Sequence[Header]) -> tuple[Header, ...]:
    """Return the headers by which a full disk or topic accepts a message. It accepts a command only as a whole."""
    return tuple([header for header in headers if header[0] in (FOLLOWS, RETRY_OF)])


class _Outcome(NamedTuple):
    """What a shared request has yielded for one item. With neither a reply nor an error, it must be sent again."""

    reply: PublishOnceReply | None
    error: CorgiError | None
    in_doubt: bool


@dataclass(slots=True)
class _Gathering:
    """The items of a request that has not been sent yet, and the futures of their callers."""

    items: list[Item]
    futures: list[asyncio.Future[_Outcome]]
    size: int = 0


class Gatherer:
    """Sends ``PublishOnce`` and ``PublishLater``. Under load, those of one event loop iteration are combined."""

    def __init__(self, shell: Shell) -> None:
        self.shell = shell
        self._in_flight = 0
        self._open: dict[object, _Gathering] = {}
        self._sending: set[asyncio.Task[None]] = set()

    async def send(self, item: Item, timeout_s: float) -> PublishOnceReply:
        """Publish an item, as a step of a ``write_call``. Raises CorgiError."""
        self._in_flight += 1
        try:
            if item.is_ordered:
                return await self.send_alone(item, timeout_s)
            began = self.shell.loop.time()
            reply = await self._share(item, timeout_s)
            return reply or await self.send_alone(item, time_left(self.shell, timeout_s, began))
        finally:
            self._in_flight -= 1

    async def _share(self, item: Item, timeout_s: float) -> PublishOnceReply | None:
        """Under load, send an item in a shared request. Return None if it still needs its own. Raises CorgiError."""
        if self._in_flight <= ALONE_MAX:
            return None
        if not self._can_share(item):
            if self._sending and isinstance(item.request, PublishLater):  # before its predecessor, it would be refused
                self._open.clear()
                await asyncio.sleep(0)
            return None
        future = self._gather(item, timeout_s)
        if (call := current_call()) is not None:
            call.unfinished += 1  # it remains so if the caller is cancelled
        outcome = await future
        if call is not None:
            call.unfinished -= 1
        return _result_of(outcome, call)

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
        is_served = self.shell.core.routing.level >= levels.GATHERED_ENTRIES  # Until level 11: nodes may not know it
        is_named = isinstance(item.request, PublishOnce) and item.request.timer_name
        return is_served and not is_named and item.fits(1, len(item.batch))

    def _gather(self, item: Item, timeout_s: float) -> asyncio.Future[_Outcome]:
        self.shell.check_loop()
        request = item.request
        kind = (request.is_delayed, request.window_ms) if isinstance(request, PublishOnce) else None
        key = request.topic, request.partition, kind, timeout_s, item.marks
        gathering = self._open.get(key)
        if gathering is None or not item.fits(len(gathering.items), gathering.size):
            gathering = self._open[key] = _Gathering([], [])
            task = self.shell.loop.create_task(self._flush(key, gathering, timeout_s))
            self._sending.add(task)
            task.add_done_callback(self._sending.discard)
        future: asyncio.Future[_Outcome] = self.shell.loop.create_future()
        gathering.items.append(item)
        gathering.futures.append(future)
        gathering.size += len(item.batch)
        return future

    async def _flush(self, key: object, gathering: _Gathering, timeout_s: float) -> None:
        if self._open.get(key) is gathering:
            del self._open[key]
        try:
            for future, outcome in zip(
                gathering.futures, await self._send_shared(gathering.items, timeout_s), strict=True
            ):
                if not future.done():
                    future.set_result(outcome)
        finally:
            for future in gathering.futures:
                future.cancel()

    async def send_alone(self, item: Item, timeout_s: float) -> PublishOnceReply:
        """Like ``send``, with a request of its own that is sent at once."""
        asking = partial(
            ask_for, self.shell, item.request, group=item.group, payload=(item.batch,), timeout_s=timeout_s
        )
        if isinstance(item.request, PublishOnce):
            return await asking(PublishOnceReply)
        return PublishOnceReply(OK, due_ms=(await asking(PublishLaterReply)).due_ms)

    async def _send_shared(self, items: Sequence[Item], timeout_s: float) -> list[_Outcome]:
        first = items[0]
        kind = PublishEach if isinstance(first.request, PublishOnce) else PublishEachLater
        requests: tuple[Any, ...] = tuple([item.request for item in items])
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
        return [_Outcome(reply, None, asked.in_doubt) for reply in cast("PublishEachReply", answer).results]


def _result_of(outcome: _Outcome, call: WriteCall | None) -> PublishOnceReply | None:
    """Note an outcome in a call, and return its reply. Raises its error."""
    reply, error, in_doubt = outcome
    if call is not None:
        call.has_effect |= in_doubt or (reply is not None and not reply.duplicate)
    if error is not None:
        own = error.copy()
        own.in_doubt = in_doubt
        raise own
    return reply
