"""Passing on to a framework that a task was cancelled, was purged or has expired.

The cluster copies such a task to a topic of end notices. Every worker of the queue reads that topic too, apart
from its pool, so a busy or paused worker still stores the outcome. The copy precedes the end of the job, so the
reader checks that the job has ended. The copy may also be repeated, so an adapter never replaces a final outcome.

The start mark of a task whose worker has died arrives in the same way (see ``starts``).

Invariant: a notice is acknowledged only after its outcome is stored, or once it is known that the job has not ended.
"""

import asyncio
import logging
import threading
import time
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from contextvars import copy_context
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple

from corgi import Corgi, CorgiError, Message, Received
from corgi._internal import (
    Fate,
    acknowledged_by,
    dead_letter_other,
    fates_of,
    is_replaced,
    job_by_id,
    jobs_of_task,
    parse_job_id,
    retries_of,
)
from corgi.base.jobs import end_notices
from corgi.contrib.jobs.connection import Connection, is_transient
from corgi.contrib.jobs.lifecycle import TaskEndedError
from corgi.contrib.jobs.names import GROUP
from corgi.contrib.jobs.options import WorkerOptions
from corgi.contrib.jobs.process_client import ProcessClient
from corgi.contrib.jobs.topics import creating, ensure_notices
from corgi.contrib.jobs.workers import TaskSource, current_task

logger = logging.getLogger("corgi.jobs")
PREFETCH = 100
ATTEMPTS = 3_000  # to store an outcome: about a day
RECEIVE_S = 5.0  # how soon a worker notices that its queues have changed
CREATION_S = 0.5  # how long a worker that starts may take to create its queues
PREPARE_AGAIN_S = 60.0  # for a queue that cannot have notices yet
ABANDONED_S = 60.0  # after which a job that still waits was not cancelled or purged after all
CHECK_S_MIN = 0.1
CHECK_S_MAX = 5.0
LOST_ERROR = "the worker died or lost its connection while the task ran"
SEARCHED_BEFORE = timedelta(minutes=10)  # how long before a notice the job's successor may have been published


class Ending(NamedTuple):
    """A task that will not run again. `notice` has the value and the headers of its message."""

    notice: Received[bytes]
    reason: str

    @property
    def task_id(self) -> str:
        return _text(self.notice, "id")

    @property
    def error(self) -> TaskEndedError:
        return TaskEndedError(self.reason)

    @property
    def was_running(self) -> bool:
        """Whether the task ran to its end. It may have succeeded, which only a stored result can show."""
        return self.notice.header(end_notices.RUNNING) is not None

    @property
    def was_interrupted(self) -> bool:
        """Whether an earlier attempt may have stored the outcome without notifying the framework."""
        return self.notice.attempt > 1 or self.notice.suspect

    async def dead_letter(self) -> None:
        """Store the dead letter of a lost task, in the client's thread. Raises CorgiError."""
        mark = self.notice
        topic, partition, offset = parse_job_id(_text(mark, end_notices.JOB))
        assert isinstance(offset, int)
        key, value, headers, started_ms = end_notices.marked_job((None, mark.value, list(mark.headers), mark.timestamp))
        task: Message[Any] = Message(topic, partition, offset, started_ms, key, value, tuple(headers))
        await dead_letter_other(mark, task, f"WorkerLostError: {LOST_ERROR}")


