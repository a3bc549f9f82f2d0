"""The app of all stories, and its workers. A job's argument is the name of its story, and that method's arguments."""

import asyncio
from concurrent.futures import Executor, Future
from contextlib import suppress
from typing import Any

import corgi
from model.business.bookings import ATTEMPTS, TIMEOUT_S

APP = "business"
STALL_S = 25.0  # longer than a session
THREAD_S = 0.002
SAGA_FUNCTIONS = ("reserve", "release", "book_part", "book", "trip")  # children first
OTHER_FUNCTIONS = ("subscribe", "claim", "digest")


def app_of(run, worker=None, **options):
    app = corgi.App(APP, **options)

    def define(name, **options):
        async def function(argument: list[Any], job: corgi.Context) -> Any:
            story, *arguments = argument
            return await getattr(run.stories[story], name.removesuffix("_part"))(worker, job, *arguments)

        app.job(name, partitions=run.partitions, backoff="20ms", backoff_max="200ms", **options)(function)

    for name in SAGA_FUNCTIONS:
        define(name, attempts=ATTEMPTS, **({"timeout": TIMEOUT_S} if run.is_virtual else {}))
    for name in OTHER_FUNCTIONS:
        define(name, attempts=100, continues=name == "subscribe")
    return app


class Worker:
    """A process. ``is_new`` says that it has the deployed code."""

    def __init__(self, run):
        self.is_new = run.is_deployed
        self.is_killed = False
        self.on_death = []
        self._run = run
        self._name = f"worker {next(run.numbers)}"
        self._app = app_of(run, self)
        self.functions = self._app.functions
        self._loop = self._mq = None
        self._stop = asyncio.Event()

    def report(self, event):
        """Precede each effect. The code of a killed worker, which is still unwinding, has none."""
        if self.is_killed:
            raise asyncio.CancelledError
        self._run.note(f"{event} ({self._name})")

    async def work(self):
        self._loop = asyncio.get_running_loop()
        while self._mq is None:
            with suppress(corgi.CorgiError):  # during an outage
                self._mq = await self._run.site.connect()
            await asyncio.sleep(0.01)
        running = asyncio.create_task(self._app.run(self._mq, stop=self._stop))
        stopping = asyncio.create_task(self._stop.wait())
        await asyncio.wait((running, stopping), return_when=asyncio.FIRST_COMPLETED)
        if not self.is_killed:
            await asyncio.wait([running])  # it can still be killed while it stops
        if not self.is_killed:
            running.result()
        elif self._run.is_virtual:
            self._run.site.kill(self._mq)
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
        if not (self.is_killed and self._run.is_virtual):
            await self._mq.close()

    def stop(self):
        if self._loop is None:
            self._stop.set()
        else:
            self._loop.call_soon_threadsafe(self._stop.set)

    def kill(self):
        self._run.note_fault(f"{self._name} is killed")
        self.is_killed = True
        if self._run.is_virtual and self._mq is not None and asyncio.get_running_loop() is self._loop:
            self._run.site.kill(self._mq)
        for end in self.on_death.copy():
            end()
        self.stop()

    def stall(self):
        self._run.note_fault(f"{self._name} stalls")
        if self._loop is not None:
            self._loop.stand_still(STALL_S)


class LoopThreads(Executor):
    """Threads for virtual time: each call runs on the event loop after a pause, in which a fault can strike."""

    def __init__(self, *_):
        pass

    def submit(self, function):
        def call():
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(function())
                except BaseException as error:  # noqa: BLE001 - as in a thread
                    future.set_exception(error)

        future = Future()
        asyncio.get_running_loop().call_later(THREAD_S, call)
        return future
