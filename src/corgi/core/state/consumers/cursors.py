"""Cursors: the committed offsets of consumer groups in the partitions of one Paxos group, and their owners.

A cursor belongs to a consumer group, topic, partition and slice. A slice is a range of key hashes; a partition that is
not shared by key has only slice 0. An OWNER command assigns a cursor to a member under a higher owner epoch. A
checkpoint is a record in `__checkpoints` that names the owner epoch and the member, which fences previous owners. Epoch
0 has no owner, and is used by consumers that are not group members.

An open transaction **locks** a cursor in which it has staged a checkpoint. The checkpoint of a Kafka producer is only
**pending** (ADR 85): that stops native clients as a lock does, but Kafka clients may still commit, stage and take over.
Each commit and each pending offset gets the next version, and the highest committed version wins.

Invariant: a cursor's owner epoch never decreases, and its checkpoint decreases only by a reset.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence, Set
from typing import Annotated, NamedTuple

import msgspec
from msgspec import Meta

from corgi.base import levels
from corgi.base.batches.batch import ATTRIBUTE_CODEC, ATTRIBUTES_AT
from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import Offset, TopicId
from corgi.base.levels import Level
from corgi.base.records import encode_batch, read_batch
from corgi.base.support.tuples import new
from corgi.base.topics.cursor_pages import CURSOR_BYTES_MAX, CURSOR_PAGES_MAX, page_name
from corgi.core.state.commands import CursorGuard, Natural, Unsigned32
from corgi.core.state.consumers.consumer_groups import DELETE_IDLE_GROUPS
from corgi.core.state.consumers.coordinators import Coordinators
from corgi.core.state.partitions.index import PartitionLog

NAME_MAX = 249  # characters in the name of a consumer group or member
METADATA_MAX = 4096  # characters of metadata in a checkpoint
RANGES_MAX = 1000  # completed ranges above a checkpoint
CURSORS_MAX = 100_000  # per partition, over all consumer groups and slices
LEVEL_8_CURSORS_MAX = 10_000
NO_CHECKPOINT = Offset(-1)
NO_HOLDER = -1
NO_RESET = -1  # lower than the number of every reset
PENDING = -1  # the owner epoch of a pending offset, which leaves the owner as it is
ANYWHERE = Offset(2**63 - 1)
NO_LEADER_EPOCH = -1
_KEY_KIND = 1
SETTLEMENT = 2  # the kind of key in `__checkpoints` that names a settled set

Range = tuple[int, int]  # first offset, end offset (exclusive)


class CursorKey(NamedTuple):
    """The identity of a cursor."""

    group: str
    topic: TopicId
    partition: int
    slice: int


class Cursor(NamedTuple):
    """A consumer group's position in one slice of a partition.

    Attributes:
        offset: The next record to handle, or -1 before the first checkpoint. A Kafka client may commit any negative
            number, which also means that there is no checkpoint.
        ranges: The completed ranges above ``offset``.
        version: Increases with each checkpoint, by one for a native client.
        log_time_ms: The log time of the last checkpoint.
        leader_epoch: The epoch of the last handled record, as reported by the client (KIP-320). It is only stored.
    """

    owner_epoch: int = 0
    member: str = ""
    version: int = 0
    offset: Offset = NO_CHECKPOINT
    ranges: tuple[Range, ...] = ()
    metadata: str = ""
    log_time_ms: int = 0
    leader_epoch: int = NO_LEADER_EPOCH

    def without_negative_commit(self) -> Cursor:
        """Return the cursor as it is shown outside Kafka's protocol."""
        return self if self.offset >= 0 else Cursor(self.owner_epoch, self.member, self.version)


NEW = Cursor()

ReportedEpoch = Annotated[int, Meta(ge=-1, le=2**31 - 1)]
CommittedOffset = Annotated[int, Meta(ge=-(2**63), le=2**63 - 1)]
_Text = Annotated[str, Meta(max_length=NAME_MAX)]


