"""``mq.schedules`` of the synchronous API."""

from __future__ import annotations

from collections.abc import Sequence

from corgi.client import corgi as asynchronous
from corgi.client.admin.schedules import Missed, Schedule
from corgi.client.arguments import Headers
from corgi.client.blocking.loop_thread import LoopThread
from corgi.client.publish.publishing import Key, Value


class Schedules:
    """``mq.schedules``, as in the asynchronous client."""

    def __init__(self, thread: LoopThread, mq: asynchronous.Corgi) -> None:
        self._thread = thread
        self._schedules = mq.schedules

    def put(
        self,
        name: str,
        topic: str,
        value: Value,
        *,
        cron: str,
        zone: str = "UTC",
        missed: Missed = "once",
        key: Key = None,
        headers: Headers | None = None,
        priority: int | None = None,
    ) -> Schedule:
        return self._thread.call(
            lambda: self._schedules.put(
                name, topic, value, cron=cron, zone=zone, missed=missed, key=key, headers=headers, priority=priority
            )
        )

    def get(self, name: str, topic: str | None = None) -> Schedule:
        return self._thread.call(lambda: self._schedules.get(name, topic))

    def list(self, topic: str | None = None, *, limit: int = 1000) -> Sequence[Schedule]:
        return self._thread.call(lambda: self._schedules.list(topic, limit=limit))

    def delete(self, name: str, topic: str | None = None) -> None:
        self._thread.call(lambda: self._schedules.delete(name, topic))
