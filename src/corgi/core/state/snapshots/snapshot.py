"""Capturing a Paxos group's state as snapshot sections, incrementally while the group keeps running.

A ``Capture`` represents one slot. It copies small structures immediately. It copies each partition when it reaches it
or just before the partition changes, whichever comes first. ``core/state/snapshots/snapshot_sections`` has the formats.

Invariant: the state that ``core/state/snapshots/snapshot_restore`` builds from all sections has the fingerprint that
the captured state had at that slot.
"""

from collections.abc import Callable, Iterator
from itertools import islice
from typing import NamedTuple, cast

import msgspec

from corgi.base import levels
from corgi.base.cluster.replica_sets import ReplicaSet
from corgi.base.ids import Ballot, TopicId
from corgi.base.jobs.queue_controls import NO_CONTROLS, Controls
from corgi.base.levels import Level
from corgi.core.state.atomic.partition_transactions import Aborted
from corgi.core.state.atomic.queue_transaction_snapshot import CapturedQueueTransactions
from corgi.core.state.atomic.transaction_records import StoredRecord
from corgi.core.state.atomic.transactions import StoredFence
from corgi.core.state.backups import NO_BACKUPS, BackupState
from corgi.core.state.commands import CoordinatorTerm
from corgi.core.state.consumers.consumer_groups import StoredGroup
from corgi.core.state.consumers.cursors import NO_RESET, Cursor, CursorKey, Pages
from corgi.core.state.delays.dedup import CapturedIds
from corgi.core.state.delays.schedules import Schedule
from corgi.core.state.delays.timer_snapshot import CapturedTimers
from corgi.core.state.machine import Machine
from corgi.core.state.metadata import directory
from corgi.core.state.metadata.nodes import Nodes, View
from corgi.core.state.metadata.topics import Topic
from corgi.core.state.outcomes import Outcome
from corgi.core.state.partitions.index import Cleaned, FrozenLog, MirrorState, PartitionLog
from corgi.core.state.partitions.producers import Producer
from corgi.core.state.partitions.store_ownership import NO_STORE_STATE, StoreState
from corgi.core.state.partitions.stored_objects import NO_OBJECTS, StoredObjects
from corgi.core.state.queues.ending_ranges import EndingRanges
from corgi.core.state.queues.settled import Settled, encode_piece
from corgi.core.state.queues.settlement_records import SettledKey
from corgi.core.state.snapshots.snapshot_sections import (
    BLOCK_HEADER,
    EndingsSection,
    GroupUseSection,
    LogTimeSection,
    MirroredPartitionSection,
    PartitionSection,
    PromotedPartitionSection,
    Section,
    SectionKind,
    SettledSection,
    SettledSectionOfLevel6,
    SettledSectionOfLevel7,
    SettledSectionOfLevel8,
    SettledSectionOfLevel9,
    SettledSectionOfLevel11,
    StateSection,
    StoredProducer,
    StoredProducerWithDigests,
    StoredProducerWithHoles,
    TransactionsSection,
    TransactionsSectionOfLevel9,
    WindowSection,
    little_endian,
)

PAUSED_KEYS = 256  # per section: at most 256 KiB
SETTLED_PIECES = 32  # bitmap pieces of a settled set per section: 256 KiB
ENDING_CHUNKS = 16  # per section: at most 4,096 entries
SCHEDULES_PER_SECTION = 16  # at most 1 MiB
PIECE = 512  # topics, outcomes or producers per section; bounds how long encoding blocks the event loop
_encode = msgspec.msgpack.Encoder().encode


class Scalars(NamedTuple):
    """The parts of the state that are copied when a capture starts."""

    state: StateSection
    level: Level
    log_time: LogTimeSection
    elapsed: tuple[int, int, int, int]
    replica_set: ReplicaSet
    backups: BackupState
    objects: StoredObjects
    store: StoreState
    nodes: View
    windows: list[tuple[int, int, list[Outcome]]]
    topics: list[Topic]
    cursors: Iterator[tuple[CursorKey, Cursor]]
    cursor_pages: dict[CursorKey, Pages]
    coordinators: list[CoordinatorTerm]
    settled: Iterator[tuple[SettledKey, Settled]]
    endings: dict[tuple[TopicId, int], EndingRanges]
    timers: CapturedTimers
    dedup_ids: CapturedIds
    schedules: list[Schedule]
    consumer_groups: dict[str, StoredGroup]
    group_use: GroupUseSection
    reset_numbers: dict[CursorKey, int]
    producer_names: list[tuple[bytes, str]]
    fences: Iterator[StoredFence]
    records: list[tuple[bytes, StoredRecord]]
    aborted: list[tuple[TopicId, int, list[Aborted]]]
    queue_transactions: CapturedQueueTransactions


