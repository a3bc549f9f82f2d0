"""The consumer groups that have started a topic, for the lag of partitions that were added while they were stopped.

Such a partition has no cursor yet, so only the topic's first partition shows who consumes it. If that is hosted on
other nodes, each scrape of the metrics queries it for the next one.
"""

from collections.abc import Collection
from typing import override

from corgi.base.ids import GroupId, TopicId
from corgi.broker.consumers.queries import STARTED, started_in
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.queries import Queries
from corgi.broker.service.service import Service

QUERY_S = 5.0


class StartedGroups(Service):
    """Answers from this node's replicas, or from the last query."""

    def __init__(self, host: ServiceHost, queries: Queries) -> None:
        self._host = host
        self._queries = queries
        self._reported: dict[TopicId, list[str]] = {}
        self._wanted: dict[TopicId, GroupId] = {}

    def of(self, number: TopicId) -> Collection[str]:
        """Return the consumer groups that have owned a topic's first partition, if the topic may have grown."""
        topic = self._host.meta.topics.by_id.get(number)
        if topic is None or not topic.was_altered or topic.settings.queues:
            return ()
        first = self._host.groups[topic.group_of(0)]
        if first.is_serving:
            return started_in(first, number)
        self._wanted[number] = first.id
        self.wake()
        return self._reported.get(number, ())

    @override
    def next_deadline(self) -> float | None:
        return self._host.clock.now() if self._wanted else None

    @override
    def advance(self, now: float) -> None:
        if self._wanted:
            wanted, self._wanted = self._wanted, {}
            self._host.driver.spawn(self._query(wanted))

    async def _query(self, wanted: dict[TopicId, GroupId]) -> None:
        asked: dict[GroupId, list[TopicId]] = {}
        for topic, group in wanted.items():
            asked.setdefault(group, []).append(topic)
        results = await self._queries.query(None, STARTED, asked, QUERY_S, current=False)
        self._reported = {
            topic: self._reported.get(topic, []) if group in results.errors else [] for topic, group in wanted.items()
        }
        for topic, name in results.all():
            self._reported[topic].append(name)
