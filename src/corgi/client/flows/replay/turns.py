"""The order of one attempt: when a branch receives an outcome, when new work starts, and when the flow is idle.

An outcome's *position* is that of its last entry in the journal. The first run and every replay follow the same rules:

1. One outcome is handed out at a time, the lowest position first, and then the branches run until they are quiet.
2. An outcome waits until the function has reached every operation that was stored before it.
3. New work waits until no outcome is left to hand out, and the function has reached every stored operation.
4. A stored operation is passed over if no branch can reach it, as after a deploy that has removed it.
   A new patch is decided first, because its old path may lead there.
5. A timeout stands still while its branch is held back by this order, or waits for a slot.
6. A saga's stop is like an outcome, but it also waits for the running steps. New work waits for it.

Threads get no order, except that they do not pass a stop.
"""

import asyncio
from collections.abc import Callable
from heapq import heappop, heappush
from itertools import count
from math import inf
from typing import NamedTuple, Protocol

from corgi.base.jobs.flows import Entry
from corgi.client.flows.replay.branches import Branch, Branches
from corgi.client.flows.replay.shapes import Shape, shape_of, timeouts_of
from corgi.client.journals.journal import Journal

QUIET_ITERATIONS = 5  # of the event loop; the end of a task reaches the one that has gathered it within fewer
RESTLESS_ITERATIONS = 100  # after which the turns continue beside a branch that never pauses
CATCH_UP_S = 10.0, 3600.0  # a busy branch can delay a replay for as long as the first run took, within these limits
Future = asyncio.Future[None]


class Wait(NamedTuple):
    """``missing`` returns the least number of entries that can end it, or 0 once they are there.

    Any entry can end a sleep, but none needs to wake its job. One that ``lingers`` ends soon in any case.
    """

    missing: Callable[[], int] | None
    due_ms: float
    has_children: bool = False
    is_sleep: bool = False
    lingers: bool = False


class Idleness(Protocol):
    """What becomes of an attempt that has nothing to do."""

    def idle(self, *, is_proven: bool) -> None:
        """Note that operations wait, and none works. ``is_proven``: nothing but the flow can make a branch continue."""

    def has_slot(self) -> bool:
        """Return whether the attempt may work. If not, ``Turns.changed`` is called once it may."""


class Stopper(Protocol):
    """An open saga."""

    def stop_position(self) -> int | None:
        """Return the position of a stop that the function has not had."""

    def reaches_to(self) -> int:
        """Return the position before which all operations were begun without knowledge of that stop."""

    def stop(self) -> None: ...

    def stops(self, branch: Branch) -> bool:
        """Return whether a branch may take no further step."""


