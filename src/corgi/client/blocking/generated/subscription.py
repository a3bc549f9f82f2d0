"""Generated from ``corgi.client.consume.subscription``. Do not edit; run ``make docs ARGS=--write``."""

from corgi.client.blocking import limits
from corgi.client.blocking.loop_thread import LoopThread
from corgi.client.consume.subscription import Subscription as AsyncSubscription
from corgi.client.consume.subscription import SubscriptionStatistics


class SubscriptionForwarders[V]:
    """The generated part of the synchronous `Subscription`."""

    def __init__(self, thread: LoopThread, subscription: AsyncSubscription[V]) -> None:
        self._thread = thread
        self._subscription = subscription

    def ready(self) -> None:
        """Wait until every partition is attached. Later messages are delivered even with `start="latest"`."""
        self._thread.call(self._subscription.ready, limits.UNLIMITED)

    def statistics(self) -> SubscriptionStatistics:
        """Return the current positions, lag and counters."""
        return self._thread.call_sync(self._subscription.statistics)

    def close(self) -> None:
        """End the subscription and any iteration over it."""
        self._thread.call_sync(self._subscription.close, limits.CLOSING)
