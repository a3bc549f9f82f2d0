"""The SPOOLED command: stores batches that a node accepted without a majority, each once and in any order.

A producer's batches may be in the spools of several nodes, some in more than one, and some already in the partition. No
batch waits for an earlier one, because the node that has it may never return:
1. Node A spools batches 7 and 8. The reply for 8 is lost, and A stops.
2. The client sends 8 to node B, which stores it. The sequences of 7 are recorded as a hole of the producer.
3. A returns. Batch 7 fills the hole. Batch 8 is in no hole, so it is a duplicate.

Invariant: a batch is skipped only if the partition remembers storing it. Forgetting never loses a batch.
"""

from corgi.base import errors, levels
from corgi.base.batches.batch import ATTRIBUTE_CODEC, HEADER_BYTES, LENGTH_OVERHEAD, MAGIC, BatchHeader, parse_header
from corgi.base.cluster.command import Append, Buffer, decode_data
from corgi.base.errors import CorgiError
from corgi.base.ids import FIRST_USER_TOPIC, Offset
from corgi.core.state.group_state import GroupState
from corgi.core.state.outcomes import AppendResult
from corgi.core.state.partitions.producers import FENCED, SEQUENCE_MASK, Producer
from corgi.core.state.rules import MALFORMED, UNSUPPORTED

HOLES_MAX = 64  # per producer and partition; one arises when a client switches nodes while a spool is unreachable

_NOWHERE = Offset(-1)


def may_be_spooled(header: BatchHeader) -> bool:
    """Return whether a batch is non-transactional and has the sequence numbers needed to deduplicate it."""
    numbered = min(header.producer_id, header.producer_epoch, header.base_sequence, header.last_offset_delta) >= 0
    wraps = header.base_sequence + header.record_count > SEQUENCE_MASK
    return numbered and not wraps and not header.attributes & ~ATTRIBUTE_CODEC


def apply_spooled(state: GroupState, value: Buffer, at: int, end: int) -> tuple[int, tuple[AppendResult, ...]]:
    """Apply the body ``value[at:end]``, which has the layout of DATA. Return the error and each batch's result.

    A duplicate's offset is -1 if it is no longer remembered.
    """
    if state.level < levels.SPOOLS:
        return UNSUPPORTED, ()
    try:
        data = decode_data(memoryview(value)[at:end], at)
    except CorgiError:
        return MALFORMED, ()
    if data.guards or data.records or not all(_is_sound(state, value, append) for append in data.appends):
        return MALFORMED, ()
    return errors.OK, tuple([_store(state, value, append) for append in data.appends])


def was_stored(producer: Producer, first: int, after: int) -> bool:
    """Return whether the partition has stored the sequences ``first:after``."""
    return first < producer.next_sequence and not any(low <= first and after <= high for low, high in producer.holes)


def _is_sound(state: GroupState, value: Buffer, append: Append) -> bool:
    if append.topic < FIRST_USER_TOPIC or append.length < HEADER_BYTES:
        return False
    header = parse_header(value, append.at)
    header = header._replace(attributes=state.without_append_time(append.topic, header.attributes))
    whole = header.length + LENGTH_OVERHEAD == append.length and header.record_count == header.last_offset_delta + 1
    return whole and header.magic == MAGIC and may_be_spooled(header)


def _store(state: GroupState, value: Buffer, append: Append) -> AppendResult:
    """Store one batch. The topic's limits are not checked again, because the batch was already acknowledged."""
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
    time_ms = state.index_time(header.max_timestamp)
    offset = log.append(state.applied, append.at, append.length, count, time_ms, state.epoch)
    log.producers[header.producer_id] = _grown(known, first, first + count, offset, state.elapsed_ms)
    state.stored += 1
    return AppendResult(errors.OK, offset)


def _grown(known: Producer, first: int, after: int, offset: Offset, log_time_ms: int) -> Producer:
    """Return a copy of the producer with these sequences stored. A snapshot may refer to the original."""
    producer = known.copy()
    producer.log_time_ms = log_time_ms
    holes = list(known.holes)
    if first > known.next_sequence:
        holes.append((known.next_sequence, first))
        del producer.window[:]  # the window may contain only consecutive batches
        producer.digests = b""
    if first >= known.next_sequence:
        producer.remember(first, after - first - 1, offset, log_time_ms)
    parts = [part for low, high in holes for part in ((low, min(high, first)), (max(low, after), high))]
    holes = [(low, high) for low, high in parts if low < high]
    if len(holes) > HOLES_MAX:
        holes[:2] = [(holes[0][0], holes[1][1])]
    producer.holes = tuple(holes)
    return producer
