"""Suspension of an attempt whose operations all wait.

It is *suspended* on proof that none of its branches can continue unaided: it reports its waits to the leader.
If that brings no news, its function is interrupted and its job postponed. Otherwise it *stays*: it lends out its slot,
and asks the leader for news.

A flow that will probably continue within LINGER_S *lingers*: it stays for that long, which saves a replay.
If its worker then has no slot for it within LINGER_S, it leaves after all, so that another worker can continue it.
"""

import asyncio
from collections.abc import Coroutine
from math import ceil, inf
from typing import Any, Protocol

from corgi.client.consume.delivered import Delivered
from corgi.client.consume.handlers.attempt import Attempt
from corgi.client.consume.handlers.slots import Slots
from corgi.client.consume.retry_policy import Waiting
from corgi.client.flows.replay.journal_updates import JournalUpdates
from corgi.client.flows.replay.lingering import LINGER_S
from corgi.client.flows.replay.turns import Turns
from corgi.client.journals.journal import Journal
from corgi.wire.queue_bounds import DELAY_MS_MAX

RECHECK_S = 86_400.0  # after which a caller checks that its children still exist; no notice reports a deleted topic
FOLLOW_PAUSE_S = 0.05
UNANSWERED_PAUSE_S = 1.0  # between two requests that have brought no news
LEND_AFTER_S = 0.05  # a branch between two steps need not compete for its slot
LINGERING_ENTRIES = 32  # a shorter journal is replayed quickly


class IdleFlow(Protocol):
    turns: Turns
    journal: Journal
    job: Delivered[bytes]

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]: ...

    async def store_decisions(self) -> None: ...

    async def update(self, *, awaits: int = 0) -> None: ...

    def interrupt(self, reason: Exception, *, hides_errors: bool = False) -> None: ...


class EndedIdleness:
    """That of an attempt that has ended. It does not refer to the flow, whose values are therefore freed at once."""

    def idle(self, *, is_proven: bool) -> None: ...

    def has_slot(self) -> bool:
        return True

    def follow_journal(self) -> None: ...

    async def is_idle(self) -> bool:
        return False

    def close(self) -> None: ...


