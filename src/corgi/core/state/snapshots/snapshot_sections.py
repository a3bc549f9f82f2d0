"""The formats of the snapshot sections with replicated state. ``core/log/snapshot`` defines the file around them."""

import struct
import sys
from array import array
from collections.abc import Sequence
from enum import IntEnum
from typing import NamedTuple

import msgspec

from corgi.base.cluster.command import Buffer
from corgi.base.ids import TopicId
from corgi.base.jobs.declarations import Declared
from corgi.base.jobs.queue_controls import Controls
from corgi.core.state.atomic.partition_transactions import Aborted
from corgi.core.state.atomic.transaction_records import StoredRecord
from corgi.core.state.atomic.transactions import StoredFence
from corgi.core.state.consumers.cursors import NO_RESET, CursorKey
from corgi.core.state.partitions.index import Cleaned, MirrorState
from corgi.core.state.queues.ending_ranges import Entry
from corgi.core.state.queues.settled import Try
from corgi.core.state.queues.settlement_records import SettledKey

BLOCK_HEADER = struct.Struct("<QQIccH")  # offset, slot, batches, type codes of offsets and slots, further columns


class SectionKind(IntEnum):
    """Snapshot sections that hold replicated state. The numbers never change. Kinds 16 to 19 are node-local."""

    STATE = 1  # msgpack: scalars; always the first
    WINDOW = 2  # msgpack: outcomes of one node's commands
    TOPICS = 3  # msgpack: topics of the cluster; group 0 only
    PARTITION = 4  # msgpack: one partition; its producers and blocks follow
    PRODUCERS = 5  # msgpack: producers of the preceding partition
    CURSORS = 8  # msgpack: cursors of consumer groups
    CONSUMER_GROUPS = 9  # msgpack: records of consumer groups
    TRANSACTIONS = 10  # msgpack: producer fences, transaction records, aborted ranges
    LEVEL = 7  # msgpack: the feature level; omitted at the first level
    TIMERS = 13  # msgpack: pending timers and ids of finished ones; since levels.DELAYS
    SETTLED = 12  # msgpack: settled sets of topics with queues; since levels.QUEUES
    PRODUCER_NAMES = 14  # msgpack: producer names, oldest first; since levels.PRODUCER_NAMES
    BACKUPS = 22  # msgpack: recent cuts, and the pause after a restore; since levels.BACKUPS, omitted if empty
    CLUSTER = 15  # msgpack: the replica set and the node records; omitted until either has changed
    LOG_TIME = 11  # msgpack: log time before corrections, and when slots were decided; since levels.LOG_TIME
    DEDUP_IDS = 25  # msgpack: buckets of deduplication IDs; since levels.DATA_RECORDS
    SCHEDULES = 26  # msgpack: recurring schedules; since levels.DATA_RECORDS
    ELAPSED_TIME = 27  # msgpack: elapsed time and its companions (ADR 12); since levels.ELAPSED_TIME
    COORDINATORS = 28  # msgpack: the latest coordinator terms; since levels.FENCED_TRANSFERS, omitted if empty
    OBJECTS = 30  # msgpack: the numbers and folders of objects; since levels.OBJECT_STORAGE, omitted if empty
    STORE = 31  # msgpack: the object store's owner, and lost objects; since levels.OWNED_STORE, omitted if empty
    QUEUE_TRANSACTIONS = 32  # msgpack: void offsets and open transactions of queues; since levels.QUEUE_TRANSACTIONS
    CURSOR_PAGE = 35  # msgpack: a page of a cursor, after all cursors; since levels.CURSOR_PAGES
    DIRECTORY = 20  # msgpack: a piece of the user directory; since levels.USERS
    BLOCK = 6  # index columns of the preceding partition, little-endian


Section = tuple[int, Sequence[Buffer]]


class GroupUseSection(msgspec.Struct, frozen=True, array_like=True):
    """A part of the elapsed times of ``Cursors`` and ``ConsumerGroups``."""

    idle_from_ms: int
    committed_ms: dict[str, int]
    written_ms: dict[str, int]


class StateSection(msgspec.Struct, frozen=True, array_like=True):
    group: int
    groups: int
    applied: int
    log_time_ms: int
    epoch: int
    leader_node: int
    leader_ballot: int
    closed_version: int
    producers_expired_below: int
    digest: int
    topics_end: int
    deleted_names: tuple[int, ...] = ()  # since levels.REUSED_NAMES, omitted if empty


class WindowSection(msgspec.Struct, frozen=True, array_like=True):
    origin: int
    resolved: int
    outcomes: Sequence[tuple[int, int, Sequence[tuple[int, int]], int, str]]


