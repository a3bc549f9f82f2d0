"""What each request and notice does to a head. These run inside a round, and wait for nothing."""

from collections.abc import Sequence

from msgspec.structs import replace

from corgi.base.errors import CorgiError
from corgi.base.jobs import flows
from corgi.base.jobs.flows import Entry, EntryKind, Parent, SagaState
from corgi.broker.queues.flows import values
from corgi.broker.queues.flows.journals import Round
from corgi.broker.queues.flows.records import Head, Notice
from corgi.wire.flow_messages import FlowUpdate
from corgi.wire.outcome_messages import JobQuery

BY_PARENT = "its parent"
_STEPS = (EntryKind.STEP, EntryKind.SLEEP, EntryKind.WAIT, EntryKind.CALL, EntryKind.UNDOING, EntryKind.BEGINNING)
_WITHOUT_WAITS = frozenset((EntryKind.STEP, EntryKind.CALL, EntryKind.SUBMITTED))
_UNCANCELLED = (EntryKind.SAGA, EntryKind.BEGINNING)  # a job that is about to be cancelled must not store these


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
    if (refusal := _refusal(head, flow)) is not None:
        return refusal
    round_.read.append(flow.token)
    return _with_entries(round_, flow, head) if flow.entries or flow.awaits else head


def _with_entries(round_: Round, flow: FlowUpdate, head: Head) -> Head | CorgiError:
    kinds = {entry.kind for entry in flow.entries}
    if EntryKind.BEGINNING in kinds:
        if flow.entries[0].number != head.count or head.saga_state:
            return CorgiError("checkpoint-moved", "the journal has entries that this attempt has not read")
        head = _in_next_life(round_, head, flow.entries)
    if (refusal := _over_limit(head, flow.entries)) is not None:
        return refusal
    knows_all = head.count == (flow.known if flow.born_ms == head.born_ms else 0)
    if EntryKind.CALL in kinds:
        head = replace(head, has_children=True)
    if not kinds.isdisjoint(flows.DECISIONS):
        head = _with_sagas(replace(head, format=flows.FORMAT), flow.entries)
        _note_patches(round_, flow)
    if not kinds <= _WITHOUT_WAITS:
        head = values.with_waits(head, flow.entries, round_.now_ms)
    if flow.attempt - 1 > head.forgiven and not kinds.isdisjoint(_STEPS):
        head = replace(head, forgiven=flow.attempt - 1)
    head = round_.append(flow.token, head, flow.entries)
    if flow.awaits and knows_all:  # an attempt that has lost its lease must not put the wake-up off
        wake_at = head.count + flow.awaits
        round_.put(flow.token, head := replace(head, wake_at=min(head.wake_at or wake_at, wake_at)))
    return head


def patches_in(updates: Sequence[FlowUpdate]) -> dict[bytes, str]:
    """Return the names of the updates' patches, by the tokens of their heads."""
    names = [one.name for flow in updates for one in flow.entries if one.kind == EntryKind.PATCH]
    return {flows.derived_token("patch", name): name for name in names}


def _note_patches(round_: Round, flow: FlowUpdate) -> None:
    for token, name in patches_in([flow]).items():
        if round_.heads[token] is None:
            round_.put(token, Head(round_.now_ms, flow.offset, patch=name))


def _in_next_life(round_: Round, head: Head, entries: Sequence[Entry]) -> Head:
    """Return an empty journal's head. The entries that are appended to it overwrite those of the earlier life."""
    born_ms, longest = max(round_.now_ms, head.born_ms + 1), max(head.longest, head.count)
    head = replace(head, born_ms=born_ms, life=head.life + 1, longest=longest, count=0, size=0, wake_at=0)
    sent = tuple([flows.digest_of(entry) for entry in entries if entry.kind == EntryKind.SENT])
    return replace(head, sent=sent, values=len(sent), deadlines=None, mailboxes=(), saga=0, has_children=False)


def _with_sagas(head: Head, entries: Sequence[Entry]) -> Head:
    """An overlapping attempt can repeat any of these entries later."""
    for entry in entries:
        kind, state = entry.kind, head.saga_state if entry.number == head.saga else SagaState.CLOSED
        if kind == EntryKind.SAGA and entry.number > head.saga:
            head = replace(head, saga=entry.number, saga_state=SagaState.OPEN.value)
        elif kind == EntryKind.SAGA_END and state == SagaState.OPEN and head.cancelled_by is None:
            head = replace(head, saga_state=SagaState.CLOSED.value)
        elif kind == EntryKind.UNDOING and state == SagaState.OPEN:
            head = replace(head, saga_state=SagaState.UNDOING.value, has_undone=True)
        elif kind == EntryKind.UNDONE and state == SagaState.UNDOING:
            head = replace(head, saga_state=SagaState.CLOSED.value, is_cancelled=head.cancelled_by is not None)
    return head


