"""The ``run_after`` of tasks that come from the outbox.

A prepared message cannot become a timer, and publishing it again as one could repeat it. So such a task enters its
queue at once, and a worker postpones it. It then waits in the cluster, where an operator can run it now or cancel it.
"""

import time

from corgi import CorgiError, Received
from corgi._internal import was_run_now
from corgi.contrib.jobs import GROUP, ProcessClient
from corgi.contrib.jobs.lifecycle import job_id
from corgi.contrib.jobs.workers import call

DUE_AT = "due-at"  # the header with the task's run_after, in milliseconds since 1970
POSTPONED_S_MAX = 7 * 86_400.0  # a longer wait takes several postponements


def remaining_wait_s(client: ProcessClient, message: Received[bytes]) -> float:
    """Return for how long to postpone a delivery, or 0 if its task may start."""
    due_at = message.header(DUE_AT)
    if due_at is None or not due_at.isdigit():
        return 0
    due_s = int(due_at[:20]) / 1000
    if due_s <= time.time() or _was_run_now(client, message):
        return 0
    return min(max(due_s - time.time(), 0), POSTPONED_S_MAX)


def _was_run_now(client: ProcessClient, message: Received[bytes]) -> bool:
    try:
        return call(client, lambda mq: was_run_now(mq.jobs, job_id(message), GROUP))
    except CorgiError:  # the job has ended, or its events may not be read
        return False
