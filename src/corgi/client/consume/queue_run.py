"""``mq.run`` over topics with queues: a handler for each message, of any queue that is ready, one at a time of each."""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from corgi.base.errors import CorgiError
from corgi.client.consume.dead_letters import Failures, Rejected, text_of
from corgi.client.consume.delivered import Delivered
from corgi.client.consume.handling import RunOptions, takes_two
from corgi.client.consume.queue_consumer import QueueConsumer
from corgi.client.consume.results import Results, placed
from corgi.client.consume.run import RunStatistics
from corgi.client.core.routing import TopicRoute
from corgi.client.messages import Message
from corgi.client.shell import Shell
from corgi.client.trace.context import follow

logger = logging.getLogger("corgi.client")
ROOM_MIN = 32  # messages of one partition that are here at once
TURN_S = 0.005  # workers that never have to wait let the loop turn after this


class QueueRun:
    """One run of a handler."""

    def __init__(
        self,
        shell: Shell,
        handler: Callable[..., Any],
        routes: Sequence[TopicRoute],
        group: str,
        semantics: str,
        options: RunOptions,
        failures: Failures,
        session_ms: int,
        decode: Callable[[Message[bytes]], Any] | None,
    ) -> None:
        self._shell = shell
        self._handler = handler
        self._semantics = semantics
        self._options = options
        self._failures = failures
        self._decode = decode
        self._wants_results = semantics == "exactly_once" and takes_two(handler)
        self._handled = self._failed = self._lost = 0
        self._idle: deque[asyncio.Future[None]] = deque()
        self._current: dict[int, asyncio.Task[None]] = {}  # by the message's id()
        self._fault: BaseException | None = None
        self._ended = asyncio.Event()
        partitions = sum(route.partitions for route in routes)
        room = max(-(-2 * options.concurrency // partitions), min(options.concurrency, ROOM_MIN))
        self._consumers = [
            QueueConsumer(shell, route, group, self, failures, room=room, session_ms=session_ms) for route in routes
        ]

    async def run(self, stop: asyncio.Event | None) -> RunStatistics:
        """Until ``stop`` is set, or for ever. Raises what made it impossible to go on."""
        loop = self._shell.loop
        workers = [loop.create_task(self._work()) for _ in range(self._options.concurrency)]
        stopper = None if stop is None else loop.create_task(self._watch(stop))
        try:
            await self._ended.wait()
            self._wake(len(workers))
            if self._fault is None:
                await asyncio.wait(workers, timeout=30.0)
        finally:
            self._ended.set()
            for task in [*workers, *([stopper] if stopper is not None else [])]:
                task.cancel()
            await asyncio.gather(*workers, return_exceptions=True)
            await asyncio.gather(*[consumer.close() for consumer in self._consumers])
        if self._fault is not None:
            raise self._fault
        return RunStatistics(
            self._handled, self._failed, self._failures.retried, self._failures.dead,
            sum(len(consumer.places) for consumer in self._consumers), self._lost, self._handled, 0,
        )  # fmt: skip

    # The consumers' facts

    def notify(self) -> None:
        for consumer in self._consumers:
            if consumer.error is not None and not self._ended.is_set():
                self._end(consumer.error)
        self._wake(sum(len(consumer.ready) for consumer in self._consumers))

    def dropped(self, message: Delivered[Any]) -> None:
        """Its handler is for nothing, and another may be at the same queue by now."""
        self._lost += 1
        task = self._current.get(id(message))
        if task is not None:
            task.cancel()

    # Workers

    def _end(self, fault: BaseException) -> None:
        if self._fault is None:
            self._fault = fault
        self._ended.set()

    async def _watch(self, stop: asyncio.Event) -> None:
        await stop.wait()
        self._ended.set()

    def _wake(self, count: int) -> None:
        while self._idle and count > 0:
            future = self._idle.popleft()
            if not future.done():
                future.set_result(None)
                count -= 1

    async def _work(self) -> None:
        turned_at = self._shell.loop.time()
        while not self._ended.is_set():
            found = next(((one, message) for one in self._consumers if (message := one.next()) is not None), None)
            if found is None:
                future = self._shell.loop.create_future()
                self._idle.append(future)
                await future
                turned_at = self._shell.loop.time()
                continue
            task = asyncio.current_task()
            assert task is not None, "it runs in one"
            self._current[id(found[1])] = task
            try:
                await self._handle(*found)
            except asyncio.CancelledError:
                if self._ended.is_set() or found[1].held.has(found[1]):
                    raise
                while task.cancelling():  # the message was taken away, and the worker goes on
                    task.uncancel()
            except BaseException as fault:
                self._end(fault)
                raise
            finally:
                del self._current[id(found[1])]
            if self._shell.loop.time() - turned_at > TURN_S:
                await asyncio.sleep(0)
                turned_at = self._shell.loop.time()

    async def _handle(self, consumer: QueueConsumer, message: Delivered[Any]) -> None:
        try:
            await self._settle(consumer, message)
        except CorgiError as error:
            if error.code != "not-delivered":  # else others have it by now
                raise

    async def _settle(self, consumer: QueueConsumer, message: Delivered[Any]) -> None:
        first = self._semantics == "at_most_once"
        if first:
            await consumer.store(message, ())
        results = Results() if self._semantics == "exactly_once" else None
        follow(message)
        try:
            if self._decode is not None and type(message.value) is bytes:
                try:
                    message.value = self._decode(message).value
                except CorgiError as error:
                    raise Rejected(str(error)) from error  # it will not decode better next time
            returned = await self._call(message, results)
        except Exception as error:  # noqa: BLE001 - whatever a handler raises
            self._failed += 1
            if first:
                logger.warning("%s/%d at offset %d was not handled, and will not be again: %s",
                               message.topic, message.partition, message.offset, text_of(error))  # fmt: skip
            elif message.held.has(message) and message.verdict is None:
                consumer.failed(message, error)
            return
        if first or message.verdict is not None or not message.held.has(message):
            return  # its handler has settled it
        self._handled += 1
        if results is None:
            consumer.ack(message)
            return
        results.add(returned)
        await consumer.store(message, await placed(self._shell, results, message))

    async def _call(self, message: Delivered[Any], results: Results | None) -> object:
        timeout_s = self._options.handler_timeout_s
        if not timeout_s:
            return await self._returned(message, results)
        timeout = asyncio.timeout(timeout_s)
        try:
            async with timeout:
                return await self._returned(message, results)
        except TimeoutError:
            if timeout.expired():
                raise CorgiError("handler-timeout") from None
            raise

    async def _returned(self, message: Delivered[Any], results: Results | None) -> object:
        returned = self._handler(message, results) if self._wants_results else self._handler(message)
        return await returned if isinstance(returned, Awaitable) or inspect.isawaitable(returned) else returned
