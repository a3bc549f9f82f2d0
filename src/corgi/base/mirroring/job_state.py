"""The job state of a partition, in the form in which a standby copies it from its primary (ADR 45).

Job state is everything besides the messages that decides which jobs run: settlements, retries, controls, timers,
schedules and deduplication IDs. It is copied as items. Each item states how one part is now, not how it has changed, so
applying it twice does no harm. Items have nothing that is specific to a cluster: no topic IDs, and durations instead of
deadlines.
"""

from struct import Struct
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from corgi.base.ids import TopicId
from corgi.base.jobs.declarations import Declared, Origin
from corgi.base.jobs.queue_controls import Controls
from corgi.base.mirroring.mirrors import OFFSET_MAX, Results

ROWS_MAX = 256  # retries, ranges or IDs in one item
WEIGHT_MAX = 2_048  # of the items of one request. It limits the time that applying them takes.
ENDED = -1  # the due time of a timer that has fired or was cancelled
SUSPECT = -1  # the wait of a message whose worker died
RETRY = Struct(">QqQQ")  # offset, wait in ms, attempts, holder of a timed lease or 0
DEDUP_ID = Struct(">16s12sQQq")  # digest, token, remaining window in ms, time of the publish, result

_Offset = Annotated[int, Meta(ge=0, le=OFFSET_MAX)]
_Time = Annotated[int, Meta(ge=-1, le=2**63 - 1)]
_Natural = Annotated[int, Meta(ge=0, le=2**63 - 1)]
_Flags = Annotated[int, Meta(ge=0, le=255)]
_Name = Annotated[str, Meta(min_length=1, max_length=249)]
_Unsigned32 = Annotated[int, Meta(ge=0, le=2**32 - 1)]


