"""Generated from ``corgi.client.consume.queue_reader``. Do not edit; run ``make docs ARGS=--write``."""

from corgi.client.blocking import limits
from corgi.client.blocking.loop_thread import LoopThread
from corgi.client.consume.queue_reader import QueueReader as AsyncQueueReader


class QueueReaderForwarders[V]:
    """The generated part of the synchronous `QueueReader`."""

    def __init__(self, thread: LoopThread, reader: AsyncQueueReader[V]) -> None:
        self._thread = thread
        self._reader = reader

    def ready(self) -> None:
        """Wait until the cluster has registered this reader as the owner of the queue.

        Raises:
            CorgiError: `unknown-topic`, or `invalid-argument` if the topic has no queues.
        """
        self._thread.call(self._reader.ready, limits.UNLIMITED)

    def close(self) -> None:
        """Flush the acknowledgements and release the queue to other consumers."""
        self._thread.call(self._reader.close, limits.CLOSING)
