"""Long work in steps between the turns of the loop, so that no answer holds up everybody else's.

Work is an iterator that does a little each time it is asked. What fits into a turn is done at once; the rest waits in
line, and each turn goes on with it, one step of each after the other.

Invariant: a turn takes at most STEPS_PER_TURN steps at its end, and as many on the way there, however many ask.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TypeVar

from corgi.base.ports import ClientSession

STEPS_PER_TURN = 8
STEP = 100  # small things, of up to ten microseconds each, that are done in one step
PART = 4 * STEP  # things that are done together, in one command of the log, say

T = TypeVar("T")
_END = object()


class Steps:
    """All long work of a node. ``later`` has something called at the end of the turn."""

    __slots__ = ("_called", "_later", "_left", "_lines", "_waiting")

    def __init__(self, later: Callable[[Callable[[], None]], None]) -> None:
        self._later = later
        self._waiting: deque[Iterator[object]] = deque()
        self._left = STEPS_PER_TURN
        self._called = False  # the end of this turn goes on with it
        self._lines: dict[object, deque[Iterator[object]]] = {}

    def run(self, work: Iterator[object]) -> None:
        """Begin this work; all of it is done when this returns, if the turn has room for it."""
        self._call()
        while self._left:
            self._left -= 1
            if next(work, _END) is _END:
                return
            if self._waiting:
                break
        self._waiting.append(work)

    def run_in_line(self, who: object, work: Iterator[object]) -> None:
        """As ``run``, but behind what was begun for the same one before."""
        line = self._lines.get(who)
        if line is not None:
            line.append(work)
            return
        line = self._lines[who] = deque([work])
        self.run(self._go_through(who, line))

    def _go_through(self, who: object, line: deque[Iterator[object]]) -> Iterator[object]:
        try:
            while line:
                yield from line.popleft()
        finally:
            del self._lines[who]

    def _call(self) -> None:
        if not self._called:
            self._called = True
            self._later(self._continue)

    def _continue(self) -> None:
        """The end of a turn."""
        self._called = False
        self._left = STEPS_PER_TURN
        for _ in range(STEPS_PER_TURN):
            if not self._waiting:
                return
            work = self._waiting.popleft()
            if next(work, _END) is not _END:
                self._waiting.append(work)
        if self._waiting:
            self._call()


def in_steps(items: Iterable[T], do: Callable[[T], int | None]) -> Iterator[None]:
    """``do`` for each of the things, STEP of them in a step. One that is larger tells for how many it counts."""
    done = 0
    for item in items:
        done += do(item) or 1
        if done >= STEP:
            done = 0
            yield


def in_parts(items: Sequence[T], do: Callable[[int, Sequence[T]], None]) -> Iterator[None]:
    """``do`` for PART of the things at a time, and the place of the first of them; once if there are none."""
    for first in range(0, max(len(items), 1), PART):
        for _ in range(PART // STEP if first else 0):
            yield
        do(first, items[first : first + PART])


def for_client(
    client: ClientSession, items: Iterable[T], do: Callable[[T], int | None], then: Callable[[], None]
) -> Iterator[None]:
    """As ``in_steps``, and then ``then``; nothing more when the client is gone."""
    for _ in in_steps(items, do):
        yield
        if client.closed:
            return
    then()
