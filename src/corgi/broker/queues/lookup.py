"""Reading records by offset, one batch per step, from memory or from disk."""

from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator

from corgi.base.batches.batch import parse_header
from corgi.base.batches.compiled_codec import DecodedRecord
from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, Offset, Slot
from corgi.base.records import iter_batch
from corgi.broker.service.batch_cache import FEW_RECORDS, BatchCache
from corgi.broker.service.futures import Future
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.waits import stepwise
from corgi.core.delivery.ports import ReadValue
from corgi.core.state.partitions.index import Entry, PartitionLog

Found = dict[Offset, DecodedRecord]


class Lookup:
    """See the module."""

    def __init__(self, host: ServiceHost, read: ReadValue, opened: BatchCache) -> None:
        self._host = host
        self._opened = opened
        self._read = read

    async def find(
        self, group: GroupId, log: PartitionLog, offsets: Iterable[Offset], *, strict: bool = False
    ) -> Found:
        """Return the records that are stored and readable. With ``strict``, raise the error of an unreadable one."""
        left = deque(sorted(offsets))
        records: Found = {}
        while left and (position := log.find(left[0])) < log.count:  # batches may move during a wait
            if left[0] < log.start:
                left.popleft()
                continue
            entry = log.entry(position)
            arrival: Future[Buffer | CorgiError] = Future()
            value = self._read(group, entry.slot, arrival.resolve)
            if value is None:
                value = await arrival
            if strict and isinstance(value, CorgiError):
                raise value
            await stepwise(self._host, self._take(group, entry, value, left, records))
        return records

    def _take(
        self, group: GroupId, entry: Entry, value: Buffer | CorgiError, left: deque[Offset], found: Found
    ) -> Iterator[None]:
        """Move the leading offsets that ``entry`` covers from ``left`` to ``found``, one batch per step."""
        while left and left[0] < entry.end_offset:
            if isinstance(value, CorgiError):
                left.popleft()
                continue
            batch, wanted = entry.batch(value, left[0]), set()
            while left and left[0] < batch.end_offset:
                wanted.add(left.popleft())
            if len(wanted) <= FEW_RECORDS < batch.records:
                found.update(self._opened.records(group, batch, value, sorted(wanted)))
            else:
                found.update({offset: record for offset, record in _records(batch, value) if offset in wanted})
            yield


class RemovalCheck:
    """Tells whether cleanup has removed a message. Offsets are cheapest to check in ascending order.

    ``read`` returns a slot's value, or None if it is being read. ``waiting`` is True until the next attempt.
    """

    def __init__(self, log: PartitionLog, read: Callable[[Slot], Buffer | CorgiError | None]) -> None:
        self.waiting = False
        self._log = log
        self._read = read
        self._checked = range(0)  # up to the end of the batch that was read last
        self._stored: set[int] = set()

    def is_removed(self, offset: Offset) -> Generator[None, None, bool]:
        """Yield after each read. A message that cannot be read counts as stored, so that its reader gets the error."""
        log = self._log
        if offset >= log.cleaned.to:
            return False
        while offset not in self._checked:
            i = log.find(offset)  # batches may move between two steps
            if i >= log.count:
                return True
            entry = log.entry(i)
            if offset < entry.base_offset:
                self._checked, self._stored = range(offset, entry.base_offset), set()
                break
            value = self._read(entry.slot)
            if isinstance(value, CorgiError):
                return False
            if value is not None:
                batch = entry.batch(value, offset)
                self._checked = range(offset, batch.end_offset)
                self._stored = {at for at, _ in _records(batch, value)}
            self.waiting = value is None
            yield
            self.waiting = False
        return offset not in self._stored


def _records(batch: Entry, value: Buffer) -> Iterator[tuple[Offset, DecodedRecord]]:
    data = batch.data(value)
    shift = batch.base_offset - parse_header(data).base_offset
    return ((Offset(record.offset + shift), record) for record in iter_batch(data, checked=True))
