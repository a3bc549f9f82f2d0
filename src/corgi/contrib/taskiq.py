"""A Taskiq broker, result backend and schedule source: ``broker = CorgiBroker("corgi://host:7450")``."""

import asyncio
import inspect
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextvars import ContextVar
from functools import partial
from typing import Any, override

from taskiq import (
    AckableMessage,
    AsyncBroker,
    AsyncResultBackend,
    BrokerMessage,
    ScheduledTask,
    ScheduleSource,
    TaskiqMessage,
    TaskiqMiddleware,
    TaskiqResult,
)
from taskiq.abc.serializer import TaskiqSerializer
from taskiq.depends.progress_tracker import TaskProgress
from taskiq.exceptions import ListenError, NoResultError, ResultGetError, ResultSetError, TaskiqError
from taskiq.result_backends.dummy import DummyResultBackend
from taskiq.serializers import JSONSerializer
from taskiq.utils import maybe_awaitable

from corgi import Corgi, CorgiError, Received
from corgi._internal import allows_attempt, start_task, with_current_trace
from corgi.contrib.jobs import Connection, ResultStore, check_prefix, queue_topic
from corgi.contrib.jobs.endings import Ending, Endings
from corgi.contrib.jobs.lifecycle import finish_running, keep_running, record_retry, start
from corgi.contrib.jobs.options import ATTEMPTS_DEFAULT, LONG_SESSION_DEFAULT, WorkerOptions
from corgi.contrib.jobs.oversized import OutcomeTooLargeError, is_too_large, short_error
from corgi.contrib.jobs.result_batches import VALUE_BYTES_MAX, AwaitedResults, Result
from corgi.contrib.jobs.workers import (
    HEADER_CHARACTERS_MAX,
    TIMEOUTS,
    FrameworkError,
    TaskSource,
    current_task,
    lost_workers,
    publish_task,
    request,
    task_headers,
)
from corgi.contrib.private import taskiq as private

logger = logging.getLogger("corgi.taskiq")
NOT_RUN = "the worker does not know this task, or cannot parse the message"

_has_run: ContextVar[bool] = ContextVar("corgi_has_run", default=False)  # for the task of this asyncio task
_stored_result: ContextVar[object] = ContextVar("corgi_stored_result", default=None)  # see `_Deliveries.pre_send`


class CorgiListenError(FrameworkError, ListenError):
    """A worker cannot read its queues, and waiting would not help."""


class CorgiResultGetError(FrameworkError, ResultGetError):
    """A result or a task's progress cannot be read."""


class CorgiResultSetError(FrameworkError, ResultSetError):
    """A result or a task's progress cannot be stored."""


class CorgiScheduleError(FrameworkError, TaskiqError):
    """The schedules cannot be read or changed."""


