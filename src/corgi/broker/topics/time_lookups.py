"""Lookups by time in a local replica, with Kafka's results, for every protocol.

The result is the first stored record at or after the log start whose timestamp is not older. Transaction markers and
aborted records count. The index gives only a lower bound, because its timestamps include removed records and a batch
header may claim more than its records have. So a search reads batches from there on until it finds the record.

A batch without a maximum timestamp is indexed under the time at which it was stored. Nodes fill that field in, but
stored batches of sarama before 1.45.1 lack it. If their producer's clock was ahead, the index leads past the record,
so a search steps back over such batches for as long as they have a match.

A batch that is lost or cannot be decoded counts as a match, so that a reader meets its error instead of skipping it.

Invariant: a step reads about STEP_BYTES, and a search ends by its deadline. What it has learned by then is kept
(``state.partitions.time_bounds``), so a retry continues from there.
"""

from collections.abc import Callable, Generator, Iterator
from typing import NamedTuple, override

from corgi.base.batches.batch import parse_header
from corgi.base.cluster.command import Buffer
from corgi.base.errors import OK, OVERLOADED, TIMEOUT, CorgiError
from corgi.base.ids import GroupId, Offset
from corgi.base.limits import KIB
from corgi.base.ports import ClientSession
from corgi.base.records import iter_batch
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.service import Service
from corgi.core.delivery.reads import slots_after
from corgi.core.delivery.values import Values
from corgi.core.state.partitions.index import Entry, PartitionLog
from corgi.core.state.partitions.time_bounds import TimeBounds

NEWEST = -1  # in place of a time: the first of the records with the highest timestamp
NO_TIME = -1
SEARCHES_MAX = 20_000  # running searches per client
STEP_BYTES = 48 * KIB  # about a millisecond of work with small records
BATCH_COST_BYTES = KIB  # charged for a batch of which only the header is read
BOUND_BATCHES = 256  # a search records a bound after this many batches
CHECK_S = 0.050  # interval between checks for timeouts


class Found(NamedTuple):
    """The result of a lookup. Without a matching record, ``offset`` is the end offset and ``time_ms`` is -1."""

    error: int
    offset: Offset = Offset(-1)
    time_ms: int = -1


Scan = Generator[bool, None, Found]  # yields True to wait for a value, and False after a step's worth of work


class TimeLookups(Service):
    """Runs the searches of all clients."""

    def __init__(self, host: ServiceHost, values: Values) -> None:
        self._host = host
        self._values = values
        self._by_client: dict[ClientSession, dict[_Search, None]] = {}
        self._check_at = 0.0

    def find(
        self,
        client: ClientSession,
        group: GroupId,
        log: PartitionLog,
        time_ms: int,
        deadline: float,
        done: Callable[[Found], None],
    ) -> None:
        """Look up a time, or NEWEST. ``done`` is called once, possibly at once, unless the client disconnects."""
        running = self._by_client.setdefault(client, {})
        self.wake()
        if len(running) >= SEARCHES_MAX:
            done(Found(OVERLOADED))
            return

        def ended(found: Found) -> None:
            del running[search]
            if not running:
                del self._by_client[client]
            done(found)

        search = _Search(self._host, self._values, group, log, time_ms, deadline, ended)
        running[search] = None
        search.value_ready()

    @override
    def client_closed(self, client: ClientSession) -> None:
        for search in self._by_client.pop(client, ()):
            search.cancel()

    @override
    def advance(self, now: float) -> None:
        if self._by_client and now >= self._check_at:
            self._check_at = now + CHECK_S
            for search in [one for running in self._by_client.values() for one in running if now >= one.deadline]:
                search.end(Found(TIMEOUT))

    @override
    def next_deadline(self) -> float | None:
        return max(self._check_at, self._host.clock.now()) if self._by_client else None


