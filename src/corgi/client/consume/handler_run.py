"""One call of ``mq.run`` or ``run_batches``, with validated options. It builds the runner and chooses the source."""

import asyncio
from collections.abc import AsyncIterator, Coroutine, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Any

from corgi.base.errors import CorgiError
from corgi.base.topics.part_names import batches_name, is_batches_name
from corgi.client.arguments import StartAt
from corgi.client.tasks import start_task
lazy from corgi.base.jobs.declarations import Declaration
lazy from corgi.client.codecs import Codec
lazy from corgi.client.consume.failures import FailureHandler
lazy from corgi.client.consume.handlers.batch_callbacks import BatchCallbacks
lazy from corgi.client.consume.handlers.batches import BatchLimits, BatchRunner
lazy from corgi.client.consume.handlers.quick_runner import QuickRunner
lazy from corgi.client.consume.handlers.result_runner import ResultRunner
lazy from corgi.client.consume.handlers.runner import Decode, HandlerRunner, Handlers, RunOptions, RunStatistics
lazy from corgi.client.consume.leases.queue_source import QueueSource, Survivors
lazy from corgi.client.consume.options import DEFAULT_START, ConsumeOptions, check_queues
lazy from corgi.client.consume.partitions.partition_source import PartitionSource
lazy from corgi.client.consume.pattern_run import FollowingSource, PatternRun
lazy from corgi.client.consume.patterns import TopicSelection, is_pattern
lazy from corgi.client.consume.result_records import result_routes
lazy from corgi.client.consume.retry_policy import RetryPolicy
lazy from corgi.client.consume.topic_wait import topics_exist
lazy from corgi.client.core.routing import TopicRoute
lazy from corgi.client.core.subscriber import Start
lazy from corgi.client.topics.api import Topics
lazy from corgi.client.transport.requests import route_of
lazy from corgi.client.transport.shell import Shell

Starts = Mapping[tuple[str, int], int]  # by topic and partition


class HandlerRun:
    """``on_topics`` or ``on_patterns`` executes it. The other public members are for ``idle_runs``."""

    def __init__(
        self,
        shell: Shell,
        handler: Handlers,
        options: ConsumeOptions,
        run_options: RunOptions,
        policy: RetryPolicy,
        *,
        order: str,
        decode: Decode | None,
        batches: BatchLimits | None,
        results: bool | Codec[Any] | None,
    ) -> None:
        self.options = options
        self._runners: list[HandlerRunner] = []
        self._plain_source: PartitionSource | None = None
        self._awaits_topics = False
        self._shell = shell
        self._handler = handler
        self._run_options = run_options
        self._policy = policy
        self._order = order
        self._decode = decode
        self._batches = batches
        self._results = results
        self._targets: Mapping[str, TopicRoute] = {}  # the results topic of each topic whose results this run gives
        self._selection = TopicSelection(shell, options.required, options.member.group)

    async def on_topics(self, stop: asyncio.Event | None, *, start: StartAt, waits: bool) -> RunStatistics:
        """Run on the named topics. With ``waits``, they need not exist yet."""
        shell, options = self._shell, self.options
        self._awaits_topics = True
        if waits and not await topics_exist(shell, options, stop):
            return RunStatistics._make([0] * len(RunStatistics._fields))
        routes = await required_routes(shell, options)
        member = options.member
        targets = self._targets = await result_routes(shell, self._with_results(routes), member.group)
        self._awaits_topics = False
        has_starts = start is not DEFAULT_START and any(route.queues for route in routes)
        starts = await _start_offsets(shell, routes, options.start) if has_starts else {}
        runner, source = self._open(routes, starts, targets)
        if not targets:
            return await runner.run(source, self._handler, stop)
        async with _beside(runner, BatchCallbacks(shell, member.group, member.session_ms, targets).serve()):
            return await runner.run(source, self._handler, stop)

    async def on_patterns(self, stop: asyncio.Event | None) -> RunStatistics:
        """Run on all topics that match, now or later."""
        run = PatternRun(self._selection, lambda routes: self._open(routes, {}, {}), self._handler, self._check_matches)
        return await run.run(stop)

    @property
    def is_busy(self) -> bool:
        """Whether a handler runs, or the run does not know its topics yet."""
        return self._awaits_topics or any(runner.running for runner in self._runners)

    def commit_positions(self) -> None:
        """Commit how far the plain topics were read. Otherwise only a settled message causes a commit."""
        if self._plain_source is not None:
            self._plain_source.commit_positions()

    async def current_topics(self) -> Sequence[str]:
        """Return the topics from which this run takes messages, with those of its retries and batches."""
        names = self.options.required
        if any(map(is_pattern, names)):
            selection = TopicSelection(self._shell, names)
            await selection.refresh()
            names = tuple(selection.routes)
        batches = [batches_name(name) for name in self._targets]
        return [*self.options.with_topics(names).member.topics, *batches]

    def _with_results(self, routes: Sequence[TopicRoute]) -> Sequence[TopicRoute]:
        """Return the topics whose results this run gives. Raises "invalid-argument" if it cannot give them."""
        if self._results is not None:
            return routes if self._results else ()
        group = self.options.member.group
        found = [one for one in routes if one.info.settings.results_group == group and not is_batches_name(one.name)]
        if found and self._run_options.semantics == "at_most_once":
            raise _discards_results(found[0], 'semantics="at_most_once"', "omit semantics")
        return found

    def _check_matches(self, routes: Sequence[TopicRoute]) -> None:
        if found := self._with_results(routes):
            raise _discards_results(found[0], "a topic pattern", "name the topics")

    def _open(
        self, routes: Sequence[TopicRoute], starts: Starts, targets: Mapping[str, TopicRoute]
    ) -> tuple[HandlerRunner, FollowingSource]:
        options = self.options
        group = options.member.group
        queues = any(route.queues for route in routes)
        if queues:
            _check_queue_options(routes, self._order)
        failures = FailureHandler(self._shell, group, self._policy, queues=queues, retry_topic=options.has_retry_topics)
        runner = self._new_runner(failures, targets, queues=queues)
        self._runners.append(runner)
        batch = 1 if self._batches is None else self._batches.size
        if not queues:
            options = options.with_topics([route.name for route in routes])
            self._plain_source = PartitionSource(self._shell, options, self._order, failures, runner, batch)
            return runner, self._plain_source
        return runner, QueueSource(
            self._shell, routes, group, options.member.session_ms, failures, runner,
            concurrency=self._run_options.concurrency, batch=batch, prefetch_bytes=options.prefetch_bytes,
            starts=starts, survivors=self._survivors(), declarations=self._declarations(),
        )  # fmt: skip

    def _declarations(self) -> Mapping[str, Declaration]:
        return {}

    def _survivors(self) -> Survivors | Mapping[str, Survivors]:
        """A thread cannot be cancelled. At most once, a message that may have been redelivered must not start."""
        options = self._run_options
        return "none" if options.semantics == "at_most_once" else "all" if options.threads else "unordered"

    def _new_runner(
        self, failures: FailureHandler, targets: Mapping[str, TopicRoute], *, queues: bool
    ) -> HandlerRunner:
        common = self._shell, self._run_options, failures, self._decode
        if self._batches is not None:
            return BatchRunner(*common, self._batches)
        is_usual = queues and self._run_options.semantics == "at_least_once"
        if is_usual and targets:
            return ResultRunner(*common, targets, self._results if isinstance(self._results, Codec) else None)
        return QuickRunner(*common) if is_usual else HandlerRunner(*common)


