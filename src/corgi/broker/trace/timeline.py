"""The rules that turn history records into the events of one message.

Invariant: an event states only what a record, or the current state, proves. In particular:

- A settlement by the broker may span messages that were settled earlier, so it counts only for an open message.
- A committed offset also passes messages that were never delivered, so it means `done` only if the commit lists the
  message, or if it advances from a known position: an earlier commit, or the start of the partition.
- Where the history is incomplete, the first record that covers a message need not be the one that settled it.
"""

from collections import deque
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from operator import itemgetter

from msgspec.structs import replace

from corgi.base.jobs.job_results import token_of
from corgi.base.jobs.queue_controls import Controls
from corgi.base.jobs.settlements import (
    BROKER_NAMES,
    EXPLANATIONS,
    FILTERED,
    STARTED_LATER,
    Cause,
    Verdict,
    retry_kind,
    settled_kind,
    shown_name,
)
from corgi.base.jobs.trace_records import DEAD, DROPPED, NOTED_ENDINGS, CommitDetail, FailedAttempt
from corgi.base.support.offset_ranges import contains
from corgi.base.topics.murmur2 import slice_of
from corgi.broker.trace.outcomes import Outcome
from corgi.core.state.queues.settlement_records import Settlement, lease_runs
from corgi.core.state.queues.trace_notes import DeletionNote, DetailedCheckpoint, HistoryRecord, TraceNote
from corgi.wire.trace_messages import EventInfo, RecordInfo

EVENTS_MAX = 1_000  # of one message; the oldest are omitted
PASSED = "the committed offset moved past the message; no acknowledgement is recorded"
# With cleanup="settled", a reset also reopens the offsets of messages that were deleted when they were acknowledged.
_DELETED_AFTER_REOPENING = "it was deleted before it was acknowledged again"
_NO_WORKER = "no worker is attached; start one with: corgi worker MODULE:APP"
_RESET = BROKER_NAMES[Cause.RESET]
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_NO_OUTCOME = Outcome()


@dataclass(slots=True)
class _Group:
    """The message's state in one consumer group. ``settled`` is None until a record determines it."""

    settled: bool | None = None
    last: EventInfo | None = None  # the event that settled it, if there is one
    reopened: bool = False


