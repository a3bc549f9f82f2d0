"""Start marks: the durable record that a task runs, although its message is already acknowledged.

A mark is an end notice with the reason "lost", which only its own worker can receive for as long as that lives:

1. The worker opens a reader of a key of its own in the queue's topic of notices.
2. It publishes the mark with that key, and then acknowledges the task.
3. When the task ends, it takes the mark from the reader and acknowledges it.

If the worker's session ends before step 3, another worker receives the mark, fails the task and dead-letters it (see
``endings``). A worker that was only cut off then finds its mark gone, and drops that letter.

A task with a key is acknowledged only when it ends, since that frees the key. If its worker dies, it is therefore
delivered again. The next worker finds the mark, and acknowledges the task without running it. The mark waits for that.
If the mark cannot be stored, the task is acknowledged at once, because it must not run again.

A leader flags the tasks of a dead worker as suspects. A new leader does not know those of a worker that has died
before it attached, but delivers nothing until that session has ended. So a worker lists the marks once for each leader.

A task that ends within `GRACE_S` is just acknowledged. Everything but `Start.finish` runs in the client's thread.
"""

import asyncio
import logging
import secrets
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from corgi import Corgi, CorgiError, DeadLetter, QueueReader, Receipt, Received, Settlement, TracePlace
from corgi._internal import (
    acknowledge_durably,
    is_first_delivery,
    job_by_id,
    jobs_of_task,
    marked_jobs,
    tenure_of,
    worker_name,
)
from corgi.base.jobs import end_notices
from corgi.contrib.jobs.connection import UNLIMITED_S
from corgi.contrib.jobs.endings import ATTEMPTS, LOST_ERROR
from corgi.contrib.jobs.lifecycle import finish_running, job_id, keep_running
from corgi.contrib.jobs.names import GROUP
from corgi.contrib.jobs.options import WorkerOptions
from corgi.contrib.jobs.process_client import ProcessClient
from corgi.contrib.jobs.topics import ensure_notices

logger = logging.getLogger("corgi.jobs")
GRACE_S = 0.005
MARKING_S = 5.0  # how long an acknowledgement waits for its mark, as on a full disk
DELIVERY_S = 1.0  # how long a finished task waits for its mark to arrive in the reader
CHECK_S = 0.2  # between checks whether another worker still has a mark
PENDING_MAX = 1_000  # marks that are being stored; further tasks get none


class Start:
    """A task that its framework acknowledges before it ends.

    Attributes:
        source: The owner of the receiver that has leased it.
        is_deferred: Whether it was still running when its acknowledgement was due.
        is_abandoned: Whether the worker has stopped it without an outcome.
        awaits_mark: Whether its acknowledgement still waits for its mark to be stored.
        stored: The outcome of its acknowledgement.
    """

    __slots__ = (
        "_acknowledge",
        "awaits_mark",
        "ended",
        "is_abandoned",
        "is_deferred",
        "is_finished",
        "source",
        "stored",
        "task",
    )

    def __init__(self, task: Received[bytes], source: object, acknowledge: Callable[[], Settlement]) -> None:
        self.task = task
        self.source = source
        self.is_deferred = self.is_finished = self.is_abandoned = False
        self.awaits_mark = True
        self.stored: Settlement | None = None
        self.ended: asyncio.Event | None = None  # only if it gets a mark
        self._acknowledge = acknowledge

    def finish(self, *, abandoned: bool) -> bool:
        """Note the task's end, in any thread. Return whether `Starts.conclude` must be called."""
        if self.is_finished:
            return False
        self.is_abandoned = abandoned
        self.is_finished = True  # before the next line, as `Starts.acknowledge` sets its flag before it reads this
        return self.is_deferred

    def acknowledge(self) -> None:
        if not self.task.settled:
            self.stored = self._acknowledge()

    @property
    def has_outcome(self) -> bool:
        return self.is_finished and not self.is_abandoned