@asynccontextmanager
async def _beside(runner: HandlerRunner, work: Coroutine[Any, Any, None]) -> AsyncIterator[None]:
    """Run a coroutine during the block. If it fails, the runner raises its error."""

    def ended(task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            runner.abort(error)

    task = start_task(work)
    task.add_done_callback(ended)
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait((task,))


def _discards_results(route: TopicRoute, cause: str, remedy: str) -> CorgiError:
    text = f"this consumer group gives the results of {route.name!r}, which a run with {cause} cannot store"
    return CorgiError("invalid-argument", text, hint=f"{remedy}, or pass results=False to discard them")


def _check_queue_options(routes: Sequence[TopicRoute], order: str) -> None:
    for route in routes:
        check_queues(route.info.config, route.name)
    if order != "key":
        text = f'topics with queues are always handled in key order, so order="{order}" is not supported'
        hint = "omit order and retry; to run several jobs of a key at once, raise the consumer group's key_concurrency"
        raise CorgiError("invalid-argument", text, hint=hint)


async def required_routes(shell: Shell, options: ConsumeOptions) -> list[TopicRoute]:
    """Return the routes of the topics that must exist. Raises "unknown-topic"."""
    return [await route_of(shell, topic) for topic in options.member.topics if topic not in options.optional]


async def _start_offsets(
    shell: Shell, routes: Sequence[TopicRoute], start: Start | dict[int, Start]
) -> dict[tuple[str, int], int]:
    """Resolve ``start`` to offsets by topic and partition. A partition that is left out starts at the oldest."""
    found: dict[tuple[str, int], int] = {}
    for route in routes:
        if isinstance(start, dict):
            offsets = {partition: one.number for partition, one in start.items()}
        elif start.kind == "offset":
            offsets = dict.fromkeys(range(route.partitions), start.number)
        elif start.kind == "earliest":
            offsets = {}
        else:
            offsets = await Topics(shell).offsets(route.name, start.number if start.kind == "time" else "latest")
        found |= {(route.name, partition): offset for partition, offset in offsets.items()}
    return found
