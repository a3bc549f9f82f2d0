"""Keeps messages that may crash this process apart, so that a crash shows which one caused it."""

from collections.abc import Callable, Hashable, Iterable
from typing import NamedTuple


class Deadlines(NamedTuple):
    """Until when a suspect excludes the jobs whose result its client awaits, and until when all others."""

    for_awaited: float
    for_others: float


class Isolation:
    """The suspects that one client is running. They run together, unless one of them must run alone.

    One that is *exclusive* also keeps the jobs that are not suspects from starting, because a crash uses its attempt.
    A suspect excludes others only until its deadlines, because it may be waiting for one of them.

    Attributes:
        running: The deadlines of each admitted suspect.
        awaited: The number of callers that wait for each job's result, by its token.
        exclusive: The admitted suspects that are exclusive.
        consumers: For each consumer of queues, a function that returns how many of its handlers have jobs.
    """

    def __init__(self) -> None:
        self.running: dict[Hashable, Deadlines] = {}
        self.awaited: dict[bytes, int] = {}
        self.exclusive: set[Hashable] = set()
        self.consumers: dict[Hashable, Callable[[], int | None]] = {}
        self._alone: set[Hashable] = set()
        self._waiting: dict[Hashable, Callable[[], None]] = {}

    def enter(
        self,
        suspect: Hashable,
        retry: Callable[[], None],
        now: float,
        until: Deadlines,
        *,
        alone: bool,
        token: bytes | None = None,
    ) -> bool:
        """Return whether the suspect may run now. If not, ``retry`` is called when the last obstacle leaves.

        A deadline that passes calls nothing, so the caller must also try again by itself.
        """
        if self._excludes(self.running if alone else self._alone, now, is_awaited=token in self.awaited):
            self._waiting[suspect] = retry
            return False
        self.running[suspect] = until
        if alone:
            self._alone.add(suspect)
        return True

    def lets_pass(self, job: Hashable, retry: Callable[[], None], now: float, token: bytes | None) -> bool:
        """Like ``enter``, for a job that is not a suspect. It need not leave."""
        if self._excludes(self.exclusive, now, is_awaited=token in self.awaited):
            self._waiting[job] = retry
            return False
        return True

    def is_drained(self) -> bool:
        """Return whether no handler has a job."""
        return not any(running() for running in self.consumers.values())

    def set_deadlines(self, suspect: Hashable, until: Deadlines) -> None:
        self.running[suspect] = until

    def stop_waiting(self, suspect: Hashable) -> None:
        self._waiting.pop(suspect, None)

    def leave(self, suspect: Hashable, now: float) -> None:
        self.running.pop(suspect, None)
        self._alone.discard(suspect)
        self.exclusive.discard(suspect)
        if self._waiting and not self._excludes(self.running, now, is_awaited=True):
            waiting, self._waiting = self._waiting, {}
            for retry in waiting.values():
                retry()

    def begin_wait(self, token: bytes) -> None:
        """Record that a caller waits for the result of this job, until ``end_wait``."""
        self.awaited[token] = self.awaited.get(token, 0) + 1

    def end_wait(self, token: bytes) -> None:
        if others := self.awaited.pop(token) - 1:
            self.awaited[token] = others

    def _excludes(self, suspects: Iterable[Hashable], now: float, *, is_awaited: bool) -> bool:
        deadlines = (self.running[suspect] for suspect in suspects)
        return any(now < (one.for_awaited if is_awaited else one.for_others) for one in deadlines)