class CheckpointKey(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The key of a record in `__checkpoints`."""

    kind: int
    group: Annotated[str, Meta(min_length=1, max_length=NAME_MAX)]
    topic: Unsigned32
    partition: Unsigned32
    slice: Unsigned32


class CheckpointRecord(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The value of a record in `__checkpoints`. A null value deletes the cursor.

    ``reset`` lets the offset decrease. ``beyond`` marks a Kafka client's commit: it may exceed the end of the
    partition, and from feature level 9 it may be negative and ignores pending offsets.
    """

    owner_epoch: Natural
    member: _Text
    offset: CommittedOffset
    ranges: tuple[tuple[Natural, Natural], ...] = ()
    metadata: Annotated[str, Meta(max_length=METADATA_MAX)] = ""
    reset: bool = False
    leader_epoch: ReportedEpoch = NO_LEADER_EPOCH
    beyond: bool = False


_encode = msgspec.msgpack.Encoder().encode
_key = msgspec.msgpack.Decoder(CheckpointKey).decode
_record = msgspec.msgpack.Decoder(CheckpointRecord).decode

Pages = Mapping[str, bytes]  # replaced, never changed in place
Change = tuple[CursorKey, Cursor | None]
ByPartition = dict[tuple[TopicId, int], dict[tuple[str, int], Cursor]]  # then by consumer group and slice


def encode_checkpoint(key: CursorKey, record: CheckpointRecord | None, timestamp_ms: int) -> bytes:
    """Return the batch to append to `__checkpoints` in the partition's Paxos group. None deletes the cursor."""
    name = _encode(CheckpointKey(_KEY_KIND, *key))
    return encode_batch([(name, None if record is None else _encode(record), (), timestamp_ms)])


class Cursors:
    """All cursors of one Paxos group, by partition, and the ``coordinators`` that may assign them.

    ``committed_ms`` has the elapsed time of each consumer group's last commit, from feature level 9 on.
    ``reset_numbers`` has the number of each cursor's last reset (``reset_steps``). It is not a field of ``Cursor``,
    which every commit builds, and which earlier releases decode. Nor are its ``pages``, which are by name.
    """

    __slots__ = (
        "_by_group", "_locked", "_pending", "by_partition", "committed_ms", "coordinators", "pages", "reset_numbers",
    )  # fmt: skip

    def __init__(self) -> None:
        self._by_group: dict[str, dict[tuple[TopicId, int, int], None]] = {}  # each consumer group's cursors
        self._locked: dict[CursorKey, int] = {}  # the producer whose open transaction has locked each cursor
        self._pending: dict[CursorKey, dict[int, int]] = {}  # the versions of pending offsets, by producer
        self.by_partition: ByPartition = {}
        self.committed_ms: dict[str, int] = {}
        self.coordinators = Coordinators()
        self.pages: dict[CursorKey, Pages] = {}
        self.reset_numbers: dict[CursorKey, int] = {}

    def find(self, key: CursorKey) -> Cursor | None:
        """Return the cursor, or None."""
        group, topic, partition, number = key
        found = self.by_partition.get((topic, partition))
        return None if found is None else found.get((group, number))

    def get(self, key: CursorKey) -> Cursor:
        """Return the cursor, or a new one if it does not exist."""
        return self.find(key) or NEW

    def put(self, key: CursorKey, cursor: Cursor | None) -> None:
        """Set the cursor, or delete it if ``cursor`` is None. It keeps the pages that its metadata names."""
        group, topic, partition, number = key
        found = self.by_partition.get((topic, partition))
        if cursor is not None:
            if found is None:
                found = self.by_partition[topic, partition] = {}
            if (group, number) not in found:
                self._by_group.setdefault(group, {})[topic, partition, number] = None
            found[group, number] = cursor
            if self.pages and key in self.pages:
                self.set_pages(key, _named(self.pages[key], cursor))
        elif found is not None and found.pop((group, number), None) is not None:
            self._unindex(group, (topic, partition, number))
            if not found:
                del self.by_partition[topic, partition]

    def set_pages(self, key: CursorKey, pages: Pages | None) -> None:
        """Replace the pages of a cursor."""
        if pages:
            self.pages[key] = pages
        else:
            self.pages.pop(key, None)

    def number_reset(self, key: CursorKey, number: int) -> None:
        """Store the number of a cursor's last reset, if both exist."""
        if number != NO_RESET and self.find(key) is not None:
            self.reset_numbers[key] = number

    def close(self, partitions: Collection[tuple[TopicId, int]]) -> None:
        """Delete the cursors of closed partitions."""
        for topic, partition in partitions:
            for group, number in self.by_partition.pop((topic, partition), ()):
                self._unindex(group, (topic, partition, number))
        for key in [key for key in self._locked if (key.topic, key.partition) in partitions]:
            del self._locked[key]
        for key in [key for key in self._pending if (key.topic, key.partition) in partitions]:
            del self._pending[key]

    def _unindex(self, group: str, unit: tuple[TopicId, int, int]) -> None:
        """Remove a deleted cursor from its consumer group's index, and free its pages and its reset number."""
        self.pages.pop(CursorKey(group, *unit), None)
        self.reset_numbers.pop(CursorKey(group, *unit), None)
        units = self._by_group[group]
        del units[unit]
        if not units:
            del self._by_group[group]
            self.committed_ms.pop(group, None)

    def items(self) -> Iterator[tuple[CursorKey, Cursor]]:
        return _items(self.by_partition)

    def captured(self) -> Iterator[tuple[CursorKey, Cursor]]:
        """Like ``items``, but unaffected by later changes. Only the dictionaries are copied now, which is fast."""
        return _items({place: cursors.copy() for place, cursors in self.by_partition.items()})

    def groups(self) -> Collection[str]:
        """Return the consumer groups that have cursors here."""
        return self._by_group.keys()

    def of_group(self, group: str) -> Iterator[tuple[CursorKey, Cursor]]:
        """Yield the cursors of one consumer group."""
        for topic, partition, number in self._by_group.get(group, ()):
            yield CursorKey(group, topic, partition, number), self.by_partition[topic, partition][group, number]

    def in_partition(self, group: str, topic: TopicId, partition: int) -> dict[int, Cursor]:
        """Return a consumer group's cursors in a partition, by slice."""
        found = self.by_partition.get((topic, partition), {})
        mine = self._by_group.get(group, {})
        if len(mine) < len(found):
            slices = [slice_ for its_topic, its, slice_ in mine if (its_topic, its) == (topic, partition)]
            return {slice_: found[group, slice_] for slice_ in slices}
        return {slice_: cursor for (owner, slice_), cursor in found.items() if owner == group}

    def of_groups(self, groups: Set[str], topic: TopicId, partition: int) -> dict[tuple[str, int], Cursor]:
        """Return the cursors of some consumer groups in a partition, by group and slice."""
        found = self.by_partition.get((topic, partition), {})
        if len(found) <= len(groups) or len(found) <= sum([len(self._by_group.get(name, ())) for name in groups]):
            return {(name, slice_): cursor for (name, slice_), cursor in found.items() if name in groups}
        by_group = {name: self.in_partition(name, topic, partition) for name in sorted(groups)}
        return {(name, slice_): cursor for name, cursors in by_group.items() for slice_, cursor in cursors.items()}

    # -- rules ----------------------------------------------------------------------------------------------------

    def own(
        self,
        key: CursorKey,
        owner_epoch: int,
        member: str,
        level: Level = levels.NEWEST,
        *,
        beside_pending: bool = False,
    ) -> None:
        """Assign the cursor to ``member``, or to no one if that is empty.

        Raises "consumer-fenced" unless the epoch is higher, or equal with the same member. Also raises at the limit.
        """
        cursor = self.get(key)
        if owner_epoch == cursor.owner_epoch and member == cursor.member and owner_epoch:
            return
        if owner_epoch <= cursor.owner_epoch:
            raise CorgiError("consumer-fenced", f"owner epoch {owner_epoch} is not above {cursor.owner_epoch}")
        self._check_free(key, beside_pending=beside_pending)
        self._check_capacity(key, level)
        self.put(key, cursor._replace(owner_epoch=owner_epoch, member=member))

    def add_page(self, key: CursorKey, owner_epoch: int, page: bytes) -> None:
        """Store a page for the cursor's next checkpoint. At the limit, it replaces the pages that are not named yet.

        Raises "consumer-fenced", "metadata-too-large", or at the limit of cursors.
        """
        cursor, added = self.get(key), {page_name(page): page}
        if owner_epoch != cursor.owner_epoch:
            raise CorgiError("consumer-fenced", f"owner epoch {owner_epoch} no longer owns the cursor")
        present = self.pages.get(key, {})
        pages = next(filter(_fit, ({**present, **added}, {**_named(present, cursor), **added})), None)
        if pages is None:
            text = f"a cursor may have {CURSOR_PAGES_MAX} pages with {CURSOR_BYTES_MAX} bytes in all"
            raise CorgiError("metadata-too-large", text)
        if self.find(key) is None:  # a mirror writes the pages before the cursor
            self._check_capacity(key, levels.CURSOR_PAGES)
            self.put(key, cursor)
        self.pages[key] = pages

    def stage(
        self,
        record_key: CheckpointKey,
        value: bytes | None,
        partitions: Mapping[tuple[TopicId, int], PartitionLog],
        log_time_ms: int,
        level: Level = levels.NEWEST,
    ) -> Change:
        """Return the change that a record of `__checkpoints` would make.

        ``partitions`` are those open in this Paxos group. Raises CorgiError, the same on every replica.
        """
        key, record = decode_checkpoint(record_key, value)
        if record is None:
            self._check_free(key, beside_pending=True)
            if self.get(key).member:
                raise CorgiError("consumer-fenced", "the cursor cannot be deleted while a member owns it")
            return key, None
        is_kafka = record.beyond and level >= levels.KAFKA_OFFSETS
        if record.offset < 0 and (record.ranges or not is_kafka):
            raise CorgiError("invalid-argument", "a record of __checkpoints does not decode")
        log = partitions.get((key.topic, key.partition))
        end = None if log is None else end_for(log, beyond=record.beyond, level=level)
        owner, checkpoint = (record.owner_epoch, record.member), (record.offset, record.ranges, record.metadata)
        cursor = self.move(
            key, owner, checkpoint, end, log_time_ms, reset=record.reset, beside_pending=is_kafka, level=level
        )
        return key, cursor if record.leader_epoch < 0 else cursor._replace(leader_epoch=record.leader_epoch)

    def move(
        self,
        key: CursorKey,
        owner: tuple[int, str],
        checkpoint: tuple[int, tuple[Range, ...], str],
        end: Offset | None,
        log_time_ms: int,
        *,
        reset: bool = False,
        holder: int = NO_HOLDER,
        beside_pending: bool = False,
        level: Level = levels.NEWEST,
    ) -> Cursor:
        """Return the cursor with a new checkpoint, or raise CorgiError if that is not allowed.

        ``checkpoint`` is the offset, ranges and metadata. ``end`` is the partition's end, or None if it is closed.
        ``holder`` is the producer whose lock on the cursor does not prevent the move. With ``beside_pending``, pending
        offsets do not prevent it either, and it supersedes them.
        """
        cursor = self.get(key)
        offset, ranges, metadata = checkpoint
        if owner != (cursor.owner_epoch, cursor.member):
            raise CorgiError("consumer-fenced", f"{owner[1]!r} with owner epoch {owner[0]} no longer owns the cursor")
        if end is None:
            raise CorgiError("partition-not-open")
        self._check_free(key, holder, beside_pending=beside_pending)
        last = ranges[-1][1] if ranges else offset
        if last > end:
            raise CorgiError("offset-out-of-range", f"the checkpoint at {last} is past the end of the partition, {end}")
        if offset < cursor.offset and not reset:
            raise CorgiError("checkpoint-moved", f"the checkpoint is already at {cursor.offset}, past {offset}")
        self._check_capacity(key, level)
        epoch, member = owner
        version = max(cursor.version, *self._pending[key].values()) if key in self._pending else cursor.version
        moved = (epoch, member, version + 1, offset, ranges, metadata, log_time_ms, NO_LEADER_EPOCH)
        return new(Cursor, moved)

    def hold(self, key: CursorKey, producer_id: int, staged: Cursor) -> None:
        """Register a checkpoint that an open transaction has staged, in place of its earlier one."""
        self.release(key, producer_id)
        if staged.owner_epoch != PENDING:
            self._locked[key] = producer_id
            return
        self._pending.setdefault(key, {})[producer_id] = staged.version
        self.put(key, self.get(key))  # the consumer group now exists, and the cursor counts against the limit

    def release(self, key: CursorKey, producer_id: int) -> None:
        """Forget the checkpoint that a producer has staged, if any."""
        if self._locked.get(key) == producer_id:
            del self._locked[key]
        pending = self._pending.get(key, {})
        if pending.pop(producer_id, None) is not None and not pending:
            del self._pending[key]

    def commit_staged(self, key: CursorKey, staged: Cursor) -> None:
        """Apply the checkpoint of a committed transaction, unless it was pending and a later one has been committed."""
        cursor = self.get(key)
        if staged.owner_epoch != PENDING:
            self.put(key, staged)
        elif staged.version > cursor.version:
            self.put(key, staged._replace(owner_epoch=cursor.owner_epoch, member=cursor.member))

    def is_locked(self, key: CursorKey) -> bool:
        """Return whether an open transaction has locked the cursor, or has a pending offset in it."""
        return key in self._locked or key in self._pending

    def pending_producers(self, key: CursorKey) -> list[int]:
        """Return the producers that have a pending offset in the cursor. A locked cursor has none."""
        return sorted(self._pending.get(key, ()))

    def _check_free(self, key: CursorKey, holder: int = NO_HOLDER, *, beside_pending: bool = False) -> None:
        is_locked = self._locked and self._locked.get(key, holder) != holder
        if is_locked or (not beside_pending and key in self._pending):
            raise CorgiError("transaction-in-progress", "an open transaction has locked this checkpoint")

    def judge(self, guard: CursorGuard) -> bool:
        """Evaluate a guard. Return True to apply its command, or False if the command was applied before.

        Raises "consumer-fenced" or "checkpoint-moved".
        """
        key: CursorKey = new(CursorKey, (guard.group, guard.topic, guard.partition, guard.slice))
        cursor = self.get(key)
        if guard.owner_epoch != cursor.owner_epoch or guard.member != cursor.member:
            raise CorgiError(
                "consumer-fenced", f"{guard.member!r} with owner epoch {guard.owner_epoch} no longer owns the cursor"
            )
        if guard.version == cursor.version:
            self._check_free(key)
            return True
        if guard.version + 1 == cursor.version and (guard.offset, guard.ranges) == (cursor.offset, cursor.ranges):
            return False
        raise CorgiError("checkpoint-moved", f"the checkpoint has version {cursor.version}, not {guard.version}")

    def _check_capacity(self, key: CursorKey, level: Level) -> None:
        present = self.by_partition.get((key.topic, key.partition))
        if present is None or (key.group, key.slice) in present:
            return
        if level < levels.MANY_GROUPS:
            if len(present) >= LEVEL_8_CURSORS_MAX:
                raise CorgiError("overloaded", f"a partition has at most {LEVEL_8_CURSORS_MAX} cursors")
        elif len(present) >= CURSORS_MAX:
            text = f"a partition stores at most {CURSORS_MAX} committed offsets; {DELETE_IDLE_GROUPS}"
            raise CorgiError("too-many-groups", text)


def _named(pages: Pages, cursor: Cursor) -> Pages:
    return {name: page for name, page in pages.items() if name in cursor.metadata}


def _fit(pages: Pages) -> bool:
    return len(pages) <= CURSOR_PAGES_MAX and sum(map(len, pages.values())) <= CURSOR_BYTES_MAX


def _items(by_partition: ByPartition) -> Iterator[tuple[CursorKey, Cursor]]:
    for (topic, partition), cursors in by_partition.items():
        for (group, number), cursor in cursors.items():
            yield CursorKey(group, topic, partition, number), cursor


def cursors_max(level: Level) -> int:
    """Return how many cursors a partition may have."""
    return CURSORS_MAX if level >= levels.MANY_GROUPS else LEVEL_8_CURSORS_MAX


def end_for(log: PartitionLog, *, beyond: bool, level: Level) -> Offset:
    """Return the highest offset that a checkpoint in this partition may have."""
    return ANYWHERE if beyond and level >= levels.CHECKPOINTS_BEYOND else log.end


def read_checkpoint(batch: Buffer) -> tuple[CheckpointKey, bytes | None]:
    """Return the key and value of a batch for `__checkpoints`. Raises "corrupt-batch" or "invalid-argument"."""
    if batch[ATTRIBUTES_AT] & ATTRIBUTE_CODEC:
        raise CorgiError("corrupt-batch", "batches of __checkpoints must not be compressed")
    try:
        records = read_batch(batch)
    except CorgiError:
        raise CorgiError("corrupt-batch", "a batch of __checkpoints does not decode") from None
    if len(records) != 1:
        raise CorgiError("invalid-argument", "a batch of __checkpoints must have exactly one record")
    try:
        return _key(records[0].key or b""), records[0].value
    except msgspec.DecodeError, UnicodeDecodeError:
        raise CorgiError("invalid-argument", "a record of __checkpoints does not decode") from None


def inspect_checkpoint(key: bytes, value: bytes | None) -> tuple[CheckpointKey, CheckpointRecord | None] | None:
    """Decode a stored record for a trace. Return only the key of a settlement, and None for an unknown format."""
    try:
        named: CheckpointKey = _key(key)
        return named, None if value is None or named.kind != _KEY_KIND else _record(value)
    except msgspec.DecodeError, UnicodeDecodeError:
        return None


def decode_checkpoint(key: CheckpointKey, value: bytes | None) -> tuple[CursorKey, CheckpointRecord | None]:
    """Decode a record of `__checkpoints` that moves or deletes a cursor. Raises "invalid-argument"."""
    try:
        record = None if value is None else _record(value)
    except msgspec.DecodeError, UnicodeDecodeError:
        raise CorgiError("invalid-argument", "a record of __checkpoints does not decode") from None
    if key.kind != _KEY_KIND:
        raise CorgiError("invalid-argument", f"a record of __checkpoints has the unknown kind {key.kind}")
    if record is not None and record.ranges:
        check_ranges(record.offset, record.ranges)
    return new(CursorKey, (key.group, key.topic, key.partition, key.slice)), record


def check_ranges(offset: int, ranges: Sequence[Range]) -> None:
    """Raise "invalid-argument" unless the ranges are sorted, non-empty, non-adjacent and above ``offset``."""
    if len(ranges) > RANGES_MAX:
        raise CorgiError("invalid-argument", f"a checkpoint has at most {RANGES_MAX} ranges, not {len(ranges)}")
    below = offset
    for first, end in ranges:
        if not below < first < end:
            raise CorgiError(
                "invalid-argument", "the ranges of a checkpoint must be sorted, non-adjacent and above its offset"
            )
        below = end