class Timeline:
    """The events of one message. Pass it the history records in log order.

    ``complete`` says that no record about the message was deleted. ``record`` is None if the message was deleted.
    The last failure in the consumer group ``traceback_of`` gets its traceback.
    """

    def __init__(
        self, offset: int, record: RecordInfo | None, *, complete: bool, aborted: bool = False, traceback_of: str = ""
    ) -> None:
        self.offset = offset
        self.record = record
        self.complete = complete
        self.with_results: set[str] = set()  # the consumer groups that have acknowledged it with results
        self.job_token = None if record is None else token_of(record.headers)  # or that of its dead letter
        self.position = -1  # the offset of the history record that is being passed
        self.endings: list[tuple[int, EventInfo]] = []  # the events that settled it while it was open, with positions
        self.late_starters: set[str] = set()  # the consumer groups that have asked to start after it
        self._aborted = aborted
        self._groups: dict[str, _Group] = {}
        self._events: deque[tuple[int, EventInfo]] = deque(maxlen=EVENTS_MAX)  # each with the time to sort it by
        self._current: list[EventInfo] = []
        self._omitted = 0
        self._traceback_of = traceback_of
        self._last_failure: EventInfo | None = None
        self._traceback = ""
        self._clock = 0  # never goes back, although the clocks of the nodes differ

    # -- history ------------------------------------------------------------------------------------------------------

    def gap(self) -> None:
        """Records are missing here, so any group may have settled the message."""
        self.complete = False
        self._groups = {name: group for name, group in self._groups.items() if group.settled}

    def deleted(self, record: HistoryRecord) -> None:
        """The consumer group's state was deleted, so a group of the same name starts again."""
        self._groups[record.key.group] = _Group()

    def settlement(self, record: HistoryRecord, body: Settlement, outcome: Outcome | None) -> None:
        name = record.key.group
        time = record.timestamp
        offset = self.offset
        if offset < body.start:
            self.late_starters.add(name)
        if body.examination is not None and body.examination.leaves_out(offset) and not self._group(name).settled:
            self._settle(EventInfo(time, "filtered", name, "filter", text=FILTERED))
        by = shown_name(body.cause, body.by)
        verdict = next((verdict for at, verdict in body.verdicts if at == offset), Verdict.FAIL)
        why = next((text for at, text in body.why if at == offset), None)
        if offset < body.reset or contains(body.done, offset):
            self._settled(record, body, why, outcome or _NO_OUTCOME)
        elif body.reset >= 0:
            if self._group(name).settled:
                self._open(EventInfo(time, "reopened", name, by))
            self._group(name).settled = False
        if offset in body.reopened:
            self._open(EventInfo(time, "reopened", name, by))
        for at, not_before_ms, attempt in body.tries:
            if at == offset and (kind := retry_kind(body.cause, verdict)):
                again = not_before_ms if not_before_ms > time else 0
                details = (attempt, why or "") if kind == "failed" else (0, "")
                event = EventInfo(time, kind, name, by, *details, again)
                self._attempt(event)
                if kind == "failed" and name == self._traceback_of:
                    self._last_failure = event
                    self._traceback = next((text for text, offsets in body.tracebacks if offset in offsets), "")
        for first, end, _, attempt in lease_runs(body):
            if first <= offset < end and body.cause != Cause.TIMED_LEASE:
                self._attempt(EventInfo(time, "given", name, by, attempt))

    def _settled(self, record: HistoryRecord, body: Settlement, why: str | None, outcome: Outcome) -> None:
        name, time, group = record.key.group, record.timestamp, self._group(record.key.group)
        by = shown_name(body.cause, body.by)
        places = tuple(outcome.places)
        if outcome.letter is not None:
            self.job_token = outcome.letter.job_token
        if body.once and why is None and body.cause == Cause.CONSUMER:
            self.with_results.add(name)
        if why is not None:
            event = EventInfo(time, "dead", name, by, text=why, places=places)
        elif body.cause == Cause.RETENTION and group.reopened:
            event = EventInfo(time, settled_kind(body.cause), name, by, text=_DELETED_AFTER_REOPENING)
        else:
            explanation = EXPLANATIONS.get(body.cause, "")
            event = EventInfo(time, settled_kind(body.cause), name, by, text=explanation, places=places)
        if group.settled:  # only a consumer that still had the message when the broker settled it adds anything
            if event.kind in ("done", "dead") and group.last is not None and group.last.kind not in ("done", "dead"):
                self._settle(event)
        elif group.settled is None and not self.complete and event.kind in ("expired", "skipped"):
            text = f"unknown: {event.kind} at this time, unless it was settled before the history starts"
            self._settle(EventInfo(time, "unknown", name, by, text=text))
        else:
            self._settle(event)

    def checkpoint(
        self, record: HistoryRecord, body: DetailedCheckpoint, outcome: Outcome | None, slices: int, *, first: bool
    ) -> None:
        """``slices`` is the group's current number of slices, 0 if unknown. ``first``: no earlier commit is known."""
        name, time, detail = record.key.group, record.timestamp, body.detail
        slices = 1 if body.beyond else (detail and detail.slices) or slices  # only Kafka clients set ``beyond``
        if not self._in_slice(record.key.slice, slices):
            return
        group = self._group(name)
        if detail is not None and contains(detail.handled, self.offset):
            self._handled(record, body.member, detail, outcome or _NO_OUTCOME)
        elif not (self.offset < body.offset or contains(body.ranges, self.offset)):
            if group.settled and body.reset:
                self._open(EventInfo(time, "reopened", name, body.member or _RESET))
            group.settled, group.last = False, None
        elif group.settled:
            return
        elif outcome is not None and outcome.letter is not None:
            self._handled(record, body.member, CommitDetail(), outcome)
        elif group.settled is None and not self.complete:
            group.settled = True
        else:
            # The SDK's first commit has ``reset`` if it started at the end or at a time. A Kafka commit always has it.
            advanced = bool(slices) and (group.settled is False or not first or not body.reset)
            self._passed(record, body, advanced=advanced)

    def _passed(self, record: HistoryRecord, body: DetailedCheckpoint, *, advanced: bool) -> None:
        """A commit covers the message for the first time, without listing it as handled."""
        name, time = record.key.group, record.timestamp
        moved = body.reset and not body.beyond  # Kafka commits always have ``reset``
        if moved and not body.member:
            self._settle(EventInfo(time, "skipped", name, _RESET, text=EXPLANATIONS[Cause.RESET]))
        elif moved and body.detail is not None:
            self._settle(EventInfo(time, "skipped", name, body.member, text="the consumer started after the message"))
        elif advanced and body.detail is None and body.member and not moved and self.record is not None:
            self._settle(EventInfo(time, "done", name, body.member))
        else:
            self._settle(EventInfo(time, "passed", name, body.member, text=PASSED))

    def note(self, record: HistoryRecord, body: TraceNote) -> None:
        if isinstance(body, DeletionNote) and contains(body.deleted, self.offset):
            self._settled(record, Settlement(cause=Cause.RETENTION), None, _NO_OUTCOME)
        for failure in body.failures:
            if failure.offset == self.offset:
                # The report may be stored after the commit of the successful retry, so it is sorted by its own time.
                event = replace(_failure_event(record, body.by, failure), noted=True)
                self._append(event, event.timestamp - (failure.outcome not in (DROPPED, *NOTED_ENDINGS)))
        commit = body.commit
        if commit and contains(commit.handled, self.offset) and self._in_slice(record.key.slice, commit.slices):
            self._handled(record, body.by, commit, _NO_OUTCOME)

    def _handled(self, record: HistoryRecord, by: str, detail: CommitDetail, outcome: Outcome) -> None:
        name, time, places, letter = record.key.group, record.timestamp, tuple(outcome.places), outcome.letter
        failure = next((failure for failure in detail.failures if failure.offset == self.offset), None)
        if letter is not None and letter.dead:
            event = EventInfo(time, "dead", name, by, text=letter.error, places=places)
        elif letter is not None:
            event = EventInfo(time, "failed", name, by, letter.attempt, letter.error, letter.not_before_ms, places)
        elif failure is not None:
            event = _failure_event(record, by, failure)
        else:
            event = EventInfo(time, "done", name, by, places=places)
        last = self._group(name).last
        if last is not None and last.kind == "passed":  # the note of a transaction arrived after a later commit
            self._events = deque([item for item in self._events if item[1] is not last], EVENTS_MAX)
        self._settle(event)

    # -- the current state --------------------------------------------------------------------------------------------

    def cursor_state(self, name: str, slice_: int, slices: int, now_ms: int, *, covered: bool) -> None:
        """Compare the history with a consumer group's committed offset."""
        if self._in_slice(slice_, slices):
            self._state(EventInfo(now_ms, "passed", name, text=PASSED), settled=covered)

    def settled_state(self, name: str, now_ms: int, *, settled: bool) -> None:
        """Compare the history with a consumer group's settled set."""
        if self.record is None:  # the set also covers whatever was deleted
            self._state(EventInfo(now_ms, "passed", name, text="no acknowledgement is recorded"), settled=settled)
        else:
            self._state(EventInfo(now_ms, "skipped", name, text=STARTED_LATER), settled=settled)

    def in_flight(self, name: str, worker: str, now_ms: int) -> None:
        self._current.append(EventInfo(now_ms, "in_flight", name, worker))

    def waiting_state(
        self, name: str, controls: Controls, now_ms: int, *, is_due: bool, has_worker: bool, has_callers: bool
    ) -> None:
        """Report the pause that applies to a waiting message, or else the limits once its backoff has ended.

        No limit is the cause while there is no worker. That is also reported for a consumer group with callers.
        """
        if self.record is None or self._aborted:
            return
        key = self.record.key
        limits = {"concurrency": controls.concurrency, "rate": controls.rate}
        if key is not None:
            concurrency, rate = controls.of_key(key)
            limits |= {"key_concurrency": concurrency if concurrency > 1 else 0, "key_rate": rate}
        if controls.paused or key in controls.paused_keys:
            text = f"its {'consumer group' if controls.paused else 'key'} is paused"
            self._current.append(EventInfo(now_ms, "paused", name, text=text))
        elif is_due and not has_worker and (has_callers or any(limits.values())):
            self._current.append(EventInfo(now_ms, "no_worker", name, text=_NO_WORKER))
        elif is_due and (text := ", ".join([f"{limit}={value}" for limit, value in limits.items() if value])):
            self._current.append(EventInfo(now_ms, "limited", name, text=f"it waits under {text}"))

    def _state(self, unexplained: EventInfo, *, settled: bool) -> None:
        name, now_ms = unexplained.group, unexplained.timestamp
        if self._aborted:
            return
        if not settled and self.record is None:
            self._current.append(EventInfo(now_ms, "expired", name, text="deleted before it was acknowledged"))
        elif settled and self._group(name).last is None:
            text = "unknown: the consumer group is past the message, but the history does not say how"
            self._current.append(unexplained if self.complete else EventInfo(now_ms, "unknown", name, text=text))

    # -- the result ---------------------------------------------------------------------------------------------------

    def events(self, history_start_ms: int) -> list[EventInfo]:
        """Return the events after publishing, oldest first."""
        events = [event for _, event in sorted(self._events, key=itemgetter(0))]
        if self._traceback:
            events = [
                replace(event, traceback=self._traceback) if event is self._last_failure else event for event in events
            ]
        if self._omitted:
            text = f"unknown: {self._omitted} earlier events are omitted"
            events.insert(0, EventInfo(events[0].timestamp, "unknown", text=text))
        if not self.complete:
            start = (_EPOCH + timedelta(milliseconds=history_start_ms)).isoformat(timespec="milliseconds")
            events.insert(0, EventInfo(history_start_ms, "unknown", text=f"unknown: history starts at {start}"))
        return events + self._current

    def _group(self, name: str) -> _Group:
        return self._groups.setdefault(name, _Group())

    def _in_slice(self, slice_: int, slices: int) -> bool:
        """Return whether the message is known to belong to this slice of the partition."""
        if slices <= 1:
            return slice_ == 0
        return self.record is not None and slice_of(self.record.key, self.offset, slices) == slice_

    def _attempt(self, event: EventInfo) -> None:
        group = self._group(event.group)
        group.settled = bool(group.settled)
        self._add(event)

    def _open(self, event: EventInfo) -> None:
        self._groups[event.group] = _Group(settled=False, reopened=True)
        self._add(event)

    def _settle(self, event: EventInfo) -> None:
        if not self._group(event.group).settled:
            self.endings.append((self.position, event))
        self._groups[event.group] = _Group(settled=True, last=event)
        if not self._aborted or event.kind in ("dead", "failed"):  # commits pass aborted messages without delivery
            self._add(event)

    def _add(self, event: EventInfo) -> None:
        self._clock = max(self._clock, event.timestamp)
        self._append(event, self._clock)

    def _append(self, event: EventInfo, order: int) -> None:
        self._omitted += len(self._events) == EVENTS_MAX
        self._events.append((order, event))


def _failure_event(record: HistoryRecord, by: str, failure: FailedAttempt) -> EventInfo:
    time = max(record.timestamp - failure.age_ms, 0)
    if failure.outcome == DEAD:
        return EventInfo(time, "dead", record.key.group, by, text=failure.error)
    if failure.outcome in NOTED_ENDINGS:
        return EventInfo(time, NOTED_ENDINGS[failure.outcome], record.key.group, by, text=failure.error)
    again = time + failure.retry_ms if failure.retry_ms else 0
    return EventInfo(time, "failed", record.key.group, by, failure.attempt, failure.error, again)
