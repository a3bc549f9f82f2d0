"""Queue files: sequential copies of long queues that are spread thinly through the log.

Reading such a queue from the log means reading mostly other queues' messages. So the leader copies its messages, while
the backlog grows, into a file of checksummed batches. The file is only a cache: the key index still decides what the
queue holds, and a message that the file lacks, or holds damaged, is read from the log.

    log ── LONG_MESSAGES unsettled ──▶ file ── fewer than SHORT_MESSAGES for LINGER_S ──▶ log
"""

from bisect import bisect_left
from collections import Counter
from functools import partial
from heapq import nsmallest
from typing import NamedTuple, override

from corgi.base.batches.batch import MAGIC, parse_header
from corgi.base.batches.compiled_codec import Encoder, encoder
from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import Offset
from corgi.base.limits import KIB, MIB
from corgi.base.records import read_batch
from corgi.broker.key_index.census import open_offsets
from corgi.broker.key_index.index import UNREADABLE, KeyIndex
from corgi.broker.key_index.indexer import RECORD_COST, Indexer
from corgi.broker.key_index.names import is_keyless
from corgi.broker.key_index.runs import Run
from corgi.broker.key_index.service import TICK_S, KeyIndexes
from corgi.broker.service.batch_cache import BatchCache, StoredBatch
from corgi.broker.service.delivering import DeliveryService
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.service import Service
from corgi.broker.service.tasks import WAIT, Steps, Task
from corgi.core.delivery.values import Waiter
from corgi.core.state.partitions.index import Entry, PartitionLog
from corgi.core.state.queues.settled import Settled

LONG_MESSAGES = 1_000
SHORT_MESSAGES = 100
LINGER_S = 60.0
THIN_RATIO = 4  # a queue is thin if the partition has at least this many messages for each of its own
OUTLIER_RATIO = 4  # and it must be this many times longer than the average queue, or all queues would be copied
CONSIDER_S = 1.0  # between searches for queues that are worth a file
FILES_MAX = 32  # of one node
FILE_BYTES_MAX = 256 * MIB
TOTAL_BYTES_MAX = 1024 * MIB
LOG_BYTES_PER_S = 256 * MIB  # how fast all copies together may read the log
CHUNK_BYTES = 256 * KIB
CHUNKS_MAX = 4_096  # of one file, at about 200 bytes of memory each; a slowly growing queue has one for each message
CHUNK_SPAN_MAX = 2**30  # a batch stores offsets as 32-bit differences
CACHE_BYTES = 8 * MIB
GROUPS_CHECKED = 4  # the backlog is measured for this many of the slowest consumer groups
COPY_STEP = 256  # messages


class Chunk(NamedTuple):
    """One batch in a queue file, with the offsets of its first and last message."""

    last: int
    first: int
    position: int
    length: int
    epoch: int