class _Captures(list[Callable[[PartitionLog], None]]):
    """The ``before_change`` hook of a machine, which serves all its running captures."""

    def __call__(self, log: PartitionLog) -> None:
        for touched in self:
            touched(log)


class Capture:
    """A point-in-time view of ``machine``, unaffected by later applies. Call ``end`` when done."""

    def __init__(self, machine: Machine) -> None:
        self.slot = machine.applied
        self.ballot = Ballot(machine.leader_ballot)
        self._machine = machine
        topics = machine.topics
        self._scalars = Scalars(
            StateSection(
                machine.group, machine.groups, machine.applied, machine.log_time_ms, machine.epoch,
                machine.leader_node, machine.leader_ballot, machine.closed_version, machine.producers_expired_below,
                machine.digest, topics.end if topics else 0, topics.deleted_names if topics else (),
            ),
            machine.level,
            LogTimeSection(machine.log_time_was_ms, machine.timeline.marks(), machine.retry_horizon.ticks),
            (machine.elapsed_ms, machine.dedup_until_ms, machine.timed_writer, machine.date_shift_ms),
            machine.replica_set,
            machine.backups,
            machine.objects,
            machine.store,
            machine.nodes.view,
            [(window.origin, window.resolved, list(window.outcomes.values())) for window in machine.windows.values()],
            list(topics.by_name.values()) if topics else [],
            machine.cursors.captured(),
            machine.cursors.pages.copy(),
            list(machine.cursors.coordinators.by_home.values()),
            machine.settled.captured(),
            machine.settled.endings.copy(),
            CapturedTimers(machine.timers.by_id.freeze(), machine.timers.history.freeze()),
            machine.dedup_ids.freeze(),
            list(machine.schedules.by_key.values()),
            machine.consumer_groups.by_name.copy(),
            GroupUseSection(
                machine.consumer_groups.idle_from_ms, machine.cursors.committed_ms.copy(),
                machine.consumer_groups.written_ms.copy(),
            ),
            machine.cursors.reset_numbers.copy(),
            list(machine.producer_names.by_producer.items()),
            machine.transactions.stored(),
            list(machine.transaction_records.by_key.items()),
            [
                (log.topic, log.partition, log.transactions.aborted())
                for log in machine.partitions.values()
                if log.transactions is not None
            ],
            CapturedQueueTransactions(machine.queue_transactions),
        )  # fmt: skip
        self._directory = machine.directory
        self._left: dict[PartitionLog, None] = dict.fromkeys(machine.partitions.values())
        self._seen: list[FrozenLog] = []
        self._running = machine.before_change if isinstance(machine.before_change, _Captures) else _Captures()
        self._running.append(self._touched)
        machine.before_change = self._running
        if not machine.quiet:  # a partition that has changed in this iteration does not call the hook again
            for log in [log for log in self._left if log.moved]:
                self._touched(log)

    def end(self) -> None:
        """Stop capturing and release the copies."""
        if self._touched in self._running:
            self._running.remove(self._touched)
            if not self._running:
                self._machine.before_change = None
        self._left.clear()
        self._seen.clear()

    def sections(self) -> Iterator[Section]:
        """Yield all sections, once. The machine may apply more values between two sections."""
        fields = msgspec.structs.astuple(self._scalars.state)
        yield SectionKind.STATE, [_encode(fields if self._scalars.state.deleted_names else fields[:-1])]
        yield from _level_sections(self._scalars)
        for origin, settled, outcomes in self._scalars.windows:
            yield from _window_sections(origin, settled, outcomes)
        topics = self._scalars.topics
        for first in range(0, len(topics), PIECE):
            yield SectionKind.TOPICS, [_encode(topics[first : first + PIECE])]
        yield from _cursor_sections(self._scalars)
        for key, one in self._scalars.settled:
            yield from _settled_sections(key, one)
        for place, endings in self._scalars.endings.items():
            yield from _ending_sections(*place, endings)
        for section in self._scalars.timers.sections(self._scalars.level):
            yield SectionKind.TIMERS, [section]
        for named in self._scalars.consumer_groups.items():
            yield SectionKind.CONSUMER_GROUPS, [_encode([named])]
        yield from _group_use_sections(self._scalars.group_use)
        yield from _reset_number_sections(self._scalars.reset_numbers)
        yield from _record_sections(self._scalars)
        for piece in directory.sections(self._directory):
            yield SectionKind.DIRECTORY, [piece]
        yield from _name_sections(self._scalars.producer_names)
        yield from _transaction_sections(self._scalars)
        while self._seen or self._left:
            if not self._seen:
                self._touched(next(iter(self._left)))
            yield from _partition_sections(self._seen.pop())

    def _touched(self, log: PartitionLog) -> None:
        if log in self._left:
            del self._left[log]
            self._seen.append(log.freeze())