class Idleness:
    """Implements ``turns.Idleness`` and ``slots.Lender``."""

    def __init__(self, flow: IdleFlow, updates: JournalUpdates, slots: Slots, attempt: Attempt) -> None:
        self._flow = flow
        self._updates = updates
        self._loop = updates.shell.loop
        self._slots = slots
        self._attempt = attempt
        self._idle_at = -1  # the ``changes`` of the turns at that time
        self._is_proven = False
        self._suspending: asyncio.Task[None] | None = None
        self._following: asyncio.TimerHandle | asyncio.Task[None] | None = None
        self._lending: asyncio.TimerHandle | None = None
        self._reclaimed: asyncio.Future[None] | None = None
        self._leaving: asyncio.TimerHandle | None = None  # while it waits for a slot
        self._reading: asyncio.Future[None] | None = None  # while it lingers
        self._is_evicted = False

    def idle(self, *, is_proven: bool) -> None:
        self._idle_at = self._flow.turns.changes
        self._is_proven = is_proven and not self._flow.journal.has_threads
        if self._should_linger():
            self._is_proven = False
            self._linger()
        elif self._is_proven:
            self._suspending = self._suspending or self._flow.spawn(self._suspend())
        elif self._lending is None and self._reclaimed is None and not self._attempt.is_lent:
            self._lending = self._loop.call_later(LEND_AFTER_S, self._lend)

    def has_slot(self) -> bool:
        if self._lending is not None:
            self._end_lending()
        if self._attempt.is_lent:
            self._reclaimed = self._slots.reclaim(self._attempt)
            self._reclaimed.add_done_callback(self._continue)
            self._leaving = self._loop.call_later(LINGER_S, self._leave)
        return self._reclaimed is None

    def follow_journal(self) -> None:
        """Read the entries of others while the function waits for one, and is not suspended."""
        if self._following is None:  # most attempts are suspended before this begins
            self._following = self._loop.call_later(FOLLOW_PAUSE_S, self._follow_unless_suspending)

    async def is_idle(self) -> bool:
        """Return whether a staying attempt still waits, and has read all its news."""
        known = self._flow.journal.count
        await asyncio.wait([self._flow.spawn(self._flow.update())])
        return self._attempt.is_lent and self._flow.journal.count == known and not self._lingers()

    def close(self) -> None:
        if self._reading is not None:
            self._reading.cancel()
        if self._following is not None:
            self._following.cancel()
            self._following = None
        if self._reclaimed is not None or not self.has_slot():
            self._reclaimed.remove_done_callback(self._continue)  # type: ignore[union-attr]
        self._end_leaving()

    def _leave(self) -> None:
        flow = self._flow

        async def leave() -> None:
            await flow.store_decisions()
            if self._reclaimed is not None and flow.turns.is_parked:
                flow.interrupt(Waiting(0))

        if flow.turns.is_parked and not flow.journal.has_threads:
            _ = flow.spawn(leave())

    def _end_leaving(self) -> None:
        if self._leaving is not None:
            self._leaving.cancel()
            self._leaving = None

    def _continue(self, _: object) -> None:
        self._reclaimed = None
        self._end_leaving()
        self._attempt.restart_timeout(self._attempt.timeout_s)
        self._flow.turns.changed()

    def _end_lending(self) -> None:
        if self._lending is not None:
            self._lending.cancel()
            self._lending = None

    def _lend(self) -> None:
        self._lending = None
        if not (self._flow.turns.is_closed or self._flow.turns.active):
            self._slots.lend(self._attempt, self)
            self._restart_following()

    def _follow_unless_suspending(self) -> None:
        self._following = None
        if self._suspending is None and not self._lingers():
            self._restart_following()
        else:
            self.follow_journal()

    def _restart_following(self) -> None:
        if self._following is not None:
            self._following.cancel()
        self._following = self._flow.spawn(self._follow())

    async def _follow(self) -> None:
        flow = self._flow
        if self._attempt.is_lent:
            await flow.store_decisions()
        while flow.turns.waits:
            began, known = self._loop.time(), flow.journal.count
            count = await self._updates.await_entry(flow.job, known, is_idle=self._attempt.is_lent)
            if count > flow.journal.count:
                await flow.update()
            await asyncio.sleep(FOLLOW_PAUSE_S if count > known else began + UNANSWERED_PAUSE_S - self._loop.time())
        self._following = None

    async def _suspend(self) -> None:
        turns = self._flow.turns
        try:
            while self._is_proven and turns.changes == self._idle_at:
                proven_at, known = self._idle_at, self._flow.journal.count
                await self._flow.store_decisions()
                await self._flow.update(awaits=self._awaited())
                if turns.changes == proven_at and self._flow.journal.count == known:
                    self._flow.interrupt(Waiting(self._postponement_s()))
                    return
        finally:
            self._suspending = None

    def _lingers(self) -> bool:
        return any(wait.lingers for wait in self._flow.turns.waits.values())

    def _should_linger(self) -> bool:
        if self._lingers():
            return True
        waits = self._flow.turns.waits.values()
        if not self._is_proven or self._flow.journal.count < LINGERING_ENTRIES or len(waits) != 1:
            return False
        is_due_soon = next(iter(waits)).due_ms < self._updates.now_ms() + LINGER_S * 1000
        return is_due_soon and self._slots.may_linger(self._attempt)

    def _linger(self) -> None:
        flow = self._flow
        if not self._attempt.is_lent and self._reclaimed is None:
            self._end_lending()
            self._slots.lend(self._attempt, self)
            if isinstance(self._following, asyncio.Task):  # its request says that the attempt works
                self._restart_following()
        if self._reading is not None:
            self._reading.cancel()
        if count := self._awaited():
            self._reading = self._updates.lingering.read(flow.job, flow.journal, count)
            self._reading.add_done_callback(self._note_read)

    def _note_read(self, reading: asyncio.Future[None]) -> None:
        if not reading.cancelled():
            self._flow.turns.changed()

    def evict(self, limit_s: float) -> None:
        """End a staying attempt. Its function may take that for an error, which then does not count."""

        async def evict() -> None:
            await self._flow.store_decisions()
            known = self._flow.journal.count
            await self._flow.update(awaits=1)
            delay_s = min(limit_s, self._postponement_s()) if self._flow.journal.count == known else 0
            self._flow.interrupt(Waiting(delay_s), hides_errors=True)

        if not self._is_evicted:
            self._is_evicted = True
            _ = self._flow.spawn(evict())

    def _awaited(self) -> int:
        waits = self._flow.turns.waits.values()
        missing = [wait.missing() for wait in waits if wait.missing is not None and not wait.is_sleep]
        return max(min(missing), 1) if missing else 0

    def _postponement_s(self) -> float:
        waits = self._flow.turns.waits.values()
        left_ms = min(min([wait.due_ms for wait in waits], default=0) - self._updates.now_ms(), DELAY_MS_MAX)
        has_children = any(wait.has_children for wait in waits)
        recheck_s = RECHECK_S * (1 - self._updates.shell.chance() / 4) if has_children else inf
        return min(ceil(max(left_ms, 0)) / 1000, recheck_s)
