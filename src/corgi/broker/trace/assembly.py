"""Assembly of the traces of some messages of one partition, from the messages, the history and the current state."""

from collections.abc import Callable, Container, Sequence
from typing import NamedTuple

from corgi.base.batches.batch import ATTRIBUTE_CONTROL, ATTRIBUTE_TRANSACTIONAL, BatchHeader, parse_header
from corgi.base.batches.chunks import Provenance
from corgi.base.batches.compiled_codec import DecodedRecord
from corgi.base.errors import CorgiError
from corgi.base.ids import CHECKPOINTS, Offset, TopicId
from corgi.base.jobs.job_headers import priority_of
from corgi.base.jobs.origin_headers import describe_origin
from corgi.base.limits import MIB
from corgi.base.support.offset_ranges import contains
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.trace.index import Builder, HistoryIndexes, Segment
from corgi.broker.trace.jobs import READ_BATCHES_MAX, Job, StoredBatch, entry_of, pick, read_one, read_some
from corgi.broker.trace.outcomes import Outcome, outcomes_of
from corgi.broker.trace.provenance import Source, provenance_of, source_of
from corgi.broker.trace.timeline import Timeline
from corgi.core.state.partitions.index import PartitionLog
from corgi.core.state.queues.settled import Settled
from corgi.core.state.queues.settlement_records import Settlement
from corgi.core.state.queues.trace_notes import DetailedCheckpoint, HistoryRecord, TraceNote, read_history_batch
from corgi.wire.trace_messages import EventInfo, RecordInfo, TraceInfo

REPLY_BYTES_MAX = 4 * MIB  # of the messages in one reply, unless the first one is larger
WORK_PER_STEP = 500  # units of about two microseconds

Producer = tuple[int, int]  # ID and epoch
InFlight = Callable[[TopicId, int, int], list[tuple[str, str]]]  # topic, partition, offset -> (group, worker)
HasTakers = Callable[[TopicId, int, str], bool]  # topic, partition, group -> whether it consumes without a session


class Assembled(NamedTuple):
    """A trace, and the producer whose name its first event still lacks. The rest is as in Timeline."""

    trace: TraceInfo
    producer: Producer | None
    with_results: Container[str] = ()
    job_token: bytes | None = None
    endings: Sequence[tuple[int, EventInfo]] = ()
    late_starters: Container[str] = ()


class _Message(NamedTuple):
    """``slot`` is where it was first stored, or 0 if that is not known any more."""

    record: DecodedRecord | None = None
    events: tuple[EventInfo, ...] = ()
    producer: Producer | None = None
    slot: int = 0
    undeliverable: bool = False  # a transaction marker


def record_info(record: DecodedRecord) -> RecordInfo:
    return RecordInfo(record.timestamp, record.key, record.value, tuple(record.headers))


def producer_of(header: BatchHeader) -> Producer:
    """Return the key of the producer's name. A producer without transactions may raise its epoch on its own."""
    return header.producer_id, header.producer_epoch if header.attributes & ATTRIBUTE_TRANSACTIONAL else 0


