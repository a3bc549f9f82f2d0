"""Generated from ``corgi.client.publish.prepared``. Do not edit; run ``make docs ARGS=--write``."""

from corgi.client.blocking import limits
from corgi.client.blocking.loop_thread import LoopThread
from corgi.client.messages import Receipt
from corgi.client.publish.prepared import Prepared as AsyncPrepared


class PreparedForwarders:
    """The generated part of the synchronous `Prepared`."""

    def __init__(self, thread: LoopThread, prepared: AsyncPrepared) -> None:
        self._thread = thread
        self._prepared = prepared

    def commit(self) -> Receipt:
        """Make the message visible. It is safe to call this again.

        Returns:
            The receipt. Its offset is -1 if an earlier call committed the message.

        Raises:
            CorgiError: `transaction-aborted` if it was rolled back, or `unknown-transaction` if it ended more than a
                minute ago.
        """
        return self._thread.call(self._prepared.commit, limits.PUBLISHES)

    def rollback(self) -> None:
        """Discard the message. It is safe to call this again.

        Raises:
            CorgiError: `transaction-ended` if it was committed.
        """
        self._thread.call(self._prepared.rollback, limits.PUBLISHES)
