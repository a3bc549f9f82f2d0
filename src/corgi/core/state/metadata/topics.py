"""The cluster's topics. This state is derived only from the batches in `__meta/0`.

A record's key is the topic's name. Its value is a ``TopicRecord``, or null to delete the topic. A topic's id follows
from the offset of the record that created it. Ids are therefore never reused, and a node can tell a deleted topic from
one that it has not heard of yet.

Colocated topics form a family, whose members have the same ``anchor``, ``groups`` and ``first``.

Invariants: `__meta/0` contains only records that were valid changes when they were appended. A partition never changes
its Paxos group. Within a family, partitions with the same number are in the same Paxos group.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from functools import cached_property
from itertools import cycle, islice

import crc32c
import msgspec
from msgspec.structs import astuple, replace

from corgi.base import levels
from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import AUDIT, AUDIT_NAME, FIRST_USER_TOPIC, SYSTEM_TOPIC_NAMES, GroupId, Offset, TopicId
from corgi.base.levels import Level
from corgi.base.limits import GROUPS_MAX
from corgi.base.records import decode_internal_batch, encode_batch
from corgi.base.topics.topic_names import check_topic_name
from corgi.base.topics.topic_settings import ParsedSettings
from corgi.core.state.commands import Unsigned32
from corgi.core.state.metadata.declared_settings import UNDECLARED, Declaration
from corgi.core.state.metadata.settings import check_level, check_partition_count, check_settings

TOPIC_ID_END = 2**32
DELETED_NAMES_MAX = 10_000
_ANCHOR_END = 2**31


class TopicRecord(msgspec.Struct, frozen=True, array_like=True):
    """The value of a record in `__meta/0`.

    A ``topic`` of 0 creates a topic. Otherwise it is the id of the topic to alter, whose ``anchor``, ``groups`` and
    ``first`` must not change. ``source`` is read only at the creation.

    ``placed`` proposes a Paxos group for each partition. It applies to those that no topic of the family has yet.
    ``declaration`` is encoded only if there is one.
    """

    topic: Unsigned32
    partitions: Unsigned32
    anchor: Unsigned32
    groups: Unsigned32
    config: dict[str, str]
    first: Unsigned32 = 0
    source: str | None = None
    placed: tuple[GroupId, ...] = ()
    declaration: Declaration = UNDECLARED


Family = tuple[int, int, int]  # anchor, groups, first


class Topic(msgspec.Struct, frozen=True, dict=True):
    """One topic. ``version`` is the offset in `__meta/0` of its last change.

    Its partitions rotate over ``groups`` Paxos groups, starting with group ``first``; both are fixed at creation.
    The default groups come first, then the memory groups, then those that were created later. If any partition is
    elsewhere, ``placed`` lists the Paxos groups of all. Otherwise it is unset, and so is not encoded.

    For a name like that of a dead-letter or retry topic, ``source`` is the topic whose letters it holds, or "" if it is
    an ordinary topic. It is None for all other names, and for topics created below ``levels.OWNERS``.

    ``reuses_name`` is set if it has results, and the IDs of an earlier topic's jobs may name its offsets.
    ``declared`` is set if it has a ``declaration``.
    """

    name: str
    topic: TopicId
    partitions: int
    anchor: int
    groups: int
    config: dict[str, str]
    version: int
    first: int = 0
    source: str | None = None
    placed: tuple[GroupId, ...] | msgspec.UnsetType = msgspec.UNSET
    reuses_name: bool | msgspec.UnsetType = msgspec.UNSET
    declared: Declaration | msgspec.UnsetType = msgspec.UNSET

    @cached_property
    def settings(self) -> ParsedSettings:
        """``config``, parsed."""
        return ParsedSettings.of(self.config)

    @property
    def declaration(self) -> Declaration:
        return self.declared or UNDECLARED

    @property
    def family(self) -> Family:
        return self.anchor, self.groups, self.first

    @property
    def was_altered(self) -> bool:
        """Whether it has changed since its creation. If not, it has always had this many partitions."""
        return self.topic != created_id(Offset(self.version))

    def partition_groups(self) -> tuple[GroupId, ...]:
        """Return the Paxos group of each partition."""
        return self.placed or self._rotation()

    def _rotation(self) -> tuple[GroupId, ...]:
        steps = range(min(self.groups, self.partitions))
        one_round = [GroupId(self.first + (self.anchor + step) % self.groups) for step in steps]
        return tuple(islice(cycle(one_round), self.partitions))

    def group_of(self, partition: int) -> GroupId:
        if self.placed and 0 <= partition < self.partitions:
            return self.placed[partition]
        return GroupId(self.first + (self.anchor + partition) % self.groups)

    def partitions_in(self, group: GroupId) -> Sequence[int]:
        """Return this topic's partitions in a Paxos group, in ascending order."""
        if self.placed:
            return list(_positions(self.placed, group))
        if not self.first <= group < self.first + self.groups:
            return range(0)
        return range((group - self.first - self.anchor) % self.groups, self.partitions, self.groups)


