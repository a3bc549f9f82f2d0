"""Reading the messages that a consumer has taken: from a queue file, from memory, or from the log.

A consumer receives a whole stored batch if it has taken every record in it, and otherwise a batch cut from it.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Container, Iterator, Sequence
from operator import sub
from typing import cast

from corgi.base.batches.batch import ATTRIBUTE_CONTROL, ATTRIBUTE_TRANSACTIONAL, RECORD_COUNT, parse_header
from corgi.base.batches.chunks import Directory
from corgi.base.batches.objects import is_object
from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError, InvariantError
from corgi.base.ids import Offset, Slot
from corgi.base.limits import MIB
from corgi.broker.queues.partition import GroupConsumers
from corgi.broker.service.batch_cache import StoredBatch, for_delivery
from corgi.core.delivery.values import Waiter
from corgi.core.state.partitions.index import Entry, PartitionLog

AHEAD_MESSAGES = 100  # values are read ahead for this many messages
SET_ASIDE_MS = 2_000  # after which a message in an unreadable object is tried again
SET_ASIDE_PER_MS = 10  # with many of them that takes longer, so that the attempts use little of the node's time
SET_ASIDE_MAX = 200_000  # with more of them, a consumer waits for the object
EXPIRED_BYTES_MAX = MIB  # of the batches in which one call finds expired messages


class Picked:
    """The batches to send. ``waiting``: the next message is being read from disk, and the waiter will be called."""

    __slots__ = ("_before_last", "buffers", "error", "gone", "lengths", "offsets", "size", "waiting")

    def __init__(self) -> None:
        self.lengths: list[int] = []
        self.buffers: list[Buffer] = []
        self.offsets: list[Offset] = []
        self.gone: list[Offset] = []  # held messages that are no longer stored
        self.size = 0
        self.waiting = False
        self.error: CorgiError | None = None
        self._before_last = 0  # the number of offsets before those of the last batch

    def add(self, batch: Buffer, base: int, epoch: int, offsets: Sequence[Offset]) -> None:
        self.buffers += for_delivery(batch, base, epoch)
        self.lengths.append(len(batch))
        self.size += len(batch)
        self._before_last = len(self.offsets)
        self.offsets += offsets

    def add_slice(self, batches: Buffer, bounds: Sequence[int], offsets: Sequence[Offset]) -> None:
        """Add batches of a chunk, which already have their offsets. They must fit within the byte limit."""
        self.buffers.append(batches)
        self.lengths += map(sub, bounds[1:], bounds, strict=False)
        self.size += len(batches)
        self.offsets += offsets

    def remove_last(self) -> list[Offset]:
        """Remove the batch that exceeded the byte limit, and return its offsets."""
        removed = self.offsets[self._before_last :]
        del self.offsets[self._before_last :], self.buffers[-2:]
        self.size -= self.lengths.pop()
        return removed


def pick(
    at: GroupConsumers,
    taken: list[Offset],
    waiter: Waiter,
    bytes_max: int,
    queue: int | None = None,
    held: Container[Offset] = (),
) -> Picked:
    """Read about ``bytes_max`` of these ascending offsets, and remove those from the list.

    Offsets that hold nothing to deliver, such as an expired message, are removed too, and released. ``queue``: all are
    messages of this queue. ``held``: the consumer has received these before, and keeps them even if they are deleted.
    """
    reader = _Reader(at, taken, waiter, held, bytes_max)
    picked = reader.picked
    try:
        while taken and picked.size < bytes_max and not picked.waiting and reader.expired_bytes < EXPIRED_BYTES_MAX:
            first = taken[0]
            reader.next_batch(queue)
            if taken and taken[0] == first and not picked.waiting:
                raise InvariantError(f"the read of offset {first} has made no progress")
        if reader.expired_bytes:
            taken[:] = filter(at.dispatch.in_flight.taker_of, taken)
    except InvariantError as error:
        at.scope.fail(error)
    except CorgiError as error:
        picked.error = CorgiError(error.code, f"message {taken[0]} cannot be read: {error.message}")
    except Exception as error:  # noqa: BLE001 - passed to the scope
        at.scope.fail(error)
    return picked


class _Reader:
    def __init__(
        self, at: GroupConsumers, taken: list[Offset], waiter: Waiter, held: Container[Offset], bytes_max: int
    ) -> None:
        self.picked = Picked()
        self._at = at
        self._part = at.part
        self._taken = taken
        self._waiter = waiter
        self._held = held
        self._bytes_max = bytes_max
        self._expiring = bool(taken) and at.part.index is not None and at.part.index.may_expire(taken[0], taken[-1] + 1)
        self._chunk: tuple[Entry, Buffer, Directory] | None = None  # the last one that was read
        self._filters = at.part.log.transactions is not None and not at.part.queues  # queues settle what is hidden
        self._may_slice = not self._filters and not self._expiring
        self.expired_bytes = 0

    def next_batch(self, queue: int | None) -> None:
        log, offset = self._part.log, self._taken[0]
        i = log.find(offset)
        entry = log.entry(i) if i < log.count else None
        if entry is None or offset < max(entry.base_offset, log.start):  # retention or cleanup has deleted it
            self._discard(len(self._taken) if entry is None else self._before(max(entry.base_offset, log.start)))
        elif queue is not None and (self._from_memory(queue, entry) or self._from_file(queue)):
            return
        elif entry.chunk:
            self._from_chunk(queue, entry, i)
        else:
            self._from_log(queue, entry, i)

    def _before(self, end: int) -> int:
        return bisect_left(self._taken, end)

    def _discard(self, count: int) -> None:
        self.picked.gone += [offset for offset in self._taken[:count] if offset in self._held]
        self._at.dispatch.returns.discard([offset for offset in self._taken[:count] if offset not in self._held])
        del self._taken[:count]

    def _send(self, batch: StoredBatch) -> bool:
        """Send the leading offsets that this batch holds. Return False if it does not hold the first one."""
        offsets = self._taken[: self._before(batch.offsets[-1] + 1)] if batch.offsets else []
        if offsets and batch.is_dense and offsets[0] >= batch.base and not self._expiring:
            span = range(offsets[0] - batch.base, offsets[-1] + 1 - batch.base)
            wanted = span if len(span) == len(offsets) else [offset - batch.base for offset in offsets]
            self.picked.add(batch.cut(wanted), batch.base, batch.epoch, offsets)
            del self._taken[: len(offsets)]
            return True
        positions = batch.positions(offsets)
        count = next((i for i, offset in enumerate(offsets) if offset not in positions), len(offsets))
        sent = self._deliverable(batch, offsets[:count]) if self._expiring else offsets[:count]
        if sent:
            self.picked.add(batch.cut([positions[offset] for offset in sent]), batch.base, batch.epoch, sent)
        del self._taken[:count]
        return count > 0

    def _deliverable(self, batch: StoredBatch, offsets: list[Offset]) -> list[Offset]:
        """Withdraw expired messages and the retries of other consumer groups, and return what is still in flight."""
        host = self._part.shared.host
        topic = host.meta.topics.by_id.get(self._part.log.topic)  # None while this node's metadata lags
        if topic and (unwanted := batch.retried_for_others(offsets, topic.name, self._at.name)):
            self._at.dispatch.returns.discard(unwanted)
            self.expired_bytes += batch.size
            offsets = [offset for offset in offsets if offset not in unwanted]
        overdue = batch.expired(offsets, host.timekeeper.confirmed_ms())
        if expired := [offset for offset in overdue if offset not in self._at.undoing]:
            self._at.expire(expired)
            self.expired_bytes += batch.size
        return list(filter(self._at.dispatch.in_flight.taker_of, offsets)) if self.expired_bytes else offsets

    def _from_memory(self, queue: int, entry: Entry) -> bool:
        part = self._part
        cached = part.shared.memory.get((part.group, entry.slot, entry.at, queue)) if queue in part.in_memory else None
        if cached is None or not self._send(cached):
            return False
        part.shared.host.count("queue_memory_hits")
        return True

    def _from_file(self, queue: int) -> bool:
        file = self._part.shared.files.find(self._part.log, queue)
        chunk = None if file is None else file.chunk_of(self._taken[0])
        if file is None or chunk is None:
            return False
        batch = file.load(chunk, self._waiter)
        self.picked.waiting = batch is None
        return batch is None or self._send(batch)

    def _value(self, entry: Entry, i: int) -> Buffer | None:
        """Return the value of an entry, or None if it is being read."""
        part = self._part
        value = part.shared.values.get(part.group, entry.slot, self._waiter, urgent=False, pinned=False)
        if isinstance(value, CorgiError):
            raise value
        if value is None:
            self.picked.waiting = True
            part.shared.values.ahead(part.group, _slots_after(part.log, self._taken, i, entry.slot))
        return value

    def _from_chunk(self, queue: int | None, chunk: Entry, i: int) -> None:
        """Send the batch of a chunk that holds the first offset, and if possible the following ones."""
        part = self._part
        whole = chunk
        chunk = part.shared.values.part_of(part.group, part.log, whole, self._taken[0])
        if self._chunk is None or self._chunk[0] != chunk:
            try:
                value = self._value(chunk, i)
            except CorgiError as error:
                if error.code != "record-lost" or not is_object(whole.slot):
                    raise
                count = self._before(whole.end_offset)  # an operator has given these messages up
                part.shared.host.count("queue_messages_lost", count)
                self._discard(count)
                return
            if value is None:
                if part.shared.values.is_failing(part.group, whole.slot):
                    self._set_aside(whole)
                return
            self._chunk = chunk, value, chunk.directory(value)
        _, value, directory = self._chunk
        number = directory.find(self._taken[0])
        if self._may_slice and self._send_slice(memoryview(value)[chunk.at :], directory, number):
            return
        entry = chunk.numbered(value, directory, number)
        if self._taken[0] < entry.base_offset:
            self._discard(self._before(entry.base_offset))
        elif queue is None or not self._from_memory(queue, entry):
            self._from_log(queue, entry, i, value)

    def _set_aside(self, unreadable: Entry) -> None:
        """Return the taken messages instead of waiting for an object, so that other queues are served meanwhile."""
        dispatch = self._at.dispatch
        taker = dispatch.in_flight.taker_of(self._taken[0])
        if taker is None or taker is not cast("object", self._waiter) or len(dispatch.withheld.pauses) >= SET_ASIDE_MAX:
            return
        returned = [offset for offset in self._taken if offset in taker.out]
        self._taken[:] = [offset for offset in self._taken if offset not in taker.out]
        dispatch.returns.put_back(taker, returned, locked=False)
        inside = [offset for offset in returned if offset < unreadable.end_offset]
        pause_ms = SET_ASIDE_MS + len(dispatch.withheld.pauses) // SET_ASIDE_PER_MS
        dispatch.withheld.add(inside, self._at.steady_ms() + pause_ms)
        self.picked.waiting = False

    def _send_slice(self, batches: memoryview, directory: Directory, first: int) -> bool:
        """Send batches of a chunk as one slice, from number ``first`` on, if all messages of several are taken."""
        taken, offset = self._taken, self._taken[0]
        if len(taken) < 2 or taken[1] != offset + 1 or directory.offset_before(first) != offset:
            return False
        consecutive = bisect_right(range(len(taken)), int(offset), key=lambda at: taken[at] - at)
        fitting = bisect_right(directory.ends, directory.position(first) + self._bytes_max - self.picked.size)
        stop = min(directory.find(offset + consecutive), fitting)
        if stop < first + 2:
            return False
        bounds, count = directory.bounds(first, stop), directory.offset_before(stop) - offset
        if sum([RECORD_COUNT.unpack_from(batches, at)[0] for at in bounds[:-1]]) != count:
            self._may_slice = False  # some offsets have no record
            return False
        self.picked.add_slice(batches[bounds[0] : bounds[-1]], bounds, taken[:count])
        del taken[:count]
        return True

    def _from_log(self, queue: int | None, entry: Entry, i: int, value: Buffer | None = None) -> None:
        part, shared = self._part, self._part.shared
        key = part.group, entry.slot, entry.at
        count = self._before(entry.base_offset + entry.records)
        batch = None if self._filters else shared.opened.get(key)
        if batch is None:
            if value is None and (value := self._value(entry, i)) is None:
                return
            data = memoryview(value)[entry.at : entry.at + entry.length]
            if self._filters and self._is_hidden(data, entry):
                self._discard(count)
                return
            if count == entry.records == parse_header(data).record_count and not self._expiring:
                self.picked.add(data, entry.base_offset, entry.epoch, self._taken[:count])
                del self._taken[:count]
                return
            batch = shared.opened.get(key) or StoredBatch(data, entry.base_offset, entry.epoch)
            shared.opened.put(key, batch)
        if queue is not None and queue in part.in_memory:
            batch = self._cache_for_readers(queue, entry, batch)
        if not self._send(batch):
            self._discard(1)

    def _is_hidden(self, data: Buffer, entry: Entry) -> bool:
        """Return whether this is a transaction marker, or an aborted batch that the group does not read."""
        header, transactions = parse_header(data), self._part.log.transactions
        if header.attributes & ATTRIBUTE_CONTROL:
            return True
        checked = self._at.dispatch.scanner.read_committed and bool(header.attributes & ATTRIBUTE_TRANSACTIONAL)
        return checked and transactions is not None and transactions.hides(header.producer_id, entry.base_offset)

    def _cache_for_readers(self, queue: int, entry: Entry, batch: StoredBatch) -> StoredBatch:
        """Cut out all of the queue's records once, so that its other readers need not."""
        part = self._part
        offsets, _ = part.source.find(queue, entry.base_offset, entry.base_offset + entry.records, entry.records)
        if self._taken[0] not in offsets:
            return batch
        cut = StoredBatch(batch.cut(list(batch.positions(offsets).values())), batch.base, batch.epoch)
        part.shared.memory.put((part.group, entry.slot, entry.at, queue), cut)
        return cut


def _slots_after(log: PartitionLog, taken: Sequence[Offset], i: int, slot: Slot) -> Iterator[Slot]:
    """Yield the other slots that hold the next messages."""
    for offset in taken[:AHEAD_MESSAGES]:
        if i < log.count and offset >= log.entry(i).base_offset + log.entry(i).records:
            i = log.find(offset)
            if i < log.count and log.entry(i).slot != slot:
                slot = log.entry(i).slot
                yield slot
