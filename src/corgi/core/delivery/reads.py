"""Reads a partition's batches from stored values, without copying large ones.

Only whole batches are returned. The batch that contains the requested offset is returned even if it exceeds the size
limit, so a reader always makes progress. The first 16 bytes of each batch are rewritten, because its offset and leader
epoch are assigned only at apply. Those in a chunk already have both.
"""

from collections.abc import Iterator
from typing import NamedTuple

from corgi.base.batches.batch import PREFIX_BYTES, patched_prefix
from corgi.base.batches.objects import FIRST_OBJECT
from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, Offset, Slot
from corgi.core.delivery.chunk_slices import slice_of
from corgi.core.delivery.limits import AHEAD_VALUES, JOIN_BATCH_BYTES, JOIN_PINNED_RATIO
from corgi.core.delivery.ports import AppliedLog
from corgi.core.delivery.values import Values, Waiter


class Gathered(NamedTuple):
    """The result of a read.

    Attributes:
        lengths: The size of each batch.
        buffers: The batches' bytes, to be concatenated.
        next_offset: The offset to read next.
        next_index: The index of the batch at ``next_offset``, as a hint for the next read.
        pending: More data exists and is being read from disk.
        error: Why the batch at ``next_offset`` cannot be read.
        reached: The end offset of the last returned batch if later ones may have been filtered out, else -1.
        cost: The work of the read, counted in batches.
    """

    lengths: list[int]
    buffers: list[Buffer]
    size: int
    next_offset: Offset
    next_index: int
    pending: bool = False
    error: CorgiError | None = None
    reached: Offset = Offset(-1)
    cost: int = 0


def gather(
    log: AppliedLog,
    group: GroupId,
    offset: Offset,
    *,
    bytes_max: int,
    batches_max: int,
    values: Values,
    waiter: Waiter,
    urgent: bool,
    hint: int = -1,
) -> Gathered:
    """Collect batches from the one that contains ``offset``, up to about ``bytes_max`` and ``batches_max``."""
    lengths: list[int] = []
    buffers: list[Buffer] = []
    size = 0
    count = log.count
    if 0 <= hint < count and (entry := log.entry(hint)).base_offset == offset:
        i = hint
    elif (i := log.find(offset)) < count:
        entry = log.entry(i)
    else:
        return Gathered(lengths, buffers, size, offset, i)
    cost = 0
    while i < count and cost < batches_max and not (lengths and size + entry.length > bytes_max):
        slot = entry.slot
        source = entry if slot < FIRST_OBJECT else values.part_of(group, log, entry, offset)
        value = values.get(group, source.slot, waiter, urgent=urgent)
        if value is None:
            if not urgent:
                values.ahead(group, slots_after(log, i, slot))
            return Gathered(lengths, buffers, size, offset, i, pending=True, cost=cost)
        if isinstance(value, CorgiError):
            return Gathered(lengths, buffers, size, offset, i, error=with_lost_range(value, log, i, slot), cost=cost)
        if entry.chunk:
            part = slice_of(source, value, offset, bytes_max - size, batches_max - cost)
            buffers.append(part.data)
            lengths += part.lengths
            size, offset, cost = size + len(part.data), part.next_offset, cost + part.cost
            is_passed = offset >= entry.base_offset + entry.records
            i += is_passed
            count = count if is_passed else i  # otherwise the limits were reached, or the end of a part of an object
            entry = log.entry(i)  # a chunk is never the newest entry
            continue
        view = memoryview(value)
        run_buffers, run_batches, run_bytes = len(buffers), len(lengths), size
        while True:
            at, length = entry.at, entry.length
            buffers.append(patched_prefix(entry.base_offset, length, entry.epoch))
            buffers.append(view[at + PREFIX_BYTES : at + length])
            lengths.append(length)
            size += length
            offset = Offset(entry.base_offset + entry.records)
            i += 1
            cost += 1
            if i == count or cost == batches_max:
                break
            entry = log.entry(i)
            if entry.slot != slot or entry.chunk or size + entry.length > bytes_max:
                break
        run_batches, run_bytes = len(lengths) - run_batches, size - run_bytes
        if run_bytes < run_batches * JOIN_BATCH_BYTES or run_bytes * JOIN_PINNED_RATIO < len(value):
            buffers[run_buffers:] = [b"".join(buffers[run_buffers:])]
    return Gathered(lengths, buffers, size, offset, i, cost=cost)


def with_lost_range(error: CorgiError, log: AppliedLog, i: int, slot: Slot) -> CorgiError:
    """Add the lost offset range to a "record-lost" error: the partition's batches in ``slot``, from index ``i`` on."""
    if error.code != "record-lost":
        return error
    entry = log.entry(i)
    first = entry.base_offset
    if slot >= FIRST_OBJECT:
        end = first + entry.records
        what = f"offsets {first} to {end - 1} of partition {log.partition} cannot be read: {error.message}"
        return CorgiError("record-lost", f"{what}; resume at {end}")
    while i + 1 < log.count and log.entry(i + 1).slot == slot:
        i += 1
    entry = log.entry(i)
    end = entry.base_offset + entry.records
    what = f"offsets {first} to {end - 1} of partition {log.partition} are damaged on every node; resume at {end}"
    return CorgiError("record-lost", what)


def slots_after(log: AppliedLog, i: int, slot: Slot) -> Iterator[Slot]:
    """Yield the next slots that hold batches of this partition, after batch ``i`` in ``slot``."""
    for k in range(i + 1, min(log.count, i + 1 + AHEAD_VALUES)):
        following = log.entry(k).slot
        if following != slot:
            slot = following
            yield slot