class QueueFile:
    """The copy of one queue. ``key`` is known once the first message has been copied."""

    def __init__(self, owner: QueueFiles, indexer: Indexer, queue: int, name: str) -> None:
        self.indexer = indexer
        self.queue = queue
        self.name = name
        self.key: bytes | None = None
        self.size = 0
        self.chunks: list[Chunk] = []
        self._owner = owner
        self._loading: dict[Chunk, dict[Waiter, None]] = {}
        self._next = Offset(0)  # the next offset to copy
        self._builder: Encoder | None = None
        self._building = Chunk(0, 0, 0, 0, 0)
        self._unwritten = 0
        self.task = Task(self._run, owner.delivering.schedule.wake, partial(owner.failed, self))

    # -- reading ------------------------------------------------------------------------------------------------------

    def chunk_of(self, offset: int) -> Chunk | None:
        i = bisect_left(self.chunks, (offset,))
        return self.chunks[i] if i < len(self.chunks) and self.chunks[i].first <= offset else None

    def load(self, chunk: Chunk, waiter: Waiter) -> StoredBatch | None:
        """Return the batch of a chunk, or None if the waiter will be called when it is worth asking again."""
        batch = self._owner.cache.get((self.name, chunk))
        if batch is None:
            self._fetch(chunk)[waiter] = None
        following = bisect_left(self.chunks, chunk) + 1
        if following < len(self.chunks) and self._owner.cache.get((self.name, self.chunks[following])) is None:
            self._fetch(self.chunks[following])
        return batch

    def _fetch(self, chunk: Chunk) -> dict[Waiter, None]:
        if chunk not in self._loading:
            self._loading[chunk] = {}
            fetched = self._owner.host.scopes.bind(partial(self._fetched, chunk))
            self._owner.indexes.files.fetch(self.name, chunk.position, chunk.length, fetched)
        return self._loading[chunk]

    def _fetched(self, chunk: Chunk, data: bytes) -> None:
        try:
            self._owner.cache.put((self.name, chunk), StoredBatch(data, chunk.first, chunk.epoch))
            self._owner.host.count("queue_file_reads")
        except CorgiError:
            self._owner.remove(self, "queue_files_damaged")
        for waiter in self._loading.pop(chunk):
            waiter.value_ready()

    # -- copying ------------------------------------------------------------------------------------------------------

    def _run(self, task: Task) -> Steps[None]:
        index, clock = self.indexer.index, self._owner.host.clock
        count, first = yield from self._backlog(index.log.end)
        needed_at = clock.now() if count >= LONG_MESSAGES else -LINGER_S - 1
        while clock.now() - needed_at <= LINGER_S:
            if count >= SHORT_MESSAGES:
                needed_at = clock.now()
                copied_to = self._next = max(self._next, first)
                yield from self._copy(task)
                if self._next == copied_to:
                    self._write_chunk()
            checked_at = clock.now()
            while clock.now() < checked_at + TICK_S / 2:
                yield WAIT
            count, first = yield from self._backlog(self._next if self._full else index.log.end)
        self._owner.remove(self, "queue_files_drained" if self.size else "")

    @property
    def _full(self) -> bool:
        is_large = self.size >= FILE_BYTES_MAX or len(self.chunks) >= CHUNKS_MAX
        return is_large or self._owner.bytes >= TOTAL_BYTES_MAX

    def _backlog(self, end: Offset) -> Steps[tuple[int, Offset]]:
        """Return the largest backlog of a slow group before ``end``, counted up to LONG_MESSAGES, and its start."""
        index = self.indexer.index
        best = 0, end
        for settled in self._owner.slowest(self.indexer):
            count, first = 0, end
            for offsets in open_offsets(index, settled, self.queue, 0, min(end, index.covered_to(settled.floor))):
                count, first = count + len(offsets), Offset(min([first, *offsets[:1]]))
                yield (1 + len(offsets)) * RECORD_COST
                if count >= LONG_MESSAGES:
                    return count, first
            best = max(best, (count, first))
        return best

    def _copy(self, task: Task) -> Steps[None]:
        """Copy messages until the end of the index, or until the file is full."""
        index, owner = self.indexer.index, self._owner
        while not self._full and (end := index.covered_to(self._next)) > self._next:
            offsets, following = index.find(self.queue, max(self._next, index.log.start), end, COPY_STEP)
            while offsets:
                i = index.log.find(Offset(offsets[0]))
                if i == index.log.count:
                    break
                entry = index.log.entry(i)
                value = None
                if owner.allowance > 0 and self._unwritten < 2:
                    entry = owner.delivering.values.part_of(self.indexer.group, index.log, entry, Offset(offsets[0]))
                    value = owner.delivering.values.get(
                        self.indexer.group, entry.slot, task, urgent=False, pinned=False
                    )
                if value is None:
                    yield WAIT
                    continue
                if not isinstance(value, CorgiError):
                    entry = entry.batch(value, offsets[0])
                count = bisect_left(offsets, entry.end_offset)
                if not isinstance(value, CorgiError):
                    self._add(entry, entry.data(value), offsets[:count])
                del offsets[:count]
                owner.allowance -= entry.length
                yield entry.length + entry.records * RECORD_COST
            self._next = following

    def _add(self, entry: Entry, batch: Buffer, offsets: list[int]) -> None:
        shift, wanted = entry.base_offset - parse_header(batch).base_offset, set(offsets)
        for record in [record for record in read_batch(batch, checked=True) if record.offset + shift in wanted]:
            offset = record.offset + shift
            if self._builder is not None and (
                self._builder.size() >= CHUNK_BYTES or offset - self._building.first >= CHUNK_SPAN_MAX
            ):
                self._write_chunk()
            if self._builder is None:
                self._builder = encoder(MAGIC, 0, 0, -1, -1, -1, 2**31 - 1)
                self._building = Chunk(offset, offset, 0, 0, entry.epoch)
            self._builder.append(
                offset - self._building.first, record.timestamp, record.key, record.value, record.headers
            )
            self._building = self._building._replace(last=offset)
            self.key = record.key

    def _write_chunk(self) -> None:
        if self._builder is None:
            return
        data, self._builder = bytes(self._builder.build()), None
        chunk = self._building._replace(position=self.size, length=len(data))
        if not self.size:
            self._owner.host.count("queue_files_created")
        self.size += len(data)
        self._owner.bytes += len(data)
        self._unwritten += 1

        def written(error: CorgiError | None) -> None:
            self._unwritten -= 1
            if error is not None:
                self._owner.remove(self, "queue_file_write_failures")
            else:
                self.chunks.append(chunk)
                self.task.wake()

        self._owner.indexes.files.append(self.name, data, self._owner.host.scopes.bind(written))


