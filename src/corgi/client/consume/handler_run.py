"""One call of ``mq.run`` or ``run_batches``, with validated options. It builds the runner and chooses the source."""

import asyncio
from collections.abc import AsyncIterator, Coroutine, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any

from corgi.base.errors import CorgiError
from corgi.base.topics.part_names import batches_name, is_batches_name
from corgi.client.arguments import StartAt
from corgi.client.tasks import start_task
lazy from corgi.base.jobs.declarations import Declaration
lazy from corgi.client.codecs import Codec
lazy from corgi.client.consume.delivered import Decode, Delivered
lazy from corgi.client.consume.failures import FailureHandler
lazy from corgi.client.consume.handlers.batch_callbacks import serve_batches
lazy from corgi.client.consume.handlers.batch_filler import BatchFiller, BatchLimits
lazy from corgi.client.consume.handlers.batches import BatchFinisher
lazy from corgi.client.consume.handlers.calls import HandlerCalls, Handlers
lazy from corgi.client.consume.handlers.exactly_once import ExactlyOnce
lazy from corgi.client.consume.handlers.job_results import JobResults
lazy from corgi.client.consume.handlers.jobs import JobFinisher, ResultStore
lazy from corgi.client.consume.handlers.outcomes import Outcomes, RunOptions
lazy from corgi.client.consume.handlers.runner import Runner, RunStatistics
lazy from corgi.client.consume.handlers.slots import Slots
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
        self._runners: list[Runner] = []
        self._plain_source: PartitionSource | None = None
        self._awaits_topics = False
        self._shell = shell
        self._handler = handler
        self._run_options = run_options
        self._policy = policy
        self._order = order
        self._decode = decode
        self._batches = batches
        self._batch_size = 1 if batches is None else batches.size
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
        runner, _ = self._open(routes, starts)
        if not targets:
            return await runner.run(stop)
        async with _beside(runner, serve_batches(shell, member.group, member.session_ms, targets)):
            return await runner.run(stop)

    async def on_patterns(self, stop: asyncio.Event | None) -> RunStatistics:
        """Run on all topics that match, now or later."""
        run = PatternRun(self._selection, lambda routes: self._open(routes, {}), self._check_matches)
        return await run.run(stop)

    @property
    def is_busy(self) -> bool:
        """Whether a handler runs, or the run does not know its topics yet. It learns of retry topics as it joins."""
        is_joining = self._plain_source is not None and not self._plain_source.member.membership.joined
        return self._awaits_topics or is_joining or any(runner.running for runner in self._runners)

    @property
    def finished(self) -> int:
        return sum([runner.finished for runner in self._runners])

    def count_plain_backoffs(self) -> int:
        return 0 if self._plain_source is None else self._plain_source.count_backoffs()

    def commit_positions(self) -> None:
        """Commit how far the plain topics were read. Otherwise only a settled message causes a commit."""
        if self._plain_source is not None:
            self._plain_source.member.commit_positions()

    async def current_topics(self) -> Sequence[str]:
        """Return the topics from which this run takes messages, with those of its retries and batches."""
        names = self.options.required
        if any(map(is_pattern, names)):
            selection = TopicSelection(self._shell, names)
            await selection.refresh()
            names = tuple(selection.routes)
        batches = [batches_name(name) for name in self._targets]
        found = () if self._plain_source is None else self._plain_source.member.options.optional
        return [*self.options.with_topics(names, found).member.topics, *batches]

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

    def _open(self, routes: Sequence[TopicRoute], starts: Starts) -> tuple[Runner, FollowingSource]:
        """Build the source and the runner for topics that are all plain, or all have queues."""
        shell, options = self._shell, self._run_options
        queues = any(route.queues for route in routes)
        if queues:
            _check_queue_options(routes, self._order)
        group, has_retry_topics = self.options.member.group, self.options.has_retry_topics
        failures = FailureHandler(shell, group, self._policy, queues=queues, retry_topic=has_retry_topics)
        failures.topic_policies = self._topic_policies()
        calls = HandlerCalls(shell, options, self._handler)
        source = self._queue_source(routes, starts, failures) if queues else self._partition_source(routes, failures)
        if self._targets and self._batches is None:  # a job's result is stored with its acknowledgement
            options = replace(options, semantics="exactly_once")
        outcomes, slots = Outcomes(shell, options, source, failures), self._slots(calls.concurrency)
        if self._batches is None:
            runner = Runner(source, slots, JobFinisher(outcomes, calls, self._decode, self._store(outcomes, calls)))
        else:
            filler = BatchFiller(shell.loop, source, self._batches)
            runner = Runner(source, slots, BatchFinisher(outcomes, calls, self._decode, filler), filler.starts)
        self._runners.append(runner)
        return runner, source

    def _partition_source(self, routes: Sequence[TopicRoute], failures: FailureHandler) -> PartitionSource:
        options = self.options.with_topics([route.name for route in routes])
        self._plain_source = PartitionSource(self._shell, options, self._order, failures, self._batch_size)
        return self._plain_source

    def _queue_source(self, routes: Sequence[TopicRoute], starts: Starts, failures: FailureHandler) -> QueueSource:
        member = self.options.member
        return QueueSource(
            self._shell, routes, member.group, member.session_ms, failures, concurrency=self._run_options.concurrency,
            batch=self._batch_size, prefetch_bytes=self.options.prefetch_bytes, starts=starts,
            survivors=self._survivors(), declarations=self._declarations(),
        )  # fmt: skip

    def _store(self, outcomes: Outcomes, calls: HandlerCalls) -> ResultStore | None:
        options = self._run_options
        if options.semantics == "exactly_once":
            return ExactlyOnce(outcomes, calls, retry_missing_outputs=options.retry_missing_outputs)
        codec = self._results if isinstance(self._results, Codec) else None
        return JobResults(outcomes, calls, self._targets, codec, self._must_undo) if self._targets else None

    # An app's run overrides these.

    def _slots(self, count: int) -> Slots:
        return Slots(count)

    def _topic_policies(self) -> dict[str, RetryPolicy]:
        return {}

    async def _must_undo(self, job: Delivered[bytes]) -> bool:
        return False

    def _declarations(self) -> Mapping[str, Declaration]:
        return {}

    def _survivors(self) -> Survivors | Mapping[str, Survivors]:
        """A thread cannot be cancelled. At most once, a message that may have been redelivered must not start."""
        options = self._run_options
        return "none" if options.semantics == "at_most_once" else "all" if options.threads else "unordered"


@asynccontextmanager
async def _beside(runner: Runner, work: Coroutine[Any, Any, None]) -> AsyncIterator[None]:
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
