"""The table of topic settings, which is also their parsed form: ``ParsedSettings`` has one attribute for each.

Settings are text on the wire and on disk, where they are called a topic's ``config``. The table drives their
validation and feature levels (``core/state/metadata/settings``), Kafka's keys, the SDK's ``TopicSettings`` and the
reference.

Invariant: parsing never fails, and the same text always gives the same value, because old logs are applied again.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from functools import lru_cache
from typing import Any, Literal, NamedTuple, override

from corgi.base import levels
from corgi.base.batches.batch import HEADER_BYTES
from corgi.base.cluster.replica_sets import REPLICAS_MAX
from corgi.base.jobs.dead_letters import LARGE_LETTER_BYTES_MAX
from corgi.base.levels import Level
from corgi.base.limits import BATCH_BYTES_DEFAULT, LARGE_BATCH_BYTES_MAX, MIB, PRIORITIES_MAX
from corgi.base.mirroring import handover, mirrors
from corgi.base.topics import partitioners
from corgi.base.topics.setting_values import (
    INT64_MAX,
    UNLIMITED,
    Flag,
    FlagAsText,
    GroupNames,
    LimitAsText,
    Number,
    OneOf,
    Ratio,
    Text,
    TopicName,
    TrueOrUnset,
    Values,
    integer,
)

LABEL = "label."  # the prefix of free-form settings, which every release stores and copies
CREATE_TIME = "CreateTime"
_TASKS_GROUP = "workers"  # of the kind "tasks"
APPEND_TIME = "LogAppendTime"
LOCAL_RETENTION = ("local_retention_ms", "local_retention_bytes")  # either one turns object storage on
KAFKA_LOCAL_RETENTION = ("local.retention.ms", "local.retention.bytes")  # they apply only with KAFKA_REMOTE
KAFKA_REMOTE = "remote.storage.enable"
NO_LIMITS = (UNLIMITED, UNLIMITED)
# Kafka's settings for file layout and compression. They are stored and reported, but have no effect, except for those
# that ``ParsedSettings`` also declares.
KAFKA_HINTS = frozenset(
    (
        "compression.type", "compression.gzip.level", "compression.lz4.level", "compression.zstd.level",
        "file.delete.delay.ms", "flush.messages", "flush.ms", "index.interval.bytes", "local.retention.bytes",
        "local.retention.ms", "preallocate", "remote.log.copy.disable", "remote.log.delete.on.disable", "segment.bytes",
        "segment.index.bytes", "segment.jitter.ms", "segment.ms",
    )
)  # fmt: skip
_HINT_LEVEL = Level(2)
_HINT_CHARACTERS_MAX = 100
_GROUP_CHARACTERS_MAX = 249
_PARSED_MAX = 1_024  # cached results, so that the partitions of a topic share one object


class KafkaKey(NamedTuple):
    """A setting as Kafka's clients see it.

    Attributes:
        what: Its documentation, as a phrase.
        broker_key: The broker-level key that holds its default, if there is one.
        default: What is reported while it is unset, if that is not the attribute's default.
    """

    name: str
    kind: Literal["BOOLEAN", "STRING", "INT", "LONG", "DOUBLE", "LIST"]
    what: str
    broker_key: str = ""
    default: str | None = None


class Setting(NamedTuple):
    """A row of the table. See ``_setting``."""

    key: str
    default: object
    values: Values
    description: str = ""
    level: Level = levels.FIRST
    feature: str = ""
    fixed: bool = False
    kafka: KafkaKey | None = None

    @property
    def default_text(self) -> str:
        """The default in the stored form. It is empty if the default is not a value that can be set."""
        text = str(self.default).lower() if isinstance(self.default, bool) else str(self.default)
        return text if self.default not in (None, ()) and self.values.accepts(text) else ""


def _setting[T](
    default: T,
    values: Values,
    description: str = "",
    *,
    key: str = "",
    level: Level = levels.FIRST,
    feature: str = "",
    fixed: bool = False,
    kafka: KafkaKey | None = None,
) -> T:
    """Declare an attribute of ``ParsedSettings``.

    Args:
        default: Its value while the setting is unset.
        values: What a client may set, and how it is read.
        description: For the SDK and the reference. A setting without one is internal, and is not in them.
        key: The stored name of an internal setting, if that is not the attribute's.
        level: The feature level from which it may be set.
        feature: What the error below that level names, if not the key.
        fixed: It cannot be changed after the topic's creation.
        kafka: Its key in the Kafka API.
    """
    row = Setting(key, default, values, description, level, feature, fixed, kafka)
    return field(default=default, metadata={"row": row})


class _BatchBytes(Number):
    """Also accepts the size that is reserved for dead letters. ``check_letter_limit`` restricts it to them."""

    @override
    def accepts(self, text: str) -> bool:
        return integer(text) == LARGE_LETTER_BYTES_MAX or super().accepts(text)

    @override
    def read(self, text: str) -> int | None:
        return integer(text) if self.accepts(text) else None


# fmt: off
@dataclass(frozen=True, slots=True)
class ParsedSettings:
    """A topic's settings. The attributes are as stated, and the properties combine them."""

    replicas: int = _setting(
        0, Number(1, REPLICAS_MAX - 1), "The replication factor, if it differs from the cluster's.",
        level=levels.REPLICA_SETS, fixed=True)
    max_batch_bytes: int = _setting(
        BATCH_BYTES_DEFAULT, _BatchBytes(HEADER_BYTES, LARGE_BATCH_BYTES_MAX),
        f"The maximum size of a record batch. A value above {LARGE_BATCH_BYTES_MAX // MIB} MiB is lowered to that.",
        kafka=KafkaKey(
            "max.message.bytes", "INT",
            f"the maximum size of a batch; a value above {LARGE_BATCH_BYTES_MAX // MIB} MiB means that much",
            "message.max.bytes"))
    retention_ms: int = _setting(
        UNLIMITED, Number(1, unlimited=True), "The age at which messages are deleted. The default, -1, is no limit.",
        kafka=KafkaKey("retention.ms", "LONG", "how long records are retained", "log.retention.ms"))
    retention_bytes: int = _setting(
        UNLIMITED, Number(1, unlimited=True), "The maximum size of a partition. The default, -1, is no limit.",
        kafka=KafkaKey("retention.bytes", "LONG", "how many bytes of a partition are retained", "log.retention.bytes"))
    max_bytes: int = _setting(
        UNLIMITED, Number(1, unlimited=True),
        "The topic's size at which publishers are refused. With queues, only unsettled messages count.",
        level=levels.TOPIC_SIZE_LIMITS,
        kafka=KafkaKey("corgi.max.bytes", "LONG", "the size of the whole topic at which producers are refused"))
    local_retention_ms: int = _setting(
        UNLIMITED, Number(0, unlimited=True),
        "Messages older than this move to the nodes' `object_store`. The default, -1, is never.",
        level=levels.OBJECT_STORAGE, feature="object storage")
    local_retention_bytes: int = _setting(
        UNLIMITED, Number(0, unlimited=True),
        "Messages move there when a partition has more than this on each replica's disk.",
        level=levels.OBJECT_STORAGE, feature="object storage")
    cleanup: str = _setting(
        "delete", OneOf("delete", "compact", "compact,delete", "settled"),
        '"delete", "compact", "compact,delete", or "settled" to delete queue messages once they are settled.',
        kafka=KafkaKey(
            "cleanup.policy", "LIST", "delete, compact, both, or settled; not an empty list", "log.cleanup.policy"))
    cleanup_groups: tuple[str, ...] = _setting(
        (), GroupNames(), 'With "settled", the consumer groups that must settle a message before it is deleted.',
        level=levels.SETTLED_CLEANUP, feature="cleanup=settled",
        kafka=KafkaKey(
            "corgi.cleanup.groups", "LIST",
            "the groups that must settle a record before cleanup.policy=settled deletes it"))
    queues: bool = _setting(
        False, Flag(), "Whether each key is a queue; see ``mq.queue``.", level=levels.QUEUES, fixed=True)
    partitioner: str = _setting(
        partitioners.DEFAULT, OneOf(*partitioners.PARTITIONERS),
        'The hash that gives a key\'s partition: "murmur2" as in Java, "crc32" as in librdkafka, "fnv1a" as in sarama.',
        level=levels.PARTITIONERS, fixed=True)
    keyless: bool | None = _setting(
        None, Flag(),
        "With queues, accept messages without a key. This is the default only for a topic with priorities.",
        level=levels.JOB_QUEUES)
    priorities: int = _setting(
        1, Number(1, PRIORITIES_MAX),
        f"With queues, the number of priorities, from 1 to {PRIORITIES_MAX}; see ``mq.publish``.",
        level=levels.JOB_QUEUES, fixed=True)
    delays: bool = _setting(
        False, Flag(), "Whether headers can delay a message, for Kafka clients.", level=levels.DELAYS,
        kafka=KafkaKey(
            "corgi.delays", "BOOLEAN", "whether the headers corgi-deliver-at and corgi-delay-ms delay a record"))
    queue_messages_max: int = _setting(
        UNLIMITED, Number(1, unlimited=True), "The maximum length of each queue, or -1 for no limit.",
        level=levels.QUEUES,
        kafka=KafkaKey("corgi.queue.messages.max", "LONG", "the maximum number of waiting messages in a queue"))
    queue_age_ms: int = _setting(
        UNLIMITED, Number(1, unlimited=True), "How long a message may wait in a queue, or -1 for no limit.",
        level=levels.QUEUES,
        kafka=KafkaKey("corgi.queue.age.ms", "LONG", "the maximum time that a message waits in a queue"))
    queue_dead_letters: bool = _setting(
        False, Flag(), "Whether messages that exceed those limits go to the dead-letter topic.", level=levels.QUEUES,
        kafka=KafkaKey(
            "corgi.queue.dead.letters", "BOOLEAN", "whether messages that exceed a queue's limits are dead-lettered"))
    queue_dead_letters_before_start: bool = _setting(
        False, Flag(),
        "Whether the `results_group` and the `cleanup_groups` get those dead letters even before their first worker.",
        level=levels.LETTERS_BEFORE_START)
    redrive_topic: str = _setting(
        "", TopicName(), "The dead-letter queue of an SQS queue, as its `RedrivePolicy` sets it.",
        level=levels.POLLS, feature="labels and redrives, which SQS queues need")
    redrive_attempts: int = _setting(
        0, Number(1), "After how many receives a message moves there.",
        level=levels.POLLS, feature="labels and redrives, which SQS queues need")
    ended_topic: str = _setting(
        "", TopicName(), "The topic that gets a notice of each job that is cancelled, is purged or expires.",
        level=levels.END_NOTICES)
    results_group: str = _setting(
        "", Text(_GROUP_CHARACTERS_MAX), "With `results`, the consumer group whose workers give the jobs' results.",
        level=levels.JOB_RESULTS, feature="job results", fixed=True)
    availability: str = _setting(
        "consistent", OneOf("consistent", "available"),
        '"consistent", or "available" to accept messages without a quorum.', level=levels.SPOOLS)
    durability: str = _setting("fsync", OneOf("fsync", "memory"), '"fsync" or "memory".', fixed=True)
    delete_retention_ms: int = _setting(
        24 * 3600 * 1000, Number(0), "How long compaction keeps a tombstone.",
        kafka=KafkaKey(
            "delete.retention.ms", "LONG", "how long tombstones are retained", "log.cleaner.delete.retention.ms"))
    min_compaction_lag_ms: int = _setting(
        0, Number(0), "The minimum age of a record before it is compacted, or deleted as settled.",
        kafka=KafkaKey(
            "min.compaction.lag.ms", "LONG", "the minimum age of a compacted record",
            "log.cleaner.min.compaction.lag.ms"))
    max_compaction_lag_ms: int = _setting(
        INT64_MAX, Number(1), "The age of an uncompacted record at which compaction starts, whatever the dirty ratio.",
        level=levels.APPEND_TIME,
        kafka=KafkaKey(
            "max.compaction.lag.ms", "LONG",
            "the age of an uncompacted record at which compaction starts, whatever the dirty ratio",
            "log.cleaner.max.compaction.lag.ms"))
    min_cleanable_dirty_ratio: float = _setting(
        0.5, Ratio(), "The share of uncompacted bytes, from 0 to 1, that triggers compaction.",
        kafka=KafkaKey(
            "min.cleanable.dirty.ratio", "DOUBLE", "the share of uncompacted bytes at which compaction starts",
            "log.cleaner.min.cleanable.ratio"))
    timestamp_type: str = _setting(
        CREATE_TIME, OneOf(CREATE_TIME, APPEND_TIME),
        '"CreateTime", or "LogAppendTime" to replace each timestamp with the time of storage.',
        level=levels.APPEND_TIME,
        kafka=KafkaKey(
            "message.timestamp.type", "STRING",
            "CreateTime keeps the producer's timestamps, and LogAppendTime replaces them with the leader's",
            "log.message.timestamp.type"))
    timestamp_before_max_ms: int = _setting(
        INT64_MAX, Number(0), "How far a message's timestamp may be in the past.", level=levels.APPEND_TIME,
        kafka=KafkaKey(
            "message.timestamp.before.max.ms", "LONG", "how far a producer's timestamp may be in the past",
            "log.message.timestamp.before.max.ms"))
    timestamp_after_max_ms: int = _setting(
        INT64_MAX, Number(0), "How far a message's timestamp may be in the future.", level=levels.APPEND_TIME,
        kafka=KafkaKey(
            "message.timestamp.after.max.ms", "LONG", "how far a producer's timestamp may be in the future",
            "log.message.timestamp.after.max.ms"))

    # Kafka's names for object storage
    kafka_remote: bool = _setting(
        False, TrueOrUnset(), key=KAFKA_REMOTE, level=levels.OBJECT_STORAGE, feature="object storage",
        kafka=KafkaKey(KAFKA_REMOTE, "BOOLEAN", "whether old records move to the nodes' object_store", default="false"))
    kafka_local_retention_ms: int | None = _setting(
        None, LimitAsText(_HINT_CHARACTERS_MAX), key="local.retention.ms", level=_HINT_LEVEL,
        kafka=KafkaKey(
            "local.retention.ms", "LONG", "with remote.storage.enable, how long records stay on the disks",
            default="-2"))
    kafka_local_retention_bytes: int | None = _setting(
        None, LimitAsText(_HINT_CHARACTERS_MAX), key="local.retention.bytes", level=_HINT_LEVEL,
        kafka=KafkaKey(
            "local.retention.bytes", "LONG", "with remote.storage.enable, how many bytes stay on the disks",
            default="-2"))
    uploads_paused: bool = _setting(
        False, FlagAsText(_HINT_CHARACTERS_MAX), key="remote.log.copy.disable", level=_HINT_LEVEL,
        kafka=KafkaKey("remote.log.copy.disable", "BOOLEAN", "whether uploads to object storage are stopped"))

    # Set by mirrors and promotions (``mirrors`` and ``handover``)
    mirror: str = _setting(
        "", OneOf(mirrors.FOLLOWING, mirrors.PROMOTED), level=levels.MIRRORS, feature="mirrored topics")
    mirror_source: str = _setting("", Text(), level=levels.MIRRORS, feature="mirrored topics")
    mirror_origin: str = _setting("", Text(), level=levels.MIRRORS, feature="mirrored topics")
    mirror_topics: str = _setting(mirrors.EVERYTHING, Text(), level=levels.MIRRORS, feature="mirrored topics")
    mirror_groups: str = _setting(mirrors.EVERYTHING, Text(), level=levels.MIRRORS, feature="mirrored topics")
    freeze: str = _setting(
        "", OneOf(handover.DRAINING, handover.FROZEN), level=levels.HANDOVERS, feature="freezing a topic")
    freeze_for: str = _setting("", Text(_HINT_CHARACTERS_MAX), level=levels.HANDOVERS, feature="freezing a topic")
    # fmt: on

    @staticmethod
    def of(config: Mapping[str, str]) -> ParsedSettings:
        """Parse stored settings. Labels and unknown keys are ignored, and unreadable text gives the default."""
        return _parsed(tuple([(key, text) for key, text in config.items() if key in _ATTRIBUTES]))

    @property
    def in_memory(self) -> bool:
        """Whether a message is acknowledged once a majority has written it, without waiting for fsync."""
        return self.durability == "memory"

    @property
    def is_available(self) -> bool:
        """Whether a node without a majority accepts messages and spools them."""
        return self.availability == "available"

    @property
    def compacted(self) -> bool:
        """Whether the topic is compacted by key."""
        return "compact" in self.cleanup

    @property
    def removes_records(self) -> bool:
        """Whether messages are deleted from the middle of the topic's partitions."""
        return self.cleanup != "delete"

    @property
    def settling_groups(self) -> tuple[str, ...]:
        """The ``cleanup_groups`` if the policy is cleanup=settled, and otherwise none."""
        return self.cleanup_groups if self.cleanup == "settled" else ()

    @property
    def named_groups(self) -> tuple[str, ...]:
        """The consumer groups that the topic names: those of its cleanup, which include that of its results."""
        return self.settling_groups or tuple(filter(None, [self.results_group]))

    @property
    def awaits_all_workers(self) -> bool:
        """Whether cleanup also waits for undeclared groups of workers, as it does with the settings of "tasks"."""
        return self.results_group == _TASKS_GROUP and self.settling_groups == (_TASKS_GROUP,)

    @property
    def protected_groups(self) -> tuple[str, ...]:
        """The consumer groups that get the dead letters of expired messages although they have not started."""
        if not (self.queue_dead_letters and self.queue_dead_letters_before_start):
            return ()
        return self.named_groups

    @property
    def retention(self) -> tuple[int, int]:
        """The retention time in ms and size in bytes. Each is UNLIMITED if unset, or with cleanup=compact."""
        if self.cleanup == "compact":
            return NO_LIMITS
        return self.retention_ms, self.retention_bytes

    @property
    def stated_local_retention(self) -> tuple[int, int]:
        """Like ``local_retention``, also while uploads are paused. With KAFKA_REMOTE, a limit's Kafka name wins."""
        age_ms = self.local_retention_ms
        size = self.local_retention_bytes
        if self.kafka_remote and self.kafka_local_retention_ms is not None:
            age_ms = self.kafka_local_retention_ms
        if self.kafka_remote and self.kafka_local_retention_bytes is not None:
            size = self.kafka_local_retention_bytes
        return age_ms, size

    @property
    def local_retention(self) -> tuple[int, int]:
        """The age in ms and the size in bytes beyond which batches move to object storage. Each may be UNLIMITED."""
        return NO_LIMITS if self.uploads_paused else self.stated_local_retention

    @property
    def offloads(self) -> bool:
        """Whether old batches of the topic move to object storage."""
        return self.local_retention != NO_LIMITS

    @property
    def uses_object_storage(self) -> bool:
        """Whether object storage is turned on. For a Kafka client, it is even without a local retention."""
        return self.kafka_remote or self.offloads

    @property
    def accepts_keyless(self) -> bool:
        """Whether a topic with queues accepts messages without a key. By default, only one with priorities does."""
        if self.keyless is None:
            return self.priorities > 1
        return self.keyless

    @property
    def queue_limits(self) -> tuple[int, int]:
        """The maximum length of a queue and the maximum age in ms. Each is UNLIMITED if unset."""
        return self.queue_messages_max, self.queue_age_ms

    @property
    def uses_append_time(self) -> bool:
        """Whether the leader replaces the timestamps of producers with its own."""
        return self.timestamp_type == APPEND_TIME

    @property
    def timestamp_bounds(self) -> tuple[int, int]:
        """How many ms a producer's timestamp may be in the past, and in the future. Each is UNLIMITED if unset."""
        if self.uses_append_time:
            return NO_LIMITS
        before_ms = UNLIMITED if self.timestamp_before_max_ms == INT64_MAX else self.timestamp_before_max_ms
        after_ms = UNLIMITED if self.timestamp_after_max_ms == INT64_MAX else self.timestamp_after_max_ms
        return before_ms, after_ms

    @property
    def is_following(self) -> bool:
        """Whether only a mirror may write to the topic."""
        return self.mirror == mirrors.FOLLOWING

    @property
    def follows_jobs(self) -> bool:
        """Whether the topic is the standby of another Corgi cluster, which decides what happens to its jobs."""
        return self.is_following and self.mirror_source.startswith(mirrors.CORGI_SCHEMES)

    @property
    def is_frozen(self) -> bool:
        """Whether nothing may change the topic's messages, jobs, offsets, timers or schedules."""
        return self.freeze == handover.FROZEN

    def redrive_of(self, group: str) -> tuple[str, int]:
        """Return the topic for a consumer group's dead letters and the attempts that its polls allow, or ("", 0)."""
        if self.redrive_topic and group in self.settling_groups:
            return self.redrive_topic, self.redrive_attempts
        return "", 0


