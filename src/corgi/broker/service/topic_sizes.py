"""The sizes of the topics that have ``max_bytes``, by which a node refuses new messages (ADR 64).

A topic's size is the sum over its Paxos groups. The node measures those that it hosts when a publish needs it, and
queries the leaders of the others in the background. While a leader does not answer, its last answer holds.

The limit is checked when a request arrives, and never when a command is applied. So a refusal writes nothing, and
nothing that the cluster has accepted can be refused later. In return, a topic exceeds its limit by what was in flight.
"""

from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from math import inf
from typing import override

from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, TopicId
from corgi.base.support.formatting import format_bytes
from corgi.base.topics.setting_values import UNLIMITED
from corgi.broker.service.answers import QueryKind
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.queries import Queries
from corgi.broker.service.service import Service
from corgi.core.state.metadata.topics import Topic
from corgi.core.state.partitions.topic_size import Size, partition_size, timers_size
from corgi.wire.messages import TopicSize

WARNING_SHARE = 0.8  # of the limit, from which the status lists a topic
LISTED_MAX = 100  # topics in a status
REST_PER_WORK_S = 0.0001  # after a measurement, which keeps measuring below a tenth of the node's time
QUERY_BUSY_S = 0.1  # between queries while clients publish
QUERY_IDLE_S = 5.0
QUERY_TIMEOUT_S = 2.0


class TopicFullError(CorgiError):
    """The refusal of a full topic."""

    def __init__(self, size: TopicSize) -> None:
        super().__init__(
            "topic-full",
            f"the topic {size.topic!r} is full: it holds {format_bytes(size.bytes)}, and its max_bytes is "
            f"{size.max_bytes}; consume or delete messages, or raise that setting",
        )


@dataclass(slots=True)
class _Part:
    """A topic's partitions in one Paxos group. If it is hosted here, they were measured at the slot ``applied``."""

    bytes: int = 0
    applied: int = -1


@dataclass(slots=True)
class _Limited:
    """A topic with a limit. ``bytes`` is the sum of its parts, which are not measured again before ``rests_until``."""

    topic: Topic
    parts: dict[GroupId, _Part] = field(default_factory=dict)
    bytes: int = 0
    rests_until: float = -inf


