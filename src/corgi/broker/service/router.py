"""Partition routing: a partition's Paxos group, write rules and applied log, as far as this node knows them.

The groups on a node are not applied in step. A topic that was just created elsewhere may be open in its own group
before group 0 lists it here, or the other way round. A partition that may still appear gets "partition-not-open", which
clients retry. "unknown-topic" is only for ids that were deleted or can never have existed.
"""

from collections.abc import Callable, Collection, Iterable
from functools import partial
from typing import NamedTuple, Protocol, override

from corgi.base import levels
from corgi.base.errors import CorgiError
from corgi.base.ids import FIRST_USER_TOPIC, GroupId, NodeId, TopicId
from corgi.base.topics.part_names import holds_letters, source_of_letters
from corgi.base.topics.partitioners import KeyedPartitions
from corgi.base.topics.setting_values import UNLIMITED
from corgi.base.topics.topic_settings import ParsedSettings
from corgi.broker.service.host import ServiceHost, log_in, replicas_of
from corgi.broker.service.service import Service
from corgi.core.state.metadata.topics import Topics
from corgi.core.state.partitions.index import PartitionLog

IDS_AHEAD_MAX = 100_000  # an id this far above the known ones cannot be a topic that is merely new
ROUTES_MAX = 100_000


class TimestampBounds(NamedTuple):
    """How many ms a timestamp may be before and after the date of ``clock``, if known. Either may be UNLIMITED."""

    before_ms: int
    after_ms: int
    clock: Callable[[], int | None]


class PartitionRoute(NamedTuple):
    """A writable partition and the rules for its batches.

    Attributes:
        bytes_max: The largest batch that it accepts.
        keyed: Every record needs a key.
        queues: If the topic has queues, maps a key to the partition of its queue.
        delays: If the topic accepts delay headers, returns the date for them, if it is known.
        priorities: The number of priorities.
        keyless: If the topic has queues, whether it accepts records without a key.
        timestamps: The bounds on the records' timestamps, if the topic has any.
        mirrored: Only a mirror may append.
        check_size: If the topic has ``max_bytes``, raises CorgiError while it is full.
    """

    group: GroupId
    bytes_max: int
    keyed: bool
    queues: KeyedPartitions | None = None
    partition: int = 0
    delays: Callable[[], int | None] | None = None
    priorities: int = 1
    keyless: bool = False
    timestamps: TimestampBounds | None = None
    mirrored: bool = False
    check_size: Callable[[], None] | None = None

    def due_at(self, due_ms: int) -> PartitionRoute:
        """Return the rules for a delayed message, whose timestamp may be its due time."""
        bounds = self.timestamps
        if bounds is None or bounds.after_ms == UNLIMITED:
            return self
        delay_ms = max(0, due_ms - (bounds.clock() or 0))
        return self._replace(timestamps=bounds._replace(after_ms=bounds.after_ms + delay_ms))


class Memory(Protocol):
    """The memory state of the nodes (``broker.peers.memory_limit``)."""

    full_nodes: set[NodeId]

    def check(self, replicas: Iterable[NodeId]) -> None: ...


