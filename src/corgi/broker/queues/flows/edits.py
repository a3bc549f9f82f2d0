"""What each request and notice does to a head. These run inside a round, and wait for nothing."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from corgi.base import flows, levels
from corgi.base.errors import CorgiError
from corgi.base.flows import Entry, EntryKind, Parent
from corgi.broker.queues.flows.journals import Round
from corgi.broker.queues.flows.records import Head, Notice
from corgi.wire.flow_messages import FlowUpdate
from corgi.wire.outcome_messages import JobQuery

DEADLINES_MAX = 1_000  # of one flow; a value for an older wait is accepted, and its status shows that it was not read
_STEPS = (EntryKind.STEP, EntryKind.SLEEP, EntryKind.WAIT, EntryKind.CALL)


def update(round_: Round, flow: FlowUpdate, newest_format: int, *, is_postponed: bool) -> Head | CorgiError:
    """Append the entries of an attempt whose job is open, and note what it waits for.

    A job that runs although it ``is_postponed`` gets a wake-up. Otherwise:

    1. An attempt decides to wait for a value, and stalls.
    2. The value comes, and another worker continues the job.
    3. The first attempt postpones the job for 30 days.
    4. The second one begins a short sleep. Its postponement is ignored, because the job has one.
    """
    head = run_at(round_, flow.token, flow.offset)
    if head is not None and is_postponed:
        round_.put(flow.token, head := head.with_wake_up())
    head = head or Head(round_.now_ms, flow.offset, flow.offset)
    if head.format > flow.format:  # no other error interrupts an older worker's function, which could catch it
        return CorgiError("job-over", "the steps of this job need a newer worker")
    round_.read.append(flow.token)
    if not (flow.entries or flow.awaits):
        return head
    if (refusal := _over_limit(head, flow.entries)) is not None:
        return refusal
    knows_all = head.count == (flow.known if flow.born_ms == head.born_ms else 0)
    has_children = head.has_children or any(entry.kind == EntryKind.CALL for entry in flow.entries)
    has_decisions = any(entry.kind in flows.DECISIONS for entry in flow.entries)
    if has_decisions and not newest_format:
        return levels.not_active("the decisions of a flow", levels.FLOW_DECISIONS)
    head = replace(head, has_children=has_children, format=newest_format if has_decisions else head.format)
    if newest_format:
        head = _with_waits(head, flow.entries, round_.now_ms)
        if flow.attempt - 1 > head.forgiven and any(entry.kind in _STEPS for entry in flow.entries):
            head = replace(head, forgiven=flow.attempt - 1)
    head = round_.append(flow.token, head, flow.entries)
    if flow.awaits and knows_all:  # an attempt that has lost its lease must not put the wake-up off
        wake_at = head.count + flow.awaits
        round_.put(flow.token, head := replace(head, wake_at=min(head.wake_at or wake_at, wake_at)))
    return head


def _with_waits(head: Head, entries: Sequence[Entry], now_ms: int) -> Head:
    """Return a head that accepts the values for which the function can still wait after these entries."""
    if all(entry.kind == EntryKind.STEP for entry in entries):
        return head
    deadlines, sent = dict(head.deadlines or {}), head.sent
    for entry in entries:
        kind, name = entry.kind, flows.digest_of_name(entry.name)
        is_repeated = kind == EntryKind.PENDING or (kind == EntryKind.FAILURE and entry.state == flows.STORED)
        is_repeated |= kind == EntryKind.CANCELLED and entry.number == flows.Cancellation.VOID
        if kind == EntryKind.SET_ASIDE:
            sent = tuple([digest for digest in sent if digest != entry.value])
        elif is_repeated or (kind == EntryKind.WAIT and entry.number < 0):
            deadlines.pop(name, None)
        elif kind == EntryKind.WAIT and not any(digest.startswith(name) for digest in sent):
            deadlines[name] = now_ms + entry.number
        elif entry.state == flows.OF_WAIT or (kind == EntryKind.ELAPSED and name in deadlines):
            deadlines[name] = 0
    return replace(head, sent=sent, deadlines=dict(list(deadlines.items())[-DEADLINES_MAX:]) or None)


def run_at(round_: Round, token: bytes, offset: int) -> Head | None:
    """Note that a job is open at this offset. It begins a new run if it had ended, or was at another one."""
    head = round_.heads[token]
    if head is not None and (head.offset != offset or head.is_finished):
        is_new_run = head.offset >= 0 or head.is_finished
        head = replace(head, offset=offset, is_finished=False, run=head.run + is_new_run, timer=b"")
        round_.put(token, head := replace(head, is_cancelled=False, forgiven=0) if is_new_run else head)
    return head


def link_child(round_: Round, token: bytes, parent: Parent, jobs_end: int) -> None:
    """Create the head of a child that this round stores, at or after the offset ``jobs_end``."""
    round_.put(token, Head(round_.now_ms, jobs_end, parent=parent))


def handle_child(round_: Round, token: bytes, parent: Parent) -> None:
    """Keep a failed child from running again, and cancel it if its dead letter has been retried already."""
    if (head := round_.heads[token]) is not None and head.parent == parent:
        round_.put(token, replace(head, is_handled=True, is_cancelled=head.is_cancelled or not head.is_finished))


def send(round_: Round, job: JobQuery, entry: Entry, jobs_end: int) -> bool | CorgiError:
    """Append a value for a job that can still run. Return whether it counts, also for a repeated request."""
    head = round_.heads[job.token]
    if head is None:
        origin, timer = (job.offset, b"") if job.offset >= 0 else (jobs_end, job.timer)
        head = Head(round_.now_ms, origin, job.offset, timer=timer, due_ms=job.due_ms)
    name, digest = flows.digest_of_name(entry.name), flows.digest_of(entry)
    for earlier in head.sent:
        if earlier.startswith(name):
            return earlier == digest
    deadlines = dict(head.deadlines or {})
    if (deadline_ms := deadlines.pop(name, None)) is not None and deadline_ms < round_.now_ms:
        return False
    entry = replace(entry, state="" if deadline_ms is None else flows.IN_TIME)
    if len(head.sent) >= flows.SENT_MAX:
        return CorgiError("too-many-steps", f"at most {flows.SENT_MAX} values can be sent to one job")
    if (refusal := _over_limit(head, [entry])) is not None:
        return refusal
    round_.append(job.token, replace(head, sent=(*head.sent, digest), deadlines=deadlines or None), [entry])
    return True


def apply_notice(round_: Round, notice: Notice, jobs_end: int) -> None:
    """Add a child's outcome to its parent's journal, or mark a child for cancellation."""
    head, outcome = round_.heads[notice.token], notice.outcome
    round_.store(notice.key, None)
    if outcome is None:
        if head is None:  # this head keeps an attempt of the parent that is still running from submitting the child
            round_.put(notice.token, Head(round_.now_ms, jobs_end, is_cancelled=True, is_finished=True))
        elif not head.is_finished:
            round_.put(notice.token, replace(head, is_cancelled=True))
    elif head is not None and head.count < 2 * flows.ENTRIES_MAX:
        if head.size + outcome.size > flows.FLOW_BYTES_MAX:
            outcome = replace(outcome, state=flows.TOO_LARGE, value=None, supplement=b"")
        round_.append(notice.token, head, [outcome])


def _over_limit(head: Head, entries: Sequence[Entry]) -> CorgiError | None:
    size = sum([entry.size for entry in entries])
    if size and head.size + size > flows.FLOW_BYTES_MAX:
        return CorgiError("too-many-steps", f"the stored values of a job can have at most {flows.FLOW_BYTES_MAX} bytes")
    if entries and head.count + len(entries) > flows.ENTRIES_MAX:
        return CorgiError("too-many-steps", f"the journal of a job can have at most {flows.ENTRIES_MAX} entries")
    return None
