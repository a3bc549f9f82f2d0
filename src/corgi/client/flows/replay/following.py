"""Marking the jobs that a running job submits."""

from contextvars import ContextVar

from corgi.base.jobs.job_headers import FOLLOWS, FOLLOWS_ELSEWHERE
from corgi.client.arguments import Headers, header_list
from corgi.client.consume.delivered import Delivered

running_job: ContextVar[Delivered[bytes] | None] = ContextVar("corgi_running_job", default=None)


def following(headers: Headers | None, topic: str) -> Headers | None:
    """Return the headers for a new job. If a job submits it, a full disk accepts it, and so does that job's own queue.

    Otherwise the running job could not finish, and the backlog that has filled them would never shrink.
    """
    job = running_job.get()
    if job is None:
        return headers
    mark = f"{job.topic}/{job.partition}@{job.offset}".encode() if job.topic == topic else FOLLOWS_ELSEWHERE
    return [*[header for header in header_list(headers or ()) if header[0] != FOLLOWS], (FOLLOWS, mark)]
