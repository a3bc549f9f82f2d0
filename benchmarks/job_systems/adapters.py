"""Each job system's own calls to enqueue a job, to wait for its result, and to run a worker.

Every system stores each job's result, and acknowledges the job only afterwards. Asynchronous workers run 64 jobs
at once, and whatever polls does so every 5 ms.
"""

import asyncio
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any

PAYLOAD = "x" * 100
AT_ONCE = 64
POLL_S = 0.005
PATIENCE_S = 30
SUBSCRIBE_S = 0.5
TASK = "count"


class Adapter:
    """``open``, ``enqueue``, ``call`` and ``work`` are all coroutine functions, or all plain functions."""

    def __init__(self, url: str, queue: str, count: Callable[[], str]) -> None:
        self.url = url
        self.queue = queue
        self.on_corgi = url.startswith("corgi:")

        async def handle(*_: object, **__: object) -> str:
            return count()

        def handle_blocking(payload: str) -> str:
            return count()

        self.handle = handle
        self.handle_blocking = handle_blocking


class Sdk(Adapter):
    async def open(self) -> None:
        import corgi

        self.mq = await corgi.connect(self.url)
        await self.mq.topics.create(self.queue, kind="jobs", results="10m", exist_ok=True)

    async def enqueue(self) -> None:
        await self.mq.submit(self.queue, PAYLOAD)

    async def call(self) -> None:
        job = await self.mq.submit(self.queue, PAYLOAD)
        await job.result()

    async def work(self) -> None:
        await self.mq.run(self.handle, self.queue, group="workers", results=True)


class BlockingSdk(Adapter):
    def open(self) -> None:
        import corgi

        self.mq = corgi.connect_sync(self.url).__enter__()
        self.mq.topics.create(self.queue, kind="jobs", results="10m", exist_ok=True)

    def enqueue(self) -> None:
        self.mq.submit(self.queue, PAYLOAD)

    def call(self) -> None:
        self.mq.submit(self.queue, PAYLOAD).result()

    def work(self) -> None:
        self.mq.run(self.handle_blocking, self.queue, group="workers", results=True)


class Arq(Adapter):
    async def open(self) -> None:
        from arq.connections import RedisSettings, create_pool

        self.pool = await create_pool(RedisSettings.from_dsn(self.url), default_queue_name=self.queue)

    async def enqueue(self) -> Any:
        return await self.pool.enqueue_job(TASK, PAYLOAD)

    async def call(self) -> None:
        job = await self.enqueue()
        await job.result(poll_delay=POLL_S)

    async def work(self) -> None:
        from arq.worker import Worker, func

        functions = [func(self.handle, name=TASK)]
        worker = Worker(functions, redis_pool=self.pool, queue_name=self.queue, max_jobs=AT_ONCE, poll_delay=POLL_S)
        await worker.async_run()


class Saq(Adapter):
    async def open(self) -> None:
        from saq import Queue

        self.jobs = Queue.from_url(self.url, name=self.queue, max_concurrent_ops=AT_ONCE)
        await self.jobs.connect()

    async def enqueue(self) -> Any:
        return await self.jobs.enqueue(TASK, payload=PAYLOAD)

    async def call(self) -> None:
        job = await self.enqueue()
        while not job.completed:
            with suppress(TimeoutError):  # it misses a notification that precedes its subscription
                await job.refresh(until_complete=POLL_S)

    async def work(self) -> None:
        from saq import Worker

        await Worker(self.jobs, [(TASK, self.handle)], concurrency=AT_ONCE).start()