class CorgiBroker(AsyncBroker):
    """Stores each queue in the topic ``PREFIX.QUEUE``.

    It honours the labels `delay` (seconds), `priority` (0 to 15, higher is sooner), `queue_name` and `corgi_key`.

    Args:
        url: The `servers` of `corgi.connect`. By default, the cluster that the environment names.
        queues: The queues that a worker reads. Tasks without `queue_name` go to the first.
        prefetch: The maximum number of unacknowledged tasks in one worker process.
        prefix: The prefix of the topic names.
        attempts: A task is dead-lettered after this many crashes while it ran in isolation. The default is 5.
        session_timeout: How long a silent worker keeps its tasks, in seconds or as text such as "5m".
        **connect_options: Other arguments of `corgi.connect`, such as `profile`.
    """

    def __init__(
        self,
        url: str | None = None,
        *,
        queues: str | Sequence[str] = "default",
        prefetch: int = 100,
        prefix: str = "taskiq",
        attempts: int = ATTEMPTS_DEFAULT,
        session_timeout: float | str = LONG_SESSION_DEFAULT,
        **connect_options: Any,
    ) -> None:
        super().__init__()
        self._connection = Connection(url, TIMEOUTS | connect_options)
        self._prefix = check_prefix(prefix)
        self._topics = [queue_topic(prefix, name) for name in ([queues] if isinstance(queues, str) else queues or [""])]
        self._prefetch = prefetch
        self._options = WorkerOptions(attempts, session_timeout)
        self._source: TaskSource | None = None
        self._endings: asyncio.Task[None] | None = None
        self._deliveries = _Deliveries(self._finished)
        self._giving_up: set[asyncio.Task[None]] = set()
        self.add_middlewares(self._deliveries)

    @override
    async def kick(self, message: BrokerMessage) -> None:
        """Store a task durably. Raises CorgiError, which ``kiq`` makes the cause of a SendTaskError."""
        labels = message.labels
        topic = queue_topic(self._prefix, labels["queue_name"]) if "queue_name" in labels else self._topics[0]
        try:
            delay_s, priority = float(labels.get("delay") or 0), int(labels.get("priority") or 0)
        except ValueError as error:
            raise CorgiError("invalid-argument", f"the labels delay and priority must be numbers: {error}") from None
        await publish_task(
            self._connection, topic, message.message, key=labels.get("corgi_key"),
            headers=task_headers(message.task_name, message.task_id),
            priority=priority or None, delay=delay_s or None,
        )  # fmt: skip

    @override
    async def listen(self) -> AsyncGenerator[bytes | AckableMessage]:
        """Yield tasks. Taskiq ends the iteration when it stops, and acknowledges its running tasks later."""
        source = self._source = self._source or TaskSource(
            self._connection, self._topics, self._prefetch, self._options
        )
        source.resume()
        if self._endings is None:
            endings = Endings(self._connection, lambda: self._topics, self._options)
            self._endings = start_task(endings.serve(self._record_ending))
        is_first = True  # Taskiq can end the iteration before it starts its only task, which the drain must not return
        try:
            while True:
                for received in await source.receive(1, None):
                    task_id = (received.header("id") or b"").decode(errors="replace")
                    if received.exhausted:
                        await start_task(self._give_up(task_id, received, lost_workers(received)))
                        continue
                    # The middleware starts the other tasks. It cannot recognise a message of another publisher.
                    if (is_first or not task_id) and not await start(received):
                        continue
                    is_first = False
                    if task_id:
                        self._deliveries.waiting.setdefault(task_id, []).append(received)
                    yield AckableMessage(data=received.value or b"", ack=partial(self._ack, task_id, received))
        except CorgiError as error:
            raise CorgiListenError(error) from error
        finally:
            source.drain()

    @override
    async def shutdown(self) -> None:
        """Return unfinished tasks without counting an attempt, and disconnect."""
        if self._endings is not None:
            self._endings.cancel()
            await asyncio.wait((self._endings,))
            self._endings = None
        await super().shutdown()
        source, self._source = self._source, None
        self._deliveries.waiting.clear()
        if source is not None:
            await source.close()
        await self._connection.close()

    def _finished(self, task_id: str, received: Received[bytes], task: asyncio.Task[Any]) -> None:
        """If a middleware raises, Taskiq never acknowledges the message, which a live worker would hold for ever."""
        finish_running(received)
        if received.settled or task.cancelled() or (error := task.exception()) is None:
            return
        logger.error("a middleware has failed in attempt %d of task %s", received.attempt, task_id, exc_info=error)
        if allows_attempt(received.attempt + 1, self._options.attempts):
            _ = received.retry(reason=error)
        else:
            giving_up = start_task(self._give_up(task_id, received, error))
            self._giving_up.add(giving_up)
            giving_up.add_done_callback(self._giving_up.discard)

    async def _give_up(self, task_id: str, received: Received[bytes], error: BaseException) -> None:
        """Fail and dead-letter a task that cannot run."""
        current_task.set(received)
        try:
            if task_id:
                await self._store_failure(task_id, error)
        except Exception:  # of any result backend; Taskiq also only logs this
            logger.exception("the result of task %s cannot be stored", task_id)
        _ = received.reject(error)

    async def _record_ending(self, ending: Ending) -> None:
        """Store the failure of a task that will not run, between the hooks that Taskiq calls for a failed one."""
        if isinstance(self.result_backend, DummyResultBackend):
            has_result = ending.was_running  # it may have succeeded, and the middlewares have seen its run
        else:
            has_result = not ending.task_id or await self.result_backend.is_result_ready(ending.task_id)
        if has_result:
            return
        try:
            message = self.formatter.loads(ending.notice.value or b"")
            message.parse_labels()
        except Exception:  # noqa: BLE001 - of any formatter
            await self._store_failure(ending.task_id, ending.error)
            return
        error = ending.error
        failed: TaskiqResult[Any] = TaskiqResult(
            is_err=True, return_value=None, execution_time=0, error=error, labels=dict(message.labels)
        )
        message.labels["retry_on_error"] = False
        middlewares = [one for one in self.middlewares if one is not self._deliveries]
        await _call_hooks([one.pre_execute for one in middlewares], message)
        middlewares.reverse()
        await _call_hooks([one.on_error for one in middlewares], message, failed, error)
        failed.error = error  # a middleware that retries has replaced it, but its retry was dropped
        await _call_hooks([one.post_execute for one in middlewares], message, failed)
        await self.result_backend.set_result(message.task_id, failed)
        await _call_hooks([one.post_save for one in middlewares], message, failed)

    async def _store_failure(self, task_id: str, error: BaseException) -> None:
        failed: TaskiqResult[Any] = TaskiqResult(is_err=True, return_value=None, execution_time=0, error=error)
        await self.result_backend.set_result(task_id, failed)

    async def _ack(self, task_id: str, received: Received[bytes]) -> None:
        """Taskiq also acknowledges a task that it does not know. That one is dead-lettered instead."""
        if self._deliveries.take(task_id, received):
            await self._give_up(task_id, received, LookupError(NOT_RUN))
            return
        if current_task.get() is received and not _has_run.get():  # the task's ack_type is "when_received"
            keep_running(received)
        _ = received.ack()


