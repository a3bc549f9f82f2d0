"""Every topic configuration key of Kafka 4.4, and what Corgi does with it. The reference is generated from this table.

- An *honoured* key is stored as a Corgi setting, and has the same effect as in Kafka.
- A *harmless* key tunes something that Corgi does not have. It is accepted, and has no effect.
- A *refused* key asks for a behaviour that Corgi lacks. Only a value that holds anyway is accepted.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from enum import IntEnum, StrEnum

from corgi.base.limits import BATCH_BYTES_DEFAULT, LARGE_BATCH_BYTES_MAX, MIB, SEGMENT_BYTES
from corgi.state.settings import DELETE_RETENTION_MS_DEFAULT, DIRTY_RATIO_DEFAULT, KAFKA_REMOTE, UNLIMITED


class Treatment(StrEnum):
    """What Corgi does with a key."""

    HONOURED = "honoured"
    HARMLESS = "harmless"
    REFUSED = "refused"


class Kind(IntEnum):
    """The type of a value, as numbered by Kafka."""

    BOOLEAN = 1
    STRING = 2
    INT = 3
    LONG = 5
    DOUBLE = 6
    LIST = 7


def is_whole(text: str) -> bool:
    digits = text.removeprefix("-")
    return digits.isascii() and digits.isdigit() and len(digits) <= len(INT64)


@dataclass(frozen=True, slots=True)
class Applied:
    """A key that is stored as a Corgi setting. ``broker_key`` is empty if there is no broker-level default."""

    setting: str
    default: str
    kind: Kind
    broker_key: str
    what: str
    treatment: Treatment = Treatment.HONOURED


@dataclass(frozen=True, slots=True)
class Fixed:
    """A key without a Corgi setting. ``default`` describes Corgi's behaviour, and ``takes`` tests a requested value."""

    default: str
    kind: Kind
    what: str
    takes: Callable[[str], bool] = is_whole
    treatment: Treatment = Treatment.HARMLESS


CLEANUP = "cleanup.policy"
CLEANUP_GROUPS = "corgi.cleanup.groups"
DIRTY_RATIO = "min.cleanable.dirty.ratio"
MIN_ISR = "min.insync.replicas"
TIMESTAMP_TYPE = "message.timestamp.type"
INT64 = str(2**63 - 1)
_NO_LIMIT = str(UNLIMITED)
_AS_PRODUCED = "batches are stored as produced"
_LAYOUT = "Corgi has its own file layout"
_WHEN_DUE = "batches are uploaded when they exceed the local retention"
_SYNCED = "every write is synced before it is acknowledged"
_THROTTLE = "the node's move_bytes_per_s limits all replica moves"


def _one_of(*values: str) -> Callable[[str], bool]:
    return lambda text: text.lower() in values


def _any(_text: str) -> bool:
    return True


def _only(value: str, kind: Kind, what: str) -> Fixed:
    return Fixed(value, kind, what, _one_of(value), Treatment.REFUSED)


_boolean = _one_of("true", "false")
_codec = _one_of("producer", "uncompressed", "gzip", "snappy", "lz4", "zstd")

