"""Generated from ``corgi.client.consume.group_subscription``. Do not edit; run ``make docs ARGS=--write``."""

from collections.abc import Iterable

from corgi.client.arguments import Time
from corgi.client.blocking import limits
from corgi.client.blocking.loop_thread import LoopThread
from corgi.client.consume.group_subscription import GroupStatistics
from corgi.client.consume.group_subscription import GroupSubscription as AsyncGroupSubscription


class GroupSubscriptionForwarders[V]:
    """The generated part of the synchronous `GroupSubscription`."""

    def __init__(self, thread: LoopThread, subscription: AsyncGroupSubscription[V]) -> None:
        self._thread = thread
        self._subscription = subscription

    def ready(self) -> None:
        """Wait until this consumer has joined and streams its partitions. Later messages then reach the group."""
        self._thread.call(self._subscription.ready, limits.UNLIMITED)

    def seek(self, at: Time | str, *, partition: int | None = None, topic: str | None = None) -> None:
        """Move to another position, abandon the unsettled messages, and commit the position.

        Args:
            at: `"earliest"`, `"latest"`, an aware datetime or an offset.
            partition: The partition. By default, all that are assigned to this consumer.
            topic: The topic. By default, all of the subscription's topics.

        Raises:
            CorgiError: `not-delivered` if the partition is not assigned to this consumer.
        """
        self._thread.call(lambda: self._subscription.seek(at, partition=partition, topic=topic))

    def pause(self, partitions: Iterable[int] | None = None) -> None:
        """Stop delivery until `resume` is called. The partitions stay assigned to this member.

        Args:
            partitions: The partitions to pause, or None for all.
        """
        self._thread.call_sync(lambda: self._subscription.pause(partitions))

    def resume(self, partitions: Iterable[int] | None = None) -> None:
        """Resume delivery after `pause`.

        Args:
            partitions: The partitions to resume, or None for all.
        """
        self._thread.call_sync(lambda: self._subscription.resume(partitions))

    def statistics(self) -> GroupStatistics:
        """Return the current assignment and counters."""
        return self._thread.call_sync(self._subscription.statistics)

    def close(self) -> None:
        """Commit the offsets, leave the group and end the iteration."""
        self._thread.call(self._subscription.close, limits.CLOSING)
