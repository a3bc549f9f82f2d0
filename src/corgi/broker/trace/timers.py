"""Traces of delayed messages that are not in their topic: pending and cancelled timers.

They are read from `__delay`, where a timer is one record, and its end is a tombstone with the same key. Compaction
removes both some time after the end. The parts of a split timer share its record, and each has its own tombstone.
"""

from msgspec.structs import replace

from corgi.base.batches.compiled_codec import DecodedRecord
from corgi.base.errors import OK
from corgi.base.ids import DELAY, Offset
from corgi.base.records import iter_batch, may_hold
from corgi.broker.service.host import PaxosGroup
from corgi.broker.trace.assembly import REPLY_BYTES_MAX, record_info
from corgi.broker.trace.filters import in_time, matches, may_match
from corgi.broker.trace.jobs import READ_BATCHES_MAX, Job, pick, read_one, read_some
from corgi.broker.trace.search import Scan
from corgi.core.state.delays.timer_keys import current_key, public_id
from corgi.core.state.delays.timer_parts import part_ids, whole_id_of
from corgi.core.state.delays.timers import head_of, is_cancellation, message_count, message_of, part_count
from corgi.core.state.partitions.index import PartitionLog
from corgi.wire.trace_messages import EventInfo, FindMessages, FindMessagesReply, TraceInfo

ENDS_MAX = 20_000  # tombstones that one request remembers


def find_timers(group: PaxosGroup, request: FindMessages) -> Job[FindMessagesReply]:
    """Search the timers of a partition backwards, by the time at which they were scheduled."""
    log = group.machine.partitions[DELAY, int(group.id)]
    if request.timer is not None:
        request = replace(request, timer=current_key(group.machine.timers.by_id, request.timer, request.partition))
    pending = None if request.timer is None else group.machine.timers.by_id.get(request.timer)
    if pending is not None:
        stored = yield from read_one(group, log, pending.offset)
        timer = None if stored is None else (yield from pick(stored, [pending.offset])).get(pending.offset)
        if timer is not None:
            traces_of = _traces if timer.key == request.timer else _part_traces
            return FindMessagesReply(OK, timers=tuple(traces_of(request, timer) if _is_wanted(request, timer) else ()))
    return (yield from _TimerSearch(group, log, request).run())


class _TimerSearch:
    """One request. Reading backwards from the end of the log, it sees each tombstone before its timer."""

    def __init__(self, group: PaxosGroup, log: PartitionLog, request: FindMessages) -> None:
        self._group = group
        self._log = log
        self._request = request
        self._ends: dict[bytes, EventInfo] = {}

    def run(self) -> Job[FindMessagesReply]:
        request = self._request
        scan = Scan(self._group, self._log, replace(request, until_ms=-1))
        traces: list[TraceInfo] = []
        size = 0
        while not scan.exhausted and size < REPLY_BYTES_MAX and len(self._ends) < ENDS_MAX:
            for batch in (yield from scan.read(scan.earlier())):
                if request.timer is not None and not may_hold(batch.data, whole_id_of(request.timer) or request.timer):
                    continue
                for offset, record in (yield from scan.select(batch, self._is_relevant, batch.entry.records)):
                    if record.value is None:
                        self._ends[record.key or b""] = _end_event(record)
                    else:
                        found = yield from self._traces_of(offset, record)
                        size += len(record.value) if found else 0
                        traces += found
                    if traces and request.timer is not None:
                        return FindMessagesReply(OK, timers=tuple(traces[: request.limit]))
                    is_single = record.value is not None and message_count(record.value) == 1
                    if is_single and (len(traces) >= request.limit or size >= REPLY_BYTES_MAX):
                        return FindMessagesReply(OK, timers=tuple(traces), resume=offset)
                    if len(traces) >= request.limit:  # no position lies inside a record
                        return FindMessagesReply(OK, timers=tuple(traces[: request.limit]))
        return FindMessagesReply(OK, timers=tuple(traces), resume=scan.resume)

    def _is_relevant(self, record: DecodedRecord) -> bool:
        if record.value is not None:
            return _is_wanted(self._request, record)
        return is_cancellation(record) if self._request.timer is None else record.key == self._request.timer

    def _traces_of(self, offset: int, timer: DecodedRecord) -> Job[list[TraceInfo]]:
        """Return the traces of a timer's record, with their ends."""
        id_ = timer.key or b""
        traces: list[TraceInfo] = []
        if not (yield from self._is_split(offset, timer)):
            if self._request.timer in (None, id_) and (traces := _traces(self._request, timer)):
                return (yield from self._with_end(offset, id_, traces))
            return []
        for trace in reversed(_part_traces(self._request, timer)):
            traces += yield from self._with_end(offset, trace.timer, [trace])
            if len(traces) >= self._request.limit:
                break
        return traces

    def _is_split(self, offset: int, timer: DecodedRecord) -> Job[bool]:
        id_ = timer.key or b""
        pending = self._group.machine.timers.by_id
        count = message_count(timer.value or b"")
        if count < 2 or id_ in pending:
            return False
        if any(map(pending.__contains__, part_ids(id_, count))):
            return True
        tombstone = yield from _end_of(self._group, self._log, offset, id_)
        return tombstone is not None and part_count(tombstone) > 0

    def _with_end(self, offset: int, id_: bytes, traces: list[TraceInfo]) -> Job[list[TraceInfo]]:
        """Add how the timer ended. A search omits timers that fired, because it finds their messages in the topic."""
        state = self._group.machine.timers.by_id.get(id_)
        if state is not None and state.offset == offset:
            return traces
        end = self._ends.pop(id_, None)
        if end is None and (self._request.before >= 0 or self._request.timer is not None):
            tombstone = yield from _end_of(self._group, self._log, offset, id_)  # this request has not read that far
            end = None if tombstone is None else _end_event(tombstone)
        if end is None or (end.kind == "released" and self._request.timer is None):
            return []
        return [replace(trace, events=(*trace.events, end)) for trace in traces]


