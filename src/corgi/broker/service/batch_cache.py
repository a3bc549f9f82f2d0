"""Caches of batches from which consumers take a few records at a time."""

from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Hashable, Sequence

from corgi.base.batches.batch import PREFIX_BYTES, patched_prefix
from corgi.base.batches.compiled_codec import DecodedRecord
from corgi.base.cluster.command import Buffer
from corgi.base.ids import GroupId, Offset
from corgi.base.jobs.job_headers import expiry_of, retried_for
from corgi.base.records import OpenBatch, iter_batch
from corgi.core.state.partitions.index import Entry

ENTRY_BYTES = 1024  # what a cached batch costs besides its records
FEW_RECORDS = 32  # decoding this many costs about as much as cutting one out of a cached batch


class StoredBatch:
    """A verified batch whose first offset is ``base``. It may have gaps. Raises CorgiError "corrupt-batch"."""

    __slots__ = ("_data", "_expiries", "_open", "_retries", "base", "epoch", "offsets", "size")

    def __init__(self, data: Buffer, base: int, epoch: int) -> None:
        self._data = bytes(data)
        self._open = OpenBatch(self._data)
        self._expiries: dict[int, int] | None = None
        self._retries: dict[int, str] | None = None
        self.base = base
        self.epoch = epoch
        self.size = self._open.length + ENTRY_BYTES
        header = self._open.header
        self.offsets: Sequence[int] = range(base, base + header.record_count)
        if header.record_count != header.last_offset_delta + 1:
            self.offsets = [record.offset - header.base_offset + base for record in self._open.lenient()]

    @property
    def is_dense(self) -> bool:
        """Whether it has no gaps."""
        return isinstance(self.offsets, range)

    def positions(self, offsets: Sequence[int]) -> dict[int, int]:
        """Return the position in the batch of each of these offsets that it holds."""
        found = {offset: bisect_left(self.offsets, offset) for offset in offsets}
        return {offset: i for offset, i in found.items() if i < len(self.offsets) and self.offsets[i] == offset}

    def expired(self, offsets: Sequence[Offset], now_ms: int) -> list[Offset]:
        """Return those of these offsets whose message is past its expiry time."""
        if self._expiries is None:
            times = [expiry_of(record.headers) for record in self._open.lenient()]
            self._expiries = {at: time for at, time in zip(self.offsets, times, strict=True) if time is not None}
        return [offset for offset in offsets if self._expiries.get(offset, now_ms + 1) <= now_ms]

    def retried_for_others(self, offsets: Sequence[Offset], topic: str, group: str) -> list[Offset]:
        """Return those of these offsets whose message is a copy that a retry made for another consumer group."""
        if self._retries is None:
            groups = [retried_for(topic, record) for record in self._open.lenient()]
            self._retries = {at: name for at, name in zip(self.offsets, groups, strict=True) if name}
        return [offset for offset in offsets if self._retries.get(offset, group) != group]

    def cut(self, positions: Sequence[int]) -> bytes:
        """Return a batch with only the records at these ascending positions."""
        return self._data if len(positions) == len(self.offsets) else self._open.pick(positions)


def for_delivery(batch: Buffer, base: int, epoch: int) -> list[Buffer]:
    """Return the buffers of a stored batch as a consumer must see it, with its offset and leader epoch filled in."""
    return [patched_prefix(base, len(batch), epoch), memoryview(batch)[PREFIX_BYTES:]]


class BatchCache:
    """Holds up to ``bytes_max`` of batches, and evicts the least recently used."""

    def __init__(self, bytes_max: int) -> None:
        self.bytes = 0
        self._bytes_max = bytes_max
        self._batches: OrderedDict[Hashable, StoredBatch] = OrderedDict()

    def get(self, key: Hashable) -> StoredBatch | None:
        batch = self._batches.get(key)
        if batch is not None:
            self._batches.move_to_end(key)
        return batch

    def put(self, key: Hashable, batch: StoredBatch) -> None:
        self.drop(key)
        self._batches[key] = batch
        self.bytes += batch.size
        while self.bytes > self._bytes_max and len(self._batches) > 1:
            self.bytes -= self._batches.popitem(last=False)[1].size

    def records(
        self, group: GroupId, entry: Entry, value: Buffer, offsets: Sequence[Offset]
    ) -> dict[Offset, DecodedRecord]:
        """Decode the records at these ascending offsets. Later calls for the batch do not depend on its size."""
        key = group, entry.slot, entry.at
        batch = self.get(key) or StoredBatch(entry.data(value), entry.base_offset, entry.epoch)
        self.put(key, batch)
        positions = batch.positions(offsets)
        if not positions:
            return {}
        records = iter_batch(batch.cut(list(positions.values())), checked=True, lenient=True)
        return dict(zip(map(Offset, positions), records, strict=True))

    def drop(self, key: Hashable) -> None:
        if (batch := self._batches.pop(key, None)) is not None:
            self.bytes -= batch.size
