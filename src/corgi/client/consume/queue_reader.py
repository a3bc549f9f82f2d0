"""``mq.queue``: iteration over a single queue."""

import asyncio
import logging
from types import TracebackType
from typing import Any, Self, cast, override

from corgi.base.errors import CorgiError
from corgi.client.arguments import Duration, as_bytes, group_name, topic_name
from corgi.client.consume.defaults import SESSION_TIMEOUT
from corgi.client.consume.delivered import Decode, Delivered, decoded_value, location, not_delivered
from corgi.client.consume.failures import FailureHandler
from corgi.client.consume.leases.queue_partition import WorkerMessage
from corgi.client.consume.leases.queue_source import QueueSource
from corgi.client.consume.options import check_queues, session_milliseconds
from corgi.client.consume.retry_policy import ATTEMPTS, BACKOFF, BACKOFF_MAX, Rejected, RetryPolicy, error_text
from corgi.client.consume.source import NoListener
from corgi.client.consume.verdicts import ACKNOWLEDGE, Action, Decision
from corgi.client.publish.publishing import Key
from corgi.client.transport.requests import route_of
from corgi.client.transport.shell import Shell

logger = logging.getLogger("corgi.client")


class QueueReader[V]:
    """An asynchronous iterator over one queue, returned by `Corgi.queue`.

    Settle each message before you request the next one, with `async with message:` or with `ack()`, `retry()` or
    `reject()`. Use the reader with `async with`, or await `close()`.
    """

    def __init__(
        self,
        shell: Shell,
        topic: str,
        key: bytes,
        group: str,
        failures: FailureHandler,
        session_ms: int,
        decode: Decode | None = None,
    ) -> None:
        self.topic = topic
        self.key = key
        self.group = group
        self._shell = shell
        self._failures = failures
        self._session_ms = session_ms
        self._decode = decode
        self._settler = _ReaderSettler(failures)
        self._source: QueueSource | None = None
        self._last: WorkerMessage | None = None
        self._closed = False

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Delivered[V]:
        self._shell.check_loop()
        source = self._source or await self._attach()
        if self._last is not None and self._last.verdict is None and source.holds(self._last):
            raise CorgiError(
                "invalid-argument",
                f"the next message of the queue is delivered only after message {self._last.offset} is settled",
                hint="use `async with message:` or call message.ack()",
            )
        while not self._closed:
            message = source.take()
            if message is not None:
                if message._suspect and not await source.start(message):
                    continue
                try:
                    if self._decode is not None:
                        message.value = decoded_value(self._decode, message)
                except Rejected as error:
                    self._settler.settle(message, Decision(Action.FAIL, error=error))
                    continue
                self._last = message
                return message
            if source.error is not None:
                raise source.error
            await self._settler.wait()
        raise StopAsyncIteration

    async def ready(self) -> None:
        """Wait until the cluster has registered this reader as the owner of the queue.

        Raises:
            CorgiError: `unknown-topic`, or `invalid-argument` if the topic has no queues.
        """
        source = self._source or await self._attach()
        while not all(partition.attached_once for partition in source.partitions):
            if source.error is not None:
                raise source.error
            await self._settler.wait()

    async def close(self) -> None:
        """Flush the acknowledgements and release the queue to other consumers."""
        self._closed = True
        self._settler.notify()
        if self._source is not None:
            await self._source.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def _attach(self) -> QueueSource:
        route = await route_of(self._shell, self.topic)
        check_queues(route.info.config, self.topic)
        if self._source is None:
            self._source = self._settler.source = QueueSource(
                self._shell, (route,), self.group, self._session_ms, self._failures, queue=self.key,
                settler=self._settler,
            )  # fmt: skip
            self._source.listener = self._settler
        return self._source


class _ReaderSettler(NoListener):
    """The ``Settler`` of a reader's messages and the ``SourceListener`` of its source."""

    source: QueueSource

    def __init__(self, failures: FailureHandler) -> None:
        self._failures = failures
        self._changed = asyncio.Event()

    async def wait(self) -> None:
        self._changed.clear()
        await self._changed.wait()

    @override
    def notify(self) -> None:
        self._changed.set()

    def settle(self, message: WorkerMessage, verdict: Decision) -> None:
        if verdict.error is not None and message.verdict is not None:
            logger.warning("%s raised after it was settled: %s", location(message), error_text(verdict.error))
            return
        self._check(message)
        if verdict is ACKNOWLEDGE:
            message.verdict = "acknowledged"
            self.source.ack(message)
            self._changed.set()
        else:
            failure = self._failures.failure_for(verdict, self.source.delay_max_s)
            message.verdict = "failed"
            self._failures.fail(self.source, message, failure)

    def extend(self, message: WorkerMessage, by: Duration | None) -> None:
        """Check the lease only: it lasts as long as the reader's session."""
        self._check(message)

    def _check(self, message: WorkerMessage) -> None:
        if message.verdict is not None or not self.source.holds(message):
            raise not_delivered(message)


async def acknowledge_durably(message: Delivered[Any]) -> bool:
    """Acknowledge a reader's message, and return whether that was surely stored under its lease. Raises CorgiError."""
    partition, errors = cast("WorkerMessage", message).held, asyncio.Queue[CorgiError | None]()
    work, number = partition.work, partition.work.number
    message.ack()
    partition.watchers[message.offset] = errors.put_nowait
    return await errors.get() is None and work.number == number and partition._shell.core.queue_workers.holds(work)


def is_first_delivery(message: Delivered[Any]) -> bool:
    """Return whether no earlier consumer has failed a message, or has died with it."""
    return message.attempt == 1 and not message._suspect


def read_queue(
    shell: Shell,
    topic: str,
    key: Key,
    group: str,
    decode: Decode | None = None,
    *,
    attempts: int = ATTEMPTS,
    backoff: Duration = BACKOFF,
    backoff_max: Duration = BACKOFF_MAX,
    session_timeout: Duration = SESSION_TIMEOUT,
) -> QueueReader[Any]:
    """Validate the arguments of ``Corgi.queue`` and return the reader."""
    name = as_bytes(key, "key")
    if name is None:
        raise CorgiError("invalid-argument", "the key of a queue must not be None")
    policy = RetryPolicy.from_arguments(attempts, backoff, backoff_max, shell.chance)
    failures = FailureHandler(shell, group_name(group), policy, queues=True)
    return QueueReader(shell, topic_name(topic), name, group, failures, session_milliseconds(session_timeout), decode)
