"""Delayed messages and ``mq.timers`` of the synchronous API. Pickled timers name this module."""

from datetime import datetime
from typing import NamedTuple, override

from corgi.client.blocking.generated.timers import TimersForwarders
from corgi.client.blocking.loop_thread import LoopThread
from corgi.client.pages import Page
from corgi.client.publish.timers import Timer as AsyncTimer
from corgi.client.publish.timers import without_client


class Timer:
    """A delayed message. The synchronous form of `corgi.Timer`."""

    def __init__(self, thread: LoopThread | None, timer: AsyncTimer) -> None:
        self._thread = thread
        self._timer = timer
        self.id = timer.id
        self.topic = timer.topic
        self.partition = timer.partition
        self.due = timer.due
        self.duplicate = timer.duplicate

    @override
    def __repr__(self) -> str:
        return repr(self._timer)

    @override
    def __reduce__(self) -> tuple[object, ...]:
        return Timer, (None, self._timer)

    def __copy__(self) -> Timer:
        return Timer(self._thread, self._timer)

    def __deepcopy__(self, _memo: object) -> Timer:
        return self.__copy__()

    @property
    def name(self) -> str | None:
        return self._timer.name

    @property
    def time(self) -> datetime:
        return self._timer.time

    def cancel(self) -> None:
        if self._thread is None:
            raise without_client()
        self._thread.call(self._timer.cancel)


class TimerList(NamedTuple):
    total: int
    next: tuple[Timer, ...]


class Timers(TimersForwarders):
    """``mq.timers``, as in the asynchronous client."""

    def list(self, topic: str | None = None, *, limit: int = 100) -> TimerList:
        """Like the asynchronous `mq.timers.list`."""
        timers = self._thread.call(lambda: self._timers.list(topic, limit=limit))
        return TimerList(timers.total, tuple([Timer(self._thread, timer) for timer in timers.next]))

    def page(self, topic: str | None = None, *, after: str | None = None, limit: int = 100) -> Page[Timer]:
        """Like the asynchronous `mq.timers.page`."""
        page = self._thread.call(lambda: self._timers.page(topic, after=after, limit=limit))
        return Page([Timer(self._thread, timer) for timer in page.items], page.next, page.total)
