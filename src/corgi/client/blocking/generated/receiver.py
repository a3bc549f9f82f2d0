"""Generated from ``corgi.client.consume.receiver``. Do not edit; run ``make docs ARGS=--write``."""

from collections.abc import Iterable

from corgi.client.blocking import limits
from corgi.client.blocking.loop_thread import LoopThread
from corgi.client.consume.receiver import Receiver as AsyncReceiver


class ReceiverForwarders[V]:
    """The generated part of the synchronous `Receiver`."""

    def __init__(self, thread: LoopThread, receiver: AsyncReceiver[V]) -> None:
        self._thread = thread
        self._receiver = receiver

    @property
    def topics(self) -> tuple[str, ...]:
        """The topics that it receives from."""
        return self._receiver.topics

    @property
    def prefetch(self) -> int:
        """The maximum number of unsettled messages."""
        return self._receiver.prefetch

    def set_prefetch(self, prefetch: int) -> None:
        """Change the prefetch limit. 0 stops deliveries; received messages stay leased until they are settled.

        Raises:
            CorgiError: `invalid-argument` unless the limit is from 0 to 10,000.
        """
        self._thread.call_sync(lambda: self._receiver.set_prefetch(prefetch))

    def drain(self) -> None:
        """Take no more messages, and return all that have not started. `set_prefetch` resumes.

        Call this when a worker begins to stop. The started messages can still be settled.
        """
        self._thread.call_sync(self._receiver.drain)

    def set_topics(self, topics: str | Iterable[str]) -> None:
        """Receive from these topics from now on. Received messages of other topics can still be settled.

        Raises:
            CorgiError: `unknown-topic`, or `invalid-argument` if a topic has no queues. Nothing changes then.
        """
        self._thread.call(lambda: self._receiver.set_topics(topics))

    def ready(self) -> None:
        """Wait until the leaders of all partitions have registered this receiver.

        Raises:
            CorgiError: As for `receive`.
        """
        self._thread.call(self._receiver.ready, limits.UNLIMITED)
