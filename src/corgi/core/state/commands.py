"""The bodies of guards and of most commands other than DATA.

Each is a msgpack array, and fields are only ever added at the end. Types and ranges are part of the schema. A body that
does not decode gives an error outcome, the same on every replica.
"""

from collections.abc import Callable, Mapping, Sequence
from enum import IntEnum
from functools import partial
from typing import Annotated

import msgspec
from msgspec import Meta

from corgi.base.cluster.command import Buffer
from corgi.base.ids import Ballot, NodeId, Offset, TopicId
from corgi.base.levels import Level
from corgi.base.support.decoding import decode_or_none

Unsigned16 = Annotated[int, Meta(ge=0, le=2**16 - 1)]
Unsigned32 = Annotated[int, Meta(ge=0, le=2**32 - 1)]
Natural = Annotated[int, Meta(ge=0, le=2**63 - 1)]

FLAG_ATOMIC = 1  # command flag: apply all appends or none, even without guards and records
PARTITIONS_PER_COMMAND = 512  # limits the time that applying one command takes


class GuardKind(IntEnum):
    """Preconditions of a DATA command. The numbers are stored on disk and never change."""

    TOPIC_ABSENT = 1  # Paxos group 0: no topic has this name
    TOPIC_AT = 2  # Paxos group 0: the topic with this name has this id and version
    GROUP_AT = 3  # the consumer group's record has this version
    CURSOR_AT = 4  # this owner holds the cursor, and its checkpoint has this version
    RECORD_AT = 5  # the record with this key in `__transactions` has this version
    PRODUCER_AT = 6  # no newer producer with the same transactional id is known here
    TIMERS_AT = 30  # these timers are pending, with these offsets in `__delay` (feature level 3)
    LEADER_AT = 31  # no leader with a higher ballot has begun (feature level 3)


