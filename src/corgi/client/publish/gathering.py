"""Deduplicated publishes and delayed or unique jobs that share a request and a command (``PublishEach``).

Such a request stores all of its items or none. An item without a result is sent again with its token, so a late copy of
the shared request cannot store it twice. An item that is sent alone gets its own error, if it was the one refused.

Invariant: a publish reports a refusal only if no request that carried it is in doubt.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple, cast

from corgi.base import levels
from corgi.base.errors import CorgiError
from corgi.base.records import Header
from corgi.client.transport.requests import ask, ask_for, error_in, retryable_error, time_left
from corgi.client.transport.shell import Shell
from corgi.client.transport.write_calls import current_call, write_call
from corgi.wire.dedup_messages import GATHERED_MAX, PublishEach, PublishEachReply, PublishOnce, PublishOnceReply

ALONE_MAX = 16  # publishes in flight, up to which each has its own request at once
GATHERED_BYTES = 128 * 1024  # they are stored as one batch


class Item(NamedTuple):
    """A publish, the Paxos group of its partition, and the size limit of a batch in its topic.

    Attributes:
        is_ordered: It must not be overtaken by a later call, which a shared request cannot promise.
        marks: The headers by which a full disk or topic accepts it. A command is accepted only if all its records are.
    """

    request: PublishOnce
    batch: bytes
    group: int
    bytes_max: int
    is_ordered: bool
    marks: tuple[Header, ...]

    def fits(self, count: int, size: int) -> bool:
        """Return whether it can join this many items of this total size."""
        return count < GATHERED_MAX and size + len(self.batch) <= min(self.bytes_max, GATHERED_BYTES)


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
    """Sends the ``PublishOnce`` requests of one client. Under load, those of one event loop iteration are combined."""

    def __init__(self, shell: Shell) -> None:
        self.shell = shell
        self._in_flight = 0
        self._open: dict[object, _Gathering] = {}
        self._sending: set[asyncio.Task[None]] = set()

    async def send(self, item: Item, timeout_s: float) -> PublishOnceReply:
        """Publish an item, as a step of a ``write_call``. Raises CorgiError."""
        self._in_flight += 1
        try:
            if self._in_flight > ALONE_MAX and not item.is_ordered and self._can_share(item):
                began = self.shell.loop.time()
                if (reply := _result_of(await self._wait(self._gather(item, timeout_s)))) is not None:
                    return reply
                timeout_s = time_left(self.shell, timeout_s, began)
            return await self._send_alone(item, timeout_s)
        finally:
            self._in_flight -= 1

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
        return _result_of(outcome) or await self._send_alone(item, timeout_s)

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
        return is_served and not item.request.timer_name and item.fits(1, len(item.batch))

    def _gather(self, item: Item, timeout_s: float) -> asyncio.Future[_Outcome]:
        self.shell.check_loop()
        request = item.request
        key = request.topic, request.partition, request.is_delayed, request.window_ms, timeout_s, item.marks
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

    @staticmethod
    async def _wait(future: asyncio.Future[_Outcome]) -> _Outcome:
        """Count the wait as an unfinished write, which it remains if the caller is cancelled."""
        if (call := current_call()) is not None:
            call.unfinished += 1
        outcome = await future
        if call is not None:
            call.unfinished -= 1
        return outcome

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

    async def _send_alone(self, item: Item, timeout_s: float) -> PublishOnceReply:
        return await ask_for(
            self.shell, item.request, PublishOnceReply, group=item.group, payload=(item.batch,), timeout_s=timeout_s
        )

    async def _send_shared(self, items: Sequence[Item], timeout_s: float) -> list[_Outcome]:
        first = items[0]
        request = PublishEach(first.request.topic, first.request.partition, tuple([item.request for item in items]))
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


def _result_of(outcome: _Outcome) -> PublishOnceReply | None:
    """Note an outcome in the current call, and return its reply. Raises its error."""
    reply, error, in_doubt = outcome
    if (call := current_call()) is not None:
        call.has_effect |= in_doubt or (reply is not None and not reply.duplicate)
    if error is not None:
        own = error.copy()
        own.in_doubt = in_doubt
        raise own
    return reply
