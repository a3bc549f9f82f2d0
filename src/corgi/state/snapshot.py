"""Serializes a group's state into snapshot sections, incrementally while the group keeps running, and restores it.

A ``Capture`` represents one slot. It copies small structures immediately. It copies each partition when it reaches it
or just before the partition changes, whichever comes first. This module defines the section formats; ``log.snapshot``
defines the file that contains them.

Invariant: the state restored from all sections has the fingerprint that the captured state had at that slot.
"""

from __future__ import annotations

import struct
import sys
from array import array
from collections.abc import Callable, Iterator, Sequence
from enum import IntEnum
from itertools import islice
from typing import Any, NamedTuple, cast

import msgspec

from corgi.base import levels
from corgi.base.command import NO_WRITER, Buffer, writer_of
from corgi.base.directory import Directory
from corgi.base.errors import CorgiError
from corgi.base.ids import Ballot, Elapsed, GroupId, LeaderEpoch, Offset, Origin, Slot, TopicId
from corgi.base.levels import Level
from corgi.base.queue_controls import NO_CONTROLS, Controls
from corgi.base.replica_sets import ReplicaSet
from corgi.state import directory
from corgi.state.backups import NO_BACKUPS, BackupState
from corgi.state.blocks import BLOCK_BATCHES, Block, ChunkColumns
from corgi.state.commands import CoordinatorTerm
from corgi.state.consumer_groups import StoredGroup
from corgi.state.cursors import Cursor, CursorKey
from corgi.state.dedup import CapturedIds, DedupSection
from corgi.state.group_state import GroupState
from corgi.state.index import Cleaned, FrozenLog, MirrorState, PartitionLog
from corgi.state.machine import Machine
from corgi.state.nodes import Nodes, View
from corgi.state.outcomes import AppendResult, Outcome, Window
from corgi.state.partition_transactions import Aborted
from corgi.state.producers import Producer
from corgi.state.queue_transaction_snapshot import CapturedQueueTransactions, QueueTransactionSection
from corgi.state.retry_horizon import RetryHorizon
from corgi.state.schedules import Schedule
from corgi.state.settled import Settled, SettledKey, Try, decode_piece, encode_piece
from corgi.state.store_ownership import NO_STORE_STATE, Ownership, StoreState
from corgi.state.stored_objects import NO_OBJECTS, StoredObjects
from corgi.state.timeline import Timeline
from corgi.state.timer_snapshot import CapturedTimers, TimerSection
from corgi.state.topics import Topic
from corgi.state.transaction_records import StoredRecord
from corgi.state.transactions import StoredFence

PAUSED_KEYS = 256  # per section: at most 256 KiB
SETTLED_PIECES = 32  # bitmap pieces of a settled set per section: 256 KiB
SCHEDULES_PER_SECTION = 16  # at most 1 MiB
PIECE = 512  # topics, outcomes or producers per section; bounds how long encoding blocks the event loop

_BLOCK = struct.Struct("<QQIccH")  # offset, slot, batches, type codes of offsets and slots, further columns
_encode = msgspec.msgpack.Encoder().encode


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
    COORDINATORS = 28  # msgpack: the latest coordinator terms; since levels.FENCED_CLAIMS, omitted if empty
    OBJECTS = 30  # msgpack: the numbers and folders of objects; since levels.OBJECT_STORAGE, omitted if empty
    STORE = 31  # msgpack: the claim to the object store, and lost objects; since levels.OWNED_STORE, omitted if empty
    QUEUE_TRANSACTIONS = 32  # msgpack: void offsets and open transactions of queues; since levels.QUEUE_TRANSACTIONS
    DIRECTORY = 20  # msgpack: a piece of the user directory; since levels.USERS
    BLOCK = 6  # index columns of the preceding partition, little-endian


Section = tuple[int, Sequence[Buffer]]


class _State(msgspec.Struct, frozen=True, array_like=True):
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


class _Window(msgspec.Struct, frozen=True, array_like=True):
    origin: int
    settled: int
    outcomes: Sequence[tuple[int, int, Sequence[tuple[int, int]], int, str]]


class _Partition(msgspec.Struct, frozen=True, array_like=True):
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
    cleaned: tuple[int, int, int, int] = (0, 0, 0, 0)  # see index.Cleaned


class _MirroredPartition(_Partition, frozen=True, array_like=True):
    """Written only for a mirrored partition, which requires levels.MIRRORS."""

    mirror: MirrorState | None = None


