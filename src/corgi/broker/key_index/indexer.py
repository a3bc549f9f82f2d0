"""Builds the key index of one partition from its log, on every replica.

One task follows the end of the log. A second one does the maintenance: it writes sealed runs to disk, fills holes,
merges runs, and rebuilds runs whose messages were mostly deleted by cleanup.

Messages in object storage are a special cost, so their postings are saved as soon as they have left the disk. A hole
among them is filled only for a reader that wants it, and no other work waits for that (ADR 48).
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from operator import attrgetter
from typing import NamedTuple

from corgi.base.batches.batch import ATTRIBUTE_CONTROL, parse_header
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, Offset
from corgi.base.jobs.job_headers import CHECKED_AT_DELIVERY
from corgi.base.limits import MIB
from corgi.base.ports import DerivedFiles
from corgi.base.records import may_hold, read_batch
from corgi.broker.key_index.index import UNREADABLE, KeyIndex
from corgi.broker.key_index.memtable import Memtable
from corgi.broker.key_index.merging import choose_merge, merge
from corgi.broker.key_index.runs import Run, StalledRun
from corgi.broker.service.tasks import WAIT, Steps, Task
from corgi.core.delivery.turns import Job, Turn
from corgi.core.delivery.values import Values
from corgi.core.state.partitions.index import Entry

SUFFIX = ".keys"
RECORD_COST = 256  # indexing a record takes about as long as delivering this many bytes
STEP_COST = MIB  # of sealing a run, and of one step of a merge
STEP_BATCHES = 16
FAILING_OBJECTS_MAX = 8  # that are passed over to fill the holes after them
SHRINK_RATIO = 4  # a run is rebuilt when cleanup has left less than this fraction of its bytes in the log

_revision_of = attrgetter("open", "start", "end", "remote_end", "cleaned.commands")
_headers_of = attrgetter("headers")


class BatchRecovered(Exception):
    """A batch that was indexed as lost can be read again, so its postings are wrong."""


class Environment(NamedTuple):
    """What the indexers of a node share. ``serials`` numbers the files."""

    files: DerivedFiles
    values: Values
    wake: Callable[[Job], None]
    add_to_counter: Callable[[str], None]
    serials: Iterator[int]


class Indexer:
    """``failed`` receives any exception of either task, after which this indexer must be closed."""

    def __init__(
        self, index: KeyIndex, group: GroupId, environment: Environment, failed: Callable[[Exception], None]
    ) -> None:
        self.index = index
        self.group = group
        self._environment = environment
        self._files = environment.files
        self._shrunk_at = 0  # the count of cleanup commands when no run was worth rebuilding
        self._write_failed = False  # so nothing is written until the next ``retry``
        self._lost: deque[Offset] = deque()  # batches that no replica could read when they were indexed
        self._lost_check_due = False
        self._rested_at: object = None  # the log's state when the maintainer last found nothing to do or to retry
        self._follower = Task(self._follow, environment.wake, failed, urgent=True)
        self._maintainer = Task(self._maintain, environment.wake, failed)

    @property
    def diverged(self) -> bool:
        """Whether the log no longer holds the indexed messages, as after an accepted loss of a memory topic."""
        log, tail = self.index.log, self.index.tail
        return tail.end > log.end or (tail.end > log.start and log.epoch_at(Offset(tail.end - 1)) != tail.epoch)

    @property
    def is_at_rest(self) -> bool:
        """Whether ``retry`` would find nothing to do."""
        log = self.index.log
        is_caught_up = self.index.tail.end == log.end and not (self._write_failed or self._lost)
        return is_caught_up and self._rested_at == _revision_of(log)

    def wake(self) -> None:
        """The log has changed."""
        self._follower.wake()

    def catch_up(self) -> None:
        """Index the next few batches now, instead of at the end of the iteration."""
        if self._follower.run(Turn(1, STEP_COST)):
            self._follower.wake()

    def retry(self) -> None:
        """Retry reads and writes that failed, and look for maintenance work. Called periodically."""
        self._write_failed, self._lost_check_due = False, True
        self._follower.wake()
        self._maintainer.wake()

    def spare_disk(self) -> None:
        """Write and merge no runs until the next ``retry``."""
        self._write_failed = True

    def close(self) -> None:
        self._follower.cancel()
        self._maintainer.cancel()

    def seal(self) -> None:
        """Turn the memtable into a run."""
        index, tail = self.index, self.index.tail
        index.replace((), [self._sealed(tail)])
        index.tail = Memtable(tail.end, tail.epoch)
        self._maintainer.wake()

    # -- reading the log ----------------------------------------------------------------------------------------------

    def _follow(self, task: Task) -> Steps[None]:
        index, log = self.index, self.index.log
        while True:
            if index.tail.first < log.remote_end:
                self._leave_remote()
            before = index.tail.end
            cost, sealable = self._read(task, index.tail, log.end)
            if index.tail.end > before and index.grown is not None:
                index.grown()
            if sealable:
                self.seal()
                cost += STEP_COST
            yield cost or WAIT

    def _leave_remote(self) -> None:
        """Seal the postings of remote messages, and continue with the local ones unless a consumer follows the tail."""
        index = self.index
        if index.tail.end >= index.log.remote_end or (index.tail.end > index.tail.first and index.grown is None):
            self.seal()
        if index.tail.end < (first := index.log.remote_end) and index.grown is None:
            index.tail = Memtable(first, index.log.epoch_at(Offset(first - 1)))

    def _read(self, task: Task, table: Memtable, end: Offset) -> tuple[int, bool]:
        """Index the next few batches before ``end``. Return the cost, and whether the table must be sealed."""
        log, cost = self.index.log, 0
        for _ in range(STEP_BATCHES):
            if table.end >= end or table.full or cost >= STEP_COST or not log.open:
                break
            i = log.find(table.end)
            entry = log.entry(i) if i < log.count else None
            if entry is None or entry.base_offset >= end:
                table.end, table.epoch = end, log.epoch_at(Offset(end - 1))
                return cost + RECORD_COST, table.full
            if entry.chunk:
                entry = self._environment.values.part_of(self.group, log, entry, table.end)
            value = self._environment.values.get(self.group, entry.slot, task, urgent=task.urgent, pinned=False)
            if value is None or (isinstance(value, CorgiError) and value.code != "record-lost"):
                break  # the value arrives, or the next ``retry`` asks again
            if not isinstance(value, CorgiError):
                entry = entry.batch(value, table.end)
            stop = Offset(min(entry.end_offset, end))
            if not table.reaches(stop):
                return cost, True
            batch = None if isinstance(value, CorgiError) else entry.data(value)
            if batch is None:
                self._lost.append(entry.base_offset)
            self._add(table, entry, batch, stop)
            table.end, table.epoch = stop, entry.epoch
            table.log_bytes += entry.length
            cost += entry.length + entry.records * RECORD_COST
        return cost, table.full

    def _add(self, table: Memtable, entry: Entry, batch: memoryview | None, stop: Offset) -> None:
        offsets: Sequence[int] = range(entry.base_offset, entry.base_offset + entry.records)
        try:
            if batch is None:
                raise CorgiError("record-lost")
            header = parse_header(batch)
            records = [] if header.attributes & ATTRIBUTE_CONTROL else read_batch(batch, checked=True)
        except CorgiError:
            table.complete = False
            hashes = [UNREADABLE] * entry.records
        else:
            hashes = self.index.names_of(records)
            if not self.index.log.settings.queues:
                self.index.sample(records)
            has_headers = not table.expiring and any(map(_headers_of, records))
            if has_headers and any(may_hold(batch, name.encode()) for name in CHECKED_AT_DELIVERY):
                table.expiring = any(name in CHECKED_AT_DELIVERY for one in records for name, _ in one.headers)
            if len(records) != entry.records:  # cleanup has removed some
                offsets = [record.offset - header.base_offset + entry.base_offset for record in records]
        if entry.base_offset < table.end or stop < entry.base_offset + entry.records:
            inside = [i for i, offset in enumerate(offsets) if table.end <= offset < stop]
            offsets, hashes = [offsets[i] for i in inside], [hashes[i] for i in inside]
        table.add(offsets, hashes)

    # -- maintenance --------------------------------------------------------------------------------------------------

    def _maintain(self, task: Task) -> Steps[None]:
        index = self.index
        while True:
            self._rested_at = None
            index.replace([run for run in index.runs if run.end <= index.log.start])
            unsaved = next((run for run in index.runs if run.unsaved is not None), None)
            if unsaved is not None and not self._write_failed:
                if (yield from self._write(task, unsaved.name, [unsaved.unsaved or b""])):
                    unsaved.unsaved = None
            elif (yield from self._fill(task, self._local_hole())):
                continue
            elif shrunken := self._shrunken():
                yield from self._rebuild(task, shrunken)
            elif not self._write_failed and (runs := choose_merge(index.runs)):
                yield from self._merge(task, runs)
            elif not (yield from self._fill_remote(task)):
                self._check_lost(task)
                self._rested_at = None if index.hole_from(0) else _revision_of(index.log)
                yield WAIT

    def _local_hole(self) -> tuple[Offset, Offset] | None:
        index = self.index
        return index.hole_from(max(index.wanted, index.log.remote_end)) or index.hole_from(index.log.remote_end)

    def _fill_remote(self, task: Task) -> Steps[bool]:
        """Index wanted messages in object storage, as far as they have arrived. Return whether there were any."""
        index, log = self.index, self.index.log
        offset = index.wanted
        for _ in range(FAILING_OBJECTS_MAX):
            if (hole := index.hole_from(offset)) is None:
                break
            if (yield from self._fill(task, hole)):
                return True
            i = log.find(hole[0])
            if i == log.count or not self._environment.values.is_failing(self.group, log.entry(i).slot):
                break
            offset = log.entry(i).end_offset
        return False

    def _fill(self, task: Task, hole: tuple[Offset, Offset] | None) -> Steps[bool]:
        """Index a hole until one run is full, or until an object has to be waited for. Return whether it has shrunk."""
        if hole is None:
            return False
        run = yield from self._build(task, *hole, waits_for_objects=False)
        if run is None:
            return False
        self.index.replace((), [run])
        if self.index.grown is not None:
            self.index.grown()
        return True

    def _check_lost(self, task: Task) -> None:
        """Try to read one lost batch again, which a repair or cleanup may have restored. Raises BatchRecovered."""
        log, lost = self.index.log, self._lost
        while lost and self._lost_check_due:
            i = log.find(lost[0])
            if i == log.count or log.entry(i).base_offset > lost[0]:  # it has been deleted
                lost.popleft()
                continue
            value = self._environment.values.get(self.group, log.entry(i).slot, task, urgent=False, pinned=False)
            if value is None:
                return
            if not isinstance(value, CorgiError):
                raise BatchRecovered(f"the lost batch at offset {lost[0]} can be read again")
            lost.rotate(-1)
            self._lost_check_due = False

    def _build(self, task: Task, first: Offset, end: Offset, *, waits_for_objects: bool) -> Steps[Run | None]:
        """Index the log from ``first`` until ``end`` or until one run is full. Return None if nothing was indexed."""
        log = self.index.log
        table, sealable = Memtable(first, log.epoch_at(first)), False
        while table.end < end and not sealable:
            cost, sealable = self._read(task, table, end)
            if not (cost or sealable or waits_for_objects) and table.end < log.remote_end:
                break
            yield cost or (RECORD_COST if sealable else WAIT)
        return self._sealed(table) if table.end > first or sealable else None

    def _shrunken(self) -> Run | None:
        log = self.index.log
        if log.cleaned.commands != self._shrunk_at:
            for run in self.index.runs:
                stop = log.find(run.end)
                if stop < log.count and log.entry(stop).base_offset < run.end:
                    stop += 1  # the run ends inside this batch, which ``log_bytes`` includes
                if log.bytes_from(log.find(run.first), stop) * SHRINK_RATIO < run.footer.log_bytes:
                    return run
            self._shrunk_at = log.cleaned.commands
        return None

    def _rebuild(self, task: Task, old: Run) -> Steps[None]:
        """Replace a run in one step at the end, so that lookups never meet a hole."""
        new: list[Run] = []
        while (first := new[-1].end if new else old.first) < old.end:
            run = yield from self._build(task, first, old.end, waits_for_objects=True)
            assert run is not None, "a build that waits reaches the end or fills a run"
            new.append(run)
        self.index.replace([old], new)
        self._environment.add_to_counter("key_index_runs_shrunk")
        if self.index.shrunk is not None:
            yield from self.index.shrunk(old.first, old.end)

    def _merge(self, task: Task, runs: Sequence[Run]) -> Steps[None]:
        """Merge runs. A read that times out only postpones the merge, because consumers may not need the disk."""
        name = self._new_name()
        try:
            if not (size := (yield from self._write(task, name, merge(runs)))):
                return
            merged = Run.open(name, size, partial(self._files.read, name))
        except StalledRun, TimeoutError:
            self._environment.add_to_counter("key_index_merge_stalls")
            merged = None
        if merged is None:
            self._files.delete(name)
            self._write_failed = True
        else:
            self.index.replace(runs, [merged])
            self._environment.add_to_counter("key_index_merges")

    def _write(self, task: Task, name: str, pieces: Iterable[bytes]) -> Steps[int]:
        """Write a file, and return its size or 0 on failure. An unfinished file is deleted."""
        results: list[CorgiError | None] = []
        size, finished = 0, False

        def written(error: CorgiError | None) -> None:
            results.append(error)
            task.wake()

        self._files.delete(name)
        try:
            for piece in filter(None, pieces):
                self._files.append(name, piece, written)
                size += len(piece)
                yield STEP_COST
                while not results:
                    yield WAIT
                if results.pop() is not None:
                    self._write_failed = True
                    self._environment.add_to_counter("key_index_write_failures")
                    return 0
            finished = True
            return size
        finally:
            if not finished:
                self._files.delete(name)

    def _sealed(self, table: Memtable) -> Run:
        name, data = self._new_name(), table.encode(owner_of(self.index))
        run = Run.open(name, len(data), lambda position, length: data[position : position + length])
        assert run is not None, "a run that was just encoded can be opened"
        run.read, run.unsaved = partial(self._files.read, name), data
        return run

    def _new_name(self) -> str:
        return f"{self.index.log.topic}-{self.index.log.partition}-{next(self._environment.serials)}{SUFFIX}"


def owner_of(index: KeyIndex) -> int:
    """Return the number that marks a run as belonging to this index: it depends on seed, topic and partition."""
    return index.hash_of(b"%d-%d" % (index.log.topic, index.log.partition))
