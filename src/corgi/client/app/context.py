"""What a function knows about its job, and how it fails for good."""

from __future__ import annotations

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