class _PromotedPartition(_MirroredPartition, frozen=True, array_like=True):
    """Written only for a partition that was promoted at levels.HANDOVERS or later."""

    promoted_at: int = -1


class _Producer(msgspec.Struct, frozen=True, array_like=True):
    producer_id: int
    epoch: int
    next_sequence: int
    log_time_ms: int
    window: list[int]


class _ProducerWithHoles(_Producer, frozen=True, array_like=True):
    """Written only for a producer whose sequence has holes, which requires levels.SPOOLS."""

    holes: tuple[tuple[int, int], ...] = ()


class _LogTime(NamedTuple):
    was_ms: int
    marks: list[tuple[int, int]]
    retry_ticks: tuple[int, ...] = ()  # since levels.LONGER_HISTORY


class _Settled(msgspec.Struct, frozen=True, array_like=True):
    """A settled set, or one part of it. A bitmap piece with all bits set is encoded as empty bytes."""

    key: SettledKey
    floor: int
    pieces: Sequence[tuple[int, bytes]]
    tries: Sequence[tuple[int, Try]] = ()  # with holders since levels.FENCED_WRITES
    workers: Sequence[tuple[str, int]] = ()
    controls: Controls | None = None  # with a part of the paused keys; since levels.JOB_QUEUES
    resets: int = 0  # in the first section; since levels.FENCED_WRITES


class _SettledOfLevel6(_Settled, frozen=True, array_like=True):
    """A part with the fields that feature level 6 added. Every part decodes as this type."""

    cancelled: Sequence[tuple[int, int]] = ()
    created_ms: int = 0


class _Transactions(msgspec.Struct, frozen=True, array_like=True):
    """``aborted`` has an entry for every partition that ever had a transaction, possibly split across sections."""

    fences: Sequence[StoredFence] = ()
    records: Sequence[tuple[bytes, StoredRecord]] = ()
    aborted: Sequence[tuple[TopicId, int, Sequence[Aborted]]] = ()


class Scalars(NamedTuple):
    """The parts of the state that are copied when a capture starts."""

    state: _State
    level: Level
    log_time: _LogTime
    elapsed: tuple[int, int, int, int]
    replica_set: ReplicaSet
    backups: BackupState
    objects: StoredObjects
    store: StoreState
    nodes: View
    windows: list[tuple[int, int, list[Outcome]]]
    topics: list[Topic]
    cursors: list[tuple[CursorKey, Cursor]]
    coordinators: list[CoordinatorTerm]
    settled: list[tuple[SettledKey, Settled]]
    timers: CapturedTimers
    dedup_ids: CapturedIds
    schedules: list[Schedule]
    consumer_groups: list[tuple[str, StoredGroup]]
    producer_names: list[tuple[bytes, str]]
    fences: list[StoredFence]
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
            _State(
                machine.group, machine.groups, machine.applied, machine.log_time_ms, machine.epoch,
                machine.leader_node, machine.leader_ballot, machine.closed_version, machine.producers_expired_below,
                machine.digest, topics.end if topics else 0,
            ),
            machine.level,
            _LogTime(machine.log_time_was_ms, machine.timeline.marks(), machine.retry_horizon.ticks),
            (machine.elapsed_ms, machine.dedup_until_ms, machine.timed_writer, machine.date_shift_ms),
            machine.replica_set,
            machine.backups,
            machine.objects,
            machine.store,
            machine.nodes.view,
            [(window.origin, window.settled, list(window.outcomes.values())) for window in machine.windows.values()],
            list(topics.by_name.values()) if topics else [],
            list(machine.cursors.items()),
            list(machine.cursors.coordinators.by_home.values()),
            list(machine.settled.items()),
            CapturedTimers(machine.timers.by_id.freeze(), machine.timers.history.freeze()),
            machine.dedup_ids.freeze(),
            list(machine.schedules.by_key.values()),
            list(machine.consumer_groups.by_name.items()),
            list(machine.producer_names.by_producer.items()),
            list(machine.transactions.stored()),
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
        """Yield all sections. The machine may apply more values between two sections."""
        yield SectionKind.STATE, [_encode(self._scalars.state)]
        yield from _level_sections(self._scalars)
        for origin, settled, outcomes in self._scalars.windows:
            yield from _window_sections(origin, settled, outcomes)
        topics = self._scalars.topics
        for first in range(0, len(topics), PIECE):
            yield SectionKind.TOPICS, [_encode(topics[first : first + PIECE])]
        cursors = self._scalars.cursors
        for first in range(0, len(cursors), PIECE):
            yield SectionKind.CURSORS, [_encode(cursors[first : first + PIECE])]
        for key, one in self._scalars.settled:
            yield from _settled_sections(key, one)
        for section in self._scalars.timers.sections(self._scalars.level):
            yield SectionKind.TIMERS, [section]
        for named in self._scalars.consumer_groups:
            yield SectionKind.CONSUMER_GROUPS, [_encode([named])]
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
    for first in range(0, max(len(pieces), 1), SETTLED_PIECES):
        section = [(number, encode_piece(bits)) for number, bits in pieces[first : first + SETTLED_PIECES]]
        yield SectionKind.SETTLED, [_encode(_Settled(key, settled.floor, section, resets=settled.resets))]
    for first in range(0, len(workers), PIECE):
        yield SectionKind.SETTLED, [_encode(_Settled(key, settled.floor, (), (), workers[first : first + PIECE]))]
    if settled.created_ms:
        yield SectionKind.SETTLED, [_encode(_SettledOfLevel6(key, settled.floor, (), created_ms=settled.created_ms))]
    cancelled = iter(settled.cancelled.items())
    while leases := list(islice(cancelled, PIECE)):
        yield SectionKind.SETTLED, [_encode(_SettledOfLevel6(key, settled.floor, (), cancelled=leases))]
    if settled.controls != NO_CONTROLS:
        keys = settled.controls.paused_keys
        for first in range(0, max(len(keys), 1), PAUSED_KEYS):
            part = msgspec.structs.replace(settled.controls, paused_keys=keys[first : first + PAUSED_KEYS])
            yield SectionKind.SETTLED, [_encode(_Settled(key, settled.floor, (), controls=part))]
    entries = settled.tries.rows()
    while tries := list(islice(entries, PIECE)):
        yield SectionKind.SETTLED, [_encode(_Settled(key, settled.floor, (), tries))]


