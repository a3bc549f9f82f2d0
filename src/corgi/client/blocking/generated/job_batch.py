"""Generated from ``corgi.client.results.batches``. Do not edit; run ``make docs ARGS=--write``."""

from collections.abc import Iterator

from corgi.client.arguments import Duration
from corgi.client.blocking import limits
from corgi.client.blocking.loop_thread import LoopThread
from corgi.client.results.batch_format import BatchResult
from corgi.client.results.batches import JobBatch as AsyncJobBatch
from corgi.client.results.job import JobFailed, JobStatus


class JobBatch[R]:
    """The synchronous form of `JobBatch`."""

    def __init__(self, thread: LoopThread, batch: AsyncJobBatch[R]) -> None:
        self._thread = thread
        self._batch = batch

    def result(self, timeout: Duration | None = "1m") -> BatchResult:
        """Wait until all jobs have ended and the callback is published. The rest is as for `SubmittedJob.result`."""
        return self._thread.call(lambda: self._batch.result(timeout), limits.whole_call(timeout))

    def cancel(self, *, jobs: bool = False) -> bool:
        """Drop the callback, with the right to publish. Return False if the batch has ended.

        Args:
            jobs: Also cancel the jobs, as `cancel_jobs` does. Otherwise they still run.
        """
        return self._thread.call(lambda: self._batch.cancel(jobs=jobs))

    def cancel_jobs(self) -> None:
        """Cancel all its jobs that have not ended, with the right to publish. None of them starts afterwards.

        Running jobs are notified, as for `mq.jobs.cancel`. The callback follows, and reports them as failed.

        Raises:
            CorgiError: `result-expired` if the batch is no longer stored. After any other error, some jobs may be
                cancelled, and you can call this again.
        """
        self._thread.call(self._batch.cancel_jobs)

    def results(self, timeout: Duration | None = "1m") -> list[R | JobFailed]:
        """Wait like `result`, and then read the results of all jobs into memory.

        Args:
            timeout: A limit for the whole call. None waits without a limit.

        Returns:
            For each item, what its job's `result` returns, or the `JobFailed` that it raises.

        Raises:
            JobFailed: The batch itself has ended without a result, or its result has expired.
            CorgiError: `timeout`, after which you can call this again, or `codec`.
        """
        return self._thread.call(lambda: self._batch.results(timeout), limits.whole_call(timeout))

    @property
    def jobs(self) -> list[str] | None:
        """The ID of each job, in the order of the items. A resumed or duplicate batch has them only in its result."""
        return self._batch.jobs

    @property
    def id(self) -> str:
        """The ID for `mq.job` and `mq.jobs`. Keep it as private as the result."""
        return self._batch.id

    @property
    def duplicate(self) -> bool:
        """Whether nothing was submitted, as this earlier job has its `dedup_id`, `timer_id`, `unique` or `name`."""
        return self._batch.duplicate

    def status(self) -> JobStatus:
        """Return the job's current state and progress, without waiting for it to end."""
        return self._thread.call(self._batch.status)

    def follow(self, timeout: Duration | None = "1m") -> Iterator[JobStatus]:
        """Yield the job's current status, then each newer progress, and finally its ending.

        Args:
            timeout: How long to wait for each further status. None waits without a limit.

        Raises:
            CorgiError: `timeout`, during iteration.
        """
        return self._thread.iterate(self._batch.follow(timeout), 1, limits.whole_call(timeout))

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
        return self._thread.call(lambda: self._batch.send(name, value, type_=type_, dedup_id=dedup_id))
