"""Keeps messages that may crash this process apart, so that a crash shows which one caused it."""

from __future__ import annotations

from collections.abc import Callable, Hashable


class Isolation:
    """The suspects that one client is running. They run together, unless one of them must run alone."""

    def __init__(self) -> None:
        self.running: dict[Hashable, None] = {}
        self._alone = False
        self.exclusive: object = None  # while this token is set, runs start no other job
        self.waiting: dict[Callable[[], None], None] = {}

    def enter(self, suspect: Hashable, retry: Callable[[], None], *, alone: bool) -> bool:
        """Return whether the suspect may run now. If not, ``retry`` is called when no other is running."""
        if self.running and (alone or self._alone):
            self.waiting[retry] = None
            return False
        self.running[suspect], self._alone = None, alone
        return True

    def leave(self, suspect: Hashable) -> None:
        self.running.pop(suspect, None)
        if not self.running:
            self.resume(self.exclusive)

    def resume(self, token: object) -> None:
        if token is self.exclusive:
            self.exclusive = None
            waiting, self.waiting = self.waiting, {}
            for retry in waiting:
                retry()
