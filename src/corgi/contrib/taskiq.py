"""A Taskiq broker, result backend and schedule source: ``broker = CorgiBroker("corgi://host:7450")``."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Sequence
from contextvars import ContextVar
from functools import partial
from typing import Any, TypeVar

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
from taskiq.exceptions import NoResultError, ResultGetError
from taskiq.serializers import JSONSerializer

from corgi.base.errors import CorgiError
from corgi.client.consume.received import Received
from corgi.client.consume.receiver import Receiver
from corgi.client.corgi import Corgi, connect
from corgi.contrib.jobs import ResultStore, check_prefix, queue_topic
from corgi.contrib.jobs.workers import CRASHES_DEFAULT, lost_workers, open_receiver, publish_task, task_headers

T = TypeVar("T")
NOT_RUN = "the worker does not know this task, or cannot parse the message"
_running: ContextVar[Received[bytes] | None] = ContextVar("corgi_taskiq_message", default=None)


class _Connection:
    """A client that connects on first use, and again in each new event loop."""

    def __init__(self, url: str | None, options: dict[str, Any]) -> None:
        self._connect = connect(url, **options)
        self._task: asyncio.Task[Corgi] | None = None

    async def client(self) -> Corgi:
        task = self._task
        failed = task is not None and task.done() and (task.cancelled() or task.exception() is not None)
        if task is None or failed or task.get_loop() is not asyncio.get_running_loop():
            task = self._task = asyncio.ensure_future(self._dial())
        return task.result() if task.done() else await asyncio.shield(task)

    async def close(self) -> None:
        task, self._task = self._task, None
        if task is not None and task.get_loop() is asyncio.get_running_loop():
            (mq,) = await asyncio.gather(task, return_exceptions=True)
            if isinstance(mq, Corgi):
                await mq.close()

    async def _dial(self) -> Corgi:
        return await self._connect


class CorgiBroker(AsyncBroker):
    """Stores each queue in the topic ``PREFIX.QUEUE``.

    It honours the labels `delay` (seconds), `priority` (0 to 15, higher is sooner), `queue_name` and `corgi_key`.

    Args:
        url: The `servers` of `corgi.connect`. By default, the cluster that the environment names.
        queues: The queues that a worker reads. Tasks without `queue_name` go to the first.
        prefetch: The maximum number of unacknowledged tasks in one worker process.
        prefix: The prefix of the topic names.
        crashes: A task is dead-lettered after this many of its workers have died.
        **connect_options: Other arguments of `corgi.connect`, such as `profile`.
    """

    def __init__(
        self,
        url: str | None = None,
        *,
        queues: str | Sequence[str] = "default",
        prefetch: int = 100,
        prefix: str = "taskiq",
        crashes: int = CRASHES_DEFAULT,
        **connect_options: Any,
    ) -> None:
        super().__init__()
        self._connection = _Connection(url, connect_options)
        self._prefix = check_prefix(prefix)
        self._topics = [queue_topic(prefix, name) for name in ([queues] if isinstance(queues, str) else queues or [""])]
        self._prefetch = prefetch
        self._crashes = crashes
        self._receiver: Receiver[bytes] | None = None
        self._failures = _FailureRecorder()
        self.add_middlewares(self._failures)

    async def kick(self, message: BrokerMessage) -> None:
        """Store a task durably. Raises CorgiError."""
        labels = message.labels
        topic = queue_topic(self._prefix, labels["queue_name"]) if "queue_name" in labels else self._topics[0]
        try:
            delay_s, priority = float(labels.get("delay") or 0), int(labels.get("priority") or 0)
        except ValueError as error:
            raise CorgiError("invalid-argument", f"the labels delay and priority must be numbers: {error}") from None
        await publish_task(
            await self._connection.client(), topic, message.message, key=labels.get("corgi_key"),
            headers=task_headers(message.task_name, message.task_id),
            priority=priority or None, delay=delay_s or None,
        )  # fmt: skip

    async def listen(self) -> AsyncGenerator[bytes | AckableMessage, None]:
        """Yield tasks. The receiver outlives the iteration, because running tasks are acknowledged later."""
        if self._receiver is None:
            mq = await self._connection.client()
            self._receiver = await open_receiver(mq, self._topics, self._prefetch, self._crashes)
        async for received in self._receiver:
            task_id = (received.header("id") or b"").decode(errors="replace")
            if received.exhausted:
                error = lost_workers(received)
                if task_id:
                    failed: TaskiqResult[Any] = TaskiqResult(
                        is_err=True, return_value=None, execution_time=0, error=error
                    )
                    await self.result_backend.set_result(task_id, failed)
                _ = received.reject(error)
                continue
            if task_id:
                self._failures.waiting.setdefault(task_id, []).append(received)
            yield AckableMessage(data=received.value or b"", ack=partial(self._ack, task_id, received))

    async def shutdown(self) -> None:
        """Return unfinished tasks without counting an attempt, and disconnect."""
        await super().shutdown()
        self._receiver = None
        self._failures.waiting.clear()
        await self._connection.close()

    def _ack(self, task_id: str, received: Received[bytes]) -> None:
        """Taskiq also acknowledges a task that it does not know. That one is dead-lettered instead."""
        _ = received.reject(NOT_RUN) if self._failures.take(task_id, received) else received.ack()


class _FailureRecorder(TaskiqMiddleware):
    """Adds a task's exception to its trace, and to the dead letters unless it is retried.

    ``waiting`` has the deliveries that have not started, by task ID. A retry has the ID of its predecessor.
    """

    def __init__(self) -> None:
        super().__init__()
        self.waiting: dict[str, list[Received[bytes]]] = {}

    def take(self, task_id: str, wanted: Received[bytes] | None = None) -> Received[bytes] | None:
        deliveries = self.waiting.pop(task_id, [])
        found = next((one for one in deliveries if wanted is None or one is wanted), None)
        if others := [one for one in deliveries if one is not found]:
            self.waiting[task_id] = others
        return found

    def pre_execute(self, message: TaskiqMessage) -> TaskiqMessage:
        _running.set(self.take(message.task_id))
        return message

    def on_error(self, message: TaskiqMessage, result: TaskiqResult[Any], exception: BaseException) -> None:
        """This middleware is the first, so it runs last: a retry middleware has replaced ``result.error`` by now."""
        received = _running.get()
        if received is not None and not isinstance(exception, NoResultError):
            _ = received.record_failure(exception, dead_letter=not isinstance(result.error, NoResultError))


class CorgiResultBackend(AsyncResultBackend[T]):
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
        self._connection = _Connection(url, connect_options)
        self._results = ResultStore(f"{check_prefix(prefix)}-results", expires)
        self._serializer = serializer or JSONSerializer()

    async def shutdown(self) -> None:
        await self._connection.close()

    async def set_result(self, task_id: str, result: TaskiqResult[T]) -> None:
        await self._put(f"result/{task_id}", result)

    async def is_result_ready(self, task_id: str) -> bool:
        return await self._get(f"result/{task_id}") is not None

    async def get_result(self, task_id: str, with_logs: bool = False) -> TaskiqResult[T]:
        value = await self._get(f"result/{task_id}")
        if value is None:
            raise ResultGetError
        result: TaskiqResult[T] = TaskiqResult.model_validate(self._serializer.loadb(value))
        if not with_logs:
            result.log = None
        return result

    async def set_progress(self, task_id: str, progress: TaskProgress[Any]) -> None:
        await self._put(f"progress/{task_id}", progress)

    async def get_progress(self, task_id: str) -> TaskProgress[Any] | None:
        value = await self._get(f"progress/{task_id}")
        return None if value is None else TaskProgress.model_validate(self._serializer.loadb(value))

    async def _put(self, key: str, model: TaskiqResult[T] | TaskProgress[Any]) -> None:
        value = self._serializer.dumpb(model.model_dump(mode="json"))
        await self._results.put(await self._connection.client(), key, value)

    async def _get(self, key: str) -> bytes | None:
        return await self._results.get(await self._connection.client(), key)


class CorgiScheduleSource(ScheduleSource):
    """Taskiq's dynamic schedules in the compacted topic ``PREFIX-schedules``. The arguments are those of the broker."""

    def __init__(self, url: str | None = None, *, prefix: str = "taskiq", **connect_options: Any) -> None:
        self._connection = _Connection(url, connect_options)
        self._store = ResultStore(f"{check_prefix(prefix)}-schedules", None)

    async def shutdown(self) -> None:
        await self._connection.close()

    async def get_schedules(self) -> list[ScheduledTask]:
        mq = await self._connection.client()
        await self._store.create(mq)
        newest = {message.key: message.value async for message in mq.replay(self._store.topic)}
        return [ScheduledTask.model_validate_json(value) for value in newest.values() if value is not None]

    async def add_schedule(self, schedule: ScheduledTask) -> None:
        value = schedule.model_dump_json().encode()
        await self._store.put(await self._connection.client(), schedule.schedule_id, value)

    async def delete_schedule(self, schedule_id: str) -> None:
        await self._store.delete(await self._connection.client(), schedule_id)

    async def post_send(self, task: ScheduledTask) -> None:
        """Delete a schedule for a single time once it has been sent."""
        if task.time is not None and not task.cron:
            await self.delete_schedule(task.schedule_id)
