"""Ending the runs with ``until_idle=True`` once their consumer groups have nothing left.

The runs of one client end together, because the handler of one may publish to the topic of another. Checking each once
is not enough:

1. The check finds that run A has nothing left.
2. A handler of run B publishes to A's topic, and its message is acknowledged.
3. The check finds that run B has nothing left.

So two checks in a row must find every run idle, and every partition at the same end offset.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager

from corgi.base.errors import CorgiError
from corgi.base.ids import TopicId
from corgi.base.topics.topic_settings import ParsedSettings
from corgi.client.messages import TopicDescription
from corgi.client.tasks import start_task
from corgi.client.topics.api import Topics
from corgi.client.transport.requests import ask_for
from corgi.client.transport.shell import Shell
from corgi.wire.group_messages import DescribeGroup, DescribeGroupReply
lazy from corgi.client.consume.handler_run import HandlerRun
lazy from corgi.client.transport.fetching import FetchTarget, fetch_first

CHECK_S = (0.02, 0.5)  # the shortest and the longest pause while work is left

Ends = dict[tuple[str, int], int]  # by topic and partition


class IdleRun:
    """One run.

    Attributes:
        stop: Set when it should end.
        error: Why it could not be watched, if so.
    """

    def __init__(self, work: HandlerRun) -> None:
        self.work = work
        self.stop = asyncio.Event()
        self.error: CorgiError | None = None


class IdleRuns:
    """The runs of one client that end when they are idle."""

    def __init__(self, shell: Shell, flush: Callable[[], Awaitable[None]]) -> None:
        """``flush`` waits for the client's pending publishes."""
        self._shell = shell
        self._topics = Topics(shell)
        self._flush = flush
        self._runs: list[IdleRun] = []
        self._watcher: asyncio.Task[None] | None = None

    @asynccontextmanager
    async def watching(self, run: IdleRun, stop: asyncio.Event | None) -> AsyncIterator[None]:
        """Watch a run during the block. ``stop`` ends it early. Raises CorgiError if it could not be watched."""
        self._runs.append(run)
        if self._watcher is None or self._watcher.done():
            self._watcher = start_task(self._watch())
        forwarding = start_task(_forward(stop or run.stop, run.stop))
        try:
            yield
        finally:
            forwarding.cancel()
            if run in self._runs:
                self._runs.remove(run)
            if not self._runs and self._watcher is not None:
                self._watcher.cancel()
                self._watcher = None
        if run.error is not None:
            raise run.error

    async def _watch(self) -> None:
        error: CorgiError | None = None
        try:
            await self._wait_until_idle()
        except CorgiError as permanent:
            error = permanent
        runs, self._runs = self._runs, []
        for run in runs:
            run.error = error and error.copy()
            run.stop.set()

    async def _wait_until_idle(self) -> None:
        pause_s, pause_max_s = CHECK_S
        while True:
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, pause_max_s)
            runs = self._runs.copy()
            try:
                ends = await self._ends_if_idle(runs)
                if ends is not None and ends == await self._ends_if_idle(runs) and runs == self._runs:
                    return
            except CorgiError as error:
                if not error.retryable and error.code != "outcome-unknown":
                    raise

    async def _ends_if_idle(self, runs: Sequence[IdleRun]) -> Ends | None:
        """Return the end offsets of all the runs' partitions, or None if one of the runs has work left."""
        if any(run.work.is_busy for run in runs):
            return None
        for run in runs:
            run.work.commit_positions()
        await self._flush()
        ends: Ends = {}
        for run in runs:
            if (own := await self._own_ends_if_idle(run.work)) is None:
                return None
            ends |= own
        return ends

    async def _own_ends_if_idle(self, work: HandlerRun) -> Ends | None:
        """The ends are read before the consumer group's progress, so that the progress covers them."""
        names, group = await work.current_topics(), work.options.member.group
        topics = list(filter(None, [await _unless("unknown-topic", self._topics.describe(name)) for name in names]))
        describing = ask_for(
            self._shell, DescribeGroup(group), DescribeGroupReply, group=self._shell.core.routing.home(group)
        )
        progress = await _unless("unknown-group", describing) or DescribeGroupReply(0)
        ends = {(topic.name, one.partition): one.end for topic in topics for one in topic.partitions}
        for topic in topics:
            if ParsedSettings.of(topic.config).queues:
                is_finished = _is_settled(topic, progress)
            else:
                is_finished = await self._is_committed(topic, progress, committed=work.options.committed)
            if not is_finished:
                return None
        return ends

    async def _is_committed(self, topic: TopicDescription, progress: DescribeGroupReply, *, committed: bool) -> bool:
        """Return whether only markers, aborted messages and gaps follow the committed offsets of a plain topic."""
        offsets: dict[int, int] = {}  # by partition, of its slowest slice
        for cursor in [cursor for cursor in progress.cursors if cursor.topic == topic.id]:
            offsets[cursor.partition] = min(cursor.offset, offsets.get(cursor.partition, cursor.offset))
        for one in topic.partitions:
            target = FetchTarget(topic.name, TopicId(topic.id), one.partition, one.group)
            offset = max(offsets.get(one.partition, 0), one.start)
            piece = await fetch_first(self._shell, target, offset, one.end, committed=committed)
            if piece.messages or piece.onward < one.end:
                return False
        return True


def _is_settled(topic: TopicDescription, progress: DescribeGroupReply) -> bool:
    """Return whether every job of a topic with queues is settled."""
    settled_to = {one.partition: one.end for one in progress.settled if one.topic == topic.id and not one.left}
    return all(settled_to.get(one.partition, one.start) >= one.end for one in topic.partitions)


async def _forward(stop: asyncio.Event, to: asyncio.Event) -> None:
    await stop.wait()
    to.set()


async def _unless[T](code: str, call: Awaitable[T]) -> T | None:
    try:
        return await call
    except CorgiError as error:
        if error.code != code:
            raise
        return None
