"""Reads from a partition that has had transactions (read-committed isolation).

Control batches are filtered out for all readers. Read-committed readers also skip aborted batches and stop at the last
stable offset. The attributes and producer id are read from the batch itself, which must be loaded to be served anyway,
so the index stores only the aborted ranges.

Invariant: ``next_offset`` moves past filtered batches and past the gaps that deleted ones have left, so a reader always
makes progress.
"""

import struct

from corgi.base.batches.batch import (
    ATTRIBUTE_CONTROL,
    ATTRIBUTE_TRANSACTIONAL,
    HEADER_BYTES,
    PREFIX_BYTES,
    patched_prefix,
)
from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, Offset
from corgi.core.delivery.chunk_slices import slice_of
from corgi.core.delivery.limits import JOIN_BATCH_BYTES, JOIN_PINNED_RATIO
from corgi.core.delivery.ports import AppliedLog, BatchEntry, TransactionsView
from corgi.core.delivery.reads import Gathered, gather, slots_after, with_lost_range
from corgi.core.delivery.values import Values, Waiter

_FILTER_COST = 8  # how much more a batch of a chunk costs if its header is examined
_LAST_DELTA = struct.Struct(">23xi")
_WHO = struct.Struct(">q13xh20xq10x")  # base offset, attributes, producer id
assert _WHO.size == HEADER_BYTES


def readable_end(log: AppliedLog, *, committed: bool) -> Offset:
    """Return the offset up to which a reader may read: the last stable offset if ``committed``, else the log end."""
    found = log.transactions
    return log.end if found is None or not committed else found.stable_end(log.end)


def gather_for_reader(
    log: AppliedLog,
    group: GroupId,
    offset: Offset,
    *,
    bytes_max: int,
    batches_max: int,
    values: Values,
    waiter: Waiter,
    urgent: bool,
    committed: bool,
    hint: int = -1,
    raw: bool = False,
) -> Gathered:
    """Like ``reads.gather``, but aware of transactions.

    ``committed`` returns only committed data. ``raw`` disables filtering, but ``committed`` still stops at the last
    stable offset. Filtered batches count towards ``batches_max``.
    """
    transactions = log.transactions
    if transactions is None:
        return gather(
            log, group, offset, bytes_max=bytes_max, batches_max=batches_max, values=values, waiter=waiter,
            urgent=urgent, hint=hint,
        )  # fmt: skip
    read = _FilteredRead(offset, None if raw else transactions, committed=committed)
    end = transactions.stable_end(log.end) if committed else log.end
    i = log.find(offset)
    value: Buffer = b""
    slot = -1
    while i < log.count and read.cost < batches_max:
        entry = log.entry(i)
        if entry.base_offset >= end:
            if read.offset < end:  # the batches in between have been deleted
                read.offset = end
            break
        if read.lengths and read.size + entry.length > bytes_max:
            break
        source = values.part_of(group, log, entry, read.offset) if entry.chunk else entry
        if source.slot != slot:
            read.finish_value(value)
            found = values.get(group, source.slot, waiter, urgent=urgent)
            if found is None:
                if not urgent:
                    values.ahead(group, slots_after(log, i, entry.slot))
                return read.result(i)._replace(pending=True)
            if isinstance(found, CorgiError):
                return read.result(i)._replace(error=with_lost_range(found, log, i, entry.slot))
            value, slot = found, source.slot
        if not entry.chunk:
            read.add_batch(entry, value)
        else:
            read.add_chunk(source, value, bytes_max - read.size, batches_max - read.cost)
            if read.offset < entry.base_offset + entry.records:
                break
        i += 1
    read.finish_value(value)
    return read.result(i)


class _FilteredRead:
    """The batches that one read has collected. Without ``transactions``, none is filtered out."""

    def __init__(self, offset: Offset, transactions: TransactionsView | None, *, committed: bool) -> None:
        self._transactions = transactions
        self._committed = committed
        self.offset = offset
        self._reached = Offset(-1)
        self._buffers: list[Buffer] = []
        self._run: list[Buffer] = []  # buffers from the current value
        self.lengths: list[int] = []
        self.size = 0
        self.cost = 0

    def add_batch(self, entry: BatchEntry, value: Buffer) -> None:
        view = memoryview(value)[entry.at : entry.at + entry.length]
        self.offset = Offset(max(self.offset, entry.base_offset + entry.records))
        self.cost += 1
        if not self._is_hidden(entry.base_offset, *_WHO.unpack_from(view)[1:]):
            self._run += patched_prefix(entry.base_offset, entry.length, entry.epoch), view[PREFIX_BYTES:]
            self.lengths.append(entry.length)
            self.size += entry.length
            self._reached = self.offset

    def add_chunk(self, entry: BatchEntry, value: Buffer, bytes_max: int, cost_max: int) -> None:
        """Add the next batches of a chunk."""
        factor = 1 if self._transactions is None else _FILTER_COST
        part = slice_of(entry, value, self.offset, bytes_max, max(1, cost_max // factor))
        self.offset = part.next_offset
        self.cost += part.cost * factor
        if self._transactions is None:
            self._run.append(part.data)
            self.lengths += part.lengths
            self.size += len(part.data)
            self._reached = part.next_offset
            return
        view, at = memoryview(part.data), 0
        for length in part.lengths:
            base_offset, attributes, producer_id = _WHO.unpack_from(view, at)
            if not self._is_hidden(base_offset, attributes, producer_id):
                self._run.append(view[at : at + length])
                self.lengths.append(length)
                self.size += length
                self._reached = Offset(base_offset + _LAST_DELTA.unpack_from(view, at)[0] + 1)
            at += length

    def finish_value(self, value: Buffer) -> None:
        """End the buffers of one value. They are copied if they are small, or would keep a far larger value."""
        run, self._run = self._run, []
        if run:
            run_bytes = sum(map(len, run))
            small = run_bytes < len(run) // 2 * JOIN_BATCH_BYTES or run_bytes * JOIN_PINNED_RATIO < len(value)
            self._buffers += [b"".join(run)] if small else run

    def result(self, next_index: int) -> Gathered:
        return Gathered(
            self.lengths, self._buffers, self.size, self.offset, next_index, reached=self._reached, cost=self.cost
        )

    def _is_hidden(self, base_offset: Offset, attributes: int, producer_id: int) -> bool:
        if self._transactions is None:
            return False
        if attributes & ATTRIBUTE_CONTROL:
            return True
        checked = self._committed and bool(attributes & ATTRIBUTE_TRANSACTIONAL)
        return checked and self._transactions.hides(producer_id, base_offset)