class QueueFiles(Service):
    """Chooses the queues to copy, in the partitions that this node leads.

    ``allowance`` is how many bytes of the log may still be read before the next tick.
    """

    def __init__(self, host: ServiceHost, indexes: KeyIndexes, delivering: DeliveryService) -> None:
        self.host = host
        self.indexes = indexes
        self.delivering = delivering
        self.cache = BatchCache(CACHE_BYTES)
        self.bytes = 0
        self.allowance = 0
        self._files: dict[tuple[PartitionLog, int], QueueFile] = {}
        self._considered: dict[PartitionLog, list[Run]] = {}  # the runs when queues were last chosen
        self._serial = 0
        self._consider_at = 0.0
        indexes.when_ticked.append(self._tick)
        indexes.when_dropped.append(self._index_dropped)

    def find(self, log: PartitionLog, queue: int) -> QueueFile | None:
        return self._files.get((log, queue))

    def of(self, log: PartitionLog) -> list[QueueFile]:
        """Return the files of a partition that hold messages."""
        return [file for (of, _), file in self._files.items() if of is log and file.chunks]

    def slowest(self, indexer: Indexer) -> list[Settled]:
        """Return the sets of the slowest groups. If there is no group yet, every message is part of the backlog."""
        sets = self.indexes.sets_of(indexer.group, indexer.index.log)
        return nsmallest(GROUPS_CHECKED, sets, key=lambda settled: settled.floor) or [Settled(indexer.index.log.start)]

    def remove(self, file: QueueFile, counter: str = "") -> None:
        key = file.indexer.index.log, file.queue
        if self._files.get(key) is file:
            del self._files[key]
            file.task.cancel()
            if file.size:
                self.bytes -= file.size
                self.indexes.files.delete(file.name)
            if counter:
                self.host.count(counter)

    def failed(self, file: QueueFile, error: Exception) -> None:
        self.remove(file)
        if not isinstance(error, CorgiError):
            self.indexes.failed(file.indexer.index, error)

    def _index_dropped(self, index: KeyIndex) -> None:
        self._considered.pop(index.log, None)
        for file in [file for file in self._files.values() if file.indexer.index is index]:
            self.remove(file)

    def _tick(self, now: float) -> None:
        self.allowance = min(self.allowance, 0) + int(LOG_BYTES_PER_S * TICK_S)
        for file in list(self._files.values()):
            if self.host.groups[file.indexer.group].replica.leading:
                file.task.wake()
            else:
                self._index_dropped(file.indexer.index)
        if now < self._consider_at:
            return
        self._consider_at = now + CONSIDER_S
        for log, indexer in self.indexes.indexers.items():
            runs = indexer.index.runs
            if runs and runs != self._considered.get(log) and self.host.groups[indexer.group].replica.leading:
                self._considered[log] = runs
                self._choose(indexer)

    def _choose(self, indexer: Indexer) -> None:
        """Start a copy of each long, thin queue. The copy ends at once if the queue has no backlog."""
        log = indexer.index.log
        if not log.settings.queues or indexer.index.priorities > 1:  # only readers of one queue use the files
            return
        floor = self.slowest(indexer)[0].floor
        counts: Counter[int] = Counter()
        for run in [run for run in indexer.index.runs if run.end > floor]:
            footer = run.footer
            for queue, count in run.top.items():
                if count * THIN_RATIO <= footer.count and count * footer.keys >= OUTLIER_RATIO * footer.count:
                    counts[queue] += count
        for queue, count in counts.most_common(FILES_MAX):
            wanted = count >= LONG_MESSAGES and queue != UNREADABLE and not is_keyless(queue)
            if wanted and (log, queue) not in self._files and len(self._files) < FILES_MAX:
                self._serial += 1
                name = f"{log.topic}-{log.partition}-{self._serial}.queue"
                self._files[log, queue] = QueueFile(self, indexer, queue, name)

    @override
    def gauges(self) -> dict[str, float]:
        return {"queue_files": sum(bool(file.size) for file in self._files.values()), "queue_file_bytes": self.bytes}
