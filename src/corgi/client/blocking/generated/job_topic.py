"""Generated from ``corgi.client.typed_jobs``. Do not edit; run ``make docs ARGS=--write``."""

from collections.abc import Iterable
from typing import Unpack

from corgi.client.arguments import Duration
from corgi.client.blocking import limits
from corgi.client.blocking.generated.job_batch import JobBatch
from corgi.client.blocking.generated.submitted_job import SubmittedJob
from corgi.client.blocking.loop_thread import LoopThread
from corgi.client.messages import Message
from corgi.client.publish.publishing import Key
from corgi.client.results.options import RequestOptions, SubmitOptions
from corgi.client.typed_jobs import JobTopic as AsyncJobTopic


class JobTopicForwarders[V, R]:
    """The generated part of the synchronous `JobTopic`."""

    def __init__(self, thread: LoopThread, topic: AsyncJobTopic[V, R]) -> None:
        self._thread = thread
        self._topic = topic

    def submit(self, value: V, **options: Unpack[SubmitOptions]) -> SubmittedJob[R]:
        """Like `Corgi.submit`. Also raises `codec` if the value cannot be encoded."""
        return SubmittedJob(
            self._thread,
            self._thread.call(lambda: self._topic.submit(value, **options), limits.one_publish(options.get("timeout"))),
        )

    def job(self, id: str) -> SubmittedJob[R]:
        """Like `Corgi.job`, with a decoded result."""
        return SubmittedJob(self._thread, self._thread.call_sync(lambda: self._topic.job(id)))

    def named(self, name: str) -> SubmittedJob[R]:
        """Like `Corgi.named`, with a decoded result."""
        return SubmittedJob(self._thread, self._thread.call_sync(lambda: self._topic.named(name)))

    def request(self, value: V, *, timeout: Duration = "10s", **options: Unpack[RequestOptions]) -> R:
        """Like `Corgi.request`, with a decoded result."""
        return self._thread.call(
            lambda: self._topic.request(value, timeout=timeout, **options), limits.whole_call(timeout)
        )

    def submit_batch(
        self,
        items: Iterable[V | tuple[Key, V] | Message[V]],
        *,
        then: Message[bytes] | None = None,
        priority: int | None = None,
        dedup_id: str | None = None,
        dedup_for: Duration | None = None,
    ) -> JobBatch[R]:
        """Like `Corgi.submit_batch`. If a value cannot be encoded, this raises `codec` and submits nothing."""
        return JobBatch(
            self._thread,
            self._thread.call(
                lambda: self._topic.submit_batch(
                    items, then=then, priority=priority, dedup_id=dedup_id, dedup_for=dedup_for
                ),
                limits.evaluating(items, limits.PUBLISHES),
            ),
        )

    def batch(self, id: str) -> JobBatch[R]:
        """Like `Corgi.batch`, with decoded results."""
        return JobBatch(self._thread, self._thread.call_sync(lambda: self._topic.batch(id)))