def _cursor_sections(scalars: Scalars) -> Iterator[Section]:
    while cursors := list(islice(scalars.cursors, PIECE)):
        yield SectionKind.CURSORS, [_encode(cursors)]
    for key, pages in scalars.cursor_pages.items():
        for name, page in pages.items():
            yield SectionKind.CURSOR_PAGE, [_encode((key, name, page))]


def _level_sections(scalars: Scalars) -> Iterator[Section]:
    """Yield the sections that exist only from some feature level on."""
    if scalars.level > levels.FIRST:
        yield SectionKind.LEVEL, [_encode(scalars.level)]
    if scalars.level >= levels.LOG_TIME:
        log_time = scalars.log_time
        yield SectionKind.LOG_TIME, [_encode(log_time if log_time.retry_ticks else log_time[:2])]
    if scalars.level >= levels.ELAPSED_TIME:
        yield SectionKind.ELAPSED_TIME, [_encode(scalars.elapsed)]
    if scalars.coordinators:
        yield SectionKind.COORDINATORS, [_encode(scalars.coordinators)]
    if scalars.backups != NO_BACKUPS:
        yield SectionKind.BACKUPS, [_encode(scalars.backups)]
    if scalars.objects != NO_OBJECTS:
        yield SectionKind.OBJECTS, [_encode(scalars.objects)]
    if scalars.store != NO_STORE_STATE:
        yield SectionKind.STORE, [_encode((scalars.store.ownership, sorted(scalars.store.lost)))]
    if scalars.replica_set.slot or scalars.nodes != Nodes().view:
        yield SectionKind.CLUSTER, [_encode((scalars.replica_set, scalars.nodes.encodable()))]


def _settled_sections(key: SettledKey, settled: Settled) -> Iterator[Section]:
    pieces = list(settled.pieces.items())
    workers = list(settled.workers.items())
    head = (key, settled.floor, ())  # of a part without pieces
    for first in range(0, max(len(pieces), 1), SETTLED_PIECES):
        section = [(number, encode_piece(bits)) for number, bits in pieces[first : first + SETTLED_PIECES]]
        yield SectionKind.SETTLED, [_encode(SettledSection(key, settled.floor, section, resets=settled.resets))]
    for first in range(0, len(workers), PIECE):
        yield SectionKind.SETTLED, [_encode(SettledSection(*head, (), workers[first : first + PIECE]))]
    if settled.created_ms:
        yield SectionKind.SETTLED, [_encode(SettledSectionOfLevel6(*head, created_ms=settled.created_ms))]
    if settled.examined or settled.unstarted:
        filtered = SettledSectionOfLevel7(*head, examined=settled.examined, unstarted=settled.unstarted)
        yield SectionKind.SETTLED, [_encode(filtered)]
    if settled.partitions:
        yield SectionKind.SETTLED, [_encode(SettledSectionOfLevel8(*head, partitions=settled.partitions))]
    if settled.reset_number != NO_RESET:
        yield SectionKind.SETTLED, [_encode(SettledSectionOfLevel9(*head, reset_number=settled.reset_number))]
    if settled.declared is not None:
        yield SectionKind.SETTLED, [_encode(SettledSectionOfLevel11(*head, declared=settled.declared))]
    cancelled = iter(settled.cancelled.items())
    while leases := list(islice(cancelled, PIECE)):
        yield SectionKind.SETTLED, [_encode(SettledSectionOfLevel6(*head, cancelled=leases))]
    if settled.controls != NO_CONTROLS:
        for part in _parts_of(settled.controls):
            yield SectionKind.SETTLED, [_encode(SettledSection(*head, controls=cast("Controls", part.stored_fields())))]
    entries = settled.tries.rows()
    while tries := list(islice(entries, PIECE)):
        yield SectionKind.SETTLED, [_encode(SettledSection(*head, tries))]


def _parts_of(controls: Controls) -> Iterator[Controls]:
    """Divide the paused keys, and the keys with limits of their own."""
    paused, limited = controls.paused_keys, controls.key_limits
    for first in range(0, max(len(paused), 1), PAUSED_KEYS):
        yield msgspec.structs.replace(controls, paused_keys=paused[first : first + PAUSED_KEYS], key_limits=())
    for first in range(0, len(limited), PAUSED_KEYS):
        yield msgspec.structs.replace(controls, paused_keys=(), key_limits=limited[first : first + PAUSED_KEYS])


def _ending_sections(topic: TopicId, partition: int, endings: EndingRanges) -> Iterator[Section]:
    """They are no part of a SETTLED section, which would create a settled set."""
    for first in range(0, len(endings.chunks), ENDING_CHUNKS):
        chunks = [chunk.entries() for chunk in endings.chunks[first : first + ENDING_CHUNKS]]
        part = EndingsSection(topic, partition, chunks, endings.reopened_to, endings.last_number, endings.recorded_from)
        yield SectionKind.TRANSACTIONS, [_encode(TransactionsSectionOfLevel9(endings=part))]