@lru_cache(maxsize=_PARSED_MAX)
def _parsed(items: tuple[tuple[str, str], ...]) -> ParsedSettings:
    attributes: dict[str, Any] = {}
    for key, text in items:
        value = TABLE[key].values.read(text)
        if value is not None:
            attributes[_ATTRIBUTES[key]] = value
    return ParsedSettings(**attributes)


def _table() -> tuple[dict[str, Setting], dict[str, str]]:
    rows = {}
    attributes = {}
    for attribute in fields(ParsedSettings):
        row: Setting = attribute.metadata["row"]
        key = row.key or attribute.name
        rows[key] = row._replace(key=key)
        attributes[key] = attribute.name
    for key in sorted(KAFKA_HINTS - rows.keys()):
        rows[key] = Setting(key, None, Text(_HINT_CHARACTERS_MAX), level=_HINT_LEVEL)
    return rows, attributes


TABLE, _ATTRIBUTES = _table()  # both by the stored key
PUBLIC = {key: row for key, row in TABLE.items() if row.description}
DEFAULTS = ParsedSettings()


def within_batch_limit[T: (str, str | None)](config: Mapping[str, T], key: str = "max_batch_bytes") -> dict[str, T]:
    """Return requested settings in which a batch size above Corgi's own limit is lowered to that limit.

    A refusal would leave a topic with a far lower limit, if a script continues and a producer then creates the topic.
    """
    size = integer(config.get(key) or "") or 0
    if size <= LARGE_BATCH_BYTES_MAX or size == LARGE_LETTER_BYTES_MAX:
        return dict(config)
    return {**config, key: str(LARGE_BATCH_BYTES_MAX)}