class _Deliveries(TaskiqMiddleware):
    """Starts each task's message, and adds its exception to its trace and, unless it is retried, to the dead letters.

    ``waiting`` has the deliveries that have not started, by task ID, in the order in which Taskiq starts them. A retry
    has the ID of its predecessor.
    """

    def __init__(self, finished: Callable[[str, Received[bytes], asyncio.Task[Any]], None]) -> None:
        private.check()
        super().__init__()
        self._finished = finished
        self.waiting: dict[str, list[Received[bytes]]] = {}
        self._threads: asyncio.Semaphore | None = None  # the free places in the pool for synchronous tasks
        self._in_pool: set[object] = set()  # the asyncio tasks that have one

    def take(self, task_id: str, wanted: Received[bytes] | None = None) -> Received[bytes] | None:
        deliveries = self.waiting.pop(task_id, [])
        found = next((one for one in deliveries if wanted is None or one is wanted), None)
        if others := [one for one in deliveries if one is not found]:
            self.waiting[task_id] = others
        return found

    @override
    async def pre_send(self, message: TaskiqMessage) -> TaskiqMessage:
        """Store an attempt's error before its retry is sent. Afterwards it could replace the retry's result."""
        backend = self.broker.result_backend
        result = private.retried_result(message.task_id) if current_task.get() is not None else None
        if result is not None and isinstance(backend, CorgiResultBackend):
            try:
                await backend.set_result(message.task_id, result)
            except Exception:  # Taskiq also only logs this, and the retry must be sent
                logger.exception("the result of task %s cannot be stored", message.task_id)
            _stored_result.set(result)
        return message

    @override
    async def pre_execute(self, message: TaskiqMessage) -> TaskiqMessage:
        """Taskiq runs each message in its own asyncio task. Cancelling that skips the message and its settlement."""
        received = self.take(message.task_id[:HEADER_CHARACTERS_MAX])
        if received is not None:
            await self._wait_for_thread(message)
            if not await start(received):
                raise asyncio.CancelledError
        current_task.set(received)
        if received is not None and (task := asyncio.current_task()) is not None:
            task.add_done_callback(partial(self._finished, message.task_id, received))
        return message

    @override
    def on_error(self, message: TaskiqMessage, result: TaskiqResult[Any], exception: BaseException) -> None:
        """This middleware is the first, so it runs last: a retry middleware has replaced ``result.error`` by now."""
        received = current_task.get()
        if received is not None and not isinstance(exception, NoResultError):
            is_dead = not (isinstance(result.error, NoResultError) or received.cancelled)
            _ = received.record_failure(exception, dead_letter=is_dead)
            if isinstance(result.error, NoResultError):
                _ = record_retry(received)

    @override
    def post_execute(self, message: TaskiqMessage, result: TaskiqResult[Any]) -> None:
        _has_run.set(True)
        self._leave_pool(asyncio.current_task())

    async def _wait_for_thread(self, message: TaskiqMessage) -> None:
        """Keep a synchronous task reserved until it can run. In the pool's own queue it would count as started."""
        known, task = self.broker.find_task(message.task_name), asyncio.current_task()
        if known is None or task is None or inspect.iscoroutinefunction(known.original_func):
            return
        if self._threads is None and (size := private.pool_size()):
            self._threads = asyncio.Semaphore(size)
        if self._threads is not None:
            await self._threads.acquire()
            self._in_pool.add(task)
            task.add_done_callback(self._leave_pool)

    def _leave_pool(self, task: object) -> None:
        if self._threads is not None and task in self._in_pool:
            self._in_pool.remove(task)
            self._threads.release()


async def _call_hooks(hooks: Sequence[Callable[..., Any]], *arguments: object) -> None:
    """Call the middlewares for an ended task. One that fails must not keep the task from getting its result."""
    for hook in hooks:
        try:
            await maybe_awaitable(hook(*arguments))
        except Exception:  # application code
            logger.exception("%r has failed for an ended task", hook)


