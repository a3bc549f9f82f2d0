"""Keeps messages that may crash this process apart, so that a crash shows which one caused it."""

from __future__ import annotations

from collections.abc import Callable, Hashable


class Isolation:
    """The suspects that one client is running. They run together, unless one of them must run alone."""

    def __init__(self) -> None:
        self.running: dict[Hashable, None] = {}
        self._alone = False
        self._waiting: list[Callable[[], None]] = []

    def enter(self, suspect: Hashable, retry: Callable[[], None], *, alone: bool) -> bool:
        """Return whether the suspect may run now. If not, ``retry`` is called when no other is running."""
        if self.running and (alone or self._alone):
            self._waiting.append(retry)
            return False
        self.running[suspect], self._alone = None, alone
        return True

    def leave(self, suspect: Hashable) -> None:
        self.running.pop(suspect, None)
        if not self.running:
            waiting, self._waiting = self._waiting, []
            for retry in waiting:
                retry()
