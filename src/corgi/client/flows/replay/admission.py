"""What a job's journal can say against an attempt, before its function starts."""

from typing import cast

from corgi.base.jobs.flows import EntryKind, SagaState, saga_entry
from corgi.base.jobs.job_results import FIRST_OFFSET
from corgi.base.jobs.settlements import NO_ATTEMPTS_LEFT
from corgi.client.consume.delivered import Delivered
from corgi.client.consume.handlers.attempt import Attempt
from corgi.client.consume.leases.held_messages import QueueMessage
from corgi.client.consume.retry_policy import Rejected, RetryPolicy
from corgi.client.flows.replay.journal_updates import JournalUpdates, token_of_flow
from corgi.client.journals.journal import Journal

HANDLED = "its caller has already handled its failure, so it must not run again; drop this dead letter"


def needs_admission(job: Delivered[bytes], policy: RetryPolicy) -> bool:
    """Return whether a job may be a flow's last attempt, or a child's retried dead letter."""
    is_last = policy.restarts and job.attempt > 1 and not policy.allows(job.attempt + 1)
    return is_last or job.header(FIRST_OFFSET) is not None


async def admit(updates: JournalUpdates, attempt: Attempt, job: Delivered[bytes], policy: RetryPolicy) -> None:
    """Raise Rejected unless the job may run. One with an open saga may still run to undo that."""
    message, state = cast("QueueMessage", attempt.messages[0]), await updates.head_of(job)
    saga_state = SagaState.CLOSED if state is None else state.saga_state
    is_handled = state is not None and state.is_handled
    if is_handled and saga_state == SagaState.CLOSED:
        raise Rejected(HANDLED)
    message.forgiven = 0 if state is None else min(state.forgiven, job.attempt - 1)
    is_exhausted = not policy.allows(job.attempt - message.forgiven)
    if state is not None and saga_state == SagaState.OPEN and (is_exhausted or is_handled):
        undoing = saga_entry(EntryKind.UNDOING, state.saga, HANDLED if is_handled else NO_ATTEMPTS_LEFT)
        await updates.update(job, Journal(token_of_flow(job)), [undoing], life=state.life)
        message.forgiven = job.attempt - 1
    elif is_exhausted:
        raise Rejected(NO_ATTEMPTS_LEFT)
