"""Publishing tasks and receiving them, for the Django, Dramatiq and Taskiq adapters.

An application's call fails within seconds if the cluster is unavailable. A worker instead waits for the cluster, also
to store a result or a retry, because giving up would lose or repeat a task.
"""

import asyncio
import logging
import reprlib
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from typing import Any

from corgi import Corgi, CorgiError, Receipt, Received, Receiver
from corgi._internal import RETRY_OF, Handover, continuing, limits, seconds, start_task
from corgi.base.jobs import end_notices
from corgi.contrib.jobs.connection import UNLIMITED_S, Connection, is_transient
from corgi.contrib.jobs.delays import is_delayed, publish_delayed
from corgi.contrib.jobs.lifecycle import follow_up_headers, job_id, retry_headers, start
from corgi.contrib.jobs.names import GROUP
from corgi.contrib.jobs.options import WorkerOptions
from corgi.contrib.jobs.process_client import ProcessClient, was_stored
from corgi.contrib.jobs.settlements import Settlements
from corgi.contrib.jobs.topics import creating, ensure_task_queue

logger = logging.getLogger("corgi.jobs")
Prepare = Callable[[Corgi, Sequence[str]], Awaitable[Sequence[str]]]
PREFETCH_MAX = 10_000
HEADER_CHARACTERS_MAX = 500
TIMEOUTS = {"connect_timeout": "5s", "request_timeout": "5s", "publish_timeout": "5s"}  # defaults for corgi.connect

current_task: ContextVar[Received[bytes] | None] = ContextVar("corgi_current_task", default=None)
"""The message of the task that this thread or asyncio task is running."""

_brief = reprlib.Repr()
_brief.maxstring = _brief.maxother = 100
_brief.maxdict = _brief.maxlist = _brief.maxtuple = 10


class WorkerLostError(Exception):
    """The task's worker died during each of its attempts."""


class FrameworkError(CorgiError):
    """The first base class of a framework's own error that has the code and the hint of a `CorgiError`."""

    def __init__(self, error: CorgiError) -> None:
        self.__dict__.update(vars(error))
        self.args = error.args


def lost_workers(message: Received[Any]) -> WorkerLostError:
    """Return the error of an exhausted message."""
    return WorkerLostError(f"the task's worker died or lost its session in each of {message.attempt - 1} attempts")


def task_headers(name: str, task_id: str, args: object = (), kwargs: object = None) -> dict[str, bytes | None]:
    """Return the headers with which traces find a task and the console shows it. They have Celery's names."""
    texts = {"task": name, "id": task_id, "argsrepr": _brief.repr(args), "kwargsrepr": _brief.repr(kwargs or {})}
    return {header: text[:HEADER_CHARACTERS_MAX].encode(errors="backslashreplace") for header, text in texts.items()}


async def request[T](connection: Connection, action: Callable[[Corgi], Awaitable[T]]) -> T:
    """Run an action that is safe to repeat. On behalf of a running task, repeat it until the cluster is available."""
    if current_task.get() is None:
        return await action(await connection.client())
    connection.serves_tasks = True
    return await connection.persist(action, "serve a running task")


async def publish_task(connection: Connection, topic: str, body: bytes, **options: Any) -> None:
    """Store a task durably and at most once, creating its queue if necessary. `options` are those of `Corgi.publish`.

    A running task's publish has no timeout. The SDK then resends it without duplicates, and `request` repeats only
    one that was never sent, or was sent to a cluster that no longer exists.

    A message with the ID of the running task is its retry. That is dropped if the task was cancelled, or if
    a middleware reacts to its end notice.
    """
    if _complete_options(connection, topic, options):
        await _store_task(connection, topic, body, options)


def send_task(client: ProcessClient, topic: str, body: bytes, *, delay: float | None, **options: Any) -> None:
    """The blocking form of `publish_task`, with the options `key`, `headers` and `priority`."""
    if not _complete_options(client.connection, topic, options):
        return
    timeout_s = None if options["timeout"] is None else seconds(options["timeout"], "publish_timeout")
    fields = {name: options.get(name) for name in ("key", "headers", "priority")}
    sent = None if delay else client.publish_directly(topic, body, timeout_s=timeout_s, **fields)
    if not isinstance(sent, Receipt):
        store = partial(_store_task, topic=topic, body=body, options=options | {"delay": delay})
        with continuing(sent):
            wait_for(client, partial(_continue_or, sent, timeout_s, store), limits.PUBLISHES)


