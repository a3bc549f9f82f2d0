"""Generated from ``corgi.client.results.job``. Do not edit; run ``make docs ARGS=--write``."""

from collections.abc import Iterator

from corgi.client.arguments import Duration
from corgi.client.blocking import limits
from corgi.client.blocking.loop_thread import LoopThread
from corgi.client.results.job import JobStatus
from corgi.client.results.job import SubmittedJob as AsyncSubmittedJob


class SubmittedJob[R]:
    """The synchronous form of `SubmittedJob`."""

    def __init__(self, thread: LoopThread, job: AsyncSubmittedJob[R]) -> None:
        self._thread = thread
        self._job = job

    @property
    def id(self) -> str:
        """The ID for `mq.job` and `mq.jobs`. Keep it as private as the result."""
        return self._job.id

    @property
    def duplicate(self) -> bool:
        """Whether nothing was submitted, as this earlier job has its `dedup_id`, `timer_id`, `unique` or `name`."""
        return self._job.duplicate

    def result(self, timeout: Duration | None = "1m") -> R:
        """Wait until the job has ended, and return its result, which is None if the handler has returned None.

        Args:
            timeout: How long to wait. None waits without a limit.

        Raises:
            JobFailed: The job has ended without a result, or its result has expired.
            CorgiError: `timeout`, after which the job continues and you can wait again, or `codec`.
                `permission-denied` for another user's named or duplicate job, unless you may read the topic.
        """
        return self._thread.call(lambda: self._job.result(timeout), limits.whole_call(timeout))

    def status(self) -> JobStatus:
        """Return the job's current state and progress, without waiting for it to end."""
        return self._thread.call(self._job.status)

    def follow(self, timeout: Duration | None = "1m") -> Iterator[JobStatus]:
        """Yield the job's current status, then each newer progress, and finally its ending.

        Args:
            timeout: How long to wait for each further status. None waits without a limit.

        Raises:
            CorgiError: `timeout`, during iteration.
        """
        return self._thread.iterate(self._job.follow(timeout), 1, limits.whole_call(timeout))

    def send(self, name: str, value: object, *, type_: object = None, dedup_id: str | None = None) -> bool:
        """Send a value to the job's `wait_for` or `receive` with this name, before or while it waits.

        Args:
            name: The name of the wait, which returns the first value, or of the mailbox.
            value: Anything that has a JSON form of at most 512 KiB, and would arrive equal as its type.
            type_: The type that the flow names, such as `dict[str, Decimal]`. By default, the value's class.
            dedup_id: The job ignores the value if one of its last 1,000 has had this name and ID.

        Returns:
            Whether the job has this value. False means that the wait has another one, or that the wait, the mailbox
            or the job has ended. A job accepts any value before it waits, and a dead job for the retry of its letter.

        Raises:
            CorgiError: `codec`, `record-too-large`, `too-many-steps`, or `unknown-job` as for `cancel`.
        """
        return self._thread.call(lambda: self._job.send(name, value, type_=type_, dedup_id=dedup_id))

    def cancel(self) -> bool:
        """Cancel the job, like `mq.jobs.cancel`, with the right to publish. Return False if it has ended.

        A job that is still delayed is never published, as with `mq.timers.cancel`, so no consumer group receives it.
        A flow with an open saga first undoes that.

        Raises:
            CorgiError: `unknown-job` while its state is "unknown". The job is not cancelled, and may still run.
        """
        return self._thread.call(self._job.cancel)