def _record_sections(scalars: Scalars) -> Iterator[Section]:
    for section in scalars.dedup_ids.sections():
        yield SectionKind.DEDUP_IDS, [_encode(section)]
    for first in range(0, len(scalars.schedules), SCHEDULES_PER_SECTION):
        yield SectionKind.SCHEDULES, [_encode(scalars.schedules[first : first + SCHEDULES_PER_SECTION])]


def _name_sections(names: list[tuple[bytes, str]]) -> Iterator[Section]:
    for first in range(0, len(names), PIECE):
        yield SectionKind.PRODUCER_NAMES, [_encode(names[first : first + PIECE])]


def _transaction_sections(scalars: Scalars) -> Iterator[Section]:
    for first in range(0, len(scalars.fences), PIECE):
        yield SectionKind.TRANSACTIONS, [_encode(_Transactions(scalars.fences[first : first + PIECE]))]
    for record in scalars.records:
        yield SectionKind.TRANSACTIONS, [_encode(_Transactions((), [record]))]
    for topic, partition, aborted in scalars.aborted:
        for first in range(0, len(aborted) or 1, PIECE):
            some = [(topic, partition, aborted[first : first + PIECE])]
            yield SectionKind.TRANSACTIONS, [_encode(_Transactions((), (), some))]
    for section in scalars.queue_transactions.sections():
        yield SectionKind.QUEUE_TRANSACTIONS, [_encode(section)]


def _window_sections(origin: int, settled: int, outcomes: list[Outcome]) -> Iterator[Section]:
    for first in range(0, len(outcomes) or 1, PIECE):
        some = [
            (o.counter, o.error, [(a.error, a.base_offset) for a in o.appends], o.timestamp_ms, o.detail)
            for o in outcomes[first : first + PIECE]
        ]
        yield SectionKind.WINDOW, [_encode(_Window(origin, settled, some))]


