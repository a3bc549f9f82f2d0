"""The methods of ``Corgi`` that submit jobs and resume them."""

from collections.abc import Iterable
from typing import Unpack

from corgi.base.errors import CorgiError
from corgi.client.arguments import Duration, topic_name
from corgi.client.job_ids import is_submitted, named, parse_id
from corgi.client.messages import Message
from corgi.client.publish.publishing import Item, Publisher, Value
from corgi.client.publish.timers import timer_id
from corgi.client.results.batches import BatchOptions, BatchSubmitter, JobBatch
from corgi.client.results.job import SubmittedJob, current_query, known_address
from corgi.client.results.options import RequestOptions, SubmitOptions
from corgi.client.results.submitting import Submitter
from corgi.client.transport.shell import Shell


class SubmitApi(Publisher):
    """The base class that gives `Corgi` its jobs with results."""

    def __init__(self, shell: Shell) -> None:
        super().__init__(shell)
        self.timers._find = _timer_of
        self._submitter = Submitter(shell, self)
        self._batches = BatchSubmitter(self._submitter.watch)

    async def submit(self, topic: str, value: Value, **options: Unpack[SubmitOptions]) -> SubmittedJob[bytes]:
        """Publish a job whose outcome you can wait for. This returns once the job is stored.

        Args:
            topic: A topic that was created with `results`.
            value: The job's value.
            **options: These options of `publish`: `key`, `headers`, `partition`, `timeout`, `priority`, `expires`,
                `delay`, `deliver_at`, `dedup_id`, `dedup_for`, `timer_id` and `replace`. Also `unique`, a name:
                nothing is submitted while a job with this name and the same key is unfinished. Or `name`, for
                `named`: nothing is submitted while any job of the topic has it. Or `debounce` and `debounce_max`.

        Returns:
            The job or, for a duplicate `dedup_id`, `timer_id`, `unique` or `name`, the first job.

        Raises:
            CorgiError: As for `publish`, or `invalid-argument` for a topic without results. `duplicate` if
                `timer_id` belongs to a message that was not submitted.
        """
        return await self._submitter.submit(topic, value, bytes, options)

    def job(self, id: str) -> SubmittedJob[bytes]:
        """Resume a submitted job, in any process. This sends no request.

        Args:
            id: The `id` of the job.

        Raises:
            CorgiError: `invalid-argument` for a malformed ID.
        """
        return SubmittedJob(self._submitter.watch, parse_id(id), bytes)

    def named(self, topic: str, name: str) -> SubmittedJob[bytes]:
        """Like `job`, by a name. The state is "unknown" while no job has it."""
        return SubmittedJob(self._submitter.watch, named(topic_name(topic), name), bytes)

    async def request(
        self, topic: str, value: Value, *, timeout: Duration = "10s", **options: Unpack[RequestOptions]
    ) -> bytes:
        """Submit a job and return its result. The job is cancelled if this call fails or is cancelled.

        Args:
            topic: A topic that was created with `results`.
            value: The job's value.
            timeout: A limit for the whole call. No worker starts the job after that, even if this process has died.
            **options: `key`, `headers`, `partition` and `priority`, as for `publish`.

        Raises:
            JobFailed: The job has ended without a result.
            CorgiError: `no-worker` if no worker is attached after half a second, `timeout`, or as for `submit`.
        """
        return await self._submitter.request(topic, value, bytes, timeout, options)

    async def submit_batch(
        self,
        topic: str,
        items: Iterable[Item],
        *,
        then: Message[bytes] | None = None,
        priority: int | None = None,
        dedup_id: str | None = None,
        dedup_for: Duration | None = None,
    ) -> JobBatch[bytes]:
        """Submit up to 100,000 jobs atomically, and have a callback published once when all have ended in any way.

        Args:
            topic: A topic that was created with `results`.
            items: Values, (key, value) pairs, or `Message` objects with a key, a value and headers.
            then: The callback, with its topic. A worker publishes it, with the further headers `corgi-batch` (the
                batch's ID), `corgi-batch-failed` (a count) and `corgi-batch-failures` (positions, as in `3,7-9`).
            priority: The priority of every job, as for `publish`. It does not apply to the callback.
            dedup_id: Submit nothing if a batch of this topic has had this ID within `dedup_for`.
            dedup_for: How long the ID is remembered: 10 minutes by default, and never longer than the topic's results.

        Returns:
            The batch or, for a duplicate `dedup_id`, the first batch.

        Raises:
            CorgiError: As for `submit`. Either all jobs and the callback are stored, or none.
        """
        return await self._batches.submit(topic, items, bytes, BatchOptions(then, priority, dedup_id, dedup_for))

    def batch(self, id: str) -> JobBatch[bytes]:
        """Resume a batch, in any process. This sends no request.

        Args:
            id: The `id` of the batch, which its callback has in the header `corgi-batch`.

        Raises:
            CorgiError: `invalid-argument` for a malformed ID.
        """
        return self._batches.resume(id, bytes)


async def _timer_of(shell: Shell, id_: str) -> tuple[str, int]:
    """Implement ``Timers._find`` for the IDs of submitted jobs too."""
    if not is_submitted(id_):
        return id_, -1
    address = await known_address(shell, parse_id(id_))
    query = await current_query(shell, address)
    if query is None or query.offset >= 0:
        raise CorgiError("timer-over", f"the job {id_} is not delayed", hint=f"see: corgi job status {id_}")
    return timer_id(address.topic, address.partition, query.timer), query.timer_offset
