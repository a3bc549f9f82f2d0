"""The items of ``Function.jobs``."""

from collections.abc import Callable
from datetime import datetime
from typing import Any, override

from corgi.client.admin.job_records import AnyState, Job
from corgi.client.arguments import as_datetime
from corgi.client.messages import Message


class ListedJob:
    """A job of a function, as `Function.jobs` has found it.

    Attributes:
        id: Its ID, for `Function.job`. A job that was published, and not submitted, has the ID of its message.
        state: As in `Job`.
        key: Its key, or None.
        error: The error of its last attempt if that has failed, or "".
        due: When its delay, wait or backoff ends, or None.
        ended: When it has ended, or None.
    """

    __slots__ = ("_decode", "_message", "due", "ended", "error", "id", "key", "state")

    def __init__(self, job: Job, decode: Callable[[Message[bytes]], object]) -> None:
        is_due = job.due_ms and job.state in ("delayed", "waiting", "retrying")
        self.id: str = job.job_id or job.id
        self.state: AnyState = job.state
        self.key: bytes | None = job.message.key
        self.error: str = job.error
        self.due: datetime | None = as_datetime(job.due_ms) if is_due else None
        self.ended: datetime | None = as_datetime(job.ended_ms) if job.ended_ms else None
        self._message = job.message
        self._decode = decode

    @override
    def __repr__(self) -> str:
        return f"ListedJob({self.id!r}, {self.state!r})"

    @property
    def argument(self) -> Any:
        """Its decoded argument, or None if the function has none. Raises CorgiError `codec` if it does not fit."""
        return self._decode(self._message)
