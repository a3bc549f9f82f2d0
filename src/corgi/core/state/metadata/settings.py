"""The validation of a topic's settings, and of changes to them. ``base/topics/topic_settings`` has their table.

Invariant: everything in `__meta` has passed ``check_settings`` and ``check_level``. Both are part of applying a record,
so what they accept at a released feature level must never change.
"""

from collections.abc import Mapping

from corgi.base import levels
from corgi.base.errors import CorgiError
from corgi.base.jobs.dead_letters import LARGE_LETTER_BYTES_MAX, LETTER_BYTES_MAX
from corgi.base.levels import Level
from corgi.base.limits import BATCH_BYTES_MAX, PARTITIONS_MAX
from corgi.base.mirroring import mirrors
from corgi.base.topics.filters import FILTERS_MAX, filter_labels, parse_filter
from corgi.base.topics.part_names import holds_letters
from corgi.base.topics.setting_values import UNLIMITED, integer
from corgi.base.topics.topic_settings import LABEL, NO_LIMITS, PUBLIC, TABLE, ParsedSettings

LABELS_MAX = 128


def check_partition_count(partitions: int) -> None:
    """Raise CorgiError "invalid-argument" if the number of partitions is out of range."""
    if not 1 <= partitions <= PARTITIONS_MAX:
        raise CorgiError("invalid-argument", f"a topic must have 1 to {PARTITIONS_MAX} partitions, not {partitions}")


def check_settings(config: Mapping[str, str] | Mapping[str, str | None]) -> None:
    """Raise CorgiError "invalid-argument" for an unknown key or an invalid value. None selects the default."""
    for key, text in config.items():
        if key.startswith(LABEL):
            continue
        row = TABLE.get(key)
        if row is None:
            known = ", ".join(sorted(PUBLIC))
            raise CorgiError("invalid-argument", f"a topic has no setting {key!r}; the settings are {known}")
        if text is not None:
            row.values.check(key, text)


def check_level(config: Mapping[str, str] | Mapping[str, str | None], level: Level) -> None:
    """Raise CorgiError "unsupported-version" for a setting that needs a higher feature level."""
    needs = [_level_of(key, text) for key, text in config.items()]
    needed, feature = max(needs, default=(levels.FIRST, ""))
    if level < needed:
        raise levels.not_active(feature, needed)


def _level_of(key: str, text: str | None) -> tuple[Level, str]:
    """Return the feature level that a value needs, and the name of its feature."""
    if key.startswith(LABEL):
        return levels.POLLS, "labels and redrives, which SQS queues need"
    row = TABLE.get(key)
    if row is None or text is None:
        return levels.FIRST, key
    if key == "cleanup" and text == "settled":
        return levels.SETTLED_CLEANUP, "cleanup=settled"
    if key == "max_batch_bytes" and (size := integer(text) or 0) > BATCH_BYTES_MAX:
        needed = levels.LARGE_DEAD_LETTERS if size == LETTER_BYTES_MAX else levels.LARGE_BATCHES
        return needed, f"max_batch_bytes above {BATCH_BYTES_MAX}"
    return row.level, row.feature or key


def check_compatible(config: Mapping[str, str]) -> None:
    """Raise CorgiError "invalid-argument" if a topic's settings conflict with each other."""
    settings = ParsedSettings.of(config)
    if settings.queues and settings.compacted:
        raise CorgiError(
            "invalid-argument", "a topic with queues cannot be compacted; use cleanup=settled to free space"
        )
    _check_settled_cleanup(settings)
    _check_results(settings)
    if settings.freeze and settings.is_following:
        raise CorgiError("invalid-argument", "a topic that follows a mirror cannot be frozen")
    if settings.uses_object_storage and (settings.removes_records or settings.in_memory):
        text = "a topic with compaction, cleanup=settled or durability=memory cannot use object storage"
        raise CorgiError("invalid-argument", f"{text}; remove its local retention")
    if settings.max_compaction_lag_ms < settings.min_compaction_lag_ms:
        raise CorgiError("invalid-argument", "max_compaction_lag_ms must not be below min_compaction_lag_ms")
    if len(config) > LABELS_MAX and sum(key.startswith(LABEL) for key in config) > LABELS_MAX:
        raise CorgiError("invalid-argument", f"a topic can have at most {LABELS_MAX} labels")
    redrive = (settings.redrive_topic, settings.redrive_attempts)
    if any(redrive) and not (all(redrive) and settings.cleanup_groups):
        raise CorgiError("invalid-argument", "redrive_topic and redrive_attempts need each other, and cleanup=settled")
    if settings.in_memory and settings.replicas:
        raise CorgiError("invalid-argument", "replicas cannot be set for a topic with durability=memory")
    if settings.is_available and (settings.in_memory or settings.delays):
        raise CorgiError(
            "invalid-argument", "availability=available cannot be combined with durability=memory or delays"
        )
    if not settings.queues and settings.queue_limits != NO_LIMITS:
        raise CorgiError("invalid-argument", "queue_messages_max and queue_age_ms need a topic with queues")
    if not settings.queues and settings.keyless is not None:
        raise CorgiError("invalid-argument", "keyless needs a topic with queues")
    if not settings.queues and settings.priorities > 1:
        raise CorgiError("invalid-argument", "priorities need a topic with queues")