class Starts:
    """The start marks of one process."""

    def __init__(self, client: ProcessClient, options: WorkerOptions) -> None:
        self._client = client
        self._options = options
        self._unacknowledged: set[Start] = set()
        self._pending = 0
        self._mq: Corgi | None = None  # the client that the next two belong to
        self._topics: dict[str, str] = {}  # of the notices, by queue
        self._idle: defaultdict[str, list[QueueReader[bytes]]] = defaultdict(list)  # by queue
        self._warned: set[str] = set()
        self._inherited: dict[tuple[str, int], tuple[object, set[str]]] = {}  # by queue and Paxos group

    def acknowledge(self, start: Start) -> None:
        """Acknowledge a task once it has ended or, unless it has a key, is marked."""
        start.is_deferred = True
        if start.has_outcome:
            start.acknowledge()
        else:
            self._unacknowledged.add(start)
            asyncio.get_running_loop().call_later(GRACE_S, self._begin, start)

    def conclude(self, start: Start) -> None:
        """Handle the end of a task whose acknowledgement was deferred."""
        finish_running(start.task)  # again, since `_stop_waiting_for_mark` may have overtaken its thread
        if start.ended is not None:
            start.ended.set()
        if not (start.is_abandoned and start.awaits_mark):
            self._acknowledge(start)

    async def may_have_started(self, task: Received[bytes]) -> bool:
        """Return whether an earlier delivery of a task with a key may have left a mark."""
        if task.suspect or task.attempt > 1:
            return True
        home, tenure = tenure_of(task)
        listed_for, marked = self._inherited.get((task.topic, home), (None, set()))
        if listed_for != tenure:
            marked = await self._marked_in(task.topic)
            self._inherited[task.topic, home] = tenure, marked
        return job_id(task) in marked

    async def _marked_in(self, queue: str) -> set[str]:
        async def find(mq: Corgi) -> set[str]:
            return await marked_jobs(mq.topics, await ensure_notices(mq, queue))

        try:
            return await self._client.connection.persist(find, "list the starts of tasks")
        except CorgiError as error:
            self._warn(error)
            return set()

    async def is_marked(self, task: Received[bytes]) -> bool:
        """Return whether a task that is delivered again has already started, so that its mark will fail it."""
        task_id = (task.header("id") or b"").decode(errors="replace")

        async def find(mq: Corgi) -> bool:
            marks = await jobs_of_task(mq.jobs, await ensure_notices(mq, task.topic), GROUP, task_id)
            wanted = (end_notices.JOB, job_id(task).encode()), (end_notices.REASON, end_notices.LOST.encode())
            return any(all(header in mark.message.headers for header in wanted) for mark in marks)

        try:
            return bool(task_id) and await self._client.connection.persist(find, "find the start of a task")
        except CorgiError as error:
            self._warn(error)
            return False

    def acknowledge_all(self, source: object) -> None:
        """Acknowledge the tasks of a receiver that closes, which would otherwise return them to their queues."""
        for start in [start for start in self._unacknowledged if start.source is source]:
            self._begin(start)
            self._acknowledge(start)

    def _acknowledge(self, start: Start) -> None:
        self._unacknowledged.discard(start)
        start.acknowledge()

    def _stop_waiting_for_mark(self, start: Start, *, is_marked: bool = False) -> None:
        start.awaits_mark = False
        if start.task.key is None or start.is_finished:
            self._acknowledge(start)
        elif not (is_marked or start.task.settled):
            keep_running(start.task)
            self._acknowledge(start)

    def _mark_is_late(self, start: Start) -> None:
        if start.task.key is None:
            self._stop_waiting_for_mark(start)
        else:
            _ = self._client.spawn(self._outwait_outage(start))

    async def _outwait_outage(self, start: Start) -> None:
        """Free the key of an unmarked task only if the cluster answers. In an outage, that would protect nothing."""
        with suppress(CorgiError):
            await self._client.connection.persist(
                lambda mq: job_by_id(mq.jobs, job_id(start.task), GROUP), "find a running task"
            )
        await asyncio.sleep(MARKING_S)
        if start.awaits_mark:
            self._stop_waiting_for_mark(start)

    def _begin(self, start: Start) -> None:
        if start.ended is not None:
            return
        start.ended = asyncio.Event()
        if start.has_outcome:
            self._acknowledge(start)
        elif self._pending >= PENDING_MAX:
            self._warn(CorgiError("overloaded", f"{PENDING_MAX} starts are waiting to be stored"))
            self._stop_waiting_for_mark(start)
        else:
            self._pending += 1
            _ = self._client.spawn(self._guard(start, start.ended), finish=True)

    async def _guard(self, start: Start, ended: asyncio.Event) -> None:
        task, connection = start.task, self._client.connection
        impatient = asyncio.get_running_loop().call_later(MARKING_S, self._mark_is_late, start)
        mark: Receipt | None = None
        try:
            mq, reader, mark = await connection.persist(partial(self._store, task), "mark a task as started")
        except CorgiError as error:
            self._warn(error)
            return
        finally:
            self._pending -= 1
            impatient.cancel()
            self._stop_waiting_for_mark(start, is_marked=mark is not None)
        if not start.is_finished:
            await ended.wait()
        if start.has_outcome and await _is_settled(start) and await _clear(reader, mark) and mq is self._mq:
            self._idle[task.topic].append(reader)
            return
        try:
            if start.has_outcome and mq is connection.current:
                await connection.persist(partial(_withdraw, task, mark), "record the end of a task")
        except CorgiError as error:
            logger.warning("the job %s has ended, but may have a dead letter: %s", job_id(task), error)
        finally:
            await reader.close()

    async def _store(self, task: Received[bytes], mq: Corgi) -> tuple[Corgi, QueueReader[bytes], Receipt]:
        """Take steps 1 and 2."""
        if mq is not self._mq:
            self._mq, self._topics, self._idle = mq, {}, defaultdict(list)
        idle = self._idle[task.topic]
        reader = idle.pop() if idle else await self._open(mq, task.topic)
        fields = task.key, task.value, list(task.headers), task.timestamp
        _, value, headers, _ = end_notices.start_mark(
            fields, job_id(task), worker_name(mq.jobs), int(time.time() * 1000)
        )
        try:
            await reader.ready()
            return (
                mq,
                reader,
                await mq.publish(reader.topic, value, key=reader.key, headers=headers, timeout=UNLIMITED_S),
            )
        except CorgiError as error:
            self._topics.pop(task.topic, None)
            await reader.close()
            if error.code == "unknown-topic":  # it was deleted
                raise CorgiError("unreachable", error.message) from error
            raise

    async def _open(self, mq: Corgi, queue: str) -> QueueReader[bytes]:
        topic = self._topics[queue] = self._topics.get(queue) or await ensure_notices(mq, queue)
        key = f"started-{secrets.token_hex(8)}"
        return mq.queue(topic, key, group=GROUP, attempts=ATTEMPTS, session_timeout=self._options.session_timeout)

    def _warn(self, error: CorgiError) -> None:
        if error.message not in self._warned:
            self._warned.add(error.message)
            logger.warning(
                "if this worker dies, its running tasks will get no result, and they do not hold their keys: %s",
                error,
            )


