"""Generated from ``corgi.client.admin.queues``. Do not edit; run ``make docs ARGS=--write``."""

from collections.abc import Sequence
from typing import Unpack

from corgi.client.admin.queue_controls import QueueControls, QueueLimits, QueueStats
from corgi.client.admin.queues import QueueDescription, QueueList, QueueRates
from corgi.client.admin.queues import Queues as AsyncQueues
from corgi.client.admin.worker_lists import WorkerDescription
from corgi.client.blocking.loop_thread import LoopThread
from corgi.client.messages import Message
from corgi.client.pages import Page


class Queues:
    """The synchronous form of `Queues`."""

    def __init__(self, thread: LoopThread, queues: AsyncQueues) -> None:
        self._thread = thread
        self._queues = queues

    def list(self, topic: str, *, group: str, limit: int = 20, exact: bool = False) -> QueueList:
        """List the queues with the most unsettled messages.

        Args:
            topic: The topic.
            group: The consumer group whose backlog is counted.
            limit: The maximum number of queues to return, from 1 to 1,000.
            exact: Count every message, however long that takes. By default, a partition with more than about 250,000
                unsettled messages is counted for 80 ms and the rest is estimated.

        Returns:
            The number of non-empty queues, and the longest ones.
        """
        return self._thread.call(lambda: self._queues.list(topic, group=group, limit=limit, exact=exact))

    def top(self, topic: str, *, limit: int = 20) -> QueueRates:
        """List the queues that received the most messages in the last five to ten seconds.

        If nobody has used the topic's queues yet, the call takes two seconds to count.

        Args:
            topic: The topic.
            limit: The maximum number of queues to return, from 1 to 100.

        Returns:
            The topic's message rate, and the busiest queues. Queues with a queue file are listed even when idle.
        """
        return self._thread.call(lambda: self._queues.top(topic, limit=limit))

    def describe(self, topic: str, key: str | bytes, *, group: str) -> QueueDescription:
        """Describe one queue.

        Args:
            topic: The topic.
            key: The queue's key.
            group: The consumer group.

        Returns:
            The description. At most 1,000 messages are counted, and an empty queue has length 0.
        """
        return self._thread.call(lambda: self._queues.describe(topic, key, group=group))

    def peek(self, topic: str, key: str | bytes, *, group: str, limit: int = 10) -> Sequence[Message[bytes]]:
        """Return the next messages of a queue without consuming them, up to about 4 MiB.

        Args:
            topic: The topic.
            key: The queue's key.
            group: The consumer group.
            limit: The maximum number of messages to return, from 1 to 1,000.
        """
        return self._thread.call(lambda: self._queues.peek(topic, key, group=group, limit=limit))

    def stats(self, topic: str, *, group: str) -> QueueStats:
        """Count a consumer group's messages in the whole topic. The cost does not depend on the backlog.

        Args:
            topic: The topic.
            group: The consumer group. It need not exist yet.
        """
        return self._thread.call(lambda: self._queues.stats(topic, group=group))

    def workers(self, topic: str, *, group: str, after: str | None = None, limit: int = 100) -> Page[WorkerDescription]:
        """Return a page of the workers that are attached to a topic, sorted by name.

        Consumers that poll for timed leases are not attached: those of `mq.leases`, SQS and Kafka's share groups.
        After a change of leader, a worker is missing until it has attached again.

        Args:
            topic: The topic.
            group: The consumer group.
            after: The `next` of the previous page.
            limit: The maximum number of workers, up to 500.
        """
        return self._thread.call(lambda: self._queues.workers(topic, group=group, after=after, limit=limit))

    def pause(self, topic: str, *, group: str, key: str | bytes | None = None) -> None:
        """Stop delivering messages to a consumer group until `resume`. Messages in flight are not affected.

        Args:
            topic: The topic.
            group: The consumer group. Before its first worker, create it with `mq.groups.create`.
            key: Pause only this queue. By default, pause the whole group.
        """
        self._thread.call(lambda: self._queues.pause(topic, group=group, key=key))

    def resume(self, topic: str, *, group: str, key: str | bytes | None = None) -> None:
        """Undo `pause` with the same arguments. Resuming the group does not resume its paused keys."""
        self._thread.call(lambda: self._queues.resume(topic, group=group, key=key))

    def configure(
        self, topic: str, *, group: str, key: str | bytes | None = None, **limits: Unpack[QueueLimits]
    ) -> QueueControls:
        """Set a consumer group's concurrency and rate limits. They apply to all of its workers together.

        Args:
            topic: The topic.
            group: The consumer group. It need not exist yet.
            key: Give only this key its own `key_concurrency` or `key_rate`, higher or lower than the group's. Its
                default is the group's limit. At most 1,000 keys of a partition can have their own.
            **limits: See `QueueLimits`. A limit that is omitted stays as it is, and None restores its default.

        Returns:
            The group's controls after the change.

        Raises:
            CorgiError: "invalid-argument" for an invalid limit, in which case nothing has changed.
        """
        return self._thread.call(lambda: self._queues.configure(topic, group=group, key=key, **limits))

    def controls(self, topic: str, *, group: str) -> QueueControls:
        """Return a consumer group's pauses and limits.

        Args:
            topic: The topic.
            group: The consumer group.
        """
        return self._thread.call(lambda: self._queues.controls(topic, group=group))

    def purge_all(self, topic: str, *, group: str, delayed: bool = True) -> int:
        """Settle every message of a topic for one consumer group, except those that a worker has started.

        Messages with timed leases are not delivered again, and are not counted.

        Args:
            topic: The topic.
            group: The consumer group that will not receive the messages.
            delayed: Also cancel the topic's delayed messages.

        Returns:
            The number of messages purged, including delayed ones. It may be too low if a leader changed meanwhile.

        Raises:
            CorgiError: "invalid-argument" if other consumer groups would lose delayed messages. Nothing is purged.
        """
        return self._thread.call(lambda: self._queues.purge_all(topic, group=group, delayed=delayed))

    def purge(self, topic: str, key: str | bytes, *, group: str, until: int | None = None) -> int:
        """Settle the messages of one queue for one consumer group.

        A message that is counted never starts afterwards. A running handler finishes, and is not retried. Messages
        with timed leases are not delivered again, and those of a worker that does not answer stay. Neither count.

        Args:
            topic: The topic.
            key: The queue's key.
            group: The consumer group that will not receive the messages.
            until: The offset of the last message to purge. By default, all are purged.

        Returns:
            The number of messages purged.
        """
        return self._thread.call(lambda: self._queues.purge(topic, key, group=group, until=until))

    def reopen(self, topic: str, partition: int, offsets: Sequence[int], *, group: str) -> None:
        """Deliver settled or dead-lettered messages again, to one consumer group only.

        Args:
            topic: The topic.
            partition: The partition of the messages.
            offsets: Their offsets.
            group: The consumer group.

        Raises:
            CorgiError: "offset-out-of-range" if some messages are not stored. The others have been reopened.
        """
        self._thread.call(lambda: self._queues.reopen(topic, partition, offsets, group=group))

    def page(self, topic: str, *, group: str, after: str | None = None, limit: int = 100) -> Page[QueueDescription]:
        """Return a page of all queues with unsettled messages, in no particular order.

        After a change of leader, the queues of one partition can be listed again. In a topic with priorities, a key is
        listed once for each of its priorities.

        Args:
            topic: A topic with queues.
            group: The consumer group.
            after: The `next` of the previous page.
            limit: The maximum number of queues, up to 1,000.

        Raises:
            CorgiError: "unknown-topic".
        """
        return self._thread.call(lambda: self._queues.page(topic, group=group, after=after, limit=limit))
