"""Keeps messages that may crash this process apart, so that a crash shows which one caused it."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable


class Isolation:
    """The suspects that one client is running. They run together, unless one of them must run alone.

    A suspect excludes others only until its deadline, because it may be waiting for one of them.

    Attributes:
        running: The deadline of each admitted suspect.
    """

    def __init__(self) -> None:
        self.running: dict[Hashable, float] = {}
        self._alone: set[Hashable] = set()
        self._waiting: dict[Hashable, Callable[[], None]] = {}

    def enter(self, suspect: Hashable, retry: Callable[[], None], now: float, until: float, *, alone: bool) -> bool:
        """Return whether the suspect may run now. If not, ``retry`` is called when the last obstacle leaves.

        A deadline that passes calls nothing, so the caller must also try again by itself.
        """
        if self._excludes(self.running if alone else self._alone, now):
            self._waiting[suspect] = retry
            return False
        self.running[suspect] = until
        if alone:
            self._alone.add(suspect)
        return True

    def set_deadline(self, suspect: Hashable, until: float) -> None:
        self.running[suspect] = until

    def stop_waiting(self, suspect: Hashable) -> None:
        self._waiting.pop(suspect, None)

    def leave(self, suspect: Hashable, now: float) -> None:
        self.running.pop(suspect, None)
        self._alone.discard(suspect)
        if self._waiting and not self._excludes(self.running, now):
            waiting, self._waiting = self._waiting, {}
            for retry in waiting.values():
                retry()

    def _excludes(self, suspects: Iterable[Hashable], now: float) -> bool:
        return any(self.running[suspect] > now for suspect in suspects)
