"""Generated from ``corgi.client.admin.schedules``. Do not edit; run ``make docs ARGS=--write``."""

from collections.abc import Sequence

from corgi.client.admin.schedules import Missed, Schedule
from corgi.client.admin.schedules import Schedules as AsyncSchedules
from corgi.client.arguments import Headers
from corgi.client.blocking.loop_thread import LoopThread
from corgi.client.messages import Receipt
from corgi.client.publish.publishing import Key, Value


class Schedules:
    """The synchronous form of `Schedules`."""

    def __init__(self, thread: LoopThread, schedules: AsyncSchedules) -> None:
        self._thread = thread
        self._schedules = schedules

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
        """Create or replace a schedule. An unchanged expression keeps its next time, so you can call this at startup.

        The caller becomes its owner. It publishes only while that user exists and may publish to the topic.

        Args:
            name: Up to 200 printable characters, unique within the topic.
            topic: The topic to publish to.
            value: The message's value. With key and headers it may have at most 64 KiB.
            cron: Five fields (minute, hour, day, month, weekday), six with seconds first, or an alias like `"@daily"`.
            zone: The IANA time zone of the expression.
            missed: After an outage, publish the latest missed time `"once"`, `"all"` of them, or `"skip"` a time that
                is more than a minute ago.
            key: The message's key.
            headers: The message's headers.
            priority: The message's priority, in a topic that has priorities.

        Raises:
            CorgiError: `invalid-argument`, `unknown-topic`, `record-too-large` or `too-many-schedules`.
        """
        return self._thread.call(
            lambda: self._schedules.put(
                name, topic, value, cron=cron, zone=zone, missed=missed, key=key, headers=headers, priority=priority
            )
        )

    def get(self, name: str, topic: str | None = None) -> Schedule:
        """Return a schedule with its whole message. `topic` is needed only if several topics use the name.

        A caller who may publish to the topic but not read it gets another user's schedule without its message.

        Raises:
            CorgiError: `unknown-schedule`, or `invalid-argument` if the name is ambiguous.
        """
        return self._thread.call(lambda: self._schedules.get(name, topic))

    def list(self, topic: str | None = None, *, limit: int = 1000) -> Sequence[Schedule]:
        """Return up to `limit` (at most 10,000) schedules of one topic or of all, in the order in which they fire."""
        return self._thread.call(lambda: self._schedules.list(topic, limit=limit))

    def delete(self, name: str, topic: str | None = None) -> None:
        """Delete a schedule. The arguments and errors are those of `get`."""
        self._thread.call(lambda: self._schedules.delete(name, topic))

    def fire(self, name: str, topic: str | None = None) -> Receipt:
        """Publish a schedule's message once, now. Its times do not change. The arguments are those of `get`.

        The message has the headers of a scheduled one. The caller needs the rights to read the topic and to publish.

        Raises:
            CorgiError: As for `get`, or `permission-denied`.
        """
        return self._thread.call(lambda: self._schedules.fire(name, topic))