class TopicSizes(Service):
    """Measures the topics that have a limit. A copy that follows its mirror has none until it is promoted."""

    def __init__(self, host: ServiceHost, queries: Queries) -> None:
        self._host = host
        self._queries = queries
        self._limited: dict[TopicId, _Limited] = {}
        self._has_read_topics = False
        self._queried_at: dict[GroupId, float] = {}  # infinite while a query is unanswered
        self._query_all_at = 0.0

    def check(self, topic: TopicId) -> None:
        """Raise TopicFullError if the topic has reached its limit."""
        limited = self._find(topic)
        if limited is None:
            return
        for group in limited.parts:
            if not self._host.groups[group].is_serving:
                self._query(group)
        if self.is_full(topic):
            self._host.count("topic_full_refusals")
            raise TopicFullError(self._size(limited))

    def is_full(self, topic: TopicId) -> bool:
        limited = self._find(topic)
        return limited is not None and self._measure(limited) >= limited.topic.settings.max_bytes

    def sizes(self) -> Iterator[TopicSize]:
        """Yield the size of each topic that has a limit."""
        for limited in list(self._limited.values()):
            yield self._size(limited)

    def nearly_full(self) -> tuple[TopicSize, ...]:
        """Return the topics that are near their limits or have reached them, the fullest first."""
        found = [size for size in self.sizes() if size.bytes >= WARNING_SHARE * size.max_bytes]
        found.sort(key=lambda size: -size.bytes / size.max_bytes)
        return tuple(found[:LISTED_MAX])

    @override
    def topics_changed(self, names: Collection[str]) -> None:
        topics = self._host.meta.topics
        self._limited = {id_: limited for id_, limited in self._limited.items() if id_ in topics.by_id}
        for name in names:
            if (topic := topics.get(name)) is not None:
                self._track(topic)

    @override
    def leader_changed(self, group: PaxosGroup) -> None:
        if not self._has_read_topics:  # topics that were restored from a snapshot are not announced
            self._has_read_topics = True
            self.topics_changed(self._host.meta.topics.by_name)

    @override
    def discard(self) -> None:
        self._limited.clear()
        self._queried_at.clear()
        self._has_read_topics = False

    @override
    def next_deadline(self) -> float | None:
        return self._query_all_at if self._limited else None

    @override
    def advance(self, now: float) -> None:
        if now < self._query_all_at or not self._limited:
            return
        self._query_all_at = now + QUERY_IDLE_S
        for group in sorted({group for limited in self._limited.values() for group in limited.parts}):
            if not self._host.groups[group].is_serving:
                self._query(group)

    def _find(self, topic: TopicId) -> _Limited | None:
        """Return a topic's entry, which is up to date also before the change of the topic has been announced."""
        limited = self._limited.get(topic)
        current = self._host.meta.topics.by_id.get(topic)
        if current is None:
            return None
        if limited is None or limited.topic is not current:
            return self._track(current)
        return limited

    def _track(self, topic: Topic) -> _Limited | None:
        before = self._limited.pop(topic.topic, None)
        if topic.settings.max_bytes == UNLIMITED or topic.settings.is_following:
            return None
        limited = self._limited[topic.topic] = _Limited(topic, {} if before is None else before.parts)
        for group in topic.partition_groups():
            if group < len(self._host.groups):
                limited.parts.setdefault(group, _Part())
        self._query_all_at = 0.0
        self.wake()
        return limited

    def _size(self, limited: _Limited) -> TopicSize:
        return TopicSize(limited.topic.name, self._measure(limited), limited.topic.settings.max_bytes)

    def _measure(self, limited: _Limited) -> int:
        now = self._host.clock.now()
        if now < limited.rests_until:
            return limited.bytes
        work = 0
        for number, part in limited.parts.items():
            group = self._host.groups[number]
            if group.is_serving and part.applied != group.machine.applied:
                size = _size_in(group, limited.topic.topic)
                part.bytes = size.bytes
                part.applied = group.machine.applied if size.is_final else -1
                work += size.work
        limited.bytes = sum([part.bytes for part in limited.parts.values()])
        limited.rests_until = now + work * REST_PER_WORK_S
        return limited.bytes

    def _query(self, group: GroupId) -> None:
        if self._host.clock.now() >= self._queried_at.get(group, -inf) + QUERY_BUSY_S:
            self._queried_at[group] = inf
            self._host.driver.spawn(self._learn(group))

    async def _learn(self, group: GroupId) -> None:
        topics = [topic for topic, limited in self._limited.items() if group in limited.parts]
        try:
            results = await self._queries.query(None, SIZES, {group: topics}, QUERY_TIMEOUT_S, current=False)
        finally:
            self._queried_at[group] = self._host.clock.now()
        for topic, size in results.all():
            if (limited := self._limited.get(topic)) is not None:
                limited.parts[group] = _Part(size)


def _size_in(group: PaxosGroup, topic: TopicId) -> Size:
    machine = group.machine
    logs = [machine.partitions[topic, partition] for partition in machine.open_partitions.get(topic, ())]
    timers = timers_size(machine, topic)
    sizes = [timers, *[partition_size(machine, log) for log in logs]]
    return Size(sum([size.bytes for size in sizes]), sum([size.work for size in sizes]), timers.is_final)


def _sizes(group: PaxosGroup, topics: list[TopicId]) -> Iterator[tuple[TopicId, int]]:
    for topic in topics:
        yield topic, _size_in(group, topic).bytes


SIZES = QueryKind(50, list[TopicId], tuple[TopicId, int], _sizes)
