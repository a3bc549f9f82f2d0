"""The commands of object storage: OFFLOADED replaces consecutive entries of a partition's index with one object
(ADR 47), and OWNERSHIP changes the Paxos group's ownership of the store (ADR 48).

Merging batches into chunks changes neither their bytes nor their offsets, so it may happen during the upload. Only
compaction and ``cleanup=settled`` change them. Those remove records, which the command detects by the size.

Invariants: an object is committed only in the leader epoch of its upload, and only after all objects with lower numbers
that are ever committed. So a leader knows which uploads are orphans, without waiting for any time to pass.
"""

import msgspec

from corgi.base import errors, levels
from corgi.base.batches.objects import CHUNK_AT, epoch_of, is_object
from corgi.base.cluster.command import Buffer
from corgi.base.ids import FIRST_USER_TOPIC, Offset, Slot, TopicId
from corgi.base.support.decoding import decode_or_none
from corgi.core.state.group_state import GroupState
from corgi.core.state.partitions.blocks import ChunkFacts
from corgi.core.state.partitions.chunking import chunkable_count
from corgi.core.state.partitions.index import Change, ChunkSummary, PartitionLog
from corgi.core.state.partitions.store_ownership import Ownership, StoreState

Verdict = tuple[int, str]
_MALFORMED: Verdict = (errors.INVALID_ARGUMENT, "the command does not decode")
OUTDATED: Verdict = (errors.UNSETTLED, "the batches of the object are no longer in the partition's index")
_LATE: Verdict = (errors.UNSETTLED, "the object may already have been swept")
_MOVED: Verdict = (errors.UNSETTLED, "the objects have moved to another location since the upload")
_TABLE_BYTES_MAX = 2**30
_UNSUPPORTED: Verdict = (errors.BY_CODE["unsupported-version"].number, "object storage needs feature level 5")


class Offloaded(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The body of the command. The object ``slot`` under ``prefix`` has ``size`` bytes of batches.

    Attributes:
        origin: The highest slot that its batches came from.
        first_ms: The ``max_timestamp`` of its first batch.
        last_ms: That of its last batch.
        table_bytes: The size of the table of its blocks. Since levels.OBJECT_BLOCKS.
        location: The ``Ownership.location`` to which it was uploaded. Since levels.OWNED_STORE.
    """

    topic: TopicId
    partition: int
    first: Offset
    end: Offset
    size: int
    origin: Slot
    first_ms: int
    last_ms: int
    slot: Slot
    prefix: str
    table_bytes: int = 0
    location: str = ""


class OwnershipChange(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The body of the OWNERSHIP command.

    Attributes:
        ownership: The new ownership, whose version must follow the present one.
        last: The command applies only while this is the newest object, as a move requires.
        lost: Replaces the objects that are declared lost.
    """

    ownership: Ownership
    last: Slot | None = None
    lost: tuple[Slot, ...] | None = None


_decode = msgspec.msgpack.Decoder(Offloaded).decode
_decode_change = msgspec.msgpack.Decoder(OwnershipChange).decode
encode_change = msgspec.msgpack.Encoder().encode


def encode_offloaded(command: Offloaded) -> bytes:
    """Encode the command, without the fields of feature level 6 if it does not need them."""
    fields = msgspec.structs.astuple(command)
    return msgspec.msgpack.encode(fields if command.table_bytes or command.location else fields[:-2])


def may_use_objects(state: GroupState) -> bool:
    """Return whether a Paxos group has ever stored an object, or has a topic that asks for them."""
    return bool(state.objects.last or state.tiered_topics)


def uses_objects(state: GroupState) -> bool:
    """Return whether a Paxos group has objects, or a topic that asks for them."""
    if state.tiered_topics:
        return True
    return bool(state.objects.last) and any(log.remote_bytes for log in state.partitions.values())


def apply_ownership(state: GroupState, body: Buffer) -> Verdict:
    if state.level < levels.OWNED_STORE:
        return errors.BY_CODE["unsupported-version"].number, "ownership records need feature level 6"
    if (change := decode_or_none(_decode_change, body)) is None:
        return _MALFORMED
    if change.ownership.version != state.store.ownership.version + 1:
        return errors.UNSETTLED, "the ownership of the object store has changed meanwhile"
    if change.last not in (None, state.objects.last):
        return errors.UNSETTLED, "another object has been committed meanwhile"
    lost = state.store.lost if change.lost is None else frozenset(change.lost)
    if change.ownership.prefix != state.store.ownership.prefix:
        state.objects = state.objects.disowned()
    state.store = StoreState(change.ownership, lost)
    return errors.OK, ""


def apply_offloaded(state: GroupState, body: Buffer) -> Verdict:
    """Apply the command, completely or not at all."""
    if state.level < levels.OBJECT_STORAGE:
        return _UNSUPPORTED
    if (command := decode_or_none(_decode, body)) is None:
        return _MALFORMED
    times = command.origin, command.first_ms, command.last_ms
    if not is_object(command.slot) or command.origin < 1 or not all(-(2**63) <= one < 2**63 for one in times):
        return _MALFORMED
    table_bytes_max = _TABLE_BYTES_MAX if state.level >= levels.OBJECT_BLOCKS else 0
    if not 0 <= command.table_bytes <= table_bytes_max:
        return _MALFORMED
    if command.location != state.store.ownership.location:
        return _MOVED
    if epoch_of(command.slot) != state.epoch or command.slot <= state.objects.decided_to(state.epoch):
        return _LATE
    log = state.partitions.get((command.topic, command.partition))
    entries = 0 if log is None else _matching_entries(log, command)
    if log is None or not entries:
        return OUTDATED
    summary = ChunkSummary(command.end - command.first, command.last_ms, ChunkFacts(command.origin, command.first_ms))
    state.touch(log)
    change = Change(command.first, CHUNK_AT + command.table_bytes, command.size, entries=entries, summary=summary)
    state.dropped.extend(log.replace(command.slot, [change]))
    state.objects = state.objects.with_object(command.slot, command.prefix)
    state.work += entries // 64
    log.cleaned = log.cleaned._replace(commands=log.cleaned.commands + 1)
    return errors.OK, ""


def _matching_entries(log: PartitionLog, command: Offloaded) -> int:
    """Return how many entries the object replaces, or 0 if they are not the ones that it was made from."""
    if log.topic < FIRST_USER_TOPIC or log.settings.removes_records or not 0 < command.end - command.first < 2**32:
        return 0
    first, last = log.find(command.first), log.find(Offset(command.end - 1))
    if last >= chunkable_count(log) or log.entry(first).base_offset != command.first:
        return 0
    if log.entry(last).end_offset != command.end or log.bytes_from(first, last + 1) != command.size:
        return 0
    return last + 1 - first
