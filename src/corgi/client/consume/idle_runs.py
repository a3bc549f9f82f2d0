"""Ending the runs with ``until_idle=True`` once their consumer groups have nothing left.

The runs of one client end together, because the handler of one may publish to the topic of another. Checking each once
is not enough:

1. The check finds that run A has nothing left.
2. A handler of run B publishes to A's topic, and its message is acknowledged.
3. The check finds that run B has nothing left.

So two checks in a row must find every run idle, and every partition at the same end offset.

A run with the usual retry policy does not wait for a day. It raises once only backoffs have remained for a while, and
its messages keep their attempts and their order for the next run.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from math import inf

from corgi.base.errors import CorgiError
from corgi.base.ids import TopicId
from corgi.base.support.formatting import plural
from corgi.base.topics.topic_settings import ParsedSettings
from corgi.client.messages import TopicDescription
from corgi.client.tasks import start_task
from corgi.client.topics.api import Topics
from corgi.client.transport.requests import ask_for, route_of
from corgi.client.transport.shell import Shell
from corgi.wire.group_messages import DescribeGroup, DescribeGroupReply
from corgi.wire.queue_messages import CountQueues, CountQueuesReply
lazy from corgi.base.jobs.queue_controls import NO_CONTROLS
lazy from corgi.client.consume.handler_run import HandlerRun
lazy from corgi.client.transport.fetching import FetchTarget, fetch_first

CHECK_S = (0.02, 0.5)  # the shortest and the longest pause while work is left
BACKOFFS_S = 13.0  # for which only backoffs may remain

Ends = dict[tuple[str, int], int]  # by topic and partition


class IdleRun:
    """One run.

    Attributes:
        awaits_retries: Whether it waits for backoffs of any length.
        stop: Set when it should end.
        error: What it raises then.
    """

    def __init__(self, work: HandlerRun, *, awaits_retries: bool) -> None:
        self.work = work
        self.awaits_retries = awaits_retries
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
        """Watch a run during the block. ``stop`` ends it early. Raises the run's ``error``."""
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
        try:
            for run, count in (await self._wait_until_idle()).items():
                text = f"the run has ended with {plural(count, 'failed message')} waiting for another attempt"
                run.error = CorgiError("retries-pending", text)
        except CorgiError as permanent:
            for run in self._runs:
                run.error = permanent.copy()
        runs, self._runs = self._runs, []
        for run in runs:
            run.stop.set()

    async def _wait_until_idle(self) -> dict[IdleRun, int]:
        """Return the number of backoffs that each run leaves behind, if any."""
        pause_s, pause_max_s = CHECK_S
        finished, stuck_at = 0, inf
        while True:
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, pause_max_s)
            runs = self._runs.copy()
            try:
                ends = await self._ends_if_idle(runs)
                if ends is not None and ends == await self._ends_if_idle(runs) and runs == self._runs:
                    return {}
                if finished != (finished := sum([run.work.finished for run in runs])):
                    stuck_at = inf
                elif backoffs := await self._backoffs_if_idle(runs):
                    stuck_at = min(stuck_at, now := self._shell.loop.time())
                    if now - stuck_at >= BACKOFFS_S and runs == self._runs:
                        return backoffs
            except CorgiError as error:
                if not error.retryable and error.code != "outcome-unknown":
                    raise

    async def _backoffs_if_idle(self, runs: Sequence[IdleRun]) -> dict[IdleRun, int]:
        """Count the backoffs of the runs that do not wait for them. Return no counts if a run has other work left."""
        if all(run.awaits_retries for run in runs) or any(run.work.is_busy for run in runs):
            return {}
        counts = {run: 0 if run.awaits_retries else await self._count_backoffs(run.work) for run in runs}
        for run in runs:
            if not counts[run] and await self._own_ends_if_idle(run.work) is None:
                return {}
        return {run: count for run, count in counts.items() if count}

    async def _count_backoffs(self, work: HandlerRun) -> int:
        """Return how many messages of a run wait for their next attempt, or 0 if it has other work."""
        shell, group = self._shell, work.options.member.group
        routes = [await _unless("unknown-topic", route_of(shell, name)) for name in await work.current_topics()]
        replies = [
            await ask_for(shell, CountQueues(route.topic, partition, group, True), CountQueuesReply, group=paxos_group)
            for route in routes
            if route is not None and route.queues
            for partition, paxos_group in enumerate(route.groups)
        ]
        if not all(map(_has_only_backoffs, replies)):
            return 0
        return work.count_plain_backoffs() + sum([reply.retrying for reply in replies])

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


def _has_only_backoffs(counts: CountQueuesReply) -> bool:
    """Return whether each job of a partition waits for a retry, or for that of an earlier job of its key."""
    controls = counts.controls or NO_CONTROLS
    is_limited = controls.paused or controls.paused_keys or controls.rate or controls.key_rate or controls.key_limits
    return not (counts.running or counts.postponed or (counts.ready and (is_limited or not counts.retrying)))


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