def _partition_sections(log: FrozenLog) -> Iterator[Section]:
    partition = _Partition(
        log.topic, log.partition, log.start, log.end, log.epoch, log.version, log.batch_bytes_max, log.batches,
        log.skip, log.config, list(log.epochs), list(log.epoch_starts), len(log.producers), len(log.blocks),
        log.cleaned,
    )  # fmt: skip
    if log.mirror is not None:
        mirror = cast("MirrorState", log.mirror.stored())
        partition = _MirroredPartition(**msgspec.structs.asdict(partition), mirror=mirror)
    elif log.promoted_at >= 0:
        partition = _PromotedPartition(**msgspec.structs.asdict(partition), promoted_at=log.promoted_at)
    yield SectionKind.PARTITION, [_encode(partition)]
    for first in range(0, len(log.producers), PIECE):
        some = [
            _ProducerWithHoles(number, p.epoch, p.next_sequence, p.log_time_ms, list(p.window), p.holes)
            if p.holes
            else _Producer(number, p.epoch, p.next_sequence, p.log_time_ms, list(p.window))
            for number, p in log.producers[first : first + PIECE]
        ]
        yield SectionKind.PRODUCERS, [_encode(some)]
    for block in log.blocks:
        codes = block.offsets.typecode.encode(), block.slots.typecode.encode()
        further = [] if block.spans is None else [block.spans, *(block.chunks or ())]
        head = _BLOCK.pack(block.offset, block.slot, len(block.times), *codes, len(further))
        columns = [block.offsets, block.slots, block.places, block.lengths, block.times, *further]
        yield SectionKind.BLOCK, [head, *map(little_endian, columns)]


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


class Restored(GroupState):
    """The state decoded from the sections, until a machine adopts it."""

    digest = 0