class PartitionRouter(Service):
    """Looks up partitions, and caches the routes until a topic changes."""

    __slots__ = ("_host", "_queues", "_routes", "check_size", "memory")

    def __init__(self, host: ServiceHost, memory: Memory) -> None:
        self._host = host
        self.memory = memory
        self.check_size: Callable[[TopicId], None] = lambda _topic: None  # see ``topic_sizes``
        self._routes: dict[tuple[TopicId, int], PartitionRoute] = {}
        self._queues: dict[TopicId, KeyedPartitions] = {}

    @property
    def topics(self) -> Topics:
        return self._host.meta.topics

    @override
    def topics_changed(self, names: Collection[str]) -> None:
        self._routes.clear()
        self._queues.clear()

    @override
    def discard(self) -> None:
        self.topics_changed(())

    def to_write(self, topic: TopicId, partition: int) -> PartitionRoute:
        """Return the route to a partition of a user topic.

        Raises CorgiError "unknown-topic", "unknown-partition" or "partition-not-open".
        """
        route = self._routes.get((topic, partition))
        return route if route is not None else self._find(topic, partition)

    def to_publish(self, topic: TopicId, partition: int) -> PartitionRoute:
        """Like ``to_write``, for new data. Also raises "overloaded" if a replica is near its memory limit.

        Dead-letter and retry topics are exempt, because a consumer cannot pass a failed message without them.
        """
        route = self.to_write(topic, partition)
        if self.memory.full_nodes and route.group < len(self._host.groups) and not self._holds_letters(topic):
            self.memory.check(replicas_of(self._host.groups[route.group]))
        return route

    def group_to_read(self, topic: TopicId, partition: int) -> GroupId:
        """Return the group of a partition of any topic, including system topics. Raises like ``to_write``."""
        if topic < FIRST_USER_TOPIC:
            return self.topics.group_of(topic, partition)
        return self.to_write(topic, partition).group

    def to_read(self, topic: TopicId, partition: int) -> tuple[GroupId, PartitionLog]:
        """Return the group and the applied log of a partition of any topic.

        Raises like ``to_write``, or "not-leader".
        """
        group = self.group_to_read(topic, partition)
        if not self._host.groups[group].is_serving:
            raise CorgiError("not-leader", f"partition {partition} of topic {topic} is not hosted on this node")
        log = log_in(self._host.groups[group], topic, partition)
        if log is None or not log.open or self._host.groups[group].machine.level < levels.SERVED:
            raise CorgiError("partition-not-open", f"partition {partition} of topic {topic} is not open on this node")
        return group, log

    def exists(self, topic: TopicId) -> bool:
        """Return False once the topic is known to be deleted."""
        return not self.topics.deleted(topic)

    def _holds_letters(self, topic: TopicId) -> bool:
        found = self.topics.by_id.get(topic)
        return found is not None and bool(source_of_letters(found.name, self.topics.by_name))

    def _find(self, topic: TopicId, partition: int) -> PartitionRoute:
        if topic < FIRST_USER_TOPIC:
            raise CorgiError("unknown-topic", f"topic {topic} is a system topic, which clients cannot write to")
        found = self.topics.by_id.get(topic)
        if found is None:
            return self._ahead_of_meta(topic, partition)
        group = found.group_of(partition)
        if not 0 <= partition < found.partitions:
            log = log_in(self._host.groups[group], topic, partition)
            if log is None:
                raise CorgiError(
                    "unknown-partition", f"{found.name} has partitions 0 to {found.partitions - 1}, not {partition}"
                )
            return self._route_by_log(group, log)
        queues = self._queues.setdefault(topic, KeyedPartitions(found.partitions, found.settings.partitioner))
        route = self._route(group, partition, found.settings, queues)
        is_for_letters = holds_letters(found.name) and found.source != ""  # a consumer cannot pass a failure without it
        if found.settings.max_bytes != UNLIMITED and not is_for_letters:
            route = route._replace(check_size=partial(self.check_size, topic))
        if len(self._routes) >= ROUTES_MAX:
            self._routes.clear()
        self._routes[topic, partition] = route
        return route

    def _ahead_of_meta(self, topic: TopicId, partition: int) -> PartitionRoute:
        topics = self.topics
        if topics.deleted(topic):
            raise CorgiError("unknown-topic", f"the topic with the id {topic} was deleted")
        for group in self._host.groups:
            log = log_in(group, topic, partition)
            if log is not None:
                return self._route_by_log(group.id, log)
        if topic >= FIRST_USER_TOPIC + topics.end + IDS_AHEAD_MAX:
            raise CorgiError("unknown-topic", f"no topic has the id {topic}")
        raise CorgiError("partition-not-open", f"this node does not know a topic with the id {topic} yet")

    def _route_by_log(self, group: GroupId, log: PartitionLog) -> PartitionRoute:
        """Return the route to an open partition that this node's view of `__meta` does not have yet."""
        queues = _UnknownPartitions(0, log.settings.partitioner)
        return self._route(group, log.partition, log.settings, queues)

    def _route(
        self, group: GroupId, partition: int, settings: ParsedSettings, queues: KeyedPartitions
    ) -> PartitionRoute:
        date_ms = self._host.timekeeper.date_ms
        bounds = settings.timestamp_bounds
        return PartitionRoute(
            group=group,
            bytes_max=settings.max_batch_bytes,
            keyed=settings.compacted,
            queues=queues if settings.queues else None,
            partition=partition,
            delays=date_ms if settings.delays else None,
            priorities=settings.priorities,
            keyless=settings.accepts_keyless,
            timestamps=None if bounds == (UNLIMITED, UNLIMITED) else TimestampBounds(*bounds, date_ms),
            mirrored=settings.is_following,
        )


class _UnknownPartitions(KeyedPartitions):
    """Only `__meta` has the number of partitions, so a key's partition cannot be checked yet."""

    @override
    def __missing__(self, key: bytes) -> int:
        raise CorgiError("partition-not-open", "this node does not know the topic's partitions yet")
