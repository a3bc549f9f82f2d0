"""The offsets at which a partition's messages reach an age or a total size, exact also inside a chunk.

The index locates such a boundary only to within a chunk. The chunk's directory is then read in the background, and
cached. Until it arrives, the result is the chunk's first offset, so a caller that deletes is late but never early.

Invariant: one read runs at a time, at up to READ_BYTES_PER_S, and the cache holds at most CACHE_BYTES.
"""

from bisect import bisect_left
from collections import OrderedDict
from functools import partial

from corgi.base.batches.batch import HEADER_BYTES
from corgi.base.batches.chunks import Directory
from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import Offset, Slot, TopicId
from corgi.base.limits import MIB
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.core.delivery.ports import ReadValue
from corgi.core.state.partitions.index import Entry, PartitionLog

CACHE_BYTES = 8 * MIB
READ_BYTES_PER_S = 4 * MIB
READ_TIMEOUT_S = 60.0  # a damaged value has to be fetched from a peer
EMPTY_BATCHES_MAX = 256  # consecutive batches without records that are kept before a message
_ENTRY_BYTES = 2_000  # the objects of one cached directory

_Key = tuple[TopicId, int, Entry]


class Boundaries:
    """Shared by retention and the age limit of queues, which ask again periodically."""

    def __init__(self, host: ServiceHost, read: ReadValue) -> None:
        self._host = host
        self._read = read
        self._cache: OrderedDict[_Key, Directory] = OrderedDict()
        self.cached_bytes = 0
        self._wanted: dict[PartitionLog, tuple[PaxosGroup, Offset]] = {}  # in the order of their first request
        self._read_at = 0.0

    def since(self, group: PaxosGroup, log: PartitionLog, since_ms: int, now_ms: int, known: int = 0) -> Offset:
        """Return the offset of the first batch that is not older than ``since_ms``, as ``find_since`` defines it.

        ``known`` is the result for an earlier time, which stands in for a directory that has not arrived.
        """
        timeline = group.machine.timeline
        i = log.find_since(since_ms, now_ms, timeline)
        if i == log.count:
            return log.end
        entry = log.entry(i)
        if not entry.chunk or since_ms <= log.first_timestamp(i) <= now_ms:
            return entry.base_offset
        directory = self._directory(group, log, entry)
        if directory is None:
            return Offset(known) if entry.base_offset < known < entry.end_offset else entry.base_offset
        number = directory.find_time(since_ms)
        slot, times = timeline.since(since_ms), directory.times
        if times[0] < 0 and (stored := _stored_since(directory, 0, slot)) < directory.count and times[stored] < 0:
            number = min(number, stored)
        elif number < directory.count and times[number] > now_ms:
            number = _stored_since(directory, number, slot)
        return directory.offset_before(number)

    def after_messages(self, group: PaxosGroup, log: PartitionLog, start: Offset) -> Offset:
        """Return the lowest log start that deletes the same messages as ``start``. It keeps batches without records."""
        for _ in range(EMPTY_BATCHES_MAX):
            start = log.before_gap(start)
            if start <= log.start:
                return log.start
            entry = log.entry(log.find(Offset(start - 1)))
            if not entry.chunk:
                if entry.length > HEADER_BYTES:
                    return start
                start = entry.base_offset
            elif (directory := self._directory(group, log, entry)) is None:
                return max(log.start, log.before_gap(entry.base_offset))
            else:
                number = directory.find(start - 1)
                if directory.ends[number] - directory.position(number) > HEADER_BYTES:
                    return start
                start = directory.offset_before(number)
        return start

    def within(self, group: PaxosGroup, log: PartitionLog, bytes_max: int) -> Offset:
        """Return the lowest log start that leaves at most ``bytes_max`` bytes. The newest batch always stays."""
        start = log.excess(bytes_max)
        i = log.find(start)
        entry = log.entry(i)
        surplus = log.bytes - log.bytes_from(0, i) - bytes_max
        directory = self._directory(group, log, entry) if entry.chunk and surplus > 0 else None
        if directory is None:
            return start
        return max(start, directory.offset_before(bisect_left(directory.ends, surplus) + 1))

    def advance(self, now: float) -> None:
        """Read the directory that has been wanted for the longest time."""
        while self._wanted and now >= self._read_at:
            log = next(iter(self._wanted))
            group, offset = self._wanted.pop(log)
            i = log.find(offset)
            if not group.is_serving or i >= log.count:
                continue
            entry = log.entry(i)
            if entry.chunk and _key(log, entry) not in self._cache:
                self._read_at = now + READ_TIMEOUT_S
                value = self._read(group.id, entry.slot, partial(self._arrived, log, entry))
                if value is not None:
                    self._arrived(log, entry, value)

    def _directory(self, group: PaxosGroup, log: PartitionLog, entry: Entry) -> Directory | None:
        directory = self._cache.get(_key(log, entry))
        if directory is None:
            self._wanted[log] = group, entry.base_offset
        else:
            self._cache.move_to_end(_key(log, entry))
        return directory

    def _arrived(self, log: PartitionLog, entry: Entry, value: Buffer | CorgiError) -> None:
        self._read_at = self._host.clock.now() + entry.length / READ_BYTES_PER_S
        if isinstance(value, CorgiError) or _key(log, entry) in self._cache:
            return
        at, size = entry.at + entry.length, entry.directory(value).size
        self._cache[_key(log, entry)] = Directory(bytes(value[at : at + size]))
        self.cached_bytes += size + _ENTRY_BYTES
        while self.cached_bytes > CACHE_BYTES:
            self.cached_bytes -= self._cache.popitem(last=False)[1].size + _ENTRY_BYTES


def _key(log: PartitionLog, entry: Entry) -> _Key:
    """Return a key that does not keep the index of a deleted partition in memory."""
    return log.topic, log.partition, entry


def _stored_since(directory: Directory, first: int, slot: Slot) -> int:
    """Return the first batch from ``first`` on that was stored in this slot or a later one, or ``count``."""
    return next(
        (number for number in range(first, directory.count) if directory.slots[number] >= slot), directory.count
    )