class Endings:
    """The endings of a worker's queues. `queues` returns their topics, which may change."""

    def __init__(self, connection: Connection, queues: Callable[[], Sequence[str]], options: WorkerOptions) -> None:
        self._connection = connection
        self._options = WorkerOptions(ATTEMPTS, options.session_timeout)
        self._queues = queues
        self._source: TaskSource | None = None
        self._prepared: Sequence[str] = ()
        self._prepare_at: float | None = None
        self._warned: set[str] = set()
        self._closed = False

    async def receive(self) -> list[Ending]:
        """Return the next endings, or none after a while. Call `settle` for each. Raises CorgiError "closed"."""
        try:
            source = await self._current_source()
            notices = await source.receive(PREFETCH, RECEIVE_S)
        except CorgiError as error:
            if self._closed:
                raise CorgiError("closed", "the worker has stopped") from None
            self._warn(error)
            await asyncio.sleep(RECEIVE_S)
            return []
        return await self._confirmed(notices) if notices else []

    def settle(self, ending: Ending, error: Exception | None) -> None:
        """Acknowledge an ending, or after an error receive it again later."""
        with suppress(CorgiError):  # it is delivered again
            if error is None:
                _ = ending.notice.ack()
            else:
                logger.error("cannot record that task %s is %s", ending.task_id, ending.reason, exc_info=error)
                _ = ending.notice.retry(reason=error)

    async def serve(self, record: Callable[[Ending], Awaitable[None]]) -> None:
        """Record the endings until this is cancelled."""

        async def handle(ending: Ending) -> None:
            current_task.set(ending.notice)
            try:
                await record(ending)
            except Exception as error:  # noqa: BLE001 - of any result backend
                self.settle(ending, error)
            else:
                self.settle(ending, None)

        try:
            while True:
                await asyncio.gather(*map(handle, await self.receive()))
        finally:
            await self.close()

    async def close(self) -> None:
        self._closed = True
        if self._source is not None:
            await self._source.close()

    async def _current_source(self) -> TaskSource:
        if self._closed:
            raise CorgiError("closed")
        queues = sorted(self._queues())
        is_due = self._prepare_at is not None and time.monotonic() >= self._prepare_at
        if self._source is None or queues != self._prepared or is_due:
            previous = self._source
            self._prepared = queues
            self._prepare_at = None
            self._source = TaskSource(self._connection, queues, PREFETCH, self._options, prepare=self._notice_topics)
            if previous is not None:
                await previous.close()
        return self._source

    async def _notice_topics(self, mq: Corgi, queues: Sequence[str]) -> list[str]:
        topics = []
        for queue in queues:
            try:
                topics.append(await creating(partial(ensure_notices, mq, queue), partial(asyncio.sleep, CREATION_S)))
            except CorgiError as error:
                if is_transient(error):
                    raise
                if error.code == "unknown-topic":  # the consumer of its tasks creates it, with its settings
                    self._prepare_at = time.monotonic()
                else:
                    self._warn(error)
                    self._prepare_at = self._prepare_at or time.monotonic() + PREPARE_AGAIN_S
        return topics

    def _warn(self, error: CorgiError) -> None:
        if error.message not in self._warned:
            self._warned.add(error.message)
            logger.warning("tasks that are cancelled, are purged or expire will get no result: %s", error)

    async def _confirmed(self, notices: Sequence[Received[bytes]]) -> list[Ending]:
        """Return the endings of the jobs that have ended, and settle the other notices."""
        try:
            mq = await self._connection.client()
            fates = await fates_of(mq.jobs, [_text(notice, end_notices.JOB) for notice in notices], GROUP)
        except CorgiError as error:
            for notice in notices:
                _retry(notice, error)
            return []
        endings = await asyncio.gather(*[_ending_of(mq, notice, fates) for notice in notices])
        return [ending for ending in endings if ending is not None]


class EndingsThread:
    """Records the endings of a synchronous framework in a thread of its own, or under gevent in a greenlet.

    After a failure it continues in a new thread. Database libraries keep a connection for each thread, and one that
    has died with its database would otherwise fail every later ending.
    """

    def __init__(
        self,
        client: ProcessClient,
        queues: Callable[[], Sequence[str]],
        record: Callable[[Ending], None],
        options: WorkerOptions,
    ) -> None:
        self._client = client
        self._endings = Endings(client.connection, queues, options)
        self._record = record
        self._stopping = False
        self._recording = threading.Lock()
        self._waiting: deque[Ending] = deque()
        self._start()

    def stop(self) -> None:
        """Wait briefly for the ending that is being recorded, and return the others."""
        self._stopping = True
        if self._recording.acquire(timeout=RECEIVE_S):
            self._recording.release()
        with suppress(CorgiError):
            self._client.wait_for(self._endings.close)

    def _start(self) -> None:
        threading.Thread(target=self._run, name="corgi-endings", daemon=True).start()

    def _run(self) -> None:
        with suppress(CorgiError):  # it was stopped, or the client is closed
            while not self._stopping:
                if not self._waiting:
                    self._waiting += self._client.wait_for(self._endings.receive)
                elif not self._record_next():
                    self._start()
                    return

    def _record_next(self) -> bool:
        """Return False if the ending has failed."""
        ending = self._waiting.popleft()
        with self._recording:
            if self._stopping:
                return True
            error = copy_context().run(self._attempt, ending)
            self._client.post(partial(self._endings.settle, ending, error))
        return error is None

    def _attempt(self, ending: Ending) -> Exception | None:
        current_task.set(ending.notice)
        try:
            self._record(ending)
        except Exception as error:  # noqa: BLE001 - of any result backend
            return error
        return None