def _is_wanted(request: FindMessages, timer: DecodedRecord) -> bool:
    if timer.value is None or head_of(timer.value)[1:] != (request.topic, request.partition):
        return False
    if request.timer is not None:
        return timer.key in (request.timer, whole_id_of(request.timer))
    return in_time(request, timer.timestamp) and may_match(request, message_of(timer.value))


def _end_event(tombstone: DecodedRecord) -> EventInfo:
    return EventInfo(tombstone.timestamp, "cancelled" if is_cancellation(tombstone) else "released")


def _end_of(group: PaxosGroup, log: PartitionLog, offset: int, id_: bytes) -> Job[DecodedRecord | None]:
    """Return the tombstone that follows the timer at ``offset``."""
    position = offset + 1
    while (first := log.find(Offset(position))) < log.count:
        entries = [log.entry(i) for i in range(first, min(first + READ_BATCHES_MAX, log.count))]
        batches = yield from read_some(group, log, entries)
        position = entries[len(batches) - 1].base_offset + entries[len(batches) - 1].records
        for batch in batches:
            if batch is not None and batch.value is not None and may_hold(batch.data, id_):
                for at, record in batch.records():
                    if at > offset and record.key == id_:
                        return record if record.value is None else None
    return None


def _traces(request: FindMessages, timer: DecodedRecord) -> list[TraceInfo]:
    """Return a trace for each matching message of a timer. Only one from before feature level 6 has several."""
    value = timer.value or b""
    events = (EventInfo(timer.timestamp, "scheduled", again=head_of(value)[0]),)
    records = [record for record in iter_batch(message_of(value), checked=True) if matches(request, record)]
    id_ = public_id(timer.key or b"")
    return [TraceInfo(-1, record_info(record), events, timer=id_) for record in records[-request.limit :]]


def _part_traces(request: FindMessages, timer: DecodedRecord) -> list[TraceInfo]:
    """Return a trace for each matching part of a split timer."""
    value = timer.value or b""
    events = (EventInfo(timer.timestamp, "scheduled", again=head_of(value)[0]),)
    parts = zip(
        part_ids(timer.key or b"", message_count(value)), iter_batch(message_of(value), checked=True), strict=False
    )
    return [
        TraceInfo(-1, record_info(record), events, timer=id_)
        for id_, record in parts
        if request.timer in (None, id_) and matches(request, record)
    ]
