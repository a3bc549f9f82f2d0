"""A run of a handler on topic patterns. It lists the topics regularly, and passes the matching ones to its sources.

Plain topics and topics with queues need different sources, so each sort has a runner of its own, which starts with the
first such topic. A new topic joins the running source, and so interrupts no handler.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Protocol

from corgi.base.errors import CorgiError
from corgi.client.consume.handlers.runner import Runner, RunStatistics
from corgi.client.consume.patterns import TopicSelection
from corgi.client.consume.source import BatchSource
from corgi.client.core.routing import TopicRoute
from corgi.client.tasks import start_task

logger = logging.getLogger("corgi.client")
LIST_S = 2.0
LIST_S_PER_TOPIC = 0.002  # added to that interval, which bounds the cost of listing in a large cluster


class FollowingSource(BatchSource, Protocol):
    """A source whose topics can change."""

    def follow(self, routes: Sequence[TopicRoute]) -> None:
        """Consume these topics from now on. The deletion of one is no longer an error."""
        ...


Open = Callable[[Sequence[TopicRoute]], tuple[Runner, FollowingSource]]


class PatternRun:
    """One run. ``open_`` builds the runner and the source for some topics of one sort.

    ``check`` receives the matching topics, and ends the run if it raises.
    """

    def __init__(
        self,
        selection: TopicSelection,
        open_: Open,
        check: Callable[[Sequence[TopicRoute]], None],
    ) -> None:
        self._check = check
        self._selection = selection
        self._open = open_
        self._tasks: dict[bool, asyncio.Task[None]] = {}  # by whether their topics have queues
        self._sources: dict[bool, FollowingSource] = {}
        self._totals: list[RunStatistics] = []
        self._ending = asyncio.Event()
        self._fault: BaseException | None = None

    async def run(self, stop: asyncio.Event | None) -> RunStatistics:
        """Run until ``stop`` is set, the caller is cancelled or an error occurs."""
        await self._selection.refresh()
        if not self._selection.routes:
            logger.warning("no topic matches %s yet; waiting for one", self._selection.description)
        helpers = [start_task(self._guarded(self._follow))]
        if stop is not None:
            helpers.append(start_task(self._end_on(stop)))
        try:
            await self._ending.wait()
            helpers[0].cancel()
            await asyncio.wait([*self._tasks.values(), helpers[0]])
        finally:
            tasks = [*helpers, *self._tasks.values()]
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
        if self._fault is not None:
            raise self._fault
        return RunStatistics._make([sum([one[at] for one in self._totals]) for at in range(len(RunStatistics._fields))])

    async def _end_on(self, stop: asyncio.Event) -> None:
        await stop.wait()
        self._ending.set()

    async def _follow(self) -> None:
        while True:
            self._check(self._routes(queues=True))
            for queues in (False, True):
                if queues in self._sources:
                    self._sources[queues].follow(self._routes(queues=queues))
                elif queues not in self._tasks and self._routes(queues=queues):
                    self._tasks[queues] = start_task(self._guarded(partial(self._consume, queues=queues)))
            await asyncio.sleep(LIST_S + LIST_S_PER_TOPIC * self._selection.listed)
            await self._refresh()

    async def _refresh(self) -> None:
        try:
            await self._selection.refresh()
        except CorgiError as error:
            if not error.retryable and error.code != "outcome-unknown":
                raise

    def _routes(self, *, queues: bool) -> list[TopicRoute]:
        return [route for route in self._selection.routes.values() if bool(route.queues) == queues]

    async def _consume(self, *, queues: bool) -> None:
        routes = self._routes(queues=queues)
        runner, source = self._open(routes)
        self._sources[queues] = source
        source.follow(routes)
        self._totals.append(await runner.run(self._ending))

    async def _guarded(self, work: Callable[[], Awaitable[None]]) -> None:
        """End the run with a task's exception. In a task, SystemExit would stop the whole event loop."""
        try:
            await work()
        except asyncio.CancelledError:
            raise
        except BaseException as fault:  # noqa: BLE001 - raised by run()
            self._fault = self._fault or fault
            self._ending.set()