class BullMq(Adapter):
    completed: asyncio.Event | None = None

    async def open(self) -> None:
        from bullmq import Queue

        self.jobs = Queue(self.queue, {"connection": self.url})

    async def enqueue(self) -> None:
        await self.jobs.add(TASK, PAYLOAD)

    async def call(self) -> None:
        """Only one job is unfinished at a time, so the next completion is its own."""
        from bullmq import QueueEvents

        if self.completed is None:
            completed = self.completed = asyncio.Event()
            self.events = QueueEvents(self.queue, {"connection": self.url})
            self.events.on("completed", lambda *_: completed.set())
            await asyncio.sleep(SUBSCRIBE_S)
        self.completed.clear()
        await self.enqueue()
        await asyncio.wait_for(self.completed.wait(), PATIENCE_S)

    async def work(self) -> None:
        from bullmq import Worker

        self.worker = Worker(self.queue, self.handle, {"connection": self.url, "concurrency": AT_ONCE})
        await asyncio.Event().wait()


class Taskiq(Adapter):
    async def open(self) -> None:
        self.broker = self._on_corgi() if self.on_corgi else self._on_redis()
        self.task = self.broker.register_task(self.handle, task_name=TASK)
        await self.broker.startup()

    async def enqueue(self) -> Any:
        return await self.task.kiq(PAYLOAD)

    async def call(self) -> None:
        job = await self.enqueue()
        await job.wait_result(check_interval=POLL_S)

    async def work(self) -> None:
        from taskiq.api import run_receiver_task

        await run_receiver_task(self.broker, max_async_tasks=AT_ONCE, max_prefetch=AT_ONCE)

    def _on_corgi(self) -> Any:
        from corgi.contrib.taskiq import CorgiBroker, CorgiResultBackend

        return CorgiBroker(self.url, queues=self.queue).with_result_backend(CorgiResultBackend(self.url))

    def _on_redis(self) -> Any:
        """Of taskiq-redis's brokers, only that for streams has acknowledgements."""
        from taskiq_redis import RedisAsyncResultBackend, RedisStreamBroker

        broker = RedisStreamBroker(self.url, queue_name=self.queue)
        return broker.with_result_backend(RedisAsyncResultBackend(self.url, result_ex_time=86_400))


class CelerySolo(Adapter):
    pool = "solo"

    def open(self) -> None:
        import celery

        self.app = celery.Celery("benchmark", broker=self.url, backend=self.url)
        self.app.conf.update(task_default_queue=self.queue, task_acks_late=True, worker_prefetch_multiplier=AT_ONCE)
        self.task = self.app.task(name=TASK)(self.handle_blocking)

    def enqueue(self) -> Any:
        return self.task.delay(PAYLOAD)

    def call(self) -> None:
        self.enqueue().get(timeout=PATIENCE_S)

    def work(self) -> None:
        quiet = ["--loglevel=ERROR", "--without-mingle", "--without-gossip"]
        self.app.worker_main(["--quiet", "worker", f"--pool={self.pool}", *quiet])


class CeleryPrefork(CelerySolo):
    pool = "prefork"


class Dramatiq(Adapter):
    def open(self) -> None:
        import dramatiq
        from dramatiq.results import Results

        if self.on_corgi:
            from corgi.contrib.dramatiq import CorgiBackend, CorgiBroker

            self.broker, backend = CorgiBroker(self.url), CorgiBackend(self.url)
        else:
            from dramatiq.brokers.redis import RedisBroker
            from dramatiq.results.backends import RedisBackend

            self.broker, backend = RedisBroker(url=self.url), RedisBackend(url=self.url)
        self.broker.add_middleware(Results(backend=backend))
        dramatiq.set_broker(self.broker)
        self.actor = dramatiq.actor(self.handle_blocking, actor_name=TASK, queue_name=self.queue, store_results=True)

    def enqueue(self) -> Any:
        return self.actor.send(PAYLOAD)

    def call(self) -> None:
        self.enqueue().get_result(block=True, timeout=1000 * PATIENCE_S)

    def work(self) -> None:
        import dramatiq

        dramatiq.Worker(self.broker, worker_timeout=1000 if self.on_corgi else round(1000 * POLL_S)).start()
        threading.Event().wait()
