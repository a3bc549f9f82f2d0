"""How many partitions each topic had when a consumer group started to consume it.

A partition with a higher number was added later, so its owners read it from its first message, whatever their
``start``. The counts are in the group's record.
"""

from collections.abc import Callable, Container, Iterable

from corgi.base.ids import TopicId
from corgi.broker.consumers.assignment import Unit
from corgi.core.state.consumers.cursors import Cursor
from corgi.core.state.metadata.topics import Topic


class FirstPartitions:
    """The counts of one consumer group. It has started a topic once the first partition has had an owner."""

    __slots__ = ("_counts", "_cursor_of")

    def __init__(self, counts: Iterable[tuple[TopicId, int]], cursor_of: Callable[[Unit], Cursor]) -> None:
        self._counts = dict(counts)
        self._cursor_of = cursor_of

    def is_added(self, topic: TopicId, partition: int) -> bool:
        return topic in self._counts and partition >= self._counts[topic]

    def note(self, topics: Iterable[Topic]) -> None:
        """Count the partitions of these subscribed topics, unless the group has started them and has their count.

        A group that started at an earlier feature level has owned all partitions of that time.
        """
        for topic in topics:
            if not self._was_owned(topic.topic, 0):
                self._counts[topic.topic] = topic.partitions
            elif topic.topic not in self._counts:
                owned = [number for number in range(topic.partitions) if self._was_owned(topic.topic, number)]
                self._counts[topic.topic] = owned[-1] + 1

    def prune(self, subscribed: Container[TopicId]) -> None:
        """Forget the topics that the group has neither started nor subscribed to."""
        for topic in list(self._counts):
            if topic not in subscribed and not self._was_owned(topic, 0):
                del self._counts[topic]

    def counts(self) -> tuple[tuple[TopicId, int], ...]:
        return tuple(sorted(self._counts.items()))

    def _was_owned(self, topic: TopicId, partition: int) -> bool:
        return self._cursor_of((topic, partition, 0)).owner_epoch > 0