class Assembly:
    """One request. The history is read up to the moment at which the state is captured, so that the two agree."""

    def __init__(
        self,
        host: ServiceHost,
        indexes: HistoryIndexes,
        in_flight: InFlight,
        group: PaxosGroup,
        log: PartitionLog,
        has_takers: HasTakers = lambda *_: True,
    ) -> None:
        self._has_takers = has_takers
        self._host = host
        self._indexes = indexes
        self._in_flight = in_flight
        self._group = group
        self._log = log
        self._history = group.machine.partitions[CHECKPOINTS, int(group.id)]
        self._messages: dict[int, _Message] = {}
        self._timelines: dict[int, Timeline] = {}
        self._slices: dict[str, int] = {}
        self._notes: set[tuple[str, str]] = set()
        self._history_start_ms = 0
        self._work = 0

    def run(self, offsets: Sequence[int], traceback_of: str = "") -> Job[list[Assembled]]:
        """Return the traces of ``offsets``, or of the first of them if the messages are large.

        Raises:
            CorgiError: "offset-out-of-range" if an offset does not exist yet, or an error from reading the log.
        """
        if offsets[-1] >= self._log.end:
            raise CorgiError("offset-out-of-range", f"the partition ends before offset {self._log.end}")
        yield from self._read_messages(offsets)
        for offset, message in self._messages.items():
            info = None if message.record is None else record_info(message.record)
            aborted = message.undeliverable or any(event.kind == "aborted" for event in message.events)
            self._timelines[offset] = Timeline(offset, info, complete=True, aborted=aborted, traceback_of=traceback_of)
        place, machine, now_ms = (self._log.topic, self._log.partition), self._group.machine, self._host.wall_ms()
        cursors = dict(machine.cursors.by_partition.get(place, {}))
        sets = dict(machine.settled.by_partition.get(place, {}))
        results_group, expected = self._log.settings.results_group, self._with_results_group(sets)
        attended = {name for name, one in expected.items() if one.workers or self._has_takers(*place, name)}
        for name, slice_ in cursors:
            self._slices[name] = max(self._slices.get(name, 0), slice_ + 1)
        holders = {offset: self._in_flight(*place, offset) for offset in self._timelines}
        elapsed_ms = self._host.elapsed_ms(self._group.id)
        yield from self._read_history(self._history.end)
        for offset, timeline in self._timelines.items():
            for (name, slice_), cursor in cursors.items():
                if cursor.offset >= 0:
                    covered = offset < cursor.offset or contains(cursor.ranges, offset)
                    timeline.cursor_state(name, slice_, self._slices[name], now_ms, covered=covered)
                yield from self._spend(1)
            for name, settled in expected.items():
                if name in sets:
                    timeline.settled_state(name, now_ms, settled=settled.has(offset))
                if not settled.has(offset) and name not in dict(holders[offset]):
                    tried = settled.tries.get(offset)
                    is_due = tried is None or tried.not_before_ms <= elapsed_ms
                    timeline.waiting_state(
                        name, settled.controls, now_ms, is_due=is_due, has_worker=name in attended,
                        has_callers=name == results_group,
                    )  # fmt: skip
                yield from self._spend(1)
            for name, worker in holders[offset]:
                timeline.in_flight(name, worker, now_ms)
        traces = []
        for timeline in self._timelines.values():
            traces.append(self._assembled(timeline))
            yield from self._spend(len(traces[-1].trace.events))
        return traces

    def _assembled(self, timeline: Timeline) -> Assembled:
        message = self._messages[timeline.offset]
        events = (*message.events, *timeline.events(self._history_start_ms))
        start_ms = 0 if timeline.complete else self._history_start_ms
        trace = TraceInfo(timeline.offset, timeline.record, events, start_ms)
        return Assembled(
            trace, message.producer, timeline.with_results, timeline.job_token, timeline.endings, timeline.late_starters
        )

    def _spend(self, work: int) -> Job[None]:
        self._work += work
        if self._work >= WORK_PER_STEP:
            self._work = 0
            yield None

    # -- the messages -------------------------------------------------------------------------------------------------

    def _with_results_group(self, sets: dict[str, Settled]) -> dict[str, Settled]:
        """Add the consumer group that callers wait for, which has no set before its first worker."""
        name = self._log.settings.results_group
        if not name or self._log.mirror is not None:
            return sets
        return sets | {name: self._group.machine.settled_set(name, self._log)}

    def _read_messages(self, offsets: Sequence[int]) -> Job[None]:
        size = 0
        for first in offsets:
            if first in self._messages:
                continue
            batch = yield from read_one(self._group, self._log, first)
            if batch is None or parse_header(batch.data).attributes & ATTRIBUTE_CONTROL:
                self._messages[first] = _Message(undeliverable=batch is not None)
                continue
            inside = [offset for offset in offsets if first <= offset < batch.entry.base_offset + batch.entry.records]
            records, origin = (yield from pick(batch, inside)), provenance_of(batch)
            for offset in inside:
                record = records.get(offset)
                size += 0 if record is None else _size(record)
                if self._messages and size > REPLY_BYTES_MAX:
                    return
                self._messages[offset] = _Message() if record is None else self._message(batch, origin, offset, record)

    def _message(self, batch: StoredBatch, origin: Provenance, offset: int, record: DecodedRecord) -> _Message:
        slot, header = origin.slot if origin.node else 0, parse_header(batch.data)
        if (source := source_of(origin)) is not None:
            made = self._made(source, offset - batch.entry.base_offset, record.timestamp, origin.node)
            return _Message(record, (made,), None, slot)
        priority = priority_of(record.headers) if self._log.settings.priorities > 1 else None
        details = (describe_origin(record.headers), "" if priority is None else f"priority {priority}")
        text = ", ".join(filter(None, details))
        events = [EventInfo(record.timestamp, "published", text=text, node=origin.node)]
        transactions = self._log.transactions
        if transactions is not None and header.attributes & ATTRIBUTE_TRANSACTIONAL:
            if transactions.hides(header.producer_id, Offset(offset)):
                events.append(EventInfo(record.timestamp, "aborted", text="its transaction was aborted"))
            elif transactions.open.get(header.producer_id, offset + 1) <= offset:
                events.append(EventInfo(self._host.wall_ms(), "uncommitted", text="its transaction is still open"))
        return _Message(record, tuple(events), producer_of(header) if header.producer_id >= 0 else None, slot)

    def _made(self, source: Source, position: int, timestamp: int, node: int) -> EventInfo:
        """Return the first event of a result. It names the source message only if that is recorded."""
        if source.topic is None:
            return EventInfo(timestamp, "made", source.group, text="from several partitions", node=node)
        topic = self._host.meta.topics.by_id.get(TopicId(source.topic))
        name = "?" if topic is None else topic.name
        if source.offsets is None:
            text = f"from {name}, partition {source.partition}"
            return EventInfo(timestamp, "made", source.group, source.by, text=text, node=node)
        places = ((name, source.partition, source.offsets[position]),)
        return EventInfo(timestamp, "made", source.group, source.by, places=places, node=node)

    # -- the history --------------------------------------------------------------------------------------------------

    def _read_history(self, end: int) -> Job[None]:
        history, offsets = self._history, list(self._timelines)
        position: int = 0
        builder: Builder | None = None
        while True:
            if position < history.start:
                position = history.start
                self._missing_before(position)
            if position >= end:
                return
            segment = self._indexes.current(self._group.id, history).at(position)
            if isinstance(segment, int):
                job = self._index(position, segment, builder)
                builder = yield from self._indexes.fill(self._host.steps, self._group, history, position, job)
                segment = builder.segment
            stop = min(segment.end, end)
            if segment.lost >= position:
                self._missing_before(segment.lost + 1)
            found = segment.lookup(self._log.topic, self._log.partition, offsets)
            yield from self._read_records([offset for offset in found if position <= offset < stop], segment)
            yield from self._spend(5 + len(offsets) * len(segment.levels) // 2)
            position = stop

    def _index(self, first: int, end: int, earlier: Builder | None) -> Job[Builder]:
        """Index the next segment of a gap by reading all of its records."""
        builder = Builder(first, earlier)
        history, segment = self._history, builder.segment
        while history.start <= segment.end < end and not segment.full:
            at = history.find(Offset(segment.end))
            entries = [history.entry(i) for i in range(at, at + min(READ_BATCHES_MAX, end - segment.end))]
            for batch in (yield from read_some(self._group, history, entries)):
                builder.add(None if batch is None or batch.value is None else read_history_batch(batch.data))
                if builder.segment.full:
                    break
                yield from self._spend(0 if batch is None else batch.entry.length // 50)
        self._indexes.current(self._group.id, history).insert(segment)
        self._indexes.enforce_limit()
        return builder

    def _read_records(self, offsets: list[int], segment: Segment) -> Job[None]:
        done = 0
        while done < len(offsets):
            if offsets[done] < self._history.start:
                self._missing_before(offsets[done] + 1)
                done += 1
                continue
            entries = [entry_of(self._history, offset) for offset in offsets[done : done + READ_BATCHES_MAX]]
            for batch in (yield from read_some(self._group, self._history, list(filter(None, entries)))):
                record = None if batch is None or batch.value is None else read_history_batch(batch.data)
                if batch is None or record is None:
                    self._missing_before(offsets[done] + 1)
                elif (record.key.topic, record.key.partition) == (self._log.topic, self._log.partition):
                    yield from self._apply(batch, record, first=offsets[done] in segment.without_predecessor)
                done += 1

    def _missing_before(self, offset: int) -> None:
        """Note that history records before ``offset`` are gone.

        They can concern only messages that were stored no later than the first record that is left.
        """
        entry = entry_of(self._history, max(offset, self._history.start))
        time_ms = self._host.wall_ms() if entry is None else entry.max_timestamp
        self._history_start_ms = max(self._history_start_ms, time_ms)
        for at, timeline in self._timelines.items():
            if entry is None or self._messages[at].slot <= entry.slot:
                timeline.gap()

    def _apply(self, batch: StoredBatch, record: HistoryRecord, *, first: bool) -> Job[None]:
        body, name = record.body, record.key.group
        if isinstance(body, TraceNote):
            if (name, body.id) in self._notes:
                return
            self._notes.add((name, body.id))
        outcomes: dict[int, Outcome] = {}
        if isinstance(body, DetailedCheckpoint) or (isinstance(body, Settlement) and body.done):
            records = {offset: message.record for offset, message in self._messages.items()}
            outcomes = yield from outcomes_of(self._group, self._host.meta.topics, batch, record, records)
        for offset, timeline in self._timelines.items():
            timeline.position = batch.entry.base_offset
            if isinstance(body, Settlement):
                if self._messages[offset].slot <= batch.entry.slot:  # a reset may name an offset that did not exist yet
                    timeline.settlement(record, body, outcomes.get(offset))
            elif isinstance(body, DetailedCheckpoint):
                timeline.checkpoint(record, body, outcomes.get(offset), self._slices.get(name, 0), first=first)
            elif isinstance(body, TraceNote):
                timeline.note(record, body)
            else:
                timeline.deleted(record)
            yield from self._spend(1 + batch.entry.length // 500)


def _size(record: DecodedRecord) -> int:
    headers = sum(len(name) + len(value or b"") for name, value in record.headers)
    return len(record.key or b"") + len(record.value or b"") + headers
