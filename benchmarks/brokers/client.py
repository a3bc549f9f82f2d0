"""The interface that each broker's client adapter implements.

All methods are coroutines, for the asynchronous libraries. Synchronous ones may block, because each measurement has its
own process.
"""

from collections.abc import AsyncGenerator, Callable, Sequence
from typing import Protocol

FAILING_ONE_IN = 100  # jobs whose first attempt fails in ``work_with_failures``, which the clients of Corgi have


class Client(Protocol):
    """A connected client. "Topic" stands for a stream or a queue in brokers that use those terms."""

    retried: tuple[type[Exception], ...]  # retryable exceptions

    async def create(self, topic: str, partitions: int) -> None:
        """Create a topic with three replicas, and ``partitions`` if the broker has them."""

    async def delete(self, topic: str) -> None:
        """Delete a topic and its messages."""

    async def leader(self, topic: str) -> str:
        """Return the host:port of the leader of the topic's first partition."""

    async def publish(self, topic: str, values: Sequence[bytes], until: float) -> int:
        """Publish ``values`` repeatedly, one call per message, until the monotonic time ``until``.

        Return the number of messages once all are acknowledged.
        """

    async def publish_one(self, topic: str, value: bytes) -> None:
        """Publish one message and wait for its acknowledgement. May raise one of ``retried``."""

    def batches(self, topic: str, count: int) -> AsyncGenerator[list[bytes]]:
        """Yield the values of a topic with ``count`` messages from the start, committing progress to the broker.

        It never ends, and yields an empty list periodically while nothing arrives.
        """

    async def create_queue(self, topic: str, *, keyed: bool) -> None:
        """Create a job queue with three replicas. With ``keyed``, Corgi orders the jobs by 10,000 keys."""

    async def work(self, topic: str, handled: Callable[[int], None]) -> None:
        """Compete for jobs until cancelled. Acknowledge each on its own, and report how many were handled."""

    async def close(self) -> None:
        """Close without waiting for pending operations."""