def check_filters(changes: Mapping[str, str | None], config: Mapping[str, str]) -> None:
    """Raise CorgiError if a request sets an invalid filter, or too many. A mirror's copy gets those of its source."""
    texts = [text for text in filter_labels(changes).values() if text is not None]
    if not texts or mirrors.STATE in changes:
        return
    for text in texts:
        parse_filter(text)
    if len(filter_labels(config)) > FILTERS_MAX:
        text = f"at most {FILTERS_MAX} consumer groups can have a filter in one topic; remove one, or split the topic"
        raise CorgiError("invalid-argument", text)


def check_size_limits(settings: ParsedSettings, partitions: int) -> None:
    """Raise CorgiError "invalid-argument" if ``retention_bytes`` would keep a topic full. Workers empty a queue."""
    _, retention_bytes = settings.retention
    if settings.queues or UNLIMITED in (retention_bytes, settings.max_bytes):
        return
    if retention_bytes * partitions >= settings.max_bytes:
        raise CorgiError(
            "invalid-argument",
            f"the topic would become full before retention_bytes deletes anything: {partitions} partitions of "
            f"{retention_bytes} bytes reach its max_bytes of {settings.max_bytes}; raise max_bytes, or set a lower "
            "retention_bytes or -1",
        )


def _check_settled_cleanup(settings: ParsedSettings) -> None:
    settled = settings.cleanup == "settled"
    if settled and not settings.queues:
        text = "cleanup=settled needs a topic with queues=true, because only its messages are settled one by one"
        raise CorgiError("invalid-argument", text)
    if settled and not settings.cleanup_groups:
        text = "cleanup=settled needs cleanup_groups: the consumer groups that must settle each message"
        raise CorgiError("invalid-argument", text)
    if not settled and settings.cleanup_groups:
        raise CorgiError("invalid-argument", "cleanup_groups needs cleanup=settled; set both, or remove both")
    if not settled and settings.ended_topic:
        raise CorgiError("invalid-argument", "ended_topic needs cleanup=settled; set both, or remove both")


def _check_results(settings: ParsedSettings) -> None:
    if not settings.results_group:
        return
    if not settings.queues or settings.is_available:
        raise CorgiError("invalid-argument", "results need a topic with queues=true and availability=consistent")
    if settings.settling_groups and settings.results_group not in settings.settling_groups:
        raise CorgiError("invalid-argument", f"results_group {settings.results_group!r} must be in cleanup_groups")


def check_fixed(name: str, before: ParsedSettings, after: ParsedSettings) -> None:
    """Raise CorgiError "invalid-argument" for a change to a setting that is fixed at the topic's creation."""
    for key, row in PUBLIC.items():
        if row.fixed and getattr(before, key) != getattr(after, key):
            text = f"the {key} setting of {name!r} cannot be changed after its creation"
            if key == "replicas":
                text += "; to change the default: corgi cluster replicas"
            raise CorgiError("invalid-argument", text)


def check_mirror_change(name: str, before: Mapping[str, str], after: Mapping[str, str]) -> None:
    """Raise "mirror-fenced" if a change would let a mirror write to a topic that other clients can write to."""
    if ParsedSettings.of(after).is_following and not ParsedSettings.of(before).is_following:
        raise CorgiError("mirror-fenced", f"{name!r} is open for writing, so it cannot become a mirrored topic")


def check_copy_change(topic: str, config: Mapping[str, str], changes: Mapping[str, str | None], *, grows: bool) -> None:
    """Raise "topic-mirrored" if a client changes a copy, which its mirror keeps like the source topic.

    Mirrors and promotions are recognised by the setting ``mirror``, which all their requests name.
    """
    differs = any(config.get(key) != value for key, value in changes.items() if key not in mirrors.LINK)
    if ParsedSettings.of(config).is_following and mirrors.STATE not in changes and (differs or grows):
        what = f"{topic!r} is a copy with the settings and partitions of its source"
        raise CorgiError("topic-mirrored", f"{what}; alter it in the source, or here after the promotion")


def check_letter_limit(name: str, config: Mapping[str, str]) -> None:
    """Raise "invalid-argument" if a topic has a batch size limit that is reserved for dead letters and retries."""
    bytes_max = ParsedSettings.of(config).max_batch_bytes
    if bytes_max in (LETTER_BYTES_MAX, LARGE_LETTER_BYTES_MAX) and not holds_letters(name):
        raise CorgiError("invalid-argument", f"max_batch_bytes cannot be {bytes_max}, except for dead letters")