class _Item(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The tags are stored on disk and never change."""


class Progress(_Item, frozen=True, tag=1):
    """Which offsets from ``first`` to before ``end`` a consumer group has settled.

    ``bits`` is little-endian, and bit 0 stands for ``first``. None means all of them.
    ``examined`` is that of the group's filter, or -1 to keep it. It is not stored below level 8.

    From level 9 on, ``unstarted`` says whether the group still awaits its first consumer, or is None to keep that.
    ``endings`` has the first offset and the three fields of each mark of ``core/state/queues/ending_ranges``, in order.
    The last one holds up to ``endings_end``.
    """

    group: _Name
    first: _Offset
    end: _Offset
    bits: Annotated[bytes, Meta(max_length=8_192)] | None
    examined: Annotated[int, Meta(ge=-1, le=OFFSET_MAX)] = -1
    unstarted: bool | None = None
    endings: Annotated[tuple[tuple[_Natural, _Flags, _Natural, _Natural], ...], Meta(max_length=ROWS_MAX)] = ()
    endings_end: _Natural = 0


class Retries(_Item, frozen=True, tag=2, omit_defaults=True):
    """A part of a consumer group's retry table: the ``rows``, and nothing else in the half-open ranges ``cleared``.

    ``postponements`` has the offset and the postponement's ID of each postponed row. It is ignored below level 6.
    ``lease_flags`` has the offset and the flags of each timed lease that has any. It is ignored below level 8.
    """

    group: _Name
    cleared: Annotated[tuple[tuple[_Offset, _Offset], ...], Meta(max_length=ROWS_MAX)]
    rows: Annotated[bytes, Meta(max_length=ROWS_MAX * RETRY.size)]
    postponements: Annotated[tuple[tuple[_Offset, _Natural], ...], Meta(max_length=ROWS_MAX)] = ()
    lease_flags: Annotated[tuple[tuple[_Offset, _Flags], ...], Meta(max_length=ROWS_MAX)] = ()


class GroupControls(_Item, frozen=True, tag=3, omit_defaults=True):
    """A consumer group's pauses and limits. None means that the group has no progress in the partition."""

    group: _Name
    controls: Controls | None
    declared: Declared | None = None  # who has set the limits (level 11)


class CopiedTimer(_Item, frozen=True, tag=4):
    """A delayed message. For a ``named`` timer, ``id`` is its ``keyed_name``."""

    id: Annotated[bytes, Meta(min_length=1, max_length=64)]
    named: bool
    due_ms: _Time = ENDED
    batch: bytes = b""


class CopiedSchedule(_Item, frozen=True, tag=5):
    """A schedule, which is deleted if it has no ``batch``. ``owner_version`` is 0 while the schedule is suspended."""

    name: _Name
    batch: bytes = b""
    cron: Annotated[str, Meta(max_length=4_096)] = ""
    zone: Annotated[str, Meta(max_length=256)] = ""
    missed: Literal["once", "all", "skip"] = "once"
    next_ms: _Time = -1
    last_ms: _Time = -1
    owner: Annotated[str, Meta(max_length=256)] = ""
    owner_version: _Offset = 0
    subject: Annotated[str, Meta(max_length=256)] = ""  # as in ``Owner``
    generation: _Offset = 0  # the highest one wins among the copies of a schedule (level 8)
    is_moving: bool = False  # it must not fire before a promoted standby has completed the move (level 8)
    origin: Origin = Origin.UNKNOWN  # level 11


class DedupRows(_Item, frozen=True, tag=6):
    """Deduplication IDs whose windows have not ended."""

    rows: Annotated[bytes, Meta(max_length=ROWS_MAX * DEDUP_ID.size)]


class KeyedDedupRows(DedupRows, frozen=True, tag=8):
    """The rows of a source at feature level 12, with IDs of single keys and their submitters.

    A standby below that level would not find them, so it refuses the item. Any other stores it as ``DedupRows``.
    """


class Reclaimed(_Item, frozen=True, tag=7):
    """What ``cleanup=settled`` has deleted: all before ``start``, and settled messages before ``offset``."""

    offset: _Offset
    start: _Offset = 0


type Item = Progress | Retries | GroupControls | CopiedTimer | CopiedSchedule | DedupRows | KeyedDedupRows | Reclaimed
type Change = tuple[TopicId, int, Item]  # topic, partition


class JobEntry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Items for one mirrored partition.

    Attributes:
        round: The number of entries that the partition must have applied. It keeps a second mirror out.
        writer: Identifies the mirror, so that its repeated entry is not taken for that of another.
        age_ms: With these items, the partition has the job state that its source had this long ago. Otherwise -1.
        length: In the log only, the size of the batch for `__delay` that replaces the entry's timers.
        results: Whether the results of the settlements are copied. It is ignored below feature level 6.
        checked_end: The offset up to which the mirror has looked for gaps, or -1 if it does not. Likewise ignored.
    """

    topic: _Unsigned32
    partition: _Unsigned32
    round: _Offset
    writer: _Offset
    items: tuple[Item, ...] = ()
    age_ms: Annotated[int, Meta(ge=-1, le=2**40)] = -1
    length: _Unsigned32 = 0
    results: Results = ""
    checked_end: Annotated[int, Meta(ge=-1, le=OFFSET_MAX)] = -1


encode = msgspec.msgpack.Encoder().encode
decode_changes = msgspec.msgpack.Decoder(list[Change]).decode
decode_entries = msgspec.msgpack.Decoder(list[JobEntry]).decode


def weight(item: Item) -> int:
    """Return the work of applying an item, counted in rows."""
    if isinstance(item, Retries):
        return 1 + len(item.cleared) + len(item.rows) // RETRY.size
    if isinstance(item, Progress):
        return 1 + len(item.endings)
    if isinstance(item, DedupRows):
        return 1 + len(item.rows) // DEDUP_ID.size
    return 1


def size(item: Item) -> int:
    """Return about how many bytes an item takes."""
    if isinstance(item, CopiedTimer | CopiedSchedule):
        return 100 + len(item.batch)
    return len(encode(item))


def group_of(item: Item) -> str | None:
    """Return the consumer group that an item concerns, if any."""
    return item.group if isinstance(item, Progress | Retries | GroupControls) else None
