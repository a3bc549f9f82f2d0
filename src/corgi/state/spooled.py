"""SPOOLED: batches that a node took without a majority are stored, each once, in whatever order their copies come.

A producer's batches may lie in the spools of several nodes, some in more than one, and some in the partition already.
None of them waits for another, for that node may never come back. As a story: (1) node A spools batches 7 and 8, the
answer to 8 is lost, and A stops; (2) the client hands 8 to node B, which stores it: the sequences of 7 are noted as a
hole of the producer; (3) A is back: 7 fills the hole, and 8, which lies in none, was stored before.

Invariant: a batch is passed over only if the partition remembers that it stored it. Forgetting never loses one.
"""

from __future__ import annotations

from corgi.base import errors, levels
from corgi.base.batch import ATTRIBUTE_CODEC, HEADER_BYTES, LENGTH_OVERHEAD, MAGIC, BatchHeader, parse_header
from corgi.base.command import Append, Buffer, decode_data
from corgi.base.errors import CorgiError
from corgi.base.ids import FIRST_USER_TOPIC, Offset
from corgi.state.group_state import GroupState
from corgi.state.outcomes import AppendResult
from corgi.state.producers import FENCED, SEQUENCE_MASK, Producer
from corgi.state.rules import MALFORMED, UNSUPPORTED

HOLES_MAX = 64  # of one producer in one partition; each is a change of nodes while a spool is out of reach

_NOWHERE = Offset(-1)


def may_be_spooled(header: BatchHeader) -> bool:
    """Whether a batch is no part of a transaction, and has sequences by which its copies are known."""
    numbered = min(header.producer_id, header.producer_epoch, header.base_sequence, header.last_offset_delta) >= 0
    wraps = header.base_sequence + header.record_count > SEQUENCE_MASK
    return numbered and not wraps and not header.attributes & ~ATTRIBUTE_CODEC


def apply_spooled(state: GroupState, value: Buffer, at: int, end: int) -> tuple[int, tuple[AppendResult, ...]]:
    """Apply the body ``value[at:end]``, which is laid out as DATA's: the command's error, and each batch's result.

    The offset of a batch that was stored before is -1 if it is no longer remembered.
    """
    if state.level < levels.SPOOLS:
        return UNSUPPORTED, ()
    try:
        data = decode_data(memoryview(value)[at:end], at)
    except CorgiError:
        return MALFORMED, ()
    if data.guards or data.records or not all(_is_sound(value, append) for append in data.appends):
        return MALFORMED, ()
    return errors.OK, tuple([_store(state, value, append) for append in data.appends])


def was_stored(producer: Producer, first: int, after: int) -> bool:
    """Whether the partition has the sequences from ``first`` to before ``after``."""
    return first < producer.next_sequence and not any(low <= first and after <= high for low, high in producer.holes)


def _is_sound(value: Buffer, append: Append) -> bool:
    if append.topic < FIRST_USER_TOPIC or append.length < HEADER_BYTES:
        return False
    header = parse_header(value, append.at)
    whole = header.length + LENGTH_OVERHEAD == append.length and header.record_count == header.last_offset_delta + 1
    return whole and header.magic == MAGIC and may_be_spooled(header)


def _store(state: GroupState, value: Buffer, append: Append) -> AppendResult:
    """The topic's limits are not looked at: those held under which the batch was acknowledged."""
    log = state.partitions.get((append.topic, append.partition))
    if log is None:
        return AppendResult(errors.PARTITION_NOT_OPEN, _NOWHERE)
    header = parse_header(value, append.at)
    known = log.producers.get(header.producer_id)
    in_transaction = log.transactions is not None and header.producer_id in log.transactions.open
    if in_transaction or (known is not None and known.epoch > header.producer_epoch):
        return FENCED
    if known is None or known.epoch < header.producer_epoch:
        known = Producer(header.producer_epoch)
    first, count = header.base_sequence, header.record_count
    if was_stored(known, first, first + count):
        before = known.offset_of(first, count - 1)
        return AppendResult(errors.OK, _NOWHERE if before is None else before)
    state.moved(log)
    offset = log.append(state.applied, append.at, append.length, count, header.max_timestamp, state.epoch)
    log.producers[header.producer_id] = _grown(known, first, first + count, offset, state.log_time_ms)
    state.stored += 1
    return AppendResult(errors.OK, offset)


def _grown(known: Producer, first: int, after: int, offset: Offset, log_time_ms: int) -> Producer:
    """The producer with these sequences stored; a copy, for a snapshot may have the old one."""
    producer = known.copy()
    producer.log_time_ms = log_time_ms
    holes = list(known.holes)
    if first > known.next_sequence:
        holes.append((known.next_sequence, first))
        del producer.window[:]  # its batches follow each other without a gap
    if first >= known.next_sequence:
        producer.remember(first, after - first - 1, offset, log_time_ms)
    parts = [part for low, high in holes for part in ((low, min(high, first)), (max(low, after), high))]
    holes = [(low, high) for low, high in parts if low < high]
    if len(holes) > HOLES_MAX:
        holes[:2] = [(holes[0][0], holes[1][1])]
    producer.holes = tuple(holes)
    return producer