class Restorer:
    """Rebuilds a group's state from its sections, in order. Raises CorgiError "snapshot-damaged" if they are invalid.

    ``adopt_into`` installs the result in a machine of the same group.
    """

    def __init__(self, group: GroupId, groups: int) -> None:
        self.state = Restored(group, groups)
        self.partitions: dict[tuple[TopicId, int], FrozenLog] = {}
        self._begun = False
        self._wanted: list[tuple[FrozenLog, int, int]] = []  # last partition, expected producer and block counts
        self._topics_end = Offset(0)
        self._topics: dict[str, Topic | None] = {}
        self._aborted: dict[tuple[TopicId, int], list[Aborted]] = {}

    def take(self, kind: int, body: Buffer) -> None:
        """Decode one section. Raises CorgiError "snapshot-damaged", including for a kind unknown to this release."""
        try:
            self._take(SectionKind(kind), body)
        except (msgspec.DecodeError, struct.error, ValueError, IndexError, OverflowError) as error:
            raise CorgiError("snapshot-damaged", f"a section of kind {kind} does not decode: {error}") from error

    def finish(self) -> None:
        """Validate the state after the last section."""
        if not self._begun:
            raise CorgiError("snapshot-damaged", "the snapshot has no state section")
        self._check_last()
        if len({topic.topic for topic in self._topics.values() if topic is not None}) != len(self._topics):
            raise CorgiError("snapshot-damaged", "two topics have the same id")
        parts = {key for fence in self.state.transactions.fences.values() for key in fence.parts}
        if not self.partitions.keys() >= parts | self._aborted.keys():
            raise CorgiError("snapshot-damaged", "a transaction refers to a missing partition")
        if self.state.topics is not None:
            self.state.topics.commit(self._topics, self._topics_end)

    def adopt_into(self, machine: Machine) -> None:
        machine.adopt(self.state, self.partitions, self._aborted)
        machine.digest = self.state.digest

    def _take(self, kind: SectionKind, body: Buffer) -> None:
        if kind is not SectionKind.STATE and not self._begun:
            raise ValueError("the snapshot does not start with a state section")
        if kind is SectionKind.BLOCK:
            self._wanted[0][0].blocks.append(_block(memoryview(body)))
            return
        _, take = _TAKERS[kind]
        take(self, _DECODERS[kind].decode(body))

    def _take_level(self, level: int) -> None:
        self.state.level = Level(level)

    def _take_cluster(self, section: tuple[ReplicaSet, View]) -> None:
        self.state.replica_set, nodes = section
        self.state.nodes.commit(nodes)

    def _take_backups(self, section: BackupState) -> None:
        self.state.backups = section

    def _take_objects(self, section: StoredObjects) -> None:
        self.state.objects = section

    def _take_store(self, section: tuple[Ownership, frozenset[Slot]]) -> None:
        self.state.store = StoreState(*section)

    def _take_directory(self, piece: Directory) -> None:
        self.state.directory = directory.merged(self.state.directory, piece)

    def _take_log_time(self, section: _LogTime) -> None:
        self.state.log_time_was_ms = section.was_ms
        self.state.timeline = Timeline(section.marks)
        self.state.retry_horizon = RetryHorizon(section.retry_ticks)

    def _take_elapsed_time(self, section: tuple[Elapsed, int, int, int]) -> None:
        state = self.state
        state.elapsed_ms, state.dedup_until_ms, state.timed_writer, state.date_shift_ms = section

    def _take_topics(self, topics: list[Topic]) -> None:
        self._topics.update({topic.name: topic for topic in topics})

    def _take_cursors(self, cursors: list[tuple[CursorKey, Cursor]]) -> None:
        for key, cursor in cursors:
            self.state.cursors.put(key, cursor)

    def _take_coordinators(self, terms: list[CoordinatorTerm]) -> None:
        self.state.cursors.coordinators.record(terms)

    def _take_settled(self, section: _SettledOfLevel6) -> None:
        present = self.state.settled.find(section.key) or Settled(Offset(section.floor), resets=section.resets)
        pieces, tries, workers = dict(present.pieces), present.tries.updated(section.tries), dict(present.workers)
        pieces.update({number: decode_piece(bits) for number, bits in section.pieces})
        workers.update(section.workers)
        controls = present.controls
        if section.controls is not None:
            keys = controls.paused_keys + section.controls.paused_keys
            controls = msgspec.structs.replace(section.controls, paused_keys=keys)
        cancelled = {**present.cancelled, **dict(section.cancelled)} if section.cancelled else present.cancelled
        created_ms = present.created_ms or section.created_ms
        settled = Settled(present.floor, pieces, tries, workers, controls, present.resets, cancelled, created_ms)
        self.state.settled.put(section.key, settled)

    def _take_timers(self, section: TimerSection) -> None:
        section.restore(self.state.timers)

    def _take_dedup_ids(self, section: DedupSection) -> None:
        self.state.dedup_ids.load(section)

    def _take_schedules(self, schedules: list[Schedule]) -> None:
        self.state.schedules.load(schedules)

    def _take_groups(self, groups: list[tuple[str, StoredGroup]]) -> None:
        self.state.consumer_groups.by_name.update(groups)

    def _take_producer_names(self, names: list[tuple[bytes, str]]) -> None:
        self.state.producer_names.put(names)

    def _take_state(self, section: _State) -> None:
        state = self.state
        if (section.group, section.groups) != (state.group, state.groups):
            raise ValueError(f"it belongs to group {section.group} of {section.groups}")
        self._begun = True
        state.applied = Slot(section.applied)
        state.log_time_ms = state.elapsed_ms = Elapsed(section.log_time_ms)
        state.timeline.mark(state.applied, state.log_time_ms)
        state.epoch = LeaderEpoch(section.epoch)
        state.leader_node, state.leader_ballot = section.leader_node, section.leader_ballot
        state.timed_writer = writer_of(section.leader_ballot) if section.leader_ballot else NO_WRITER
        state.closed_version = section.closed_version
        state.producers_expired_below = section.producers_expired_below
        state.digest = section.digest
        self._topics_end = Offset(section.topics_end)

    def _take_window(self, section: _Window) -> None:
        origin = Origin(section.origin)
        window = self.state.windows.get(origin >> 48)
        if window is None:
            window = self.state.windows[origin >> 48] = Window(origin)
        window.settled = section.settled
        for counter, error, appends, timestamp_ms, detail in section.outcomes:
            results = tuple(AppendResult(code, Offset(offset)) for code, offset in appends)
            window.outcomes[counter] = Outcome(origin, counter, error, results, timestamp_ms, detail)

    def _take_transactions(self, section: _Transactions) -> None:
        for fence in section.fences:
            self.state.transactions.restore(fence)
        self.state.transaction_records.commit(dict(section.records))
        for topic, partition, aborted in section.aborted:
            self._aborted.setdefault((topic, partition), []).extend(aborted)

    def _take_queue_transactions(self, section: QueueTransactionSection) -> None:
        section.restore(self.state.queue_transactions)

    def _take_partition(self, section: _PromotedPartition) -> None:
        self._check_last()
        frozen = FrozenLog(
            TopicId(section.topic), section.partition, Offset(section.start), Offset(section.end),
            LeaderEpoch(section.epoch),
            section.version, section.batch_bytes_max, section.batches, section.skip, section.config,
            [LeaderEpoch(epoch) for epoch in section.epochs], [Offset(start) for start in section.epoch_starts], [], [],
            Cleaned(section.cleaned[0], Offset(section.cleaned[1]), Offset(section.cleaned[2]), section.cleaned[3]),
            section.mirror, section.promoted_at,
        )  # fmt: skip
        self.partitions[frozen.topic, frozen.partition] = frozen
        self._wanted = [(frozen, section.producers, section.blocks)]

    def _take_producers(self, section: list[_ProducerWithHoles]) -> None:
        producers = self._wanted[0][0].producers
        for one in section:
            producer = Producer(one.epoch)
            producer.next_sequence = one.next_sequence
            producer.log_time_ms = one.log_time_ms
            producer.window = array("q", one.window)
            producer.holes = one.holes
            producers.append((one.producer_id, producer))

    def _check_last(self) -> None:
        for frozen, producers, blocks in self._wanted:
            batches = sum(len(block.times) for block in frozen.blocks)
            whole = all(block.times for block in frozen.blocks)
            if (len(frozen.producers), len(frozen.blocks)) != (producers, blocks) or not whole:
                raise CorgiError("snapshot-damaged", f"partition {frozen.topic}/{frozen.partition} is incomplete")
            sound = 0 <= frozen.skip <= BLOCK_BATCHES and frozen.batches >= 0 and 0 <= frozen.start <= frozen.end
            if batches != frozen.batches + frozen.skip or not sound:
                raise CorgiError("snapshot-damaged", f"partition {frozen.topic}/{frozen.partition} is missing batches")