class CorgiResultBackend[T](AsyncResultBackend[T]):
    """Results and progress in the compacted topic ``PREFIX-results``.

    Args:
        url: As for `CorgiBroker`, like `prefix` and `connect_options`.
        expires: How many seconds a result is kept. None keeps it forever.
        serializer: JSON by default.
    """

    def __init__(
        self,
        url: str | None = None,
        *,
        prefix: str = "taskiq",
        expires: float | None = 86_400,
        serializer: TaskiqSerializer | None = None,
        **connect_options: Any,
    ) -> None:
        self._connection = Connection(url, TIMEOUTS | connect_options)
        self._results = ResultStore(f"{check_prefix(prefix)}-results", expires)
        self._batches = AwaitedResults(self._connection)
        self._serializer = serializer or JSONSerializer()

    @override
    async def shutdown(self) -> None:
        await self._connection.close()

    @override
    async def set_result(self, task_id: str, result: TaskiqResult[T]) -> None:
        """Store a result. For one that is too large, store a failure before raising, since Taskiq only logs that."""
        if result is _stored_result.get():
            return
        try:
            await self._put(f"result/{task_id}", result)
        except CorgiResultSetError as refusal:
            if is_too_large(refusal):
                await self._put(f"result/{task_id}", _too_large(result, refusal))
            raise

    @override
    async def is_result_ready(self, task_id: str) -> bool:
        return await self._get(f"result/{task_id}") is not None

    @override
    async def get_result(self, task_id: str, with_logs: bool = False) -> TaskiqResult[T]:
        value = await self._get(f"result/{task_id}")
        if value is None:
            raise ResultGetError
        result: TaskiqResult[T] = TaskiqResult.model_validate(self._serializer.loadb(value))
        if not with_logs:
            result.log = None
        return result

    @override
    async def set_progress(self, task_id: str, progress: TaskProgress[Any]) -> None:
        await self._put(f"progress/{task_id}", progress)

    @override
    async def get_progress(self, task_id: str) -> TaskProgress[Any] | None:
        value = await self._get(f"progress/{task_id}")
        return None if value is None else TaskProgress.model_validate(self._serializer.loadb(value))

    async def _put(self, key: str, model: TaskiqResult[T] | TaskProgress[Any]) -> None:
        value = self._serializer.dumpb(model.model_dump(mode="json"))
        task = current_task.get() if _may_share_write(model, value) else None
        if task is None or not await self._batches.add(Result(task, self._results, key.encode(), value)):
            await _request(self._connection, lambda mq: self._results.put(mq, key, value), CorgiResultSetError)

    async def _get(self, key: str) -> bytes | None:
        return await _request(self._connection, lambda mq: self._results.get(mq, key), CorgiResultGetError)


class CorgiScheduleSource(ScheduleSource):
    """Taskiq's dynamic schedules in the compacted topic ``PREFIX-schedules``. The arguments are those of the broker."""

    def __init__(self, url: str | None = None, *, prefix: str = "taskiq", **connect_options: Any) -> None:
        self._connection = Connection(url, TIMEOUTS | connect_options)
        self._store = ResultStore(f"{check_prefix(prefix)}-schedules", None)

    @override
    async def shutdown(self) -> None:
        await self._connection.close()

    @override
    async def get_schedules(self) -> list[ScheduledTask]:
        async def read(mq: Corgi) -> dict[bytes | None, bytes | None]:
            await self._store.create(mq)
            return {message.key: message.value async for message in mq.replay(self._store.topic)}

        newest = await _request(self._connection, read, CorgiScheduleError)
        return [ScheduledTask.model_validate_json(value) for value in newest.values() if value is not None]

    @override
    async def add_schedule(self, schedule: ScheduledTask) -> None:
        value = schedule.model_dump_json().encode()
        await _request(
            self._connection, lambda mq: self._store.put(mq, schedule.schedule_id, value), CorgiScheduleError
        )

    @override
    async def delete_schedule(self, schedule_id: str) -> None:
        await _request(self._connection, lambda mq: self._store.delete(mq, schedule_id), CorgiScheduleError)

    @override
    async def post_send(self, task: ScheduledTask) -> None:
        """Delete a schedule for a single time once it has been sent."""
        if task.time is not None and not task.cron:
            await self.delete_schedule(task.schedule_id)


def _may_share_write(model: object, value: bytes) -> bool:
    """Return whether this is the small, untraced result of a short task. A longer one may block the event loop."""
    is_short = isinstance(model, TaskiqResult) and not model.execution_time  # which Taskiq rounds to 10 ms
    return is_short and _has_run.get() and len(value) <= VALUE_BYTES_MAX and not with_current_trace(None)


def _too_large(result: TaskiqResult[Any], refusal: CorgiError) -> TaskiqResult[Any]:
    """Return the failure that replaces a result."""
    text = str(refusal)
    if result.error is not None:
        text += f"; the task has raised {type(result.error).__name__}: {short_error(result.error)}"
    error = OutcomeTooLargeError(text)
    return TaskiqResult(is_err=True, return_value=None, execution_time=result.execution_time, error=error)


async def _request[T](connection: Connection, action: Callable[[Corgi], Awaitable[T]], kind: type[FrameworkError]) -> T:
    try:
        return await request(connection, action)
    except CorgiError as error:
        raise kind(error) from error