async def _ending_of(mq: Corgi, notice: Received[bytes], fates: Mapping[str, Fate]) -> Ending | None:
    """Return a notice's ending if the job has ended. Otherwise settle the notice."""
    reason = _text(notice, end_notices.REASON)
    fate = fates.get(_text(notice, end_notices.JOB))
    try:
        if not reason or fate is None:
            _ = notice.reject("not an end notice")
            return None
        if notice.header(end_notices.RUNNING) is not None:
            has_ended = _is_lost(mq, notice, fate) if reason == end_notices.LOST else _has_stopped(mq, notice)
            return Ending(notice, reason) if await has_ended else None
        if fate is Fate.FORGOTTEN:
            fate = Fate.PROCEEDED if await _is_published(mq, notice) else Fate.ENDED
        if fate is Fate.ENDED or await is_replaced(mq.jobs, notice):
            return Ending(notice, reason)
        if fate is Fate.UNFINISHED:
            _check_later(notice, is_ending=reason == end_notices.EXPIRED)  # its leader persists, with no new notice
        else:
            _ = notice.ack()
    except CorgiError as error:
        _retry(notice, error)
    return None


async def _has_stopped(mq: Corgi, notice: Received[bytes]) -> bool:
    """Return whether a job that was running has ended without a retry. Otherwise settle the notice."""
    job_id = _text(notice, end_notices.JOB)
    job = await job_by_id(mq.jobs, job_id, GROUP)
    if job is not None:
        _check_later(notice, is_ending=job.cancelled)
        return False
    if await _cancel_retries(mq, job_id, notice):
        _ = notice.ack()  # the retry has a notice of its own
        return False
    return True


async def _is_lost(mq: Corgi, mark: Received[bytes], fate: Fate) -> bool:
    """Return whether nothing continues the task of a start mark. Otherwise settle the mark."""
    job_id = _text(mark, end_notices.JOB)
    has_key = mark.header(end_notices.JOB_KEY) is not None  # the next worker acknowledges it without running it
    if await job_by_id(mq.jobs, job_id, GROUP) is None:
        is_own = has_key or await acknowledged_by(mq.jobs, job_id, GROUP) in ("", _text(mark, end_notices.WORKER))
        if is_own and not await retries_of(
            mq.jobs, job_id.partition("/")[0], GROUP, _text(mark, "id"), mark.time - SEARCHED_BEFORE
        ):
            return True
    elif has_key or fate is not Fate.UNFINISHED:  # without a key: its worker is back, or that session ends too
        _check_later(mark, is_ending=True)
        return False
    _ = mark.ack()  # it has sent its retry, or has died before its acknowledgement, so that the task is redelivered
    return False


def _check_later(notice: Received[bytes], *, is_ending: bool) -> None:
    """Postpone the notice of an unfinished job. Drop an old one, unless the job is known to be ending."""
    age_s = time.time() - notice.timestamp / 1000
    if is_ending or age_s < ABANDONED_S:
        _ = notice.postpone(min(max(age_s / 4, CHECK_S_MIN), CHECK_S_MAX))
    else:
        _ = notice.ack()


def _retry(notice: Received[bytes], error: CorgiError) -> None:
    with suppress(CorgiError):  # it is delivered again
        _ = notice.retry(reason=error)


async def _is_published(mq: Corgi, notice: Received[bytes]) -> bool:
    """Return whether a delayed task is in its queue, because its timer fired before it could be cancelled.

    A search reads the queue, so tasks that have ended in bulk are searched for only once they are due.
    """
    due_ms = _text(notice, end_notices.DUE)
    is_bulk = _text(notice, end_notices.REASON) == end_notices.PURGED or notice.header(end_notices.BULK) is not None
    if is_bulk and due_ms.isdecimal() and float(due_ms) > time.time() * 1000:
        return False
    task_id = _text(notice, "id")
    topic = _text(notice, end_notices.JOB).partition("/")[0]
    return bool(task_id and await jobs_of_task(mq.jobs, topic, GROUP, task_id, notice.time - SEARCHED_BEFORE))


def _text(notice: Received[bytes], header: str) -> str:
    return (notice.header(header) or b"").decode(errors="replace")


async def _cancel_retries(mq: Corgi, job_id: str, notice: Received[bytes]) -> bool:
    """Cancel the retry of a job whose worker did not know of its cancellation. Return whether there was one."""
    task_id = _text(notice, "id")
    if not task_id:
        return False
    retries = await retries_of(mq.jobs, job_id.partition("/")[0], GROUP, task_id, notice.time - SEARCHED_BEFORE)
    for retry in [retry for retry in retries if not retry.cancelled]:
        # If it has just ended, the notice's next attempt follows it. No other consumer group needs a retry.
        await (mq.timers.cancel(retry.id) if retry.state == "delayed" else mq.jobs.cancel(retry.id, group=GROUP))
    return bool(retries)