async def _continue_or(
    sent: Handover | None,
    timeout_s: float | None,
    store: Callable[[Connection], Awaitable[object]],
    connection: Connection,
) -> None:
    """Wait for a direct publish, or else call `store`. As in `request`, a running task outlasts a replaced cluster."""
    try:
        if await was_stored(sent, timeout_s):
            return
    except CorgiError as error:
        if current_task.get() is None or not is_transient(error):
            raise
    await store(connection)


def _complete_options(connection: Connection, topic: str, options: dict[str, Any]) -> bool:
    """Add the timeout and the running task's headers to a publish. Return False if it must be dropped."""
    running = current_task.get()
    task_id = options.get("headers", {}).get("id")
    if running is not None and task_id and running.header("id") == task_id:
        if running.cancelled or running.header(end_notices.REASON) is not None:
            return False
        options["headers"] |= retry_headers(job_id(running))
    elif running is not None:
        options["headers"] = options.get("headers", {}) | follow_up_headers(job_id(running), topic)
    # The client's default timeout would not apply to a message that shares a batch with a running task's.
    options["timeout"] = connection.options.get("publish_timeout") if current_task.get() is None else UNLIMITED_S
    return True


async def _store_task(connection: Connection, topic: str, body: bytes, options: dict[str, Any]) -> None:
    if RETRY_OF in options.get("headers", ()) and not is_delayed(options):
        if (second := await connection.for_retries()) is None:
            options = options | {"delay": 0}
        else:
            connection = second
    await request(
        connection,
        lambda mq: creating(lambda: _publish(mq, topic, body, **options), lambda: ensure_task_queue(mq, topic)),
    )


async def _publish(mq: Corgi, topic: str, body: bytes, *, timeout: Any, **options: Any) -> None:
    if is_delayed(options) and timeout is not None:
        await publish_delayed(mq, topic, body, timeout_s=seconds(timeout, "timeout"), **options)
    else:
        await mq.publish(topic, body, timeout=timeout, **options)


def is_ended_task(task_id: object) -> bool:
    """Return whether the caller is handling the end notice of the task with this ID."""
    notice = current_task.get()
    if notice is None or notice.header(end_notices.REASON) is None:
        return False
    return notice.header("id") == str(task_id).encode(errors="backslashreplace")


def wait_for[T](client: ProcessClient, function: Callable[[Connection], Awaitable[T]], limit: limits.Limit) -> T:
    """Run a coroutine function in the client's thread. The limit is as in `limit_outside_task`."""
    message = current_task.get()

    async def run() -> T:
        current_task.set(message)
        return await function(client.connection)

    return client.wait_for(run, limit=limit_outside_task(limit))


def call[T](client: ProcessClient, action: Callable[[Corgi], Awaitable[T]], limit: limits.Limit = limits.REQUESTS) -> T:
    """The blocking form of `request`."""
    return wait_for(client, lambda connection: request(connection, action), limit)


def limit_outside_task(limit: limits.Limit) -> limits.Limit:
    """Return a limit, unless the calling thread runs a task. A task waits for as long as it takes.

    A limit that measures progress comes from the caller's own timeout, and applies to a task too.
    """
    return limit if current_task.get() is None or limit.progress is not None else limits.UNLIMITED


async def _create_queues(mq: Corgi, topics: Sequence[str]) -> Sequence[str]:
    for topic in topics:
        await ensure_task_queue(mq, topic)
    return topics