_TAKERS: dict[SectionKind, tuple[Any, Callable[[Restorer, Any], None]]] = {
    SectionKind.STATE: (_State, Restorer._take_state),
    SectionKind.LEVEL: (int, Restorer._take_level),
    SectionKind.LOG_TIME: (_LogTime, Restorer._take_log_time),
    SectionKind.ELAPSED_TIME: (tuple[Elapsed, int, int, int], Restorer._take_elapsed_time),
    SectionKind.BACKUPS: (BackupState, Restorer._take_backups),
    SectionKind.OBJECTS: (StoredObjects, Restorer._take_objects),
    SectionKind.STORE: (tuple[Ownership, frozenset[Slot]], Restorer._take_store),
    SectionKind.CLUSTER: (tuple[ReplicaSet, View], Restorer._take_cluster),
    SectionKind.DIRECTORY: (Directory, Restorer._take_directory),
    SectionKind.WINDOW: (_Window, Restorer._take_window),
    SectionKind.TOPICS: (list[Topic], Restorer._take_topics),
    SectionKind.CURSORS: (list[tuple[CursorKey, Cursor]], Restorer._take_cursors),
    SectionKind.COORDINATORS: (list[CoordinatorTerm], Restorer._take_coordinators),
    SectionKind.TIMERS: (TimerSection, Restorer._take_timers),
    SectionKind.DEDUP_IDS: (DedupSection, Restorer._take_dedup_ids),
    SectionKind.SCHEDULES: (list[Schedule], Restorer._take_schedules),
    SectionKind.SETTLED: (_SettledOfLevel6, Restorer._take_settled),
    SectionKind.CONSUMER_GROUPS: (list[tuple[str, StoredGroup]], Restorer._take_groups),
    SectionKind.PRODUCER_NAMES: (list[tuple[bytes, str]], Restorer._take_producer_names),
    SectionKind.TRANSACTIONS: (_Transactions, Restorer._take_transactions),
    SectionKind.QUEUE_TRANSACTIONS: (QueueTransactionSection, Restorer._take_queue_transactions),
    SectionKind.PARTITION: (_PromotedPartition, Restorer._take_partition),
    SectionKind.PRODUCERS: (list[_ProducerWithHoles], Restorer._take_producers),
}
_DECODERS = {kind: msgspec.msgpack.Decoder(form) for kind, (form, _) in _TAKERS.items()}  # at import: threads use them


def _block(body: memoryview) -> Block:
    offset, slot, count, offsets_code, slots_code, further = _BLOCK.unpack_from(body)
    if count > BLOCK_BATCHES or offsets_code not in b"Iq" or slots_code not in b"Iq" or further not in (0, 1, 3):
        raise ValueError("an index block has an invalid header")
    block = Block(Offset(offset), Slot(slot))
    at = _BLOCK.size
    columns: list[array[int]] = []
    for code in (offsets_code.decode(), slots_code.decode(), "I", "I", "q", *"Iqq"[:further]):
        size = count * array(code).itemsize
        if at + size > len(body):
            raise ValueError("an index block is truncated")
        columns.append(from_little_endian(code, body[at : at + size]))
        at += size
    block.offsets, block.slots, block.places, block.lengths, block.times = columns[:5]
    if further:
        block.spans = columns[5]
    if further > 1:
        block.chunks = ChunkColumns(*columns[6:])
    return block
