"""Generated from ``corgi.client.publish.timers``. Do not edit; run ``make docs ARGS=--write``."""

from corgi.client.blocking.loop_thread import LoopThread
from corgi.client.publish.timers import Timers as AsyncTimers


class TimersForwarders:
    """The generated part of the synchronous `Timers`."""

    def __init__(self, thread: LoopThread, timers: AsyncTimers) -> None:
        self._thread = thread
        self._timers = timers

    def cancel(self, id: str, *, topic: str | None = None) -> None:
        """Cancel a delayed message. The call may be repeated for a minute, unless the message has a `timer_id`.

        Args:
            id: The `id` of a timer or of a submitted job or, with `topic`, the `timer_id` that it was published with.
                That cancels every pending message with the name, whatever its key.
            topic: The topic of a message that was published with a `timer_id`.

        Raises:
            CorgiError: "timer-over" if the message was published, or was cancelled more than a minute ago.
                For a message with a `timer_id`, whenever none with that name is pending.
        """
        self._thread.call(lambda: self._timers.cancel(id, topic=topic))

    def fire(self, id: str, *, topic: str | None = None) -> None:
        """Publish a delayed message now, on any kind of topic. The arguments are those of `cancel`.

        Raises:
            CorgiError: "timer-over" if the message is no longer pending. For a message with a `timer_id`,
                "outcome-unknown" if a reply was lost and the leader has no record that this call published it.
        """
        self._thread.call(lambda: self._timers.fire(id, topic=topic))

    def fire_all(self, topic: str) -> int:
        """Publish all delayed messages of a topic now, in the order of their due times in each partition.

        Returns:
            The number of messages. It may be too low if a leader changed meanwhile.

        Raises:
            CorgiError: "unknown-topic".
        """
        return self._thread.call(lambda: self._timers.fire_all(topic))
