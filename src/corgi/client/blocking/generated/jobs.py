"""Generated from ``corgi.client.admin.jobs``. Do not edit; run ``make docs ARGS=--write``."""

from corgi.client.admin.finished_jobs import FinishedJob, FinishedState
from corgi.client.admin.job_records import AnyState, Job, WaitingState
from corgi.client.admin.jobs import Cancellation
from corgi.client.admin.jobs import Jobs as AsyncJobs
from corgi.client.blocking.loop_thread import LoopThread
from corgi.client.pages import Page


class Jobs:
    """The synchronous form of `Jobs`."""

    def __init__(self, thread: LoopThread, jobs: AsyncJobs) -> None:
        self._thread = thread
        self._jobs = jobs

    def list(
        self,
        topic: str,
        *,
        group: str,
        state: AnyState | None = None,
        key: str | bytes | None = None,
        after: str | None = None,
        limit: int = 100,
        task_id: str | None = None,
        task_name: str | None = None,
    ) -> Page[Job]:
        """Return a page of jobs, by state and key. A finished job is listed while its message or letter is stored.

        Without a key, the jobs in one unfinished state are sorted by partition and offset, or delayed ones by due time.
        Any other listing has the delayed jobs first, and then the latest published first.
        A page examines a bounded number of jobs, so it may be short or empty although `next` is set.

        Args:
            topic: The topic.
            group: The consumer group.
            state: "ready", "running", "retrying", "waiting" or "delayed". A prefetched job is not running yet.
                It can also be the state of a `FinishedJob`. By default, any state.
            key: Only the jobs with this key. The nodes have an index of keys.
            after: The `next` of the previous page.
            limit: The maximum number of jobs, up to 1,000.
            task_id: Only the unfinished jobs of the task with this ID. The nodes search the topic, and the result is
                one page.
            task_name: Only those jobs of the page whose task has this name.
        """
        return self._thread.call(
            lambda: self._jobs.list(
                topic, group=group, state=state, key=key, after=after, limit=limit, task_id=task_id, task_name=task_name
            )
        )

    def finished(
        self, topic: str, *, group: str, state: FinishedState | None = None, after: str | None = None, limit: int = 50
    ) -> Page[FinishedJob]:
        """Return a page of the finished jobs whose messages are still stored, the latest published first.

        A job that was retried as a new message, by its framework or from its dead letter, is listed only as that one.

        The order holds within each set of 32 partitions. A page examines a bounded number of jobs, so it may be short
        or empty although `next` is set. For the `results_group` of a topic, the nodes skip the jobs in other states,
        a million at a time. Otherwise a page examines at most ten times `limit` jobs.

        Args:
            topic: The topic.
            group: The consumer group.
            state: Only the jobs in this state; see `FinishedJob`. By default, all.
            after: The `next` of the previous page.
            limit: The maximum number of jobs, up to 100.
        """
        return self._thread.call(lambda: self._jobs.finished(topic, group=group, state=state, after=after, limit=limit))

    def cancel(self, id: str, *, group: str, topic: str | None = None) -> Cancellation:
        """Cancel a job, so that it is not delivered again.

        A running coroutine is cancelled, and a thread sees `message.cancelled`. The next job of its key starts when
        the handler has ended or its lease has lapsed. This call does not wait for that. It logs a warning if a
        framework's task will get no result.

        Args:
            id: The job's ID, `topic/partition@offset`, or the ID of a timer or of a submitted job.
            group: The consumer group.
            topic: With this, `id` is the ID of a framework's task in that topic, or a name that only one task has.

        Raises:
            CorgiError: "job-over" if the job is already settled, "timer-over" if a delayed job has been published,
                or "invalid-argument" if other consumer groups would lose a delayed job too.
        """
        return self._thread.call(lambda: self._jobs.cancel(id, group=group, topic=topic))

    def cancel_all(self, topic: str, *, group: str, task_name: str) -> int:
        """Cancel all tasks of one name that are ready, wait for a retry, or are delayed.

        Each gets its end notice, as with `cancel`. Running tasks continue, and so do tasks that are sent after the call
        has returned. The nodes search the topic in bounded portions. After an error, repeat the call.

        Args:
            topic: The topic.
            group: The consumer group.
            task_name: The exact name that Celery, Django, Dramatiq or Taskiq has given the tasks.

        Returns:
            The number of cancelled jobs. It may be too low if a leader changed meanwhile.

        Raises:
            CorgiError: "invalid-argument" if other consumer groups would lose delayed tasks too.
        """
        return self._thread.call(lambda: self._jobs.cancel_all(topic, group=group, task_name=task_name))

    def run_now(self, id: str, *, group: str, topic: str | None = None) -> None:
        """End a job's delay or backoff. It keeps its attempts, and still waits for its key, pauses and limits.

        Args:
            id: The job's ID. Nothing happens to a job that is ready or running.
            group: The consumer group. A delayed job is published for all groups.
            topic: As for `cancel`.

        Raises:
            CorgiError: As for `cancel`, or "outcome-unknown" as for `timers.fire`. "job-waiting" for a flow that waits
                for a sleep, a step's backoff or a value. One that waits for children only checks on them.
        """
        self._thread.call(lambda: self._jobs.run_now(id, group=group, topic=topic))

    def run_all_now(self, topic: str, *, group: str, state: WaitingState | None = None) -> int:
        """Like `run_now`, for all jobs of a topic that are retrying, waiting or delayed, except waiting flows.

        Args:
            topic: The topic.
            group: The consumer group. Delayed jobs are published for all groups.
            state: Only the "retrying", the "waiting" or the "delayed" jobs. By default, all three.

        Returns:
            The number of jobs whose wait has ended. It may be too low if a leader changed meanwhile.
        """
        return self._thread.call(lambda: self._jobs.run_all_now(topic, group=group, state=state))
