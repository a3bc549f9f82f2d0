"""The search for a key in all partitions of a table that this node hosts.

A producer chooses the partition, so a compacted topic may hold a key in any of them, and in several. That happens with
another partitioner, with explicit partitions, and after the topic has grown. Nothing records whether it has happened,
so a read that must be right checks the index of every partition.
"""

from collections.abc import Collection
from typing import NamedTuple

from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId
from corgi.base.topics.partitioners import PARTITIONERS
from corgi.broker.key_index.index import KeyIndex
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.core.state.metadata.topics import Topic
from corgi.core.state.partitions.index import PartitionLog

_STALE_TOPIC = "this node has not applied the topic's last change yet"


class Hosted(NamedTuple):
    """A partition on this node."""

    group: GroupId
    log: PartitionLog


class Table:
    """The part of a compacted topic that one request searches.

    Attributes:
        groups: Its Paxos groups on this node, each of which needs a barrier.
        missing: A partition of each of its Paxos groups elsewhere, by group.
    """

    __slots__ = ("_host", "_topic", "_version", "groups", "missing")

    def __init__(self, host: ServiceHost, log: PartitionLog, only: Collection[int]) -> None:
        """If ``only`` names Paxos groups, the others are left out. Raises CorgiError "unsettled"."""
        topic = host.meta.topics.by_id.get(log.topic)
        if topic is None:
            raise CorgiError("unsettled", _STALE_TOPIC)
        self._host = host
        self._topic: Topic = topic
        self._version = host.meta.topics.end
        self.groups: list[GroupId] = []
        self.missing: dict[int, int] = {}
        placed = topic.partition_groups()
        for group in dict.fromkeys(placed):
            if only and group not in only:
                continue
            if host.groups[group].is_serving:
                self.groups.append(group)
            else:
                self.missing[group] = placed.index(group)

    def others(self, log: PartitionLog) -> list[Hosted]:
        """Return the partitions besides ``log``, after the barriers. Raises a CorgiError that clients retry."""
        topic = self._topic
        if log.version > self._version:  # the topic may have grown
            raise CorgiError("unsettled", _STALE_TOPIC)
        found: list[Hosted] = []
        for number in self.groups:
            group = self._host.groups[number]
            if not group.is_serving:
                raise CorgiError("unsettled", f"Paxos group {number} has moved to other nodes")
            logs = group.machine.partitions
            numbers = group.machine.open_partitions.get(topic.topic, ())
            found += [Hosted(number, logs[topic.topic, one]) for one in numbers if one != log.partition]
        return found

    def is_left_behind(self, index: KeyIndex, key: bytes) -> bool:
        """Return whether the key may be in this partition only because the topic once had fewer.

        A topic does not record its earlier counts. One that was never altered has not grown, though. Nor is the key
        left behind if the partition's oldest keys still map to it, by a partitioner that also puts this key there.
        """
        topic, partition = self._topic, index.log.partition
        if not topic.was_altered:
            return False
        was_placed = False
        for name, partitioner in PARTITIONERS.items():
            number = partitioner.hash_of(key)
            if number % topic.partitions == partition and (
                name == topic.settings.partitioner
                or all(partitioner.hash_of(one) % topic.partitions == partition for one in index.oldest_keys)
            ):
                return False
            was_placed |= any(number % count == partition for count in range(partition + 1, topic.partitions))
        return was_placed


def tombstones_kept_since_ms(log: PartitionLog, now_ms: int, group: PaxosGroup) -> int:
    """Return the time before which compaction may have dropped tombstones that other partitions need, or -1."""
    is_recorded = group.is_serving and not group.is_gated  # rising to the served level sets ``was_unchecked``
    was_unchecked = log.cleaned.was_unchecked if is_recorded else log.cleaned.to > 0
    return max(now_ms - log.settings.delete_retention_ms, 0) if was_unchecked else -1
