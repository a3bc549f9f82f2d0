"""Long-running work, split into steps across event loop iterations so that one request does not block the others.

A job is an iterator that does a little work per ``next``. What fits in the current iteration runs immediately. The rest
is queued, and later iterations advance the queued jobs in round-robin order. A job runs in its creator's scope.

Invariant: an iteration runs at most STEPS_PER_TURN steps at its end, and as many before that, regardless of load.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence

from corgi.broker.service.futures import Future
from corgi.broker.service.scopes import Owner, Scopes

STEPS_PER_TURN = 8
STEP = 100  # items of up to ten microseconds each per step
PART = 4 * STEP  # items that are handled together, for example in one command

_END = sentinel("_END")


class Steps:
    """The queue of a node's long-running jobs. ``later`` schedules a call for the end of the iteration."""

    __slots__ = ("_called", "_continuing", "_later", "_left", "_scopes", "_serial_jobs", "_waiting")

    def __init__(self, later: Callable[[Callable[[], None]], None], scopes: Scopes) -> None:
        self._later = later
        self._scopes = scopes
        self._waiting: deque[tuple[Owner, Iterator[object]]] = deque()
        self._left = STEPS_PER_TURN
        self._called = False  # a continuation is scheduled
        self._continuing = False  # the queued jobs are being advanced
        self._serial_jobs: dict[object, deque[Iterator[object]]] = {}

    def run(self, work: Iterator[object]) -> None:
        """Start a job. It is finished on return if the iteration's budget allows."""
        self._call()
        while self._left:
            self._left -= 1
            if next(work, _END) is _END:
                return
            if self._waiting:
                break
        self._waiting.append((self._scopes.current, work))

    def next_step(self) -> Future[None]:
        """Wait until a coroutine may take a step. It takes turns with the queued jobs."""
        self._call()
        turn: Future[None] = Future()
        if self._left and not (self._waiting or self._continuing):
            self._left -= 1
            turn.resolve(None)
        else:
            self._waiting.append((self._scopes.current, _granting(turn)))
        return turn

    def run_serially(self, owner: object, work: Iterator[object]) -> None:
        """Like ``run``, but after the earlier jobs with the same ``owner``."""
        jobs = self._serial_jobs.get(owner)
        if jobs is not None:
            jobs.append(work)
            return
        jobs = self._serial_jobs[owner] = deque([work])
        self.run(self._run_queued(owner, jobs))

    def _run_queued(self, owner: object, jobs: deque[Iterator[object]]) -> Iterator[object]:
        try:
            while jobs:
                yield from jobs.popleft()
        finally:
            del self._serial_jobs[owner]

    def _call(self) -> None:
        if not self._called:
            self._called = True
            self._later(self._continue)

    def _continue(self) -> None:
        """Advance the queued jobs at the end of an iteration."""
        self._called = False
        self._left = STEPS_PER_TURN
        self._continuing = True
        try:
            for _ in range(STEPS_PER_TURN):
                if not self._waiting:
                    return
                owner, work = self._waiting.popleft()
                self._scopes.call_as(owner, self._step, work)
        finally:
            self._continuing = False
        if self._waiting:
            self._call()

    def _step(self, work: Iterator[object]) -> None:
        if next(work, _END) is not _END:
            self._waiting.append((self._scopes.current, work))


def _granting(turn: Future[None]) -> Iterator[None]:
    turn.resolve(None)
    yield from ()


def in_steps[T](items: Iterable[T], do: Callable[[T], int | None]) -> Iterator[None]:
    """Call ``do`` for each item, STEP items per step. For a costly item, ``do`` returns how many it counts as."""
    done = 0
    for item in items:
        done += do(item) or 1
        if done >= STEP:
            done = 0
            yield


def in_parts[T](items: Sequence[T], do: Callable[[int, Sequence[T]], None]) -> Iterator[None]:
    """Call ``do`` with the start index and the items of each slice of PART items; once if there are none."""
    for first in range(0, max(len(items), 1), PART):
        for _ in range(PART // STEP if first else 0):
            yield
        do(first, items[first : first + PART])
