"""One way to run a test's handler on every source and through every API, for the runner's contract tests."""

import asyncio
import concurrent.futures
import threading
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any

import sqlalchemy as sa

import corgi
from corgi.base.topics.part_names import dead_topic
from corgi.base.topics.partitioners import partition_of
from corgi.client.consume.store import HandlerFailedError, LocalUnit
from corgi.contrib.sqlalchemy import Database
from waiting import eventually

PARTITIONS = 4
# One key for each partition. A database orders by partition, so only these keys are independent on every source.
KEYS = [
    next(key for key in (b"key-%d" % n for n in range(100)) if partition_of(key, PARTITIONS, "murmur2") == partition)
    for partition in range(PARTITIONS)
]
BROKER_VARIANTS = [f"{source}-{api}" for source in ("partitions", "queues") for api in ("async", "threads", "sync")]
CONCURRENT_VARIANTS = [*BROKER_VARIANTS, "database-async"]
ALL_VARIANTS = [*CONCURRENT_VARIANTS, "database-sqlite"]  # SQLite runs one transaction at a time

Handler = Callable[[Any], Awaitable[object]]


class MemoryStore:
    """A store with an asynchronous handler."""

    def __init__(self, offsets: dict[LocalUnit, int], handler: Handler, concurrency: int) -> None:
        self.concurrency = concurrency
        self._offsets = offsets
        self._handler = handler

    async def claim(self, unit: LocalUnit, owner_epoch: int) -> int:
        return self._offsets.get(unit, -1)

    async def act(self, unit: LocalUnit, owner_epoch: int, messages: Sequence[Any], next_offset: int) -> None:
        try:
            for message in messages:
                await self._handler(message)
        except Exception as error:
            raise HandlerFailedError(error) from error
        self._offsets[unit] = next_offset


class Consumer:
    """A topic and a consumer group. In variants with threads, the thread waits while the test's coroutine runs."""

    def __init__(self, variant: str, mq: corgi.Corgi, topic: str, folder: Path) -> None:
        self.source, self.api = variant.split("-")
        self.mq = mq
        self.topic = topic
        self.group = topic
        self.stop = asyncio.Event()
        self._engine = sa.create_engine(f"sqlite:///{folder}/offsets.sqlite")
        self._offsets: dict[LocalUnit, int] = {}
        self._calls: list[concurrent.futures.Future[object]] = []
        self._runs: list[asyncio.Task[Any]] = []

    async def create(self, topic: str = "", **settings: Any) -> None:
        settings = {"partitions": PARTITIONS, "queues": self.source == "queues", **settings}
        await self.mq.topics.create(topic or self.topic, **settings)

    async def publish(self, *values: bytes, key: bytes = KEYS[0], **options: Any) -> None:
        for value in values:
            await self.mq.publish(self.topic, value, key=key, **options)

    async def dead_letters(self, count: int) -> list[corgi.Message[bytes]]:
        """Wait until there are at least ``count`` dead letters, and return all."""

        async def enough_letters() -> list[corgi.Message[bytes]]:
            try:
                letters = [letter async for letter in self.mq.replay(dead_topic(self.topic, self.group))]
            except corgi.CorgiError as error:
                if error.code != "unknown-topic":
                    raise
                letters = []
            return letters if len(letters) >= count else []

        return await eventually(enough_letters)

    def start(self, handler: Handler, topics: Any = None, **options: Any) -> asyncio.Task[Any]:
        """Start a run that ends when ``stop`` is set."""
        self.stop = asyncio.Event()
        options = {"group": self.group, "start": "earliest", "backoff": "1ms", **options}
        run = asyncio.create_task(self._run(handler, topics or self.topic, self.stop, options))
        self._runs.append(run)
        return run

    async def drain(self, **options: Any) -> list[bytes]:
        """Return the values that a new run receives of the first key, up to a marker that is published now."""
        values: list[bytes] = []

        async def handler(message: Any) -> None:
            if message.value == b"marker":
                self.stop.set()
            elif message.key == KEYS[0]:
                values.append(message.value)

        await self.publish(b"marker")
        await self.start(handler, **options)
        return values

    def release_threads(self) -> None:
        """Interrupt the handlers that block a thread, which the runner cannot cancel."""
        for call in self._calls:
            call.cancel()

    async def close(self) -> None:
        for run in self._runs:
            run.cancel()
        self.release_threads()
        await asyncio.gather(*self._runs, return_exceptions=True)
        self._engine.dispose()

    async def _run(self, handler: Handler, topics: Any, stop: asyncio.Event, options: dict[str, Any]) -> Any:
        loop = asyncio.get_running_loop()

        def plain(message: Any) -> object:
            assert threading.current_thread() is not threading.main_thread()
            self._calls.append(call := asyncio.run_coroutine_threadsafe(handler(message), loop))
            return call.result()

        if self.api == "sqlite":
            options.pop("concurrency", None)
            database = Database(self._engine)
            return await database.run(self.mq, lambda _, batch: plain(*batch), topics, batch=1, stop=stop, **options)
        if self.source == "database":
            store = MemoryStore(self._offsets, handler, options.pop("concurrency", PARTITIONS))
            return await self.mq.run_in(store, topics, batch=1, stop=stop, **options)
        if self.api == "async":
            return await self.mq.run(handler, topics, stop=stop, **options)
        if self.api == "threads":
            return await self.mq.run(plain, topics, threads=True, stop=stop, **options)
        return await self._run_sync(plain, topics, stop, options)

    async def _run_sync(self, plain: Any, topics: Any, stop: asyncio.Event, options: dict[str, Any]) -> Any:
        stopped = threading.Event()
        with await asyncio.to_thread(corgi.connect_sync, self.mq.servers) as mq:
            run = asyncio.ensure_future(asyncio.to_thread(mq.run, plain, topics, stop=stopped, **options))
            watcher = asyncio.create_task(stop.wait())
            watcher.add_done_callback(lambda _: stopped.set())
            try:
                return await asyncio.shield(run)
            finally:
                watcher.cancel()
                await asyncio.to_thread(mq.close)
                await asyncio.gather(run, return_exceptions=True)
