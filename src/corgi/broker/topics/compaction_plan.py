"""When a partition needs a pass of compaction, and how far that goes. ``compaction`` runs the pass."""

from typing import NamedTuple

from corgi.base import levels
from corgi.base.ids import DELAY, FIRST_USER_TOPIC, Offset
from corgi.base.levels import Level
from corgi.base.limits import KIB
from corgi.base.topics.setting_values import integer
from corgi.core.delivery.committed import readable_end
from corgi.core.state.group_state import GroupState
from corgi.core.state.partitions.compaction import horizon_due
from corgi.core.state.partitions.index import PartitionLog
from corgi.core.state.timeline import UNKNOWN, Timeline

TIMERS_BYTES_MIN = 256 * KIB  # of new timers before a pass; each may keep a whole value on disk
KAFKA_SEGMENT_MS = "segment.ms"
COMPACTION_WAIT_MS = 7 * 24 * 3600 * 1000  # its default


class Work(NamedTuple):
    """The plan of a pass: compact below ``to``, and drop the tombstones below ``horizon``.

    The keys between ``to`` and ``noted_to`` supersede earlier records too, although their batch stays as it is.
    """

    to: Offset
    horizon: Offset
    dirty_bytes: int
    noted_to: Offset = Offset(0)


def due(
    log: PartitionLog,
    now_ms: int,
    elapsed_ms: int,
    bytes_min: int,
    timeline: Timeline = UNKNOWN,
    level: Level = levels.NEWEST,
) -> Work | None:
    """Return the pass that a partition needs, or None. Lags count by the date, and tombstones by elapsed time."""
    if not log.open or log.count < 2 or not log.settings.compacted:
        return None
    if log.topic < FIRST_USER_TOPIC:
        if log.topic != DELAY:
            return None
        bytes_min = min(bytes_min, TIMERS_BYTES_MIN)
    cleaned = log.cleaned
    until = min(_last_readable(log), _first_young(log, now_ms, timeline))
    first = log.find(cleaned.to)
    horizon = horizon_due(log, elapsed_ms, level)
    if until < first or (until == first and not horizon):
        return None
    to = max(cleaned.to, log.entry(until).base_offset)
    dirty_bytes = log.bytes_from(first, until)
    ratio = log.settings.min_cleanable_dirty_ratio
    worthwhile = dirty_bytes >= max(bytes_min, ratio * (dirty_bytes + log.bytes_from(0, first)))
    overdue_ms = now_ms - log.settings.max_compaction_lag_ms
    overdue = overdue_ms >= 0 and (
        log.find_since(overdue_ms + 1, now_ms, timeline) > first or log.first_timestamp(first) <= overdue_ms
    )
    if not (horizon or worthwhile or overdue):
        return None
    return Work(Offset(to), horizon, dirty_bytes)


def has_waited(log: PartitionLog, noted: Offset, now_ms: int, timeline: Timeline, bytes_min: int) -> bool:
    """Return whether a record that no pass has read was stored too long ago, whatever its own timestamp says.

    The limit is Kafka's `segment.ms`. A large partition that has not reached its dirty ratio waits at least for that
    key's default, because a pass reads all of it.
    """
    first = log.find(max(log.cleaned.to, noted))
    if log.topic < FIRST_USER_TOPIC or first >= log.count:
        return False
    settings = log.settings
    wait_ms = max(1, integer(log.config.get(KAFKA_SEGMENT_MS, "")) or COMPACTION_WAIT_MS)
    slot = log.entry(first).slot
    if slot < timeline.since(now_ms - min(settings.max_compaction_lag_ms, max(wait_ms, COMPACTION_WAIT_MS))):
        return True
    if slot >= timeline.since(now_ms - wait_ms):
        return False
    return log.bytes < bytes_min or dirty_ratio(log) >= settings.min_cleanable_dirty_ratio


def due_at_once(log: PartitionLog, now_ms: int, timeline: Timeline, usual: Work | None, noted: Offset) -> Work | None:
    """Return the pass for a partition that may get no further messages. An earlier one has read the keys to ``noted``.

    It waits neither for the dirty ratio, nor for a batch after the last one.
    """
    if not log.open or not log.settings.compacted:
        return usual
    young = _first_young(log, now_ms, timeline)
    until = min(_last_readable(log), young)
    first = log.find(log.cleaned.to)
    if until < max(first, 1):
        return usual
    last = log.entry(until)
    noted_to = last.end_offset if until < young else last.base_offset
    if usual is None and until == first and noted_to <= max(noted, last.base_offset):
        return None
    horizon = Offset(0) if usual is None else usual.horizon
    return Work(max(log.cleaned.to, last.base_offset), horizon, log.bytes_from(first, until), noted_to)


def groups_before(state: GroupState, log: PartitionLog, horizon: Offset) -> dict[str, Offset]:
    """Return the consumer groups that have started but not reached an offset, each with its lowest position."""
    if horizon <= log.start:
        return {}
    place = log.topic, log.partition
    cursors, sets = state.cursors.by_partition.get(place, {}), state.settled.by_partition.get(place, {})
    positions = [(one.offset, name) for (name, _), one in cursors.items() if one.offset >= 0]
    positions += [(one.next_open(log.start), name) for name, one in sets.items() if not one.unstarted]
    return {name: max(offset, log.start) for offset, name in sorted(positions, reverse=True) if offset < horizon}


def _last_readable(log: PartitionLog) -> int:
    """Return the index of the last batch that a read-committed reader can see. It stays, to take them to the end."""
    return log.find(readable_end(log, committed=True)) - 1


def _first_young(log: PartitionLog, now_ms: int, timeline: Timeline) -> int:
    """Return the index of the first batch that ``min_compaction_lag_ms`` protects, or else ``count``."""
    lag_ms = log.settings.min_compaction_lag_ms
    return log.find_since(now_ms - lag_ms + 1, now_ms, timeline) if lag_ms else log.count


def dirty_ratio(log: PartitionLog) -> float:
    """Return the share of a partition's bytes that compaction has not seen."""
    size = log.bytes
    return log.bytes_from(log.find(log.cleaned.to), log.count) / size if size else 0.0
