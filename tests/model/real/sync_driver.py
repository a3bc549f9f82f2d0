"""The synchronous client. Every call blocks a thread, and every handler runs in one."""

import asyncio
import inspect
import threading
from collections.abc import Generator
from contextlib import suppress
from functools import partial

import corgi
from model.jobs.consuming import StopWorker
from model.jobs.records import RECEIVER_KINDS
from model.real.process_site import TIMEOUTS, Overlay, ProcessSite

# The methods that are not awaited in the asyncio client.
PLAIN_METHODS = (
    "Corgi.atomic", "Corgi.dead_letters", "Corgi.job", "Corgi.publish_nowait", "Corgi.receiver", "Corgi.replay",
    "Corgi.topic", "Atomic.publish", "DeadLetters.unresolved", "Receiver.drain", "Topic.returning",
)  # fmt: skip
CANCELLATION_CHECK_S = 0.05


class SyncSite(ProcessSite):
    name = "sync"
    has_threads = True

    def __init__(self, program):
        super().__init__(program)
        self._handlers = {}  # the message of each running task

    def allows(self, step, state):
        if isinstance(step, StopWorker) and (worker := state.workers[step.worker]).kind not in RECEIVER_KINDS:
            return all(view.holder != step.worker for _, view in state.running(worker.group))  # a thread outlives it
        return super().allows(step, state)

    async def connect(self):
        return _Threaded(self, await asyncio.to_thread(corgi.connect_sync, self.processes.cluster.native, **TIMEOUTS))

    async def until_cancelled(self, handler, message):
        """Behave like a thread that returns early once ``cancelled`` or ``abandoned``.

        The next attempt can overlap with an abandoned thread, which the model does not know. So that one returns first.
        """
        await self._end_unwanted()
        task = asyncio.create_task(handler(message))
        self._handlers[task] = message
        task.add_done_callback(self._handlers.pop)
        while not task.done():
            await asyncio.wait([task], timeout=CANCELLATION_CHECK_S)
            await self._end_unwanted()
        with suppress(asyncio.CancelledError):
            return task.result()

    async def _end_unwanted(self):
        if tasks := [task for task, message in self._handlers.items() if _is_unwanted(message)]:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)


class _Threaded(Overlay):
    """Any object of the synchronous client, with the interface of its asyncio counterpart."""

    def __getattr__(self, name):
        member = getattr(self.sdk, name)
        if not inspect.ismethod(member):
            return self._wrap(member)
        if name in ("run", "run_batches"):
            return partial(self._run_worker, member)
        if f"{type(self.sdk).__name__}.{name}" in PLAIN_METHODS:
            return lambda *arguments, **options: self._wrap(member(*arguments, **options))
        return partial(self._call, member)

    def __await__(self):
        return self.result().__await__()

    async def __aenter__(self):
        return await self._call(self.sdk.__enter__)

    async def __aexit__(self, *error):
        await self._call(self.sdk.__exit__, *error)

    async def __aiter__(self):
        for item in await asyncio.to_thread(list, self.sdk):
            yield item

    def _wrap(self, value):
        blocks = isinstance(value, Generator) or type(value).__module__.startswith("corgi.client.blocking")
        return _Threaded(self.site, value) if blocks else value

    async def _call(self, method, /, *arguments, **options):
        result = await asyncio.to_thread(method, *arguments, **options)
        match method.__name__:
            case "publish" | "submit":
                self.site.traffic["published"] += 1
            case "receive":
                self.site.traffic["delivered"] += len(result)
            case "settle":
                self.site.traffic["settled"] += len(result)
        return self._wrap(result)

    async def _run_worker(self, run, handler, *topic, stop, threads=False, **options):
        def handle(message):
            self.site.traffic["delivered"] += 1
            result = handler(message) if threads else self.site.block_on(self.site.until_cancelled(handler, message))
            self.site.traffic["settled"] += 1
            return result

        stopped = threading.Event()
        stopping = asyncio.create_task(stop.wait())
        stopping.add_done_callback(lambda _: stopped.set())
        try:
            await asyncio.to_thread(run, handle, *topic, stop=stopped, **options)
        finally:
            stopping.cancel()


def _is_unwanted(message):
    """A batch has no such marks."""
    return getattr(message, "cancelled", False) or getattr(message, "abandoned", False)