class TaskSource:
    """A receiver of tasks that waits for its cluster, and opens again if the cluster or a queue is replaced.

    It also delivers exhausted messages, so that their results can be marked as failed. `prepare` creates what
    `topics` need, and returns the topics to read.
    """

    def __init__(
        self,
        connection: Connection,
        topics: Sequence[str],
        prefetch: int,
        options: WorkerOptions,
        *,
        prepare: Prepare = _create_queues,
    ) -> None:
        self._prepare = prepare
        self._connection = connection
        self._topics = topics
        self._prefetch = min(prefetch, PREFETCH_MAX)
        self._options = options
        self._draining = False
        self._closed = False
        self._receiver: Receiver[bytes] | None = None
        self._opening: asyncio.Task[Receiver[bytes]] | None = None

    async def ready(self, timeout_s: float | None) -> bool:
        """Wait until the receiver is open, and return whether it is. Raises the errors that waiting cannot fix."""
        return await self._opened(timeout_s) is not None

    async def receive(self, limit: int, timeout_s: float | None) -> list[Received[bytes]]:
        """Return reserved messages. Without any, it returns at the timeout, or after it has lost its receiver."""
        receiver = await self._opened(timeout_s)
        if receiver is None:
            return []
        try:
            return await receiver.receive(limit, timeout_s)
        except CorgiError as error:
            if self._closed or not (is_transient(error) or error.code == "unknown-topic"):
                raise
            if receiver is self._receiver:
                logger.warning("opening %s again: %s", ", ".join(self._topics), error)
                self._receiver = self._opening = None
                await receiver.close()
            return []

    def drain(self) -> None:
        """Take no more messages, and return those that have not started."""
        self._draining = True
        if self._receiver is not None:
            self._receiver.drain()

    def resume(self) -> None:
        """Reverse `drain`."""
        self._draining = False
        if self._receiver is not None:
            self._receiver.set_prefetch(self._prefetch)

    def set_prefetch(self, prefetch: int) -> None:
        """Change the prefetch limit. A draining source takes no messages regardless."""
        self._prefetch = min(prefetch, PREFETCH_MAX)
        if self._receiver is not None and not (self._draining or self._closed):
            self._receiver.set_prefetch(self._prefetch)

    async def close(self) -> None:
        """Store the pending settlements, and return all other messages."""
        self._closed = True
        if self._opening is not None:
            self._opening.cancel()
            await asyncio.wait((self._opening,))
        if self._receiver is not None:
            await self._receiver.close()

    async def _opened(self, timeout_s: float | None) -> Receiver[bytes] | None:
        if self._opening is None and not self._closed:
            self._opening = start_task(self._connection.persist(self._open, f"read {', '.join(self._topics)}"))
        opening = self._opening
        if opening is not None and not opening.done():
            await asyncio.wait((opening,), timeout=timeout_s)
        if opening is None or self._closed:
            raise CorgiError("closed", "the worker has stopped receiving")
        if not opening.done():
            return None
        if opening.exception() is not None and opening is self._opening:
            self._receiver = self._opening = None  # the next call tries again
        return opening.result()

    async def _open(self, mq: Corgi) -> Receiver[bytes]:
        self._connection.serves_tasks = True
        topics = await self._prepare(mq, self._topics)
        self._receiver = mq.receiver(
            topics, group=GROUP, prefetch=0 if self._draining else self._prefetch, attempts=self._options.attempts,
            session_timeout=self._options.session_timeout, reserve=True, deliver_exhausted=True,
        )  # fmt: skip
        return await self._receiver.__aenter__()


class BlockingSource:
    """A `TaskSource` in a `ProcessClient`, for any thread or greenlet."""

    def __init__(self, client: ProcessClient, topics: Sequence[str], prefetch: int, options: WorkerOptions) -> None:
        self.client = client
        self._source = TaskSource(client.connection, topics, prefetch, options)
        self._settlements = Settlements(client.post)
        self._send_at = max(1, prefetch // 2)

    def ready(self, timeout_s: float) -> bool:
        return self.client.wait_for(partial(self._source.ready, timeout_s))

    def receive(self, limit: int, timeout_s: float) -> list[Received[bytes]]:
        return self.client.wait_for(partial(self._source.receive, limit, timeout_s))

    def start(self, message: Received[bytes]) -> bool:
        """The blocking form of `start`."""
        try:
            if self.client.green:
                return self.client.wait_for(partial(start, message))
            message.start().result()
        except CorgiError:
            return False
        return True

    def settle(self, call: Callable[[], object]) -> None:
        """Call methods of a message without waiting. If the client is closed, the message is redelivered."""
        self._settlements.add(call)

    def acknowledge(self, message: Received[bytes], *, is_busy: bool) -> None:
        """Like `settle`. While the worker holds other tasks, wait briefly for more acknowledgements.

        That of a message with a key never waits, because the key's next message may need it.
        """
        may_wait = is_busy and message.key is None
        self._settlements.add(message.ack, send_at=self._send_at if may_wait else 1)

    def set_prefetch(self, prefetch: int) -> None:
        """Like `TaskSource.set_prefetch`. Call this only in the client's thread."""
        self._send_at = max(1, prefetch // 2)
        self._source.set_prefetch(prefetch)

    def drain(self) -> None:
        """Like `TaskSource.drain`. A signal handler may call this."""
        with suppress(CorgiError):
            self.client.post(self._source.drain)

    def close(self) -> None:
        with suppress(CorgiError):
            self.client.post(self._settlements.flush)
            self.client.wait_for(self._source.close)