def _positions(groups: tuple[GroupId, ...], group: GroupId) -> Iterator[int]:
    position = -1
    for _ in range(groups.count(group)):
        position = groups.index(group, position + 1)
        yield position


Changes = dict[str, Topic | None]  # the new topic for each name; None deletes it

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(TopicRecord).decode


def family_anchor(name: str, groups: int) -> int:
    """Return an anchor that other names are unlikely to share. Modulo ``groups``, it is the same in every release."""
    return crc32c.crc32c(name.encode()) % (_ANCHOR_END // groups * groups)


def created_id(version: Offset) -> TopicId:
    """Return the id of the topic created by the record at this offset of `__meta/0`."""
    return TopicId(FIRST_USER_TOPIC + version)


def encode_topic_record(name: str, record: TopicRecord | None, timestamp_ms: int) -> bytes:
    """Return the batch to append to `__meta/0`. None deletes the topic."""
    value = None if record is None else _encode_record(record)
    return encode_batch([(name.encode(), value, (), timestamp_ms)])


def _encode_record(record: TopicRecord) -> bytes:
    *fields, declaration = astuple(record)
    return _encode(fields if declaration == UNDECLARED else record)


class Topics:
    """All topics, by name and by id. ``end`` is the offset in `__meta/0` up to which this view is current.

    ``deleted_names`` has the checksums of the names of deleted topics with results, oldest first. A catalog has none.
    """

    __slots__ = ("_families", "_watches", "by_id", "by_name", "deleted_names", "end", "groups", "partitions_by_group")

    def __init__(self, groups: int) -> None:
        self.groups = groups
        self._watches: list[dict[TopicId, str]] = []
        self.by_name: dict[str, Topic] = {}
        self.by_id: dict[TopicId, Topic] = {}
        self.deleted_names: tuple[int, ...] = ()
        self.end = Offset(0)
        self.partitions_by_group: Counter[GroupId] = Counter()
        self._families: dict[Family, dict[TopicId, Topic]] = {}

    def get(self, name: str) -> Topic | None:
        return self.by_name.get(name)

    def any_in(self, group: int) -> bool:
        """Return whether any topic uses the range of Paxos groups that starts with this one."""
        return any(topic.first == group for topic in self.by_id.values())

    def groups_of_family(self, family: Family) -> tuple[GroupId, ...]:
        """Return the Paxos group of each partition number that any topic of the family has."""
        widest = max(self._families.get(family, {}).values(), key=lambda topic: topic.partitions, default=None)
        return () if widest is None else widest.partition_groups()

    def relatives(self, topic: Topic) -> list[Topic]:
        """Return the other topics of a topic's family."""
        return [one for one in self._families.get(topic.family, {}).values() if one.topic != topic.topic]

    def deleted(self, topic: TopicId) -> bool:
        """Return whether the topic with this id was deleted. An id that this view has not reached yet gives False."""
        return topic not in self.by_id and FIRST_USER_TOPIC <= topic < FIRST_USER_TOPIC + self.end

    def group_of(self, topic: TopicId, partition: int) -> GroupId:
        """Return the Paxos group of a user or system partition. Raises "unknown-topic" or "unknown-partition"."""
        found = self.by_id.get(topic)
        if found is None:
            if topic == AUDIT and partition == 0:
                return GroupId(0)
            if topic not in SYSTEM_TOPIC_NAMES:
                raise CorgiError("unknown-topic", f"no topic has the id {topic}")
            if not 0 <= partition < self.groups:
                raise CorgiError("unknown-partition", f"{SYSTEM_TOPIC_NAMES[topic]} has no partition {partition}")
            return GroupId(partition)
        if not 0 <= partition < found.partitions:
            raise CorgiError(
                "unknown-partition", f"{found.name} has partitions 0 to {found.partitions - 1}, not {partition}"
            )
        return found.group_of(partition)

    def watch(self) -> dict[TopicId, str]:
        """Return a dictionary that collects the id and name of each changed or deleted topic. The caller clears it."""
        changed: dict[TopicId, str] = {}
        self._watches.append(changed)
        return changed

    def stage(self, batch: Buffer, base_offset: Offset, level: Level = levels.NEWEST) -> tuple[Changes, Offset]:
        """Return the changes that a batch would make at this feature level, and the batch's end offset.

        Raises CorgiError, the same on every replica.
        """
        records = decode_internal_batch(batch, "__meta")
        changes: Changes = {}
        for offset, record in enumerate(records, base_offset):
            try:
                name = (record.key or b"").decode()
                value = None if record.value is None else _decode(record.value)
            except UnicodeDecodeError, msgspec.DecodeError:
                raise CorgiError("invalid-argument", "a record of __meta does not decode") from None
            present = changes[name] if name in changes else self.by_name.get(name)
            topic = _changed(name, present, value, Offset(offset), level)
            if topic is not None and value is not None and level >= levels.ADDED_GROUPS:
                topic = self._placed(topic, value.placed, changes)
            if topic is not None and self._reuses_name(topic, present):
                topic = replace(topic, reuses_name=True)
            if topic is not None and value is not None and level >= levels.DECLARED_SETTINGS:
                topic = _with_declaration(topic, value.declaration)
            changes[name] = topic
        return changes, Offset(base_offset + len(records))

    def _reuses_name(self, topic: Topic, present: Topic | None) -> bool:
        if present is not None:
            return bool(present.reuses_name)
        return bool(topic.settings.results_group) and crc32c.crc32c(topic.name.encode()) in self.deleted_names

    def remember_deleted(self, before: Changes) -> None:
        """Update ``deleted_names`` with the result of ``commit``."""
        for name, topic in before.items():
            if topic is not None and topic.settings.results_group and name not in self.by_name:
                checksum = crc32c.crc32c(name.encode())
                others = [one for one in self.deleted_names if one != checksum]
                self.deleted_names = (*others, checksum)[-DELETED_NAMES_MAX:]

    def _placed(self, topic: Topic, proposed: tuple[GroupId, ...], staged: Changes) -> Topic:
        """Return the topic with its partitions in their family's Paxos groups, and new ones in the proposed groups.

        The family takes precedence, so colocated topics stay together even if they are expanded concurrently.
        """
        if len(proposed) not in (0, topic.partitions) or not all(0 <= group < GROUPS_MAX for group in proposed):
            raise CorgiError("invalid-argument", "each partition needs one valid Paxos group")
        relatives = [one.partition_groups() for one in staged.values() if one and one.family == topic.family]
        taken = max([self.groups_of_family(topic.family), *relatives], key=len)[: topic.partitions]
        rotation = topic.partition_groups()
        groups = taken + (proposed or rotation)[len(taken) :]
        return topic if groups == rotation else replace(topic, placed=groups)

    def commit(self, changes: Changes, end: Offset) -> Changes:
        """Apply staged changes, and return the changes that undo them."""
        before: Changes = {}
        for name, topic in changes.items():
            present = before[name] = self.by_name.get(name)
            if present is not None:
                self._unindex(present)
                self._notify(present)
            if topic is None:
                self.by_name.pop(name, None)
            else:
                self.by_name[name] = topic
                self._index(topic)
                self._notify(topic)
        self.end = end
        return before

    def _index(self, topic: Topic) -> None:
        self.by_id[topic.topic] = topic
        self._families.setdefault(topic.family, {})[topic.topic] = topic
        self.partitions_by_group.update(topic.partition_groups())

    def _unindex(self, topic: Topic) -> None:
        del self.by_id[topic.topic]
        del self._families[topic.family][topic.topic]
        if not self._families[topic.family]:
            del self._families[topic.family]
        self.partitions_by_group.subtract(Counter(topic.partition_groups()))

    def _notify(self, topic: Topic) -> None:
        for changed in self._watches:
            changed[topic.topic] = topic.name


def _changed(
    name: str, present: Topic | None, record: TopicRecord | None, offset: Offset, level: Level
) -> Topic | None:
    """Return the topic after one record. Raises CorgiError if the record is not a valid change of ``present``."""
    if record is None:
        if present is None:
            raise CorgiError("unknown-topic", f"there is no topic {name!r}")
        return None
    check_topic_name(name, level)
    check_partition_count(record.partitions)
    check_settings(record.config)
    check_level(record.config, level)
    if record.topic == 0:
        if name == AUDIT_NAME and level >= levels.USERS:
            raise CorgiError("invalid-topic-name", f"{name!r} is reserved for a system topic")
        return _created(name, present, record, offset, record.source if level >= levels.OWNERS else None)
    if present is None or present.topic != record.topic:
        raise CorgiError("unknown-topic", f"the topic {name!r} does not have the id {record.topic}")
    if (record.anchor, record.groups, record.first) != (present.anchor, present.groups, present.first):
        raise CorgiError("invalid-argument", "the Paxos groups of a topic cannot be changed")
    if ParsedSettings.of(record.config).in_memory != present.settings.in_memory:
        raise CorgiError("invalid-argument", f"the durability of {name!r} cannot be changed after its creation")
    if record.partitions < present.partitions:
        raise CorgiError(
            "invalid-argument", f"{name!r} has {present.partitions} partitions, and that number cannot be reduced"
        )
    where = (present.anchor, present.groups)
    return Topic(name, present.topic, record.partitions, *where, record.config, offset, present.first, present.source)


def _with_declaration(topic: Topic, declaration: Declaration) -> Topic:
    return topic if declaration == UNDECLARED else replace(topic, declared=declaration)


def _created(name: str, present: Topic | None, record: TopicRecord, offset: Offset, source: str | None) -> Topic:
    if present is not None:
        raise CorgiError("topic-exists", f"the topic {name!r} already exists")
    if not 1 <= record.groups <= GROUPS_MAX or record.first > GROUPS_MAX or record.anchor >= _ANCHOR_END:
        raise CorgiError(
            "invalid-argument", f"anchor {record.anchor} with {record.groups} Paxos groups is out of range"
        )
    settings = ParsedSettings.of(record.config)
    if (settings.in_memory or settings.replicas > 0) != (record.first > 0):
        raise CorgiError("invalid-argument", "the topic's Paxos groups do not match its durability and replicas")
    topic = created_id(offset)
    if topic >= TOPIC_ID_END:
        raise CorgiError("invalid-argument", "all topic ids are used up")
    where = (record.anchor, record.groups)
    return Topic(name, topic, record.partitions, *where, record.config, offset, record.first, source)