class Epoch(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """EPOCH: names the new leader."""

    node: Unsigned16
    ballot: Natural


class PartitionOpen(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """PARTITION_OPEN: hosts these partitions of a user topic in this Paxos group, with these settings.

    ``version`` is the end offset of `__meta/0` that the sender had applied.
    """

    topic: Unsigned32
    partitions: list[Unsigned32]
    version: Natural
    config: dict[str, str]


class PartitionClose(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """PARTITION_CLOSE: these partitions are deleted as of ``version``."""

    topic: Unsigned32
    partitions: list[Unsigned32]
    version: Natural


class ProducersExpired(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """PRODUCERS_EXPIRED: a producer with an id under ``below`` and no state may now start at any sequence.

    Such producers are forgotten if they have stored nothing since log time ``idle_since_ms``. Their transaction fences
    are forgotten if unused since ``unfenced_since_ms``, which defaults to the same time.
    """

    below: Natural
    idle_since_ms: Natural = 0
    unfenced_since_ms: Natural | None = None


class LogStart(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """LOG_START: new log start offsets, as (topic, partition, offset). Whole batches below them are deleted."""

    starts: list[tuple[Unsigned32, Unsigned32, Natural]]


class LogTime(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """LOG_TIME: sets log time back to ``back_ms`` if it has reached ``ahead_ms``."""

    ahead_ms: Natural
    back_ms: Natural


class FeatureLevel(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """FEATURE_LEVEL: switches the Paxos group to the rules of ``level``."""

    level: Unsigned16


class TopicGuard(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """TOPIC_ABSENT, which uses only the name, and TOPIC_AT."""

    name: str
    topic: Unsigned32 = 0
    version: Natural = 0


class GroupGuard(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """GROUP_AT. A ``version`` of -1 requires that the consumer group does not exist."""

    name: str
    version: Annotated[int, Meta(ge=-1, le=2**63 - 1)]


class CursorGuard(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """CURSOR_AT. ``offset`` and ``ranges`` are the checkpoint that the command sets.

    If the cursor already has that checkpoint, the same owner and the next version, the command is a repetition. It then
    succeeds without effect.
    """

    group: str
    topic: Unsigned32
    partition: Unsigned32
    slice: Unsigned32
    owner_epoch: Natural
    member: str
    version: Natural
    offset: Natural
    ranges: tuple[tuple[Natural, Natural], ...] = ()


class CoordinatorTerm(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """COORDINATOR: a term of the leader of ``home``, one of the ``homes`` Paxos groups that store consumer groups.

    ``number`` orders the terms within one ballot.
    """

    homes: Annotated[int, Meta(ge=1, le=2**16)]
    home: Annotated[int, Meta(ge=0, lt=2**16)]
    ballot: Natural
    number: Natural


class Owner(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """OWNER: assigns a consumer group's cursor in this partition to ``member``, or to no one if that is empty."""

    group: Annotated[str, Meta(min_length=1, max_length=249)]
    topic: Unsigned32
    partition: Unsigned32
    slice: Unsigned32
    owner_epoch: Annotated[int, Meta(ge=1, le=2**63 - 1)]
    member: Annotated[str, Meta(max_length=249)]
    term: CoordinatorTerm | None = None  # since levels.FENCED_TRANSFERS
    beside_pending: bool = False  # pending offsets do not delay the transfer; since levels.KAFKA_OFFSETS


class RecordGuard(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """RECORD_AT. A ``version`` of -1 requires that the record does not exist."""

    key: bytes
    version: Annotated[int, Meta(ge=-1, le=2**63 - 1)]


class ProducerGuard(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """PRODUCER_AT."""

    producer_id: Natural
    epoch: Natural


_encode = msgspec.msgpack.Encoder().encode
_epoch = msgspec.msgpack.Decoder(Epoch).decode
_open = msgspec.msgpack.Decoder(PartitionOpen).decode
_close = msgspec.msgpack.Decoder(PartitionClose).decode
_expired = msgspec.msgpack.Decoder(ProducersExpired).decode
_log_start = msgspec.msgpack.Decoder(LogStart).decode
_coordinator_term = msgspec.msgpack.Decoder(CoordinatorTerm).decode
_owner = msgspec.msgpack.Decoder(Owner).decode
_log_time = msgspec.msgpack.Decoder(LogTime).decode
_feature_level = msgspec.msgpack.Decoder(FeatureLevel).decode
_group_guard = msgspec.msgpack.Decoder(GroupGuard).decode
_cursor_guard = msgspec.msgpack.Decoder(CursorGuard).decode
_record_guard = msgspec.msgpack.Decoder(RecordGuard).decode
_producer_guard = msgspec.msgpack.Decoder(ProducerGuard).decode
_timers_guard = msgspec.msgpack.Decoder(list[tuple[bytes, int]]).decode
_leader_guard = msgspec.msgpack.Decoder(tuple[Natural]).decode
_topic_guard = msgspec.msgpack.Decoder(TopicGuard).decode


def encode_epoch(node: NodeId, ballot: Ballot) -> bytes:
    return _encode(Epoch(node, ballot))


def encode_partition_open(topic: TopicId, partitions: Sequence[int], version: int, config: Mapping[str, str]) -> bytes:
    return _encode(PartitionOpen(topic, list(partitions), version, dict(config)))


def encode_partition_close(topic: TopicId, partitions: Sequence[int], version: int) -> bytes:
    return _encode(PartitionClose(topic, list(partitions), version))


def encode_producers_expired(below: int, idle_since_ms: int, unfenced_since_ms: int | None = None) -> bytes:
    return _encode(ProducersExpired(below, idle_since_ms, unfenced_since_ms))


def encode_log_start(starts: Sequence[tuple[TopicId, int, Offset]]) -> bytes:
    return _encode(LogStart([(topic, partition, offset) for topic, partition, offset in starts]))


def guard_topic_absent(name: str) -> tuple[int, bytes]:
    """Return a guard that fails with "topic-exists"."""
    return GuardKind.TOPIC_ABSENT, _encode(TopicGuard(name))


def guard_topic_at(name: str, topic: TopicId, version: int) -> tuple[int, bytes]:
    """Return a guard that fails with "unknown-topic", or with "unsettled" if the topic has changed."""
    return GuardKind.TOPIC_AT, _encode(TopicGuard(name, topic, version))


def guard_group_at(name: str, version: int) -> tuple[int, bytes]:
    """Return a guard that fails with "unsettled" if the consumer group's record has changed."""
    return GuardKind.GROUP_AT, _encode(GroupGuard(name, version))


def guard_cursor_at(guard: CursorGuard) -> tuple[int, bytes]:
    """Return a guard that fails with "consumer-fenced" or "checkpoint-moved"."""
    return GuardKind.CURSOR_AT, _encode(guard)


def guard_record_at(key: bytes, version: int) -> tuple[int, bytes]:
    """Return a guard that fails with "unsettled" if the record has changed."""
    return GuardKind.RECORD_AT, _encode(RecordGuard(key, version))


def guard_producer_at(producer_id: int, epoch: int) -> tuple[int, bytes]:
    """Return a guard that fails with "transaction-fenced"."""
    return GuardKind.PRODUCER_AT, _encode(ProducerGuard(producer_id, epoch))


def guard_timers_at(timers: Sequence[tuple[bytes, Offset]]) -> tuple[int, bytes]:
    """Return a guard that fails with "unsettled"."""
    return GuardKind.TIMERS_AT, _encode(timers)


def decode_timers_guard(body: Buffer) -> list[tuple[bytes, int]] | None:
    return decode_or_none(_timers_guard, body)


def decode_leader_guard(body: Buffer) -> Ballot | None:
    guard = decode_or_none(_leader_guard, body)
    return None if guard is None else Ballot(guard[0])


def encode_feature_level(level: Level) -> bytes:
    return _encode(FeatureLevel(level))


def encode_coordinator_term(term: CoordinatorTerm) -> bytes:
    return _encode(term)


def encode_owner(owner: Owner) -> bytes:
    """Encode a transfer. Unused fields at the end are omitted, which gives the format of the older feature levels."""
    if owner.beside_pending:
        return _encode(owner)
    unused = 2 if owner.term is None else 1
    return _encode(msgspec.structs.astuple(owner)[:-unused])


def decode_epoch(body: Buffer) -> Epoch | None:
    """Return None if the body is malformed, as all decoders below do."""
    return decode_or_none(_epoch, body)


def decode_partition_open(body: Buffer) -> PartitionOpen | None:
    return decode_or_none(_open, body)


def decode_partition_close(body: Buffer) -> PartitionClose | None:
    return decode_or_none(_close, body)


def decode_producers_expired(body: Buffer) -> ProducersExpired | None:
    return decode_or_none(_expired, body)


def decode_log_start(body: Buffer) -> LogStart | None:
    return decode_or_none(_log_start, body)


def decode_log_time(body: Buffer) -> LogTime | None:
    return decode_or_none(_log_time, body)


def decode_feature_level(body: Buffer) -> FeatureLevel | None:
    return decode_or_none(_feature_level, body)


def decode_topic_guard(body: Buffer) -> TopicGuard | None:
    return decode_or_none(_topic_guard, body)


def decode_coordinator_term(body: Buffer) -> CoordinatorTerm | None:
    return decode_or_none(_coordinator_term, body)


def decode_owner(body: Buffer) -> Owner | None:
    return decode_or_none(_owner, body)


def decode_group_guard(body: Buffer) -> GroupGuard | None:
    return decode_or_none(_group_guard, body)


def decode_cursor_guard(body: Buffer) -> CursorGuard | None:
    return decode_or_none(_cursor_guard, body)


def decode_record_guard(body: Buffer) -> RecordGuard | None:
    return decode_or_none(_record_guard, body)


# Each atomic publish needs this one, so it has no frame of its own.
decode_producer_guard: Callable[[Buffer], ProducerGuard | None] = partial(decode_or_none, _producer_guard)
