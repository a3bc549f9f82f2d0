"""The cluster's topics. This state is derived only from the batches in `__meta/0`.

A record's key is the topic's name. Its value is a ``TopicRecord``, or null to delete the topic. A topic's id follows
from the offset of the record that created it. Ids are therefore never reused, and a node can tell a deleted topic from
one that it has not heard of yet.

Invariant: `__meta/0` contains only records that were valid changes when they were appended.
"""

from __future__ import annotations

import crc32c
import msgspec

from corgi.base import levels
from corgi.base.batch import ATTRIBUTE_CODEC, parse_header
from corgi.base.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import AUDIT, AUDIT_NAME, FIRST_USER_TOPIC, SYSTEM_TOPIC_NAMES, GroupId, Offset, TopicId
from corgi.base.levels import Level
from corgi.base.limits import GROUPS_MAX
from corgi.base.records import decode_batch, encode_batch
from corgi.state.commands import Unsigned32
from corgi.state.settings import (
    check_level,
    check_partition_count,
    check_settings,
    check_topic_name,
    in_memory,
    own_replicas,
)

TOPIC_ID_END = 2**32
_ANCHOR_END = 2**31


class TopicRecord(msgspec.Struct, frozen=True, array_like=True):
    """The value of a record in `__meta/0`.

    A ``topic`` of 0 creates a topic. Otherwise it is the id of the topic to alter, whose ``anchor``, ``groups`` and
    ``first`` must not change. ``source`` is read only at the creation.
    """

    topic: Unsigned32
    partitions: Unsigned32
    anchor: Unsigned32
    groups: Unsigned32
    config: dict[str, str]
    first: Unsigned32 = 0
    source: str | None = None


class Topic(msgspec.Struct, frozen=True):
    """One topic. ``version`` is the offset in `__meta/0` of its last change.

    Its partitions are spread over ``groups`` Paxos groups, starting with group ``first``; both are fixed at creation.
    The default groups come first, then the memory groups, then those for topics with their own replica count.

    For a name like that of a dead-letter or retry topic, ``source`` is the topic whose letters it holds, or "" if it is
    an ordinary topic. It is None for all other names, and for topics created below ``levels.OWNERS``.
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

    def group_of(self, partition: int) -> GroupId:
        return GroupId(self.first + (self.anchor + partition) % self.groups)

    def partitions_in(self, group: GroupId) -> range:
        """Return this topic's partitions in a Paxos group, in ascending order."""
        if not self.first <= group < self.first + self.groups:
            return range(0)
        return range((group - self.first - self.anchor) % self.groups, self.partitions, self.groups)


Changes = dict[str, Topic | None]  # the new topic for each name; None deletes it

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(TopicRecord).decode


def default_anchor(name: str, groups: int) -> int:
    """Return the default position of a topic's partition 0. The result must be the same in every release."""
    return crc32c.crc32c(name.encode()) % groups


def created_id(version: Offset) -> TopicId:
    """Return the id of the topic created by the record at this offset of `__meta/0`."""
    return TopicId(FIRST_USER_TOPIC + version)


def encode_topic_record(name: str, record: TopicRecord | None, timestamp_ms: int) -> bytes:
    """Return the batch to append to `__meta/0`. None deletes the topic."""
    value = None if record is None else _encode(record)
    return encode_batch([(name.encode(), value, (), timestamp_ms)])


class Topics:
    """All topics, by name and by id. ``end`` is the offset in `__meta/0` up to which this view is current."""

    __slots__ = ("_watches", "by_id", "by_name", "end", "groups")

    def __init__(self, groups: int) -> None:
        self.groups = groups
        self._watches: list[dict[TopicId, str]] = []
        self.by_name: dict[str, Topic] = {}
        self.by_id: dict[TopicId, Topic] = {}
        self.end = Offset(0)

    def get(self, name: str) -> Topic | None:
        return self.by_name.get(name)

    def any_in(self, group: int) -> bool:
        """Return whether any topic uses the range of Paxos groups that starts with this one."""
        return any(topic.first == group for topic in self.by_id.values())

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
        if parse_header(batch).attributes & ATTRIBUTE_CODEC:
            raise CorgiError("corrupt-batch", "batches of __meta must not be compressed")
        try:
            records = decode_batch(batch)
        except CorgiError:
            raise CorgiError("corrupt-batch", "a batch of __meta does not decode") from None
        changes: Changes = {}
        for offset, record in enumerate(records, base_offset):
            try:
                name = (record.key or b"").decode()
                value = None if record.value is None else _decode(record.value)
            except (UnicodeDecodeError, msgspec.DecodeError):
                raise CorgiError("invalid-argument", "a record of __meta does not decode") from None
            present = changes[name] if name in changes else self.by_name.get(name)
            changes[name] = _changed(name, present, value, Offset(offset), level)
        return changes, Offset(base_offset + len(records))

    def commit(self, changes: Changes, end: Offset) -> Changes:
        """Apply staged changes, and return the changes that undo them."""
        before: Changes = {}
        for name, topic in changes.items():
            present = before[name] = self.by_name.get(name)
            if present is not None:
                del self.by_id[present.topic]
                self._notify(present)
            if topic is None:
                self.by_name.pop(name, None)
            else:
                self.by_name[name] = topic
                self.by_id[topic.topic] = topic
                self._notify(topic)
        self.end = end
        return before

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
    if in_memory(record.config) != in_memory(present.config):
        raise CorgiError("invalid-argument", f"the durability of {name!r} cannot be changed after its creation")
    if record.partitions < present.partitions:
        raise CorgiError(
            "invalid-argument", f"{name!r} has {present.partitions} partitions, and that number cannot be reduced"
        )
    where = (present.anchor, present.groups)
    return Topic(name, present.topic, record.partitions, *where, record.config, offset, present.first, present.source)


def _created(name: str, present: Topic | None, record: TopicRecord, offset: Offset, source: str | None) -> Topic:
    if present is not None:
        raise CorgiError("topic-exists", f"the topic {name!r} already exists")
    if not 1 <= record.groups <= GROUPS_MAX or record.first > GROUPS_MAX or record.anchor >= _ANCHOR_END:
        raise CorgiError(
            "invalid-argument", f"anchor {record.anchor} with {record.groups} Paxos groups is out of range"
        )
    if (in_memory(record.config) or own_replicas(record.config) > 0) != (record.first > 0):
        raise CorgiError("invalid-argument", "the topic's Paxos groups do not match its durability and replicas")
    topic = created_id(offset)
    if topic >= TOPIC_ID_END:
        raise CorgiError("invalid-argument", "all topic ids are used up")
    where = (record.anchor, record.groups)
    return Topic(name, topic, record.partitions, *where, record.config, offset, record.first, source)
