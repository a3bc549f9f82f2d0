"""``mq.dead_letters`` of the synchronous API."""

from __future__ import annotations

from collections.abc import Iterator

from corgi.client.admin import dead_letters as asynchronous
from corgi.client.admin.dead_letters import Backlog, DeadLetter, Resolution, Selection
from corgi.client.blocking.consuming import replayed
from corgi.client.blocking.loop_thread import LoopThread
from corgi.client.pages import Page


class DeadLetters:
    """The synchronous form of `corgi.DeadLetters`. `select` runs on the client's thread, so it must not block."""

    def __init__(self, thread: LoopThread, letters: asynchronous.DeadLetters) -> None:
        self._thread = thread
        self._letters = letters

    @property
    def resolved(self) -> int:
        return self._letters.resolved

    def unresolved(self) -> Iterator[DeadLetter]:
        return replayed(self._thread, self._letters.unresolved(), 100)

    def page(self, *, after: str | None = None, limit: int = 100) -> Page[DeadLetter]:
        return self._thread.call(lambda: self._letters.page(after=after, limit=limit))

    def backlog(self) -> list[Backlog]:
        return self._thread.call(self._letters.backlog)

    def drop(self, select: Selection | None = None) -> Resolution:
        return self._thread.call(lambda: self._letters.drop(select))

    def replay(self, select: Selection | None = None, *, unverified: bool = False) -> Resolution:
        return self._thread.call(lambda: self._letters.replay(select, unverified=unverified))

    def retry(self, select: Selection | None = None) -> Resolution:
        return self._thread.call(lambda: self._letters.retry(select))