async def _is_settled(start: Start) -> bool:
    """Wait until only the mark is left of a task that has ended. Return False if another worker has received it."""
    if start.task.key is None:
        return True
    start.acknowledge()
    try:
        if start.stored is not None:
            await start.stored
    except CorgiError:
        return False
    return True


async def _clear(reader: QueueReader[bytes], mark: Receipt) -> bool:
    """Take step 3. Return False if another worker may have received the mark."""
    with suppress(CorgiError, TimeoutError):
        async with asyncio.timeout(DELIVERY_S) as delivery:
            async for message in reader:
                if message.offset == mark.offset:
                    delivery.reschedule(None)
                    return await acknowledge_durably(message) and is_first_delivery(message)
                message.ack()
    return False


async def _withdraw(task: Received[bytes], mark: Receipt, mq: Corgi) -> None:
    """Cancel the mark of a task that has ended, and drop the dead letter that another worker has made of it."""
    while task.key is not None and await job_by_id(mq.jobs, job_id(task), GROUP) is not None:  # noqa: ASYNC110
        await asyncio.sleep(CHECK_S)  # its next worker must still find the mark
    mark_id = f"{mark.topic}/{mark.partition}@{mark.offset}"
    try:
        cancellation = await mq.jobs.cancel(mark_id, group=GROUP)
        if not (cancellation.started or cancellation.running):
            return
    except CorgiError as error:
        if error.code != "job-over":
            raise
    while await job_by_id(mq.jobs, mark_id, GROUP) is not None:  # noqa: ASYNC110 - another process has it
        await asyncio.sleep(CHECK_S)

    def is_its_letter(letter: DeadLetter) -> bool:
        return letter.origin == TracePlace(task.topic, task.partition, task.offset) and letter.error.endswith(
            LOST_ERROR
        )

    await mq.dead_letters(task.topic, group=GROUP).drop(is_its_letter)
