"""What each request and notice does to a head. These run inside a round, and wait for nothing."""

from __future__ import annotations

from hashlib import blake2b

from msgspec.structs import replace

from corgi.base import flows
from corgi.base.errors import CorgiError
from corgi.base.flows import Entry, EntryKind, Parent
from corgi.broker.queues.flows.journals import Round
from corgi.broker.queues.flows.records import Head, Notice
from corgi.wire.flow_messages import FlowUpdate
from corgi.wire.outcome_messages import JobQuery

DIGEST_BYTES = 8


def update(round_: Round, flow: FlowUpdate, *, is_postponed: bool) -> Head | CorgiError:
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
    round_.read.append(flow.token)
    if not (flow.entries or flow.awaits):
        return head
    if (refusal := _over_limit(head, flow.entries)) is not None:
        return refusal
    knows_all = head.count == (flow.known if flow.born_ms == head.born_ms else 0)
    has_children = head.has_children or any(entry.kind == EntryKind.CALL for entry in flow.entries)
    head = round_.append(flow.token, replace(head, has_children=has_children), flow.entries)
    if flow.awaits and knows_all:  # an attempt that has lost its lease must not put the wake-up off
        wake_at = head.count + flow.awaits
        round_.put(flow.token, head := replace(head, wake_at=min(head.wake_at or wake_at, wake_at)))
    return head


def run_at(round_: Round, token: bytes, offset: int) -> Head | None:
    """Note that a job is open at this offset. It begins a new run if it had ended, or was at another one."""
    head = round_.heads[token]
    if head is not None and (head.offset != offset or head.is_finished):
        is_new_run = head.offset >= 0 or head.is_finished
        head = replace(head, offset=offset, is_finished=False, run=head.run + is_new_run, timer=b"")
        round_.put(token, head := replace(head, is_cancelled=head.is_cancelled and not is_new_run))
    return head


def link_child(round_: Round, token: bytes, parent: Parent, jobs_end: int) -> None:
    """Create the head of a child that this round stores, at or after the offset ``jobs_end``."""
    round_.put(token, Head(round_.now_ms, jobs_end, parent=parent))


def send(round_: Round, job: JobQuery, entry: Entry, jobs_end: int) -> bool | CorgiError:
    """Append a value for an unfinished job. Return whether it is the one that counts, also for a repeated request."""
    head = round_.heads[job.token]
    if head is None:
        origin, timer = (job.offset, b"") if job.offset >= 0 else (jobs_end, job.timer)
        head = Head(round_.now_ms, origin, job.offset, timer=timer, due_ms=job.due_ms)
    digest = digest_of(entry)
    for earlier in head.sent:
        if earlier.startswith(digest[:DIGEST_BYTES]):
            return earlier == digest
    if len(head.sent) >= flows.SENT_MAX:
        return CorgiError("too-many-steps", f"at most {flows.SENT_MAX} values can be sent to one job")
    if (refusal := _over_limit(head, [entry])) is not None:
        return refusal
    round_.append(job.token, replace(head, sent=(*head.sent, digest)), [entry])
    return True


def digest_of(sent: Entry) -> bytes:
    parts = sent.name.encode(), (sent.value or b"") + sent.supplement
    return b"".join([blake2b(part, digest_size=DIGEST_BYTES).digest() for part in parts])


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


def _over_limit(head: Head, entries: tuple[Entry, ...] | list[Entry]) -> CorgiError | None:
    size = sum([entry.size for entry in entries])
    if size and head.size + size > flows.FLOW_BYTES_MAX:
        return CorgiError("too-many-steps", f"the stored values of a job can have at most {flows.FLOW_BYTES_MAX} bytes")
    if entries and head.count + len(entries) > flows.ENTRIES_MAX:
        return CorgiError("too-many-steps", f"the journal of a job can have at most {flows.ENTRIES_MAX} entries")
    return None