class Turns:
    """Each method that waits parks its branch.

    Attributes:
        active: The number of operations that are not parked, and of the requests that are made for them.
        changes: The number of calls of ``changed``.
        waits: The branches that wait for entries or times.
        last_waits: What they waited for when the attempt ended.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        branches: Branches,
        journal: Journal,
        is_reached: Callable[[Entry], bool],
        idleness: Idleness,
    ) -> None:
        self.active = 0
        self.changes = 0
        self.waits: dict[Future, Wait] = {}
        self.last_waits: tuple[Wait, ...] = ()
        self.is_closed = False
        self.stopper: Stopper | None = None
        self._loop = loop
        self._branches = branches
        self._journal = journal
        self._is_reached = is_reached
        self._idleness = idleness
        self._parked: dict[Future, Branch] = {}
        self._outcomes: list[tuple[tuple[float, float], int, Future]] = []  # a heap
        self._starts: list[tuple[float, int, Future]] = []
        self._patching: set[Branch] = set()
        self._cancelled_before: dict[Future, Entry] = {}
        self._paused: dict[Future, list[tuple[asyncio.Timeout, float]]] = {}  # each with the seconds that are left
        self._numbers = count()
        self._reached = 0  # how many of the journal's own entries have been reached or passed over
        self._seen_count = self._seen_arrivals = 0
        self._seen_changes = self._quiet = self._restless = 0
        self._is_running = False
        self._patience: asyncio.TimerHandle | None = None
        self._held_since = inf

    @property
    def has_parked(self) -> bool:
        return bool(self._parked)

    @property
    def is_parked(self) -> bool:
        """Whether nothing but the flow can make a branch continue."""
        return not (self.is_closed or self.active) and shape_of(self._branches) is Shape.PARKED

    # For operations

    async def receive(self, branch: Branch, position: float, due_ms: float = 0) -> None:
        """Return when the outcome at this position is next. Sleeps with the same one end in their order."""
        if not self.may_continue(branch):
            position = -1 if branch.is_thread and position < self._stop() else position  # it waits only for a slot
            heappush(self._outcomes, ((position, due_ms), next(self._numbers), future := self._loop.create_future()))
            await self._park(branch, future)

    async def start(self, branch: Branch, due_ms: float = inf) -> None:
        """Return when new work may start. Timers that are due together start in their order."""
        if branch.is_thread and self._stop() == inf:
            await self.receive(branch, -1)
        elif not self.may_continue(branch):
            self._starts.append((due_ms, next(self._numbers), future := self._loop.create_future()))
            await self._park(branch, future)

    async def start_patch(self, branch: Branch) -> None:
        """Like ``start``, but also return once no other branch can reach a stored operation."""
        self._patching.add(branch)
        try:
            await self.start(branch)
        finally:
            self._patching.discard(branch)

    async def wait(self, branch: Branch, wait: Wait, left_s: float) -> None:
        """Return when a wait's entries have arrived, or after this time."""
        self.waits[future := self._loop.create_future()] = wait
        timer = None if left_s == inf else self._loop.call_later(left_s, self._resume, future)
        try:
            await self._park(branch, future)
        finally:
            if timer is not None:
                timer.cancel()

    async def await_cancellation(self, branch: Branch, cancellation: Entry) -> None:
        """Wait for the function to repeat a stored cancellation. Return only if it would otherwise wait for ever."""
        self._cancelled_before[future := self._loop.create_future()] = cancellation
        await self._park(branch, future)

    def changed(self) -> None:
        """Note that a branch has run, or that the journal or ``active`` has changed."""
        self.changes += 1
        if self.waits and self._seen_count != self._journal.count:
            self._end_waits()
        if self._parked and not (self._is_running or self.is_closed):
            self._is_running, self._restless = True, 0
            self._loop.call_soon(self._await_quiet)

    def _end_waits(self) -> None:
        has_arrivals = self._seen_arrivals != self._journal.arrivals
        self._seen_count, self._seen_arrivals = self._journal.count, self._journal.arrivals
        waits = [(future, wait.missing) for future, wait in self.waits.items() if has_arrivals or wait.is_sleep]
        for future in [future for future, missing in waits if missing is not None and not missing()]:
            self._resume(future)

    def close(self) -> None:
        if not self.is_closed:
            # Their functions would keep the flow's values in a reference cycle.
            self.last_waits = tuple([wait._replace(missing=wait.missing and int) for wait in self.waits.values()])
        self.is_closed = True
        self._end_patience()
        for future in list(self._parked):
            future.cancel()

    def detach(self, idleness: Idleness) -> None:
        """Drop the references to the flow after ``close``. They would keep its values in a reference cycle."""
        self._idleness, self._is_reached = idleness, lambda _: True

    def may_continue(self, branch: Branch) -> bool:
        """Return whether a branch needs no turn, because it is a thread or has nothing beside it."""
        if self.is_closed or self.is_stopped(branch):
            raise asyncio.CancelledError
        if self.stopper is not None and self._stop() < inf:
            return False
        is_alone = len(self._branches.live) <= 1 and self.active == 1 and not self._parked
        return (is_alone or branch.is_thread) and self._idleness.has_slot()

    def is_stopped(self, branch: Branch) -> bool:
        return self.stopper is not None and self.stopper.stops(branch)

    def cancel_stopped(self) -> None:
        for future in [future for future, branch in self._parked.items() if self.is_stopped(branch)]:
            future.cancel()

    def _stop(self) -> float:
        position = None if self.stopper is None else self.stopper.stop_position()
        return inf if position is None else position

    async def _park(self, branch: Branch, future: Future) -> None:
        self._parked[future] = branch
        branch.is_parked = True
        self.active -= 1
        if self.is_closed or self.is_stopped(branch):
            future.cancel()
        self.changed()
        try:
            await future
        finally:
            self._resume(future)

    def _resume(self, future: Future) -> None:
        if (branch := self._parked.pop(future, None)) is not None:
            self.waits.pop(future, None)
            self._cancelled_before.pop(future, None)
            for timeout, left_s in self._paused.pop(future, ()):
                if not timeout.expired():
                    timeout.reschedule(self._loop.time() + left_s)
            branch.is_parked = False
            self.active += 1
            if not future.done():
                future.set_result(None)
            self.changed()

    # Turns

    def _await_quiet(self) -> None:
        self._quiet = self._quiet + 1 if self._seen_changes == self.changes else 0
        self._seen_changes = self.changes
        self._restless += 1
        is_alone = len(self._branches.live) <= 1 and not self.active
        if is_alone or self._quiet >= QUIET_ITERATIONS or self._restless >= RESTLESS_ITERATIONS:
            self._is_running = False
            if not self.is_closed:
                self._take_turn()
        else:
            self._loop.call_soon(self._await_quiet)

    def _take_turn(self) -> None:
        while self._outcomes and self._outcomes[0][2].done():
            heappop(self._outcomes)
        if not self._outcomes:
            self._starts = [start for start in self._starts if not start[2].done()]
        position, stop = self._outcomes[0][0][0] if self._outcomes else inf, self._stop()
        stopper = self.stopper if stop < inf and stop <= position else None
        position = position if stopper is None else stopper.reaches_to()
        can_be_held = self._outcomes or self._starts or self._cancelled_before or stopper
        while can_be_held and (unreached := self._first_unreached()) and unreached[0] < position:
            if not self._passes_over(unreached[1]):
                self._pause_timeouts()
                if not self.active:
                    self._idleness.idle(is_proven=False)
                return
            if self._continues_patches():
                return
            self._reached += 1
        self._end_patience()
        if stopper is not None:
            if not self.active and self._idleness.has_slot():
                stopper.stop()
        elif self._outcomes or self._starts:
            if self._idleness.has_slot():
                self._continue()
            else:
                self._pause_timeouts()
        elif self._parked and not self.active:
            self._rest()

    def _continue(self) -> None:
        if self._outcomes:
            self._resume(heappop(self._outcomes)[2])
            return
        starts, self._starts = sorted(self._starts), []
        for _, _, future in starts:
            self._resume(future)

    def _continues_patches(self) -> bool:
        patches = [future for future, branch in self._parked.items() if branch in self._patching]
        for future in patches:
            self._resume(future)
        return bool(patches)

    def _rest(self) -> None:
        lingers = any(wait.lingers for wait in self.waits.values())
        is_proven = not lingers and shape_of(self._branches) is Shape.PARKED
        if self.waits or not is_proven:
            self._idleness.idle(is_proven=is_proven)
            return
        for future in list(self._cancelled_before):
            self._resume(future)

    def _first_unreached(self) -> tuple[int, Entry] | None:
        own = self._journal.own
        while self._reached < len(own) and self._is_reached(own[self._reached][1]):
            self._reached += 1
        return own[self._reached] if self._reached < len(own) else None

    def _passes_over(self, entry: Entry) -> bool:
        """Return whether no branch will reach an entry. A lock may be held by one whose new work waits."""
        shape = shape_of(self._branches)
        waiting = next((future for future, one in self._cancelled_before.items() if one is entry), None)
        if waiting is not None:
            return self._gives_up(waiting, entry, shape)
        return shape <= Shape.TIMED or (shape is Shape.LOCKED and bool(self._starts)) or self._has_waited_for(entry)

    def _gives_up(self, waiting: Future, cancellation: Entry, shape: Shape) -> bool:
        """If only one timeout can repeat a cancellation, it need not take its time again."""
        if shape is Shape.TIMED:
            timeouts = [one for branch in self._parked[waiting].with_ancestors() for one in timeouts_of(branch)]
            if len(timeouts) == 1:
                timeouts[0].reschedule(self._loop.time())
            return not timeouts
        if shape is Shape.PARKED:
            return True
        if self._journal.is_passed(cancellation) or not self._has_waited_for(cancellation):
            return False
        self._resume(waiting)  # the attempt that has cancelled it may have died of the same cause
        return True

    def _has_waited_for(self, entry: Entry) -> bool:
        now, (least_s, most_s) = self._loop.time(), CATCH_UP_S
        self._held_since = min(self._held_since, now)
        took_s = max(entry.time_ms - self._journal.born_ms, 0) / 1000
        due = self._held_since + min(least_s + took_s, most_s)
        if self._patience is not None:
            self._patience.cancel()
        self._patience = None if now >= due else self._loop.call_later(due - now + 0.001, self.changed)
        return now >= due

    def _pause_timeouts(self) -> None:
        for _, _, future in (*self._outcomes, *self._starts):
            if future in self._parked and future not in self._paused:
                timeouts = timeouts_of(self._parked[future])
                self._paused[future] = [(one, (one.when() or 0) - self._loop.time()) for one in timeouts]
                for timeout in timeouts:
                    timeout.reschedule(None)

    def _end_patience(self) -> None:
        if self._patience is not None:
            self._patience.cancel()
        self._patience, self._held_since = None, inf
