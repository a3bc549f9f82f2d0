"""The mapping between Kafka's topic configuration keys and Corgi's topic settings.

There are three kinds of key. An *applied* key is stored as a Corgi setting. A *fixed* key is reported, and can be set
only to a value that holds anyway. A *hint* about Kafka's file layout is accepted and has no effect. A value that would
promise something Corgi does not do is refused. DURABILITY and QUEUES can be set only when a topic is created.

Invariant: the reported configuration of a topic is true.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from enum import IntEnum

from corgi.base import levels
from corgi.base.errors import CorgiError
from corgi.base.levels import Level
from corgi.base.limits import BATCH_BYTES_DEFAULT
from corgi.state.settings import (
    DELETE_RETENTION_MS_DEFAULT,
    DIRTY_RATIO_DEFAULT,
    KAFKA_HINTS,
    UNLIMITED,
    check_settings,
    has_queues,
    in_memory,
)


class Source(IntEnum):
    """The source of a value, as numbered by Kafka."""

    TOPIC = 1
    STATIC_BROKER = 4
    DEFAULT = 5
    GROUP = 8


class Kind(IntEnum):
    """The type of a value, as numbered by Kafka."""

    BOOLEAN = 1
    STRING = 2
    INT = 3
    LONG = 5
    DOUBLE = 6
    LIST = 7


@dataclass(frozen=True, slots=True)
class ConfigEntry:
    """One key as reported to clients. ``broker_key`` is the broker-level key that holds its default."""

    key: str
    value: str
    read_only: bool
    source: Source
    kind: Kind
    what: str
    broker_key: str = ""
    default: str = ""


@dataclass(frozen=True, slots=True)
class Applied:
    """A key that is stored as a Corgi setting. ``broker_key`` is empty if there is no broker-level default."""

    setting: str
    default: str
    kind: Kind
    broker_key: str
    what: str


@dataclass(frozen=True, slots=True)
class Fixed:
    """A key with a constant value. ``takes`` tests which requested values are accepted; it is None for a hint."""

    value: str
    kind: Kind
    what: str
    takes: Callable[[str], bool] | None = None


CLEANUP = "cleanup.policy"
CLEANUP_GROUPS = "corgi.cleanup.groups"
DURABILITY = "corgi.durability"
QUEUES = "corgi.queues"
_OWN = {DURABILITY: "durability", QUEUES: "queues"}  # keys that Kafka does not have
MIN_ISR = "min.insync.replicas"
_INT64 = str(2**63 - 1)
_CODECS = ("producer", "uncompressed", "gzip", "snappy", "lz4", "zstd")
_SYNCED = "every write is synced before it is acknowledged"
_LAZY = {"flush.messages": _INT64, "flush.ms": "1000"}  # as reported for durability=memory
_HINT = "a setting for Kafka's file layout; accepted, but has no effect"

APPLIED: dict[str, Applied] = {
    "max.message.bytes": Applied(
        "max_batch_bytes", str(BATCH_BYTES_DEFAULT), Kind.INT, "message.max.bytes", "the maximum size of a batch"
    ),
    "retention.ms": Applied(
        "retention_ms", str(UNLIMITED), Kind.LONG, "log.retention.ms", "how long records are retained"
    ),
    "retention.bytes": Applied(
        "retention_bytes",
        str(UNLIMITED),
        Kind.LONG,
        "log.retention.bytes",
        "how many bytes of a partition are retained",
    ),
    CLEANUP: Applied("cleanup", "delete", Kind.LIST, "log.cleanup.policy", "delete, compact, both, or settled"),
    CLEANUP_GROUPS: Applied(
        "cleanup_groups",
        "",
        Kind.LIST,
        "",
        "the groups that must settle a record before cleanup.policy=settled deletes it",
    ),
    "delete.retention.ms": Applied(
        "delete_retention_ms",
        str(DELETE_RETENTION_MS_DEFAULT),
        Kind.LONG,
        "log.cleaner.delete.retention.ms",
        "how long tombstones are retained",
    ),
    "min.compaction.lag.ms": Applied(
        "min_compaction_lag_ms",
        "0",
        Kind.LONG,
        "log.cleaner.min.compaction.lag.ms",
        "the minimum age of a compacted record",
    ),
    "min.cleanable.dirty.ratio": Applied(
        "min_cleanable_dirty_ratio",
        str(DIRTY_RATIO_DEFAULT),
        Kind.DOUBLE,
        "log.cleaner.min.cleanable.ratio",
        "the share of uncompacted bytes at which compaction starts",
    ),
    "corgi.queue.messages.max": Applied(
        "queue_messages_max", str(UNLIMITED), Kind.LONG, "", "the maximum number of waiting messages in a queue"
    ),
    "corgi.queue.age.ms": Applied(
        "queue_age_ms", str(UNLIMITED), Kind.LONG, "", "the maximum time that a message waits in a queue"
    ),
    "corgi.queue.dead.letters": Applied(
        "queue_dead_letters",
        "false",
        Kind.BOOLEAN,
        "",
        "whether messages that exceed a queue's limits are dead-lettered",
    ),
    "corgi.delays": Applied(
        "delays", "false", Kind.BOOLEAN, "", "whether the headers corgi-deliver-at and corgi-delay-ms delay a record"
    ),
}
_BY_SETTING = {applied.setting: key for key, applied in APPLIED.items()}


def _whole(text: str) -> bool:
    digits = text.removeprefix("-")
    return digits.isascii() and digits.isdigit() and len(digits) <= len(_INT64)


def _boolean(text: str) -> bool:
    return text.lower() in ("true", "false")


def _fixed(nodes: int) -> dict[str, Fixed]:
    majority = nodes // 2 + 1

    def at_most_majority(text: str) -> bool:
        return text.isascii() and text.isdigit() and len(text) <= 5 and 1 <= int(text) <= majority

    def just(*values: str) -> Callable[[str], bool]:
        return lambda text: text.lower() in values

    fixed = {
        "compression.type": Fixed("producer", Kind.STRING, "batches are stored as produced", just(*_CODECS)),
        "message.timestamp.type": Fixed(
            "CreateTime", Kind.STRING, "timestamps are set by the producer", just("createtime")
        ),
        MIN_ISR: Fixed(str(majority), Kind.INT, "every acknowledged write is on this many disks", at_most_majority),
        "unclean.leader.election.enable": Fixed(
            "false", Kind.BOOLEAN, "acknowledged records are never discarded", just("false")
        ),
        "max.compaction.lag.ms": Fixed(_INT64, Kind.LONG, "there is no deadline for compaction", just(_INT64)),
        "message.timestamp.before.max.ms": Fixed(_INT64, Kind.LONG, "timestamps are not validated", just(_INT64)),
        "message.timestamp.after.max.ms": Fixed(_INT64, Kind.LONG, "timestamps are not validated", just(_INT64)),
        "message.timestamp.difference.max.ms": Fixed(_INT64, Kind.LONG, "timestamps are not validated", just(_INT64)),
        "message.format.version": Fixed("3.0-IV1", Kind.STRING, "the record format is version 2", lambda _: True),
        "message.downconversion.enable": Fixed("false", Kind.BOOLEAN, "older formats are not served", _boolean),
        "remote.storage.enable": Fixed("false", Kind.BOOLEAN, "there is no tiered storage", just("false")),
        "remote.log.copy.disable": Fixed("false", Kind.BOOLEAN, "there is no tiered storage", _boolean),
        "remote.log.delete.on.disable": Fixed("false", Kind.BOOLEAN, "there is no tiered storage", _boolean),
        "local.retention.ms": Fixed("-2", Kind.LONG, "there is no tiered storage"),
        "local.retention.bytes": Fixed("-2", Kind.LONG, "there is no tiered storage"),
        "compression.gzip.level": Fixed("-1", Kind.INT, "batches are stored as produced"),
        "compression.lz4.level": Fixed("9", Kind.INT, "batches are stored as produced"),
        "compression.zstd.level": Fixed("3", Kind.INT, "batches are stored as produced"),
        "flush.messages": Fixed("1", Kind.LONG, _SYNCED),
        "flush.ms": Fixed("0", Kind.LONG, _SYNCED),
    }
    for key, value in (
        ("segment.bytes", str(64 * 1024 * 1024)),
        ("segment.ms", "604800000"),
        ("segment.jitter.ms", "0"),
        ("segment.index.bytes", "10485760"),
        ("index.interval.bytes", "4096"),
        ("file.delete.delay.ms", "60000"),
    ):
        fixed[key] = Fixed(value, Kind.LONG, _HINT)
    fixed["preallocate"] = Fixed("true", Kind.BOOLEAN, _HINT, _boolean)
    return fixed


class TopicKeys:
    """The configuration keys of topics with a given number of replicas."""

    def __init__(self, nodes: int) -> None:
        self._fixed = _fixed(nodes)

    def entries_for(self, config: Mapping[str, str]) -> list[ConfigEntry]:
        """Return all keys of a topic with these settings, sorted by name."""
        found = []
        for key, applied in APPLIED.items():
            value = config.get(applied.setting)
            found.append(
                ConfigEntry(
                    key,
                    applied.default if value is None else value,
                    read_only=False,
                    source=Source.DEFAULT if value is None else Source.TOPIC,
                    kind=applied.kind,
                    what=applied.what,
                    broker_key=applied.broker_key,
                    default=applied.default,
                )
            )
        lazy = in_memory(config)
        for key, fixed in self._fixed.items():
            value, what = fixed.value, fixed.what
            if lazy and key in _LAZY:
                value, what = _LAZY[key], "writes are acknowledged before they are synced"
            hint = config.get(key)  # has no effect, but is reported as it was set
            source = Source.DEFAULT if hint is None else Source.TOPIC
            read_only = key not in KAFKA_HINTS
            found.append(ConfigEntry(key, value if hint is None else hint, read_only, source, fixed.kind, what))
        source = Source.TOPIC if "durability" in config else Source.DEFAULT
        actual = "memory" if lazy else "fsync"
        what = "fsync or memory: whether an acknowledged write is synced to disk; chosen when the topic is created"
        found.append(ConfigEntry(DURABILITY, actual, read_only=True, source=source, kind=Kind.STRING, what=what))
        source = Source.TOPIC if "queues" in config else Source.DEFAULT
        actual = "true" if has_queues(config) else "false"
        what = "whether all records with one key are a queue; chosen when the topic is created"
        found.append(ConfigEntry(QUEUES, actual, read_only=True, source=source, kind=Kind.BOOLEAN, what=what))
        return sorted(found, key=lambda one: one.key)

    def settings(self, wanted: Mapping[str, str | None], level: Level = levels.NEWEST) -> dict[str, str | None]:
        """Translate Kafka keys to Corgi settings. None resets a key. Hints are stored from feature level 2 on.

        Raises CorgiError "invalid-argument", naming the key.
        """
        found: dict[str, str | None] = {}
        for key, value in wanted.items():
            applied = APPLIED.get(key)
            if applied is not None:
                text = value if value is None or key != CLEANUP else _cleanup(value)
                if key == CLEANUP_GROUPS and not text:
                    text = None  # tools send back the default that they were shown
                found.update(_checked(key, applied.setting, text))
            elif key in _OWN:
                found.update(_checked(key, _OWN[key], value))
            else:
                self._check_fixed(key, value)
                if key in KAFKA_HINTS and (value is None or level > levels.FIRST):
                    found[key] = value
        return found

    def _check_fixed(self, key: str, value: str | None) -> None:
        fixed = self._fixed.get(key)
        if fixed is None:
            known = ", ".join([*APPLIED, *_OWN, *self._fixed])
            raise CorgiError("invalid-argument", f"a topic has no key {key!r}; the keys are {known}")
        if value is None:
            return
        takes = fixed.takes or _whole
        if not takes(value):
            raise CorgiError("invalid-argument", f"{key} is {fixed.value} here ({fixed.what}), and cannot be {value!r}")


def _checked(key: str, setting: str, text: str | None) -> dict[str, str | None]:
    """Validate one setting. Raises CorgiError "invalid-argument", naming the Kafka key."""
    try:
        check_settings({setting: text})
    except CorgiError as error:
        raise CorgiError("invalid-argument", error.message.replace(setting, key)) from None
    return {setting: text}


def list_value(config: Mapping[str, str], key: str) -> list[str]:
    """Return the elements of a list-valued key. Raises CorgiError "invalid-argument" for any other key."""
    applied = APPLIED.get(key)
    if applied is None or applied.kind != Kind.LIST:
        raise CorgiError("invalid-argument", f"{key} is not a list, so it does not support append or subtract")
    text = config.get(applied.setting, applied.default)
    return text.split(",") if text else []


def resets_except(keys: Mapping[str, object]) -> dict[str, str | None]:
    """Return a reset for every setting whose Kafka key is not in ``keys``."""
    left = {setting for setting, key in _BY_SETTING.items() if key not in keys}
    return dict.fromkeys(left | (KAFKA_HINTS - keys.keys()))


def _cleanup(text: str) -> str:
    """Normalise a cleanup policy. Kafka accepts its elements in any order and with spaces."""
    words = sorted({word.strip().lower() for word in text.split(",") if word.strip()})
    return ",".join(words) or text