# fmt: off
KAFKA_KEYS: dict[str, Applied | Fixed] = {
    CLEANUP: Applied(
        "cleanup", "delete", Kind.LIST, "log.cleanup.policy", "delete, compact, both, or settled; not an empty list"),
    "delete.retention.ms": Applied(
        "delete_retention_ms", str(DELETE_RETENTION_MS_DEFAULT), Kind.LONG, "log.cleaner.delete.retention.ms",
        "how long tombstones are retained"),
    "local.retention.bytes": Applied(
        "local.retention.bytes", "-2", Kind.LONG, "", "with remote.storage.enable, how many bytes stay on the disks"),
    "local.retention.ms": Applied(
        "local.retention.ms", "-2", Kind.LONG, "", "with remote.storage.enable, how long records stay on the disks"),
    "max.compaction.lag.ms": Applied(
        "max_compaction_lag_ms", INT64, Kind.LONG, "log.cleaner.max.compaction.lag.ms",
        "the age of an uncompacted record at which compaction starts, whatever the dirty ratio"),
    "max.message.bytes": Applied(
        "max_batch_bytes", str(BATCH_BYTES_DEFAULT), Kind.INT, "message.max.bytes",
        f"the maximum size of a batch, up to {LARGE_BATCH_BYTES_MAX // MIB} MiB"),
    "message.timestamp.after.max.ms": Applied(
        "timestamp_after_max_ms", INT64, Kind.LONG, "log.message.timestamp.after.max.ms",
        "how far a producer's timestamp may be in the future"),
    "message.timestamp.before.max.ms": Applied(
        "timestamp_before_max_ms", INT64, Kind.LONG, "log.message.timestamp.before.max.ms",
        "how far a producer's timestamp may be in the past"),
    TIMESTAMP_TYPE: Applied(
        "timestamp_type", "CreateTime", Kind.STRING, "log.message.timestamp.type",
        "CreateTime keeps the producer's timestamps, and LogAppendTime replaces them with the leader's"),
    DIRTY_RATIO: Applied(
        "min_cleanable_dirty_ratio", str(DIRTY_RATIO_DEFAULT), Kind.DOUBLE, "log.cleaner.min.cleanable.ratio",
        "the share of uncompacted bytes at which compaction starts"),
    "min.compaction.lag.ms": Applied(
        "min_compaction_lag_ms", "0", Kind.LONG, "log.cleaner.min.compaction.lag.ms",
        "the minimum age of a compacted record"),
    "remote.log.copy.disable": Applied(
        "remote.log.copy.disable", "false", Kind.BOOLEAN, "", "whether uploads to object storage are stopped"),
    KAFKA_REMOTE: Applied(
        KAFKA_REMOTE, "false", Kind.BOOLEAN, "", "whether old records move to the nodes' object_store"),
    "retention.bytes": Applied(
        "retention_bytes", _NO_LIMIT, Kind.LONG, "log.retention.bytes", "how many bytes of a partition are retained"),
    "retention.ms": Applied("retention_ms", _NO_LIMIT, Kind.LONG, "log.retention.ms", "how long records are retained"),

    "compression.gzip.level": Fixed("-1", Kind.INT, _AS_PRODUCED),
    "compression.lz4.level": Fixed("9", Kind.INT, _AS_PRODUCED),
    "compression.type": Fixed("producer", Kind.STRING, _AS_PRODUCED, _codec),
    "compression.zstd.level": Fixed("3", Kind.INT, _AS_PRODUCED),
    "errors.deadletterqueue.group.enable": Fixed(
        "false", Kind.BOOLEAN, "each share group has its own dead-letter topic", _boolean),
    "file.delete.delay.ms": Fixed("60000", Kind.LONG, _LAYOUT),
    "flush.messages": Fixed("1", Kind.LONG, _SYNCED),
    "flush.ms": Fixed("0", Kind.LONG, _SYNCED),
    "follower.replication.throttled.replicas": Fixed("", Kind.LIST, _THROTTLE, _any),
    "index.interval.bytes": Fixed("4096", Kind.LONG, _LAYOUT),
    "internal.segment.bytes": Fixed(str(SEGMENT_BYTES), Kind.INT, _LAYOUT),
    "leader.replication.throttled.replicas": Fixed("", Kind.LIST, _THROTTLE, _any),
    "preallocate": Fixed("true", Kind.BOOLEAN, _LAYOUT, _boolean),
    "remote.copy.lag.bytes": Fixed("-1", Kind.LONG, _WHEN_DUE),
    "remote.copy.lag.ms": Fixed("0", Kind.LONG, _WHEN_DUE),
    "remote.log.delete.on.disable": Fixed(
        "false", Kind.BOOLEAN, "turning object storage off deletes nothing", _boolean),
    "segment.bytes": Fixed(str(SEGMENT_BYTES), Kind.LONG, _LAYOUT),
    "segment.index.bytes": Fixed("10485760", Kind.LONG, _LAYOUT),
    "segment.jitter.ms": Fixed("0", Kind.LONG, _LAYOUT),
    "segment.ms": Fixed("604800000", Kind.LONG, _LAYOUT),

    "max.decompressed.message.bytes": _only("2147483639", Kind.INT, "a node does not decompress batches to store them"),
    # Its value depends on the topic's replicas; see ``TopicKeys``.
    MIN_ISR: Fixed(
        "a majority", Kind.INT, "every acknowledged write is on a majority of the replicas; lower values hold too",
        treatment=Treatment.REFUSED),
    "unclean.leader.election.enable": _only("false", Kind.BOOLEAN, "acknowledged records are never discarded"),
}

# Keys that Kafka 4 has removed. Tools still copy them from older clusters.
FORMER_KEYS: dict[str, Applied | Fixed] = {
    "message.downconversion.enable": Fixed("false", Kind.BOOLEAN, "older formats are not served", _boolean),
    "message.format.version": Fixed("3.0-IV1", Kind.STRING, "the record format is version 2", _any),
    "message.timestamp.difference.max.ms": _only(
        INT64, Kind.LONG, "set message.timestamp.before.max.ms and message.timestamp.after.max.ms instead"),
}

# Keys that only Corgi has.
CORGI_KEYS: dict[str, Applied | Fixed] = {
    CLEANUP_GROUPS: Applied(
        "cleanup_groups", "", Kind.LIST, "",
        "the groups that must settle a record before cleanup.policy=settled deletes it"),
    "corgi.delays": Applied(
        "delays", "false", Kind.BOOLEAN, "", "whether the headers corgi-deliver-at and corgi-delay-ms delay a record"),
    "corgi.queue.age.ms": Applied(
        "queue_age_ms", _NO_LIMIT, Kind.LONG, "", "the maximum time that a message waits in a queue"),
    "corgi.queue.dead.letters": Applied(
        "queue_dead_letters", "false", Kind.BOOLEAN, "",
        "whether messages that exceed a queue's limits are dead-lettered"),
    "corgi.queue.messages.max": Applied(
        "queue_messages_max", _NO_LIMIT, Kind.LONG, "", "the maximum number of waiting messages in a queue"),
}
# fmt: on

KEYS = KAFKA_KEYS | FORMER_KEYS | CORGI_KEYS
APPLIED = {key: row for key, row in KEYS.items() if isinstance(row, Applied)}
FIXED = {key: row for key, row in KEYS.items() if isinstance(row, Fixed)}