class PartitionSection(msgspec.Struct, frozen=True, array_like=True):
    topic: int
    partition: int
    start: int
    end: int
    epoch: int
    version: int
    batch_bytes_max: int
    batches: int
    skip: int
    config: dict[str, str]
    epochs: list[int]
    epoch_starts: list[int]
    producers: int
    blocks: int
    cleaned: Cleaned = Cleaned()  # written as ``stored_fields``


class MirroredPartitionSection(PartitionSection, frozen=True, array_like=True):
    """Written only for a mirrored partition, which requires levels.MIRRORS."""

    mirror: MirrorState | None = None


class PromotedPartitionSection(MirroredPartitionSection, frozen=True, array_like=True):
    """Written only for a partition that was promoted at levels.HANDOVERS or later."""

    promoted_at: int = -1


class StoredProducer(msgspec.Struct, frozen=True, array_like=True):
    producer_id: int
    epoch: int
    next_sequence: int
    log_time_ms: int
    window: list[int]


class StoredProducerWithHoles(StoredProducer, frozen=True, array_like=True):
    """Written only for a producer whose sequence has holes, which requires levels.SPOOLS."""

    holes: tuple[tuple[int, int], ...] = ()


class StoredProducerWithDigests(StoredProducerWithHoles, frozen=True, array_like=True):
    """Written only for a producer with a batch from levels.BATCH_DIGESTS on."""

    digests: bytes = b""


class LogTimeSection(NamedTuple):
    was_ms: int
    marks: list[tuple[int, int]]
    retry_ticks: tuple[int, ...] = ()  # since levels.LONGER_HISTORY


class SettledSection(msgspec.Struct, frozen=True, array_like=True):
    """A settled set, or one part of it. A bitmap piece with all bits set is encoded as empty bytes."""

    key: SettledKey
    floor: int
    pieces: Sequence[tuple[int, bytes]]
    tries: Sequence[tuple[int, Try]] = ()  # with holders since levels.FENCED_WRITES
    workers: Sequence[tuple[str, int]] = ()
    controls: Controls | None = None  # with a part of the paused keys; since levels.JOB_QUEUES
    resets: int = 0  # in the first section; since levels.FENCED_WRITES


class SettledSectionOfLevel6(SettledSection, frozen=True, array_like=True):
    """A part with the fields that feature level 6 added."""

    cancelled: Sequence[tuple[int, int]] = ()
    created_ms: int = 0


class SettledSectionOfLevel7(SettledSectionOfLevel6, frozen=True, array_like=True):
    """A part with the fields that feature level 7 added."""

    examined: int = 0
    unstarted: bool = False


class SettledSectionOfLevel8(SettledSectionOfLevel7, frozen=True, array_like=True):
    """A part with the field that feature level 8 added."""

    partitions: int = 0


class SettledSectionOfLevel9(SettledSectionOfLevel8, frozen=True, array_like=True):
    """A part with the fields that feature level 9 added."""

    reset_number: int = NO_RESET


class SettledSectionOfLevel11(SettledSectionOfLevel9, frozen=True, array_like=True):
    """A part with the field that feature level 11 added. Every part decodes as this type."""

    declared: Declared | None = None


class EndingsSection(msgspec.Struct, frozen=True, array_like=True):
    """The next chunks of a partition's ``EndingRanges``."""

    topic: TopicId
    partition: int
    chunks: Sequence[Sequence[Entry]]
    reopened_to: int
    last_number: int
    recorded_from: int


class TransactionsSection(msgspec.Struct, frozen=True, array_like=True):
    """``aborted`` has an entry for every partition that ever had a transaction, possibly split across sections."""

    fences: Sequence[StoredFence] = ()
    records: Sequence[tuple[bytes, StoredRecord]] = ()
    aborted: Sequence[tuple[TopicId, int, Sequence[Aborted]]] = ()


class TransactionsSectionOfLevel9(TransactionsSection, frozen=True, array_like=True):
    """Every part decodes as this type. The backup commands of earlier releases skip a new field, but not a new kind."""

    group_use: GroupUseSection | None = None  # since levels.IDLE_GROUPS
    reset_numbers: Sequence[tuple[CursorKey, int]] = ()  # of cursors; since levels.ORDERED_RESETS
    endings: EndingsSection | None = None  # since levels.RECORDED_ENDINGS


def little_endian(column: array[int]) -> Buffer:
    """Return a typed array's bytes in snapshot byte order. The array must not change while they are in use."""
    if sys.byteorder == "little":
        return memoryview(column).cast("B")
    column = column[:]
    column.byteswap()
    return column.tobytes()


def from_little_endian(typecode: str, body: Buffer) -> array[int]:
    column = array(typecode)
    column.frombytes(body)
    if sys.byteorder != "little":
        column.byteswap()
    return column
