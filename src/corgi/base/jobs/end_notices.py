"""The format of end notices: copies of the jobs that an operator or a limit ends, in a topic's ``ended_topic``.

A notice has the job's value and headers. A value that does not fit is left out. The notice of a single cancellation has
the job's ID as its key. It is thus a queue of its own, which takes turns with the many keyless notices of a purge.
"""

from corgi.base.jobs import dead_letters
from corgi.base.jobs.job_headers import EXPIRES_AT, FOLLOW_UP, FOLLOWS, PRIORITY
from corgi.base.jobs.job_results import IDENTITY
from corgi.base.jobs.origin_headers import DEDUP_ID, UNIQUE
from corgi.base.limits import BATCH_BYTES_MAX
from corgi.base.records import RecordFields

REASON = "corgi-ended"  # one of the four below
JOB = "corgi-job"  # the job's ID
TOPIC_ID = "corgi-topic-id"  # as decimal text; a topic that is created again repeats the job IDs of its predecessor
RUNNING = "corgi-running"  # present if a worker had the job, and may still run it
DUE = "corgi-due"  # of a delayed job: milliseconds since 1970, as decimal text
BULK = "corgi-bulk"  # present if the job was cancelled together with all others of its name
JOB_KEY = "corgi-job-key"  # in a start mark, if the job has a key
JOB_PRIORITY = "corgi-job-priority"  # in a start mark, if the job has a priority
WORKER = "corgi-marked-by"  # in a start mark: the name under which its worker acknowledges the job

# A queue's `default_ended_topic` gets its notices if this label names the queue, and that has no ended_topic.
SOURCE_LABEL = "label.notices_of"

CANCELLED = "cancelled"
PURGED = "purged"
EXPIRED = "expired"
LOST = "lost"  # a start mark, which reaches other workers only if its own has died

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


def start_mark(job: RecordFields, job_id: str, worker: str, now_ms: int) -> RecordFields:
    """Return the notice that a worker stores before it acknowledges a job that is still running."""
    key, value, job_headers, _ = job
    kept = [(JOB_PRIORITY if name == PRIORITY else name, text) for name, text in job_headers if name != FOLLOWS]
    own = [(REASON, LOST.encode()), (JOB, job_id.encode()), (RUNNING, b"true"), (WORKER, worker.encode()), FOLLOW_UP]
    headers = [*[header for header in kept if header[0] not in _DROPPED], *own]
    if key is not None:
        headers.append((JOB_KEY, key))
    if not dead_letters.fits((job_id.encode(), value, headers, now_ms), BATCH_BYTES_MAX):
        return None, None, [*headers, (dead_letters.OMITTED, b"%d" % len(value or b""))], now_ms
    return None, value, headers, now_ms


def marked_job(mark: RecordFields) -> RecordFields:
    """Reverse `start_mark`. The job's timestamp becomes that of its start."""
    _, value, mark_headers, started_ms = mark
    kept = [header for header in mark_headers if header[0] not in (REASON, JOB, RUNNING, WORKER, FOLLOWS, JOB_KEY)]
    headers = [(PRIORITY if name == JOB_PRIORITY else name, text) for name, text in kept]
    return dict(mark_headers).get(JOB_KEY), value, headers, started_ms
