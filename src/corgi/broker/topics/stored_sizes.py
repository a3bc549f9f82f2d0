"""DescribeSizes: the bytes that topics store in a Paxos group, on disk and in objects.

Their sum is the size that Kafka's DescribeLogDirs reports. A replica answers after a barrier, so one that lags, or
that is recovering from an empty disk, never reports a size that is too small.
"""

from collections import Counter

from corgi.base.auth.access import Operation
from corgi.base.errors import CorgiError
from corgi.base.ids import TopicId
from corgi.base.ports import ClientSession
from corgi.broker.access.check import Check
from corgi.broker.access.declarations import handles
from corgi.broker.service.barriers import Barriers
from corgi.broker.service.bounds import timeout_s
from corgi.broker.service.host import ServiceHost, log_in
from corgi.broker.service.service import Service
from corgi.broker.service.waits import for_each
from corgi.wire.size_messages import DescribeSizes, DescribeSizesReply


def may_measure(check: Check, message: DescribeSizes, _: memoryview) -> None:
    for topic in message.topics:
        if not check.topics.deleted(topic):  # its size is 0, and it must not fail the request for the others
            check.topic_id(Operation.DESCRIBE, topic)


class StoredSizes(Service):
    """Handles DescribeSizes."""

    __slots__ = ("_barriers", "_host")

    def __init__(self, host: ServiceHost, barriers: Barriers) -> None:
        self._host = host
        self._barriers = barriers

    @handles(DescribeSizes, permission=may_measure)
    async def measure(self, client: ClientSession, message: DescribeSizes) -> DescribeSizesReply:
        """Measure the topics. Raises CorgiError "not-leader" on a node without a replica, or the barrier's error."""
        self._require_replica(message)
        await self._barriers.current(client, message.group, timeout_s(message.timeout_ms))
        group = self._host.groups[message.group]
        on_disk: Counter[TopicId] = Counter()
        in_objects: Counter[TopicId] = Counter()

        def add(key: tuple[TopicId, int]) -> None:
            if (log := log_in(group, *key)) is not None:
                on_disk[log.topic] += log.local_bytes
                in_objects[log.topic] += log.remote_bytes

        numbers = group.machine.open_partitions
        topics = {topic for topic in message.topics if not self._host.meta.topics.deleted(topic)}
        partitions = ((topic, number) for topic in topics for number in tuple(numbers.get(topic, ())))
        await for_each(self._host, client, partitions, add)
        self._require_replica(message)  # it may have moved away meanwhile
        return DescribeSizesReply(0, sizes=tuple([(on_disk[topic], in_objects[topic]) for topic in message.topics]))

    def _require_replica(self, message: DescribeSizes) -> None:
        if message.group >= len(self._host.groups) or not self._barriers.holds(message.group):
            raise CorgiError("not-leader", f"Paxos group {message.group} is not hosted on this node")