class _Search:
    """One lookup, among the records that were stored when it began."""

    def __init__(
        self,
        host: ServiceHost,
        values: Values,
        group: GroupId,
        log: PartitionLog,
        time_ms: int,
        deadline: float,
        done: Callable[[Found], None],
    ) -> None:
        self.deadline = deadline
        self._host = host
        self._values = values
        self._group = group
        self._log = log
        self._end = log.end
        self._done: Callable[[Found], None] | None = done
        self._waiting = True
        self._is_dated = False  # the match is in a batch with a maximum timestamp
        self._scan = self._newest() if time_ms == NEWEST else self._first(time_ms, time_ms)

    def value_ready(self) -> None:
        if self._waiting:
            self._waiting = False
            self._host.steps.run(self._run())

    def cancel(self) -> None:
        self._done = None
        self._values.forget(self)

    def end(self, found: Found) -> None:
        done = self._done
        self.cancel()
        if done is not None:
            done(found)

    def _run(self) -> Iterator[None]:
        while self._done is not None:
            try:
                self._waiting = next(self._scan)
            except StopIteration as over:
                self.end(over.value)
                return
            if self._waiting:
                return
            yield

    def _newest(self) -> Scan:
        """Look for the index's highest timestamp. If no record has it, read all that may beat the last batch."""
        log = self._log
        if not log.count:
            return Found(OK, self._end)
        last = log.entry(log.count - 1)
        found = yield from self._first(last.max_timestamp, last.max_timestamp)
        if found.error or self._is_dated:
            return found
        in_last = yield from self._read_from(last.base_offset, None, 0, None)
        found = in_last if in_last.error else (yield from self._first(max(0, in_last.time_ms), None))
        return found if found.error or found.time_ms >= in_last.time_ms else in_last

    def _first(self, from_ms: int, enough_ms: int | None) -> Scan:
        """Skip the prefix that is known to be older than ``from_ms``, and read the rest."""
        log = self._log
        i = log.find_time(from_ms)
        position = log.entry(i).base_offset if i < log.count else log.end
        bound_ms = log.entry(i - 1).max_timestamp if i else -1
        if log.time_bounds is not None and (known := log.time_bounds.older_than(from_ms))[0] > position:
            position, bound_ms = known
        found = yield from self._read_from(position, bound_ms, from_ms, enough_ms)
        if found.error or enough_ms is None or self._is_dated:
            return found
        return (yield from self._step_back(found, enough_ms))

    def _step_back(self, found: Found, from_ms: int) -> Scan:
        """Return the first match in the batches without a maximum timestamp that directly precede ``found``."""
        position, distance = min(found.offset, self._end), 1
        while position > self._log.start:
            probe = Offset(max(self._log.start, position - distance))
            read = yield from self._batch_at(probe, NO_TIME)
            if isinstance(read, Found):
                return read if read.error else found
            if read is None or read[0].base_offset >= position:  # a gap in the offsets
                if probe == self._log.start:
                    break
                distance *= 2
                continue
            entry, batch = read
            is_undated = parse_header(batch).max_timestamp < 0
            matches = [Found(OK, *one) for one in self._times(entry, batch) if one[1] >= from_ms] if is_undated else []
            if not matches:
                break
            found, position, distance = matches[0], entry.base_offset, 1
            yield False
        return found

    def _read_from(self, position: Offset, bound_ms: int | None, from_ms: int, enough_ms: int | None) -> Scan:
        """Return the first record that reaches ``enough_ms``. With None, return the newest that reaches ``from_ms``.

        ``bound_ms`` is an upper bound on the timestamps below ``position``, if one is known.
        """
        best, batches, work = Found(OK, self._end), 0, 0
        while True:
            read = yield from self._batch_at(position, from_ms)
            if read is None or isinstance(read, Found):
                return read or best
            entry, batch = read
            if bound_ms is not None and entry.base_offset > position:
                bound_ms = max(bound_ms, min(from_ms - 1, entry.max_timestamp))  # for the batches skipped in a chunk
            newest_ms = parse_header(batch).max_timestamp
            if newest_ms >= from_ms or newest_ms < 0:
                is_dated = newest_ms >= 0
                work += entry.length
                newest_ms = -1
                for offset, time_ms in self._times(entry, batch):
                    if enough_ms is not None and time_ms >= enough_ms:
                        self._is_dated = is_dated
                        return Found(OK, offset, time_ms)
                    if time_ms >= from_ms:
                        best, from_ms = Found(OK, offset, time_ms), time_ms + 1
                    newest_ms = max(newest_ms, time_ms)
            position = Offset(entry.base_offset + entry.records)
            batches += 1
            if bound_ms is not None:
                bound_ms = max(bound_ms, newest_ms)
                if not batches % BOUND_BATCHES:
                    self._learn(position, bound_ms)
            work += BATCH_COST_BYTES
            if work >= STEP_BYTES:
                work = 0
                yield False

    def _batch_at(
        self, position: Offset, from_ms: int
    ) -> Generator[bool, None, tuple[Entry, memoryview] | Found | None]:
        """Return the next batch, None at the end, or the result of the search if the batch cannot be read.

        In a chunk, batches that are known to be older than ``from_ms`` are skipped.
        """
        log, waited = self._log, False
        while log.open:
            i = log.find(position)  # the index may have changed during a wait
            if i >= log.count or (entry := log.entry(i)).base_offset >= self._end:
                return None
            entry = self._values.part_of(self._group, log, entry, position, from_ms)
            value = self._values.get(self._group, entry.slot, self, urgent=False)
            if value is None:
                self._values.ahead(self._group, slots_after(log, i, entry.slot))
                waited = True
                yield True
                continue
            if waited:
                self._values.forget(self)  # compaction may have moved the batch out of the awaited value
            if not isinstance(value, CorgiError):
                entry = _batch_from(entry, value, position, from_ms)
                return (entry, entry.data(value)) if entry.base_offset < self._end else None
            if value.code != "record-lost":
                return Found(value.kind.number)
            return Found(OK, Offset(max(entry.base_offset, log.start)), entry.max_timestamp)
        return Found(log.why_ended[0])

    def _times(self, entry: Entry, batch: memoryview) -> Iterator[tuple[Offset, int]]:
        """Yield the offset and timestamp of the batch's records from the log start on. Each is decoded only then."""
        header, start = parse_header(batch), self._log.start
        shift = entry.base_offset - header.base_offset
        try:
            for one in iter_batch(batch, checked=True, lenient=True):
                if one.offset + shift >= start:
                    yield Offset(one.offset + shift), one.timestamp
        except CorgiError:
            yield Offset(max(entry.base_offset, start)), header.max_timestamp

    def _learn(self, position: Offset, bound_ms: int) -> None:
        log = self._log
        if log.time_bounds is None:
            log.time_bounds = TimeBounds()
        log.time_bounds.add(position, bound_ms, log.start)


def _batch_from(entry: Entry, value: Buffer, position: Offset, from_ms: int) -> Entry:
    """Return the entry's first batch from ``position`` on that may reach ``from_ms``, or else its last one."""
    if not entry.chunk:
        return entry
    directory = entry.directory(value)
    number = max(directory.find(position), directory.find_time(from_ms))
    return entry.numbered(value, directory, min(number, directory.count - 1))
