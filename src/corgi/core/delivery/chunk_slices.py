"""Reads from a chunk. Its batches have their final offsets, so consecutive ones are sent as one slice."""

from bisect import bisect_right
from operator import sub
from typing import NamedTuple

from corgi.base.batches.chunks import Directory
from corgi.base.cluster.command import Buffer
from corgi.base.ids import Offset
from corgi.core.delivery.limits import CHUNKED_PER_BATCH, JOIN_PINNED_RATIO
from corgi.core.delivery.ports import BatchEntry


class ChunkSlice(NamedTuple):
    """Consecutive batches of a chunk. ``cost`` is in other batches, and ``last`` is true if the chunk ends here."""

    data: Buffer
    lengths: list[int]
    next_offset: Offset
    cost: int
    last: bool


def slice_of(entry: BatchEntry, value: Buffer, offset: Offset, bytes_max: int, cost_max: int) -> ChunkSlice:
    """Return the batch that contains ``offset`` or follows it, and as many further ones as the limits allow."""
    directory = Directory(value, entry.at + entry.length)
    ends, first = directory.ends, directory.find(offset)
    start = directory.position(first)
    stop = max(first + 1, min(bisect_right(ends, start + bytes_max), first + cost_max * CHUNKED_PER_BATCH))
    bounds = directory.bounds(first, stop)
    data: Buffer = memoryview(value)[entry.at + start : entry.at + bounds[-1]]
    if len(data) * JOIN_PINNED_RATIO < len(value):
        data = bytes(data)
    cost = -(-(stop - first) // CHUNKED_PER_BATCH)
    lengths = list(map(sub, bounds[1:], bounds, strict=False))
    return ChunkSlice(data, lengths, directory.offset_before(stop), cost, stop == directory.count)
