"""Restoring a Paxos group's state from snapshot sections, and checking that it is complete."""

import struct
from array import array
from collections.abc import Callable
from typing import Any

import msgspec

from corgi.base.auth.directory import Directory
from corgi.base.cluster.command import NO_WRITER, Buffer, writer_of
from corgi.base.cluster.replica_sets import ReplicaSet
from corgi.base.errors import CorgiError
from corgi.base.ids import Elapsed, GroupId, LeaderEpoch, Offset, Origin, Slot, TopicId
from corgi.base.levels import Level
from corgi.core.state.atomic.partition_transactions import Aborted
from corgi.core.state.atomic.queue_transaction_snapshot import QueueTransactionSection
from corgi.core.state.backups import BackupState
from corgi.core.state.commands import CoordinatorTerm
from corgi.core.state.consumers.consumer_groups import StoredGroup
from corgi.core.state.consumers.cursors import Cursor, CursorKey
from corgi.core.state.delays.dedup import DedupSection
from corgi.core.state.delays.schedules import Schedule
from corgi.core.state.delays.timer_snapshot import TimerSection
from corgi.core.state.group_state import GroupState
from corgi.core.state.machine import Machine
from corgi.core.state.metadata import directory
from corgi.core.state.metadata.nodes import View
from corgi.core.state.metadata.topics import Topic
from corgi.core.state.outcomes import AppendResult, Outcome, Window
from corgi.core.state.partitions.blocks import BLOCK_BATCHES, Block, ChunkColumns
from corgi.core.state.partitions.index import FrozenLog
from corgi.core.state.partitions.producers import Producer
from corgi.core.state.partitions.store_ownership import Ownership, StoreState
from corgi.core.state.partitions.stored_objects import StoredObjects
from corgi.core.state.queues.ending_ranges import EndingRanges, chunk_of
from corgi.core.state.queues.settled import Settled, decode_piece
from corgi.core.state.retry_horizon import RetryHorizon
from corgi.core.state.snapshots.snapshot_sections import (
    BLOCK_HEADER,
    EndingsSection,
    GroupUseSection,
    LogTimeSection,
    PromotedPartitionSection,
    SectionKind,
    SettledSectionOfLevel11,
    StateSection,
    StoredProducerWithDigests,
    TransactionsSectionOfLevel9,
    WindowSection,
    from_little_endian,
)
from corgi.core.state.timeline import Timeline


class Restored(GroupState):
    """The state decoded from the sections, until a machine adopts it."""

    digest = 0


