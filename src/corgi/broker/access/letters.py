"""The limits of a user who may use a retry or dead-letter topic only because it consumes the source.

The SDK creates and writes these topics with the consumer's login, so the consumer must be able to. But it cannot choose
their shape, it cannot cause any number of them, and its records are marked, so that a replay checks them first.

A hashed name does not spell out its consumer group. Every node learns the group from the topic's label or, before the
topic exists, from the request. Neither is trusted: the group must reproduce the hash, and the caller must be allowed to
read that group.
"""

from collections.abc import Collection, Iterable, Iterator
from heapq import nlargest

from corgi.base.auth.access import Access, Consumer, Kind, Operation
from corgi.base.batches.batch import ATTRIBUTE_CODEC, ATTRIBUTE_TRANSACTIONAL, check_batch
from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.jobs import dead_letters as d
from corgi.base.limits import BATCH_BYTES_MAX
from corgi.base.records import RecordFields, encode_batch, read_batch, restamped
from corgi.base.topics import part_names
from corgi.broker.service.host import ServiceHost
from corgi.core.state.metadata.topics import Topic
from corgi.wire.messages import AlterTopic, CreateTopic

LETTER_TOPICS_MAX = 32  # per source and user, for the consumer groups that the user has only by a pattern
MEASURED_SOURCES = 8  # for the warning of that limit
MARKED_RECORDS_MAX = 65_536  # in one batch
CONSUMERS_MAX = 10_000  # that are cached
RESERVED_S = 30.0  # how long a topic that may be under way counts against the limit
_SIZES = frozenset({str(BATCH_BYTES_MAX), str(d.LETTER_BYTES_MAX), str(d.LARGE_LETTER_BYTES_MAX)})


class LetterTopics:
    """This node's view of the retry and dead-letter topics."""

    def __init__(self, host: ServiceHost) -> None:
        self._host = host
        self._names: tuple[int, list[str]] = -1, []  # as of this end of `__meta`
        self._reserved: dict[str, float] = {}  # until when
        self._consumers: dict[str, Consumer] = {}  # by hashed name, which never comes to mean another one

    def source_of(self, name: str) -> str | None:
        """Return the recorded source of a topic or, if it does not exist, the one that its creation would record."""
        topics = self._host.meta.topics.by_name
        return topics[name].source if name in topics else part_names.source_of_letters(name, topics) or None

    def learn(self, name: str, group: str | None) -> None:
        """Remember the consumer group of a hashed name, if the hash confirms it. This grants nothing."""
        if not group or name in self._consumers:
            return
        if source := part_names.source_for_group(name, group, self._host.meta.topics.by_name):
            if len(self._consumers) >= CONSUMERS_MAX:
                self._consumers.clear()
            self._consumers[name] = Consumer(source, group)

    def stored_consumer(self, name: str) -> Consumer | None:
        """Return the consumer of a topic with a hashed name, if this node can find it."""
        if (topic := self._host.meta.topics.get(name)) is not None:
            self.learn(name, topic.config.get(part_names.GROUP_LABEL))
        if name not in self._consumers:
            for _, group in part_names.owners_of(name, (), self._groups_with_cursors(part_names.hashed_source(name))):
                self.learn(name, group)
        return self._consumers.get(name)

    def _groups_with_cursors(self, name: str) -> set[str]:
        """Return a topic's consumer groups in this node's replicas. SDKs before 0.7.0 set no label."""
        source = self._host.meta.topics.get(name)
        if source is None:
            return set()
        groups: set[str] = set()
        for paxos_group in self._host.groups:
            state = paxos_group.machine
            for partition in state.open_partitions.get(source.topic, ()):
                groups.update([group for group, _ in state.cursors.by_partition.get((source.topic, partition), ())])
        return groups

    def is_usual(self, message: CreateTopic | AlterTopic, consumer: Consumer) -> bool:
        """Return whether the request is one that the SDK makes in order to store a letter."""
        beside = (consumer.topic, part_names.retry_topic(*consumer))  # a letter may come from either
        config = dict(message.config)
        if config.pop(part_names.GROUP_LABEL, consumer.group) != consumer.group:
            return False
        if config.pop("max_batch_bytes", str(BATCH_BYTES_MAX)) not in _SIZES:
            return False
        if isinstance(message, CreateTopic):  # colocation requires the same partitions and durability
            return message.colocate_with in beside and config.keys() <= {"durability"}
        topics = [self._host.meta.topics.get(name) for name in (*beside, message.name)]
        return not config and message.partitions <= max([one.partitions for one in topics if one], default=0)

    def admits(self, access: Access, users: tuple[str, ...], name: str, *, reserve: bool) -> bool:
        """Return whether the users may cause the topic to be created. With ``reserve``, it counts from now on."""
        consumer = None if name in self._host.meta.topics.by_name else access.consumer_of(users, name)
        if consumer is None or access.names_group(users, consumer.group):
            return True
        now, prefix = self._host.clock.now(), part_names.name_prefix(consumer.topic)
        self._reserved = {one: until for one, until in self._reserved.items() if until > now}
        others = {one for one in (*self._existing(), *self._reserved) if one != name and one.startswith(prefix)}
        if len(others) >= LETTER_TOPICS_MAX and _counted(access, users, consumer.topic, others) >= LETTER_TOPICS_MAX:
            return False
        if reserve:
            self._reserved[name] = now + RESERVED_S
        return True

    def uses(self, access: Access, users: Collection[str]) -> Iterator[tuple[int, tuple[str, str]]]:
        """Yield how many topics count against the limit, with the user and the source.

        Each source takes a pass over all users, so this covers only those that have the most such topics.
        """
        by_source: dict[str, list[str]] = {}
        for name in self._existing():
            if source := self.source_of(name):
                by_source.setdefault(source, []).append(name)
        for source, names in nlargest(MEASURED_SOURCES, by_source.items(), key=lambda item: len(item[1])):
            for user in users if 2 * len(names) >= LETTER_TOPICS_MAX else ():
                if user not in access.superusers and access.may(user, Operation.READ, Kind.TOPIC, source):
                    yield _counted(access, (user,), source, names), (user, source)

    def _existing(self) -> list[str]:
        topics = self._host.meta.topics
        if self._names[0] != topics.end:
            self._names = topics.end, list(filter(part_names.holds_letters, topics.by_name))
        return self._names[1]


def _counted(access: Access, users: tuple[str, ...], source: str, names: Iterable[str]) -> int:
    own = filter(None, [access.consumer_of(users, name) for name in names])
    return sum(one.topic == source and not access.names_group(users, one.group) for one in own)


def marked(batch: Buffer, topic: Topic) -> bytes:
    """Return a client's batch with the header UNVERIFIED on each record. Raises CorgiError."""
    header = check_batch(memoryview(batch))
    if header.record_count > MARKED_RECORDS_MAX:
        raise CorgiError("record-too-large", f"a batch of dead letters may have at most {MARKED_RECORDS_MAX} records")
    records: list[RecordFields] = [
        (one.key, one.value, [*[h for h in one.headers if h[0] != d.UNVERIFIED], (d.UNVERIFIED, b"")], one.timestamp)
        for one in read_batch(batch, checked=True)
    ]
    encoded = None if header.attributes & ATTRIBUTE_CODEC else encode_batch(records)
    if encoded is None or len(encoded) > topic.settings.max_batch_bytes:
        encoded = encode_batch(records, codec=d.codec_for_copy(batch))
    producer = header.producer_id, header.producer_epoch, header.base_sequence
    return bytes(restamped(encoded, *producer, transactional=bool(header.attributes & ATTRIBUTE_TRANSACTIONAL)))