def cancel_saga(round_: Round, token: bytes, by: str) -> bool:
    """Tell a flow to undo its open saga, and return whether it has one."""
    head = round_.heads[token]
    if head is None or head.is_finished or not head.saga_state:
        return False
    if head.cancelled_by is None:
        head = replace(head.with_wake_up(), cancelled_by=by)
        round_.append(token, head, [flows.saga_entry(EntryKind.CANCEL, head.saga)])
    return True


def _cancel_child(round_: Round, token: bytes, jobs_end: int) -> None:
    if (head := round_.heads[token]) is None:  # this keeps an attempt of the parent from submitting the child later
        round_.put(token, Head(round_.now_ms, jobs_end, is_cancelled=True, is_finished=True))
    elif not (head.is_finished or cancel_saga(round_, token, BY_PARENT)):
        round_.put(token, replace(head, is_cancelled=True))


def run_at(round_: Round, token: bytes, offset: int) -> Head | None:
    """Note that a job is open at this offset. It begins a new run if it had ended, or was at another one."""
    head = round_.heads[token]
    if head is not None and (head.offset != offset or head.is_finished):
        is_new_run = head.offset >= 0 or head.is_finished
        is_undone = head.cancelled_by is not None and not head.saga_state
        head = replace(head, offset=offset, is_finished=False, run=head.run + is_new_run, timer=b"")
        round_.put(token, head := replace(head, is_cancelled=is_undone, forgiven=0) if is_new_run else head)
    return head


def link_child(round_: Round, token: bytes, parent: Parent, jobs_end: int) -> None:
    """Create the head of a child that this round stores, at or after the offset ``jobs_end``."""
    round_.put(token, Head(round_.now_ms, jobs_end, parent=parent))


def handle_child(round_: Round, token: bytes, parent: Parent, jobs_end: int) -> None:
    """Keep a child from running again, and cancel it unless it has ended."""
    head = round_.heads[token]
    if head is not None and head.parent != parent:
        return
    if head is not None:
        round_.put(token, replace(head, is_handled=True))
    _cancel_child(round_, token, jobs_end)


def send(round_: Round, job: JobQuery, entry: Entry, jobs_end: int) -> bool | CorgiError:
    """Append a value for a job that can still run. Return whether it has the value, also for a repeated request."""
    head = round_.heads[job.token]
    if head is None:
        origin, timer = (job.offset, b"") if job.offset >= 0 else (jobs_end, job.timer)
        head = Head(round_.now_ms, origin, job.offset, timer=timer, due_ms=job.due_ms)
    if values.is_repetition(head, entry) or (accepted := values.with_value(head, entry, round_.now_ms)) is None:
        return values.has_value(head, entry)
    if max(len(head.sent), head.values) >= flows.SENT_MAX:
        text = f"at most {flows.SENT_MAX} values can be sent to one job"
        return CorgiError("too-many-steps", f"{text}, until it continues as new")
    if (refusal := _over_limit(head, [entry])) is not None:
        return refusal
    round_.append(job.token, accepted[0], [accepted[1]])
    return True


def apply_notice(round_: Round, notice: Notice, jobs_end: int) -> None:
    """Add a child's outcome to its parent's journal, or cancel a child."""
    head, outcome = round_.heads[notice.token], notice.outcome
    if outcome is None:
        _cancel_child(round_, notice.token, jobs_end)
    elif head is not None and head.count < 2 * flows.ENTRIES_MAX:
        if head.size + outcome.size > flows.FLOW_BYTES_MAX:
            outcome = replace(outcome, state=flows.TOO_LARGE, value=None, supplement=b"")
        has_undone = head.has_undone or (outcome.state != "succeeded" and outcome.value == flows.UNDONE)
        round_.append(notice.token, replace(head, has_undone=has_undone), [outcome])


def _refusal(head: Head, flow: FlowUpdate) -> CorgiError | None:
    """No error but "job-over" interrupts a function, which could catch the others."""
    if head.format > flow.format:
        return CorgiError("job-over", "the steps of this job need a newer worker")
    if flow.life not in (-1, head.life):
        return CorgiError("job-over", "the job has continued as new")
    if head.is_cancelled and any(entry.kind in _UNCANCELLED for entry in flow.entries):
        return CorgiError("job-over", "the job is being cancelled")
    return None


def _over_limit(head: Head, entries: Sequence[Entry]) -> CorgiError | None:
    size = sum([entry.size for entry in entries])
    if size and head.size + size > flows.FLOW_BYTES_MAX:
        return CorgiError("too-many-steps", f"the stored values of a job can have at most {flows.FLOW_BYTES_MAX} bytes")
    if entries and head.count + len(entries) > flows.ENTRIES_MAX:
        return CorgiError("too-many-steps", f"the journal of a job can have at most {flows.ENTRIES_MAX} entries")
    return None