class Restorer:
    """Rebuilds a group's state from its sections, in order. Raises CorgiError "snapshot-damaged" if they are invalid.

    ``adopt_into`` installs the result in a machine of the same group.
    """

    def __init__(self, group: GroupId, groups: int) -> None:
        self.state = Restored(group, groups, views={})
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

    def _take_log_time(self, section: LogTimeSection) -> None:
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

    def _take_cursor_page(self, section: tuple[CursorKey, str, bytes]) -> None:
        key, name, page = section
        cursors = self.state.cursors
        cursors.set_pages(key, {**cursors.pages.get(key, {}), name: page})

    def _take_coordinators(self, terms: list[CoordinatorTerm]) -> None:
        self.state.cursors.coordinators.record(terms)

    def _take_settled(self, section: SettledSectionOfLevel11) -> None:
        present = self.state.settled.find(section.key) or Settled(Offset(section.floor), resets=section.resets)
        pieces, tries, workers = dict(present.pieces), present.tries.updated(section.tries), dict(present.workers)
        pieces.update({number: decode_piece(bits) for number, bits in section.pieces})
        workers.update(section.workers)
        controls = present.controls
        if section.controls is not None:
            keys = controls.paused_keys + section.controls.paused_keys
            limits = controls.key_limits + section.controls.key_limits
            controls = msgspec.structs.replace(section.controls, paused_keys=keys, key_limits=limits)
        cancelled = {**present.cancelled, **dict(section.cancelled)} if section.cancelled else present.cancelled
        created_ms = present.created_ms or section.created_ms
        settled = Settled(present.floor, pieces, tries, workers, controls, present.resets, cancelled, created_ms)
        examined, unstarted = present.examined or section.examined, present.unstarted or section.unstarted
        count = present.partitions or section.partitions
        settled = settled._replace(reset_number=max(present.reset_number, section.reset_number))
        settled = settled._replace(declared=present.declared or section.declared)
        self.state.settled.put(section.key, settled._replace(examined=examined, unstarted=unstarted, partitions=count))

    def _take_endings(self, section: EndingsSection) -> None:
        place = section.topic, section.partition
        earlier = self.state.settled.endings.get(place, EndingRanges((), 0))
        chunks = (*earlier.chunks, *map(chunk_of, section.chunks))
        size = earlier.size + sum(map(len, section.chunks))
        self.state.settled.endings[place] = EndingRanges(
            chunks, size, section.reopened_to, section.last_number, section.recorded_from
        )

    def _take_timers(self, section: TimerSection) -> None:
        section.restore(self.state.timers)

    def _take_dedup_ids(self, section: DedupSection) -> None:
        self.state.dedup_ids.load(section)

    def _take_schedules(self, schedules: list[Schedule]) -> None:
        self.state.schedules.load(schedules)

    def _take_groups(self, groups: list[tuple[str, StoredGroup]]) -> None:
        self.state.consumer_groups.commit(dict(groups))

    def _take_group_use(self, section: GroupUseSection) -> None:
        self.state.consumer_groups.idle_from_ms = section.idle_from_ms
        self.state.consumer_groups.written_ms.update(section.written_ms)
        self.state.cursors.committed_ms.update(section.committed_ms)

    def _take_producer_names(self, names: list[tuple[bytes, str]]) -> None:
        self.state.producer_names.put(names)

    def _take_state(self, section: StateSection) -> None:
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
        if state.topics is not None:
            state.topics.deleted_names = section.deleted_names

    def _take_window(self, section: WindowSection) -> None:
        origin = Origin(section.origin)
        window = self.state.windows.get(origin >> 48)
        if window is None:
            window = self.state.windows[origin >> 48] = Window(origin)
        window.resolved = section.resolved
        for counter, error, appends, timestamp_ms, detail in section.outcomes:
            results = tuple(AppendResult(code, Offset(offset)) for code, offset in appends)
            window.outcomes[counter] = Outcome(origin, counter, error, results, timestamp_ms, detail)

    def _take_transactions(self, section: TransactionsSectionOfLevel9) -> None:
        for fence in section.fences:
            self.state.transactions.restore(fence)
        self.state.transaction_records.commit(dict(section.records))
        for topic, partition, aborted in section.aborted:
            self._aborted.setdefault((topic, partition), []).extend(aborted)
        self.state.cursors.reset_numbers.update(section.reset_numbers)
        if section.endings is not None:
            self._take_endings(section.endings)
        if section.group_use is not None:
            self._take_group_use(section.group_use)

    def _take_queue_transactions(self, section: QueueTransactionSection) -> None:
        section.restore(self.state.queue_transactions)

    def _take_partition(self, section: PromotedPartitionSection) -> None:
        self._check_last()
        frozen = FrozenLog(
            TopicId(section.topic), section.partition, Offset(section.start), Offset(section.end),
            LeaderEpoch(section.epoch),
            section.version, section.batch_bytes_max, section.batches, section.skip, section.config,
            [LeaderEpoch(epoch) for epoch in section.epochs], [Offset(start) for start in section.epoch_starts], [], [],
            section.cleaned, section.mirror, section.promoted_at,
        )  # fmt: skip
        self.partitions[frozen.topic, frozen.partition] = frozen
        self._wanted = [(frozen, section.producers, section.blocks)]

    def _take_producers(self, section: list[StoredProducerWithDigests]) -> None:
        producers = self._wanted[0][0].producers
        for one in section:
            producer = Producer(one.epoch)
            producer.next_sequence = one.next_sequence
            producer.log_time_ms = one.log_time_ms
            producer.window = array("q", one.window)
            producer.holes = one.holes
            producer.digests = one.digests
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
    SectionKind.STATE: (StateSection, Restorer._take_state),
    SectionKind.LEVEL: (int, Restorer._take_level),
    SectionKind.LOG_TIME: (LogTimeSection, Restorer._take_log_time),
    SectionKind.ELAPSED_TIME: (tuple[Elapsed, int, int, int], Restorer._take_elapsed_time),
    SectionKind.BACKUPS: (BackupState, Restorer._take_backups),
    SectionKind.OBJECTS: (StoredObjects, Restorer._take_objects),
    SectionKind.STORE: (tuple[Ownership, frozenset[Slot]], Restorer._take_store),
    SectionKind.CLUSTER: (tuple[ReplicaSet, View], Restorer._take_cluster),
    SectionKind.DIRECTORY: (Directory, Restorer._take_directory),
    SectionKind.WINDOW: (WindowSection, Restorer._take_window),
    SectionKind.TOPICS: (list[Topic], Restorer._take_topics),
    SectionKind.CURSORS: (list[tuple[CursorKey, Cursor]], Restorer._take_cursors),
    SectionKind.CURSOR_PAGE: (tuple[CursorKey, str, bytes], Restorer._take_cursor_page),
    SectionKind.COORDINATORS: (list[CoordinatorTerm], Restorer._take_coordinators),
    SectionKind.TIMERS: (TimerSection, Restorer._take_timers),
    SectionKind.DEDUP_IDS: (DedupSection, Restorer._take_dedup_ids),
    SectionKind.SCHEDULES: (list[Schedule], Restorer._take_schedules),
    SectionKind.SETTLED: (SettledSectionOfLevel11, Restorer._take_settled),
    SectionKind.CONSUMER_GROUPS: (list[tuple[str, StoredGroup]], Restorer._take_groups),
    SectionKind.PRODUCER_NAMES: (list[tuple[bytes, str]], Restorer._take_producer_names),
    SectionKind.TRANSACTIONS: (TransactionsSectionOfLevel9, Restorer._take_transactions),
    SectionKind.QUEUE_TRANSACTIONS: (QueueTransactionSection, Restorer._take_queue_transactions),
    SectionKind.PARTITION: (PromotedPartitionSection, Restorer._take_partition),
    SectionKind.PRODUCERS: (list[StoredProducerWithDigests], Restorer._take_producers),
}
_DECODERS = {kind: msgspec.msgpack.Decoder(form) for kind, (form, _) in _TAKERS.items()}  # at import: threads use them


def _block(body: memoryview) -> Block:
    offset, slot, count, offsets_code, slots_code, further = BLOCK_HEADER.unpack_from(body)
    if count > BLOCK_BATCHES or offsets_code not in b"Iq" or slots_code not in b"Iq" or further not in (0, 1, 3):
        raise ValueError("an index block has an invalid header")
    block = Block(Offset(offset), Slot(slot))
    at = BLOCK_HEADER.size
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
