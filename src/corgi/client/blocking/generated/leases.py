"""Generated from ``corgi.client.consume.timed``. Do not edit; run ``make docs ARGS=--write``."""

from collections.abc import Sequence

from corgi.base.errors import CorgiError
from corgi.client.arguments import Duration
from corgi.client.blocking import limits
from corgi.client.blocking.loop_thread import LoopThread
from corgi.client.consume.leases.receipts import Leased, Verdict
from corgi.client.consume.retry_policy import ATTEMPTS
from corgi.client.consume.timed import Leases as AsyncLeases
from corgi.client.publish.publishing import Key


class Leases:
    """The synchronous form of `Leases`."""

    def __init__(self, thread: LoopThread, leases: AsyncLeases) -> None:
        self._thread = thread
        self._leases = leases

    def receive(
        self,
        topic: str,
        *,
        group: str,
        limit: int = 1,
        wait: Duration = "20s",
        lease: Duration = "30s",
        attempts: int = ATTEMPTS,
        key: Key = None,
    ) -> list[Leased]:
        """Wait for messages of a topic with queues, and give them timed leases.

        Args:
            topic: The topic.
            group: The consumer group.
            limit: The maximum number of messages, at most 1,000. Each key has up to `key_concurrency` of them.
            wait: How long to wait for the first message.
            lease: How long each message stays leased, at most 12 hours.
            attempts: The total number of attempts before a message is dead-lettered.
            key: Read only this queue, and return several of its messages in order.

        Returns:
            The messages, or an empty list after `wait`.

        Raises:
            CorgiError: `unknown-topic`, `invalid-argument` if the topic has no queues, `no-quorum` or `timeout`.
        """
        return self._thread.call(
            lambda: self._leases.receive(
                topic, group=group, limit=limit, wait=wait, lease=lease, attempts=attempts, key=key
            ),
            limits.long_poll(wait),
        )

    def settle(self, topic: str, verdicts: Sequence[Verdict]) -> list[CorgiError | None]:
        """Acknowledge, retry, reject or extend messages by their receipts.

        Repeating a verdict is harmless. After its lease has ended, a receipt can still acknowledge or reject the
        message, unless another consumer has started it.

        Args:
            topic: The topic of the messages.
            verdicts: What to do with each.

        Returns:
            For each verdict, None if it is stored durably, or its error, such as `not-delivered`.

        Raises:
            CorgiError: `unknown-topic`.
        """
        return self._thread.call(lambda: self._leases.settle(topic, verdicts))

    def extend(self, topic: str, receipt: str, lease: Duration) -> None:
        """Have a lease end at a new time, which may be earlier. The lease of a `Receiver` becomes a timed lease.

        Messages of one key that were received together share their deadline.

        Args:
            topic: The topic of the message.
            receipt: Its receipt, which stays valid.
            lease: The time from now, at most 12 hours.

        Raises:
            CorgiError: `not-delivered` if the lease has ended, `unknown-topic` or `invalid-argument`.
        """
        self._thread.call(lambda: self._leases.extend(topic, receipt, lease))
