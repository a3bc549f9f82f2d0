"""The key indexes of all queue partitions that this node hosts, and of compacted partitions that are read by key.

An index is derived state. If one of its files is damaged, the index is reopened without that run. If the disk does
not respond, it is reopened with all its runs after a pause. If its own code fails, it is discarded and rebuilt from the
log. The node keeps running in each case.
"""

import re
from collections import deque
from collections.abc import Callable, Collection, Sequence
from functools import partial
from itertools import count
from typing import override

from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, Offset
from corgi.base.ports import DerivedFiles
from corgi.broker.key_index.index import KeyIndex
from corgi.broker.key_index.indexer import RECORD_COST, SUFFIX, BatchRecovered, Environment, Indexer, owner_of
from corgi.broker.key_index.memory_files import MemoryFiles
from corgi.broker.key_index.runs import DamagedRun, Run, StalledRun, UnreadableRun
from corgi.broker.service.delivering import DeliveryService
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.service import Service
from corgi.broker.service.tasks import WAIT, Steps, Task, run_task
from corgi.core.state.partitions.index import PartitionLog
from corgi.core.state.queues.settled import Settled

SOON_S = 0.01
TICK_S = 0.25
CHECK_S = 1.0  # between periodic checks of one index
UNUSED_S = 3_600.0  # the index of a compacted partition is deleted this long after the last lookup
CHECKS_AT_ONCE = 200
MEMTABLES_POSTINGS_MAX = 1 << 20  # of all partitions together: 16 MiB, and up to 8 for their directories
SEARCH_STEP = 4_096
UNUSED_LAG = 16  # an index that nothing reads catches up after this many messages, or at its next check
_RUN_NAME = re.compile(rf"(\d+)-(\d+)-(\d+){re.escape(SUFFIX)}")
KEY_INDEX = "key index"  # the name of an index's scope


