"""What a function knows about its job, and how it fails for good."""

from __future__ import annotations

from contextvars import ContextVar

from corgi.base.job_headers import FOLLOWS, FOLLOWS_ELSEWHERE
from corgi.client.arguments import Headers, header_list
from corgi.client.consume.delivered import Delivered
from corgi.client.consume.retry_policy import Rejected


class FinalError(Rejected):
    """An error that no retry can fix. A function raises it, or a subclass, to become a dead letter at once."""


class Context:
    """The running job. A function receives it if its last parameter has this type.

    Attributes:
        message: The stored message, with its key and headers and the calls `postpone` and `extend`. It is None if the
            function was called directly.
    """

    __slots__ = ("message",)

    def __init__(self, message: Delivered[bytes] | None = None) -> None:
        self.message = message

    @property
    def id(self) -> str:
        """The job's ID, or "" in a direct call. A scheduled or published job has the ID of its message."""
        message = self.message
        if message is None:
            return ""
        return message.job_id or f"{message.topic}/{message.partition}@{message.offset}"

    @property
    def attempt(self) -> int:
        """The number of this attempt, starting at 1."""
        return 1 if self.message is None else self.message.attempt

    @property
    def cancelled(self) -> bool:
        """Whether the job was cancelled. A coroutine is interrupted then, and a plain function should return."""
        return self.message is not None and self.message.cancelled

    @property
    def abandoned(self) -> bool:
        """Whether a stop, a timeout or a lost lease has ended this attempt. A plain function should return."""
        return self.message is not None and self.message.abandoned

    def progress(self, value: object) -> None:
        """Report progress to those who follow the job: any JSON value of at most 4 KiB. This does not wait."""
        if self.message is not None:
            self.message.progress(value)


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
