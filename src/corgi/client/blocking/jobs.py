"""``mq.jobs`` of the synchronous API."""

from __future__ import annotations

from corgi.client import corgi as asynchronous
from corgi.client.admin.jobs import Cancellation, Job, JobState, WaitingState
from corgi.client.blocking.loop_thread import LoopThread
from corgi.client.pages import Page


class Jobs:
    """``mq.jobs``, as in the asynchronous client."""

    def __init__(self, thread: LoopThread, mq: asynchronous.Corgi) -> None:
        self._thread = thread
        self._jobs = mq.jobs

    def list(self, topic: str, *, group: str, state: JobState, after: str | None = None, limit: int = 100) -> Page[Job]:
        return self._thread.call(lambda: self._jobs.list(topic, group=group, state=state, after=after, limit=limit))

    def cancel(self, id: str, *, group: str) -> Cancellation:
        return self._thread.call(lambda: self._jobs.cancel(id, group=group))

    def run_now(self, id: str, *, group: str) -> None:
        self._thread.call(lambda: self._jobs.run_now(id, group=group))

    def run_all_now(self, topic: str, *, group: str, state: WaitingState | None = None) -> int:
        return self._thread.call(lambda: self._jobs.run_all_now(topic, group=group, state=state))