class KeyIndexes(Service):
    """Other services register callbacks here.

    Attributes:
        when_dropped: Receive each index that must not be used any more.
        when_ticked: Receive the time, about every TICK_S while there is an index.
        when_appended: Receive each partition that has changed and is read by key.
    """

    def __init__(self, host: ServiceHost, delivering: DeliveryService) -> None:
        self.indexers: dict[PartitionLog, Indexer] = {}
        self.when_dropped: list[Callable[[KeyIndex], None]] = []
        self.when_ticked: list[Callable[[float], None]] = []
        self.when_appended: list[Callable[[PartitionLog], None]] = []
        self._looked_up_at: dict[PartitionLog, float] = {}
        self._host = host
        self._seed = int.from_bytes(host.options.incarnation[:8], "little")
        self._environment = Environment(
            MemoryFiles(host.later), delivering.values, delivering.schedule.wake, host.count, count()
        )
        self._sleeping: dict[Task, None] = {}
        self._paused: dict[PartitionLog, GroupId] = {}  # after a failure, until the first check after the backoff
        self._unchecked: deque[Indexer] = deque()
        self._check_at = self._tick_at = self._due_at = 0.0
        self._may_have_grown = False  # since the memtables were last within their limit
        self._warm = False
        delivering.when_appended = self._appended

    @property
    def files(self) -> DerivedFiles:
        return self._environment.files

    def open(self, files: DerivedFiles) -> None:
        """Load the runs that a previous process left, and delete all other files. Call this once, after recovery."""
        for indexer in list(self.indexers.values()):
            self._drop(indexer, indexer.index.runs)
        sizes = files.sizes()
        matches = [match for name in sorted(sizes) if (match := _RUN_NAME.fullmatch(name))]
        serials = count(max([int(match[3]) + 1 for match in matches], default=0))
        self._environment = self._environment._replace(files=files, serials=serials)
        found: dict[tuple[int, int], list[Run]] = {}
        for match in matches:
            if run := Run.open(match[0], sizes[match[0]], partial(files.read, match[0])):
                found.setdefault((int(match[1]), int(match[2])), []).append(run)
        for group in self._host.groups:
            trusted = not self._host.options.is_memory(group.id)  # a memory topic may reuse the offsets it has lost
            for partition, log in group.machine.partitions.items() if group.is_serving else ():
                if log.settings.queues:
                    runs = self._usable(log, found.get(partition, [])) if trusted else []
                    index = self._start(group.id, log, runs).index
                    index.wanted = index.tail.first  # also what has left the disks while this node was down
        kept = {run.name for indexer in self.indexers.values() for run in indexer.index.runs}
        for name in sorted(sizes.keys() - kept):
            files.delete(name)

    def _usable(self, log: PartitionLog, runs: list[Run]) -> list[Run]:
        """Return the runs that match the log. Of overlapping runs, left by an interrupted merge, the widest is kept."""
        owner = owner_of(KeyIndex(log, self.files, self._seed))
        usable: list[Run] = []
        for run in sorted(runs, key=lambda run: (run.first, -run.end)):
            footer = run.footer
            matches = log.start < run.end <= log.end and log.epoch_at(Offset(run.end - 1)) == footer.epoch
            if matches and footer.owner == owner and footer.complete and (not usable or usable[-1].end <= run.first):
                usable.append(run)
        return usable

    def of(self, group: GroupId, log: PartitionLog) -> KeyIndex | None:
        """Return the index of a queue partition, or None while it is paused after a failure."""
        if log in self._paused or not log.open:
            return None
        indexer = self.indexers.get(log) or self._start(group, log, ())
        if indexer.index.tail.end < log.end:
            indexer.wake()
        return indexer.index

    def for_lookup(self, group: GroupId, log: PartitionLog) -> KeyIndex | None:
        """Like ``of``, for any partition. One without queues is indexed from now on, until it is no longer read."""
        index = self.of(group, log)
        if index is not None:
            self._looked_up_at[log] = self._host.clock.now()
        return index

    def catch_up(self, log: PartitionLog) -> None:
        """Index a partition's last few batches now. No task may call this."""
        indexer = self.indexers.get(log)
        if indexer is not None and indexer.index.tail.end < log.end:
            indexer.catch_up()

    def sets_of(self, group: GroupId, log: PartitionLog) -> Collection[Settled]:
        """Return the settled sets of a partition's consumer groups."""
        hosted = self._host.groups[group]
        return (
            hosted.machine.settled.by_partition.get((log.topic, log.partition), {}).values()
            if hosted.is_serving
            else ()
        )

    def _start(self, group: GroupId, log: PartitionLog, runs: Sequence[Run]) -> Indexer:
        """Start at the oldest unsettled message on the disk. Older messages are indexed in the background."""
        if not self._warm:
            self._warm = True
            self.files.warm_up()
        start = max(
            min([settled.floor for settled in self.sets_of(group, log)], default=log.start), log.start, log.remote_end
        )
        index = KeyIndex(log, self.files, self._seed, runs, start)
        indexer = self.indexers[log] = Indexer(index, group, self._environment, partial(self.failed, index))
        self.wake()
        return indexer

    def _drop(self, indexer: Indexer, deleted: Sequence[Run]) -> None:
        index = indexer.index
        del self.indexers[index.log]
        if not (index.log.open and index.log.settings.queues):
            self._looked_up_at.pop(index.log, None)
        indexer.close()
        index.replace(list(deleted))
        for dropped in self.when_dropped:
            dropped(index)

    def failed(self, index: KeyIndex, error: Exception) -> None:
        """Replace an index that raised this exception."""
        indexer = self.indexers.get(index.log)
        if indexer is None or indexer.index is not index:
            return
        if isinstance(error, StalledRun):
            self._host.count("key_index_stalls")
            self._paused[index.log] = indexer.group
            self._reopen(indexer, None).spare_disk()
        elif isinstance(error, DamagedRun | BatchRecovered):
            self._host.count("key_index_damage")
            self._host.note("key-index-damaged", indexer.group, f"{error}; indexing the log again")
            self._reopen(indexer, error.run if isinstance(error, DamagedRun) else None)
        else:
            self._host.scopes.work_failed(KEY_INDEX, index.log, error)
            self._paused[index.log] = indexer.group
            self._drop(indexer, index.runs)

    def _reopen(self, indexer: Indexer, damaged: Run | None) -> Indexer:
        """Replace an index by one with its intact runs. The new indexer must see any lost batches for itself."""
        index = indexer.index
        self._drop(indexer, [run for run in index.runs if run is damaged or not run.footer.complete])
        reopened = self._start(indexer.group, index.log, index.runs)
        reopened.index.oldest_keys = index.oldest_keys
        return reopened

    def _appended(self, group: GroupId, log: PartitionLog) -> None:
        indexer = self.indexers.get(log)
        self._may_have_grown |= indexer is not None
        if indexer is not None and (not log.open or indexer.diverged):
            self._drop(indexer, indexer.index.runs)
            indexer = None
        if indexer is None:
            if log.settings.queues:
                self.of(group, log)
        elif log in self._looked_up_at:
            indexer.wake()
            for appended in self.when_appended:
                appended(log)
        elif indexer.index.grown is not None or log.end - indexer.index.tail.end >= UNUSED_LAG:
            self._host.later(indexer.wake)  # so that the publisher's reply does not wait for indexing and dispatch

    # -- searching ----------------------------------------------------------------------------------------------------

    async def search(self, group: GroupId, log: PartitionLog, key: bytes, limit: int) -> list[Offset]:
        """Return the newest ``limit`` offsets of a key, ascending, once the index covers the whole log.

        If the partition is deleted or moved away first, the result is empty.
        """
        self.of(group, log)  # an index that lags catches up before the search starts
        steps = partial(self._search, group, log, key, log.end, limit)
        try:
            return await run_task(steps, self._environment.wake, urgent=True)
        except Exception as error:  # noqa: BLE001 - passed to the scope
            self._host.scopes.work_failed("key search", log, error)
            raise CorgiError("timeout", "the search by key has failed; the node's log has the cause") from None

    def _search(
        self, group: GroupId, log: PartitionLog, key: bytes, end: Offset, limit: int, task: Task
    ) -> Steps[list[Offset]]:
        offsets: list[int] | None = None
        while offsets is None and log.open:
            index = self.of(group, log)
            if index is None or index.awaits(0, end):
                self.wake_soon(task)
                yield WAIT
                continue
            try:
                offsets = yield from _newest(index, index.names_of_key(key), end, limit)
            except UnreadableRun as error:
                self.failed(index, error)
            if self.of(group, log) is not index:
                offsets = None
        return [Offset(offset) for offset in offsets or () if offset >= log.start]

    def wake_soon(self, task: Task) -> None:
        """Wake a task that is waiting for an index to catch up."""
        self._sleeping[task] = None
        self._due_at = min(self._due_at, self._host.clock.now() + SOON_S)
        self.wake()

    # -- time ---------------------------------------------------------------------------------------------------------

    @override
    def advance(self, now: float) -> None:
        if now < self._due_at or not (self.indexers or self._paused or self._sleeping):
            return
        sleeping, self._sleeping = self._sleeping, {}
        for task in sleeping:
            task.wake()
        if now >= self._tick_at:
            self._tick_at = now + TICK_S
            for ticked in self.when_ticked:
                ticked(now)
        if now >= self._check_at and not self._unchecked:
            self._check_at = now + CHECK_S
            paused, self._paused = self._paused, {}
            for log, group in paused.items():
                if self._host.scopes.is_set_aside(KEY_INDEX, log):
                    self._paused[log] = group
                else:
                    self.of(group, log)
            self._unchecked += [
                one for log, one in self.indexers.items() if not (log.settings.queues and one.is_at_rest)
            ]
            self._may_have_grown = True
        for _ in range(min(CHECKS_AT_ONCE, len(self._unchecked))):
            self._check(self._unchecked.popleft())
        self._may_have_grown = self._may_have_grown and self._limit_memory()
        self._due_at = now + SOON_S if self._may_have_grown or self._unchecked else self._tick_at

    def _check(self, indexer: Indexer) -> None:
        log = indexer.index.log
        if self.indexers.get(log) is indexer:
            now = self._host.clock.now()
            unused = not log.settings.queues and now - self._looked_up_at.setdefault(log, now) > UNUSED_S
            if unused or not log.open:
                self._drop(indexer, indexer.index.runs)
            else:
                indexer.retry()

    def _limit_memory(self) -> bool:
        """Seal the largest memtable if all of them together are too large, and return whether they were."""
        if sum([len(indexer.index.tail.hashes) for indexer in self.indexers.values()]) <= MEMTABLES_POSTINGS_MAX:
            return False
        largest = max(self.indexers.values(), key=lambda indexer: len(indexer.index.tail.hashes))
        try:
            largest.seal()
        except Exception as error:  # noqa: BLE001 - see the module
            self.failed(largest.index, error)
        return True

    @override
    def next_deadline(self) -> float | None:
        """The ticks run with the patrols, so that they do not wake an idle node."""
        return self._due_at if self._sleeping or (self._due_at != self._tick_at and self.indexers) else None

    @override
    def gauges(self) -> dict[str, float]:
        indexes = [indexer.index for indexer in self.indexers.values()]
        return {
            "key_index_runs": sum(len(index.runs) for index in indexes),
            "key_index_bytes": sum(run.size for index in indexes for run in index.runs),
            "key_index_lag": sum(max(index.log.end - index.covered_to(_needed_from(index)), 0) for index in indexes),
        }


def _needed_from(index: KeyIndex) -> Offset:
    return min(index.wanted, index.log.remote_end)


def _newest(index: KeyIndex, names: Sequence[int], end: Offset, limit: int) -> Steps[list[int]]:
    found: list[int] = []
    for name in names:
        first = index.log.start
        while first < end:
            offsets, first = index.find(name, first, end, SEARCH_STEP)
            found = sorted(found + offsets)[-limit:]
            yield (len(offsets) + 1) * RECORD_COST
    return found