def _group_use_sections(use: GroupUseSection) -> Iterator[Section]:
    committed, written = iter(use.committed_ms.items()), iter(use.written_ms.items())
    for _ in range(0, max(len(use.committed_ms), len(use.written_ms), bool(use.idle_from_ms)), PIECE):
        part = GroupUseSection(use.idle_from_ms, dict(islice(committed, PIECE)), dict(islice(written, PIECE)))
        yield SectionKind.TRANSACTIONS, [_encode(TransactionsSectionOfLevel9(group_use=part))]


def _reset_number_sections(numbers: dict[CursorKey, int]) -> Iterator[Section]:
    entries = iter(numbers.items())
    while part := list(islice(entries, PIECE)):
        yield SectionKind.TRANSACTIONS, [_encode(TransactionsSectionOfLevel9(reset_numbers=part))]


def _record_sections(scalars: Scalars) -> Iterator[Section]:
    for section in scalars.dedup_ids.sections():
        yield SectionKind.DEDUP_IDS, [_encode(section)]
    for first in range(0, len(scalars.schedules), SCHEDULES_PER_SECTION):
        schedules = scalars.schedules[first : first + SCHEDULES_PER_SECTION]
        yield SectionKind.SCHEDULES, [_encode([one.stored_fields() for one in schedules])]


def _name_sections(names: list[tuple[bytes, str]]) -> Iterator[Section]:
    for first in range(0, len(names), PIECE):
        yield SectionKind.PRODUCER_NAMES, [_encode(names[first : first + PIECE])]


def _transaction_sections(scalars: Scalars) -> Iterator[Section]:
    while fences := list(islice(scalars.fences, PIECE)):
        yield SectionKind.TRANSACTIONS, [_encode(TransactionsSection(fences))]
    for record in scalars.records:
        yield SectionKind.TRANSACTIONS, [_encode(TransactionsSection((), [record]))]
    for topic, partition, aborted in scalars.aborted:
        for first in range(0, len(aborted) or 1, PIECE):
            some = [(topic, partition, aborted[first : first + PIECE])]
            yield SectionKind.TRANSACTIONS, [_encode(TransactionsSection((), (), some))]
    for section in scalars.queue_transactions.sections():
        yield SectionKind.QUEUE_TRANSACTIONS, [_encode(section)]


def _window_sections(origin: int, settled: int, outcomes: list[Outcome]) -> Iterator[Section]:
    for first in range(0, len(outcomes) or 1, PIECE):
        some = [
            (o.counter, o.error, [(a.error, a.base_offset) for a in o.appends], o.timestamp_ms, o.detail)
            for o in outcomes[first : first + PIECE]
        ]
        yield SectionKind.WINDOW, [_encode(WindowSection(origin, settled, some))]


def _stored_producer(number: int, producer: Producer) -> StoredProducer:
    """Return a producer in the oldest form that holds it."""
    fields = (number, producer.epoch, producer.next_sequence, producer.log_time_ms, list(producer.window))
    if producer.digests:
        return StoredProducerWithDigests(*fields, producer.holes, producer.digests)
    return StoredProducerWithHoles(*fields, producer.holes) if producer.holes else StoredProducer(*fields)


def _partition_sections(log: FrozenLog) -> Iterator[Section]:
    partition = PartitionSection(
        log.topic, log.partition, log.start, log.end, log.epoch, log.version, log.batch_bytes_max, log.batches,
        log.skip, log.config, list(log.epochs), list(log.epoch_starts), len(log.producers), len(log.blocks),
        cast("Cleaned", log.cleaned.stored_fields()),
    )  # fmt: skip
    if log.mirror is not None:
        mirror = cast("MirrorState", log.mirror.stored())
        partition = MirroredPartitionSection(**msgspec.structs.asdict(partition), mirror=mirror)
    elif log.promoted_at >= 0:
        partition = PromotedPartitionSection(**msgspec.structs.asdict(partition), promoted_at=log.promoted_at)
    yield SectionKind.PARTITION, [_encode(partition)]
    for first in range(0, len(log.producers), PIECE):
        some = [_stored_producer(*one) for one in log.producers[first : first + PIECE]]
        yield SectionKind.PRODUCERS, [_encode(some)]
    for block in log.blocks:
        codes = block.offsets.typecode.encode(), block.slots.typecode.encode()
        further = [] if block.spans is None else [block.spans, *(block.chunks or ())]
        head = BLOCK_HEADER.pack(block.offset, block.slot, len(block.times), *codes, len(further))
        columns = [block.offsets, block.slots, block.places, block.lengths, block.times, *further]
        yield SectionKind.BLOCK, [head, *map(little_endian, columns)]
