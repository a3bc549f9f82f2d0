"""The format of end notices: copies of the jobs that an operator or a limit ends, in a topic's ``ended_topic``.

A notice has the job's value and headers. A value that does not fit is left out. The notice of a single cancellation has
the job's ID as its key. It is thus a queue of its own, which takes turns with the many keyless notices of a purge.
"""

from __future__ import annotations

from corgi.base import dead_letters
from corgi.base.job_headers import EXPIRES_AT, PRIORITY
from corgi.base.job_results import IDENTITY
from corgi.base.origin_headers import DEDUP_ID, UNIQUE
from corgi.base.records import RecordFields

REASON = "corgi-ended"  # one of the three below
JOB = "corgi-job"  # the job's ID
TOPIC_ID = "corgi-topic-id"  # as decimal text; a topic that is created again repeats the job IDs of its predecessor
RUNNING = "corgi-running"  # present if a worker had the job, and may still run it
DUE = "corgi-due"  # of a delayed job: milliseconds since 1970, as decimal text
BULK = "corgi-bulk"  # present if the job was cancelled together with all others of its name

# A queue's `default_ended_topic` gets its notices if this label names the queue, and that has no ended_topic.
SOURCE_LABEL = "label.notices_of"

CANCELLED = "cancelled"
PURGED = "purged"
EXPIRED = "expired"

# In a copy, these headers would apply to the notice.
_DROPPED = frozenset((REASON, JOB, TOPIC_ID, RUNNING, DUE, BULK, PRIORITY, EXPIRES_AT, DEDUP_ID, UNIQUE, *IDENTITY))


def notice_of(
    job: RecordFields,
    job_id: str,
    reason: str,
    now_ms: int,
    bytes_max: int,
    *,
    topic_id: int,
    running: bool,
    due_ms: int | None,
    bulk: bool,
) -> RecordFields:
    """Return the notice of a job, for a batch of at most ``bytes_max`` bytes."""
    _, value, job_headers, _ = job
    own = [(REASON, reason.encode()), (JOB, job_id.encode()), (TOPIC_ID, b"%d" % topic_id)]
    if running:
        own.append((RUNNING, b"true"))
    if due_ms is not None:
        own.append((DUE, b"%d" % due_ms))
    if bulk:
        own.append((BULK, b"true"))
    key = job_id.encode() if reason == CANCELLED and not bulk else None
    headers = [*[header for header in job_headers if header[0] not in _DROPPED], *own]
    for notice in ((key, value, headers, now_ms), (key, None, headers, now_ms)):
        if dead_letters.fits(notice, bytes_max):
            return notice
    return key, None, own, now_ms
