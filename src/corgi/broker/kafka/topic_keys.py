"""Every topic configuration key of Kafka 4.4, and what Corgi does with it. The reference is generated from this table.

- An *honoured* key is stored as a Corgi setting, and has the same effect as in Kafka. These keys are declared with
  their settings, in ``base/topics/topic_settings``.
- A *harmless* key tunes something that Corgi does not have. It is accepted, and has no effect.
- A *refused* key asks for a behaviour that Corgi lacks. Only a value that holds anyway is accepted.
"""

from collections.abc import Callable
from dataclasses import dataclass
from enum import IntEnum, StrEnum

from corgi.base.limits import SEGMENT_BYTES
from corgi.base.topics.topic_settings import TABLE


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
DIRTY_RATIO = "min.cleanable.dirty.ratio"
MIN_ISR = "min.insync.replicas"
TIMESTAMP_TYPE = "message.timestamp.type"
INT64 = str(2**63 - 1)
_CORGI = "corgi."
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


def _applied() -> dict[str, Applied]:
    """Return the keys in the table of topic settings: Kafka's own, then Corgi's, each in alphabetical order."""
    rows = {}
    for setting in TABLE.values():
        if key := setting.kafka:
            default = setting.default_text if key.default is None else key.default
            rows[key.name] = Applied(setting.key, default, Kind[key.kind], key.broker_key, key.what)
    return {name: rows[name] for name in sorted(rows, key=lambda name: (name.startswith(_CORGI), name))}


APPLIED = _applied()
_boolean = _one_of("true", "false")
_codec = _one_of("producer", "uncompressed", "gzip", "snappy", "lz4", "zstd")

# fmt: off
KAFKA_KEYS: dict[str, Applied | Fixed] = {
    **{key: row for key, row in APPLIED.items() if not key.startswith(_CORGI)},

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

    "segment.ms": Fixed(
        "604800000", Kind.LONG, "how long the new records of a small compacted topic wait for compaction",
        treatment=Treatment.HONOURED),

    "max.decompressed.message.bytes": _only("2147483639", Kind.INT, "batches are limited by their stored size"),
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
# fmt: on

# Keys that only Corgi has.
CORGI_KEYS: dict[str, Applied | Fixed] = {key: row for key, row in APPLIED.items() if key.startswith(_CORGI)}

KEYS = KAFKA_KEYS | FORMER_KEYS | CORGI_KEYS
FIXED = {key: row for key, row in KEYS.items() if isinstance(row, Fixed)}
