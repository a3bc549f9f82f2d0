"""The worker of ``TOPIC.batches``, which runs beside every handler in the topic's ``results_group``.

A batch counts nothing, because a counter goes wrong with every repeated or cancelled job. Its own job asks for the
outcomes of the others, and once all have ended, publishes the callback atomically with its acknowledgement.

Until then, it saves the outcomes that it has seen, names the unfinished jobs, and postpones itself. Its leader wakes it
when one of those ends (``broker/queues/outcomes/wake_ups``). So an open batch has no slot and no memory in a worker.
"""

import asyncio
import struct
import zlib
from collections.abc import Awaitable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

import msgspec

from corgi.base.errors import CorgiError
from corgi.base.jobs import job_results
from corgi.base.jobs.awaited_jobs import awaited_key, encode_awaited
from corgi.base.topics.part_names import batches_name
from corgi.base.topics.setting_values import UNLIMITED
from corgi.client.consume.delivered import Delivered
from corgi.client.consume.failures import FailureHandler
from corgi.client.consume.handlers.attempt import Attempt
from corgi.client.consume.handlers.batch_pauses import BatchPauses
from corgi.client.consume.handlers.calls import HandlerCalls
from corgi.client.consume.handlers.job_results import JobResults
from corgi.client.consume.handlers.jobs import JobFinisher
from corgi.client.consume.handlers.outcomes import Outcomes, RunOptions
from corgi.client.consume.handlers.placement import Placement
from corgi.client.consume.handlers.results import Results, placed
from corgi.client.consume.handlers.runner import Runner
from corgi.client.consume.handlers.slots import Slots
from corgi.client.consume.leases.queue_source import QueueSource
from corgi.client.consume.lookups import look_up_in
from corgi.client.consume.retry_policy import Postponed, Rejected, RetryPolicy
from corgi.client.core.routing import TopicRoute
from corgi.client.publish.publishing import Publisher
from corgi.client.results import batch_format
from corgi.client.results.batch_format import UNFINISHED, BatchJob, BatchOutcome
from corgi.client.results.batch_states import BatchStates, count_failed
from corgi.client.results.outages import Outages
from corgi.client.results.snapshots import submitted_id
from corgi.client.results.submitting import route_with_results
from corgi.client.results.watch import is_outage
from corgi.client.transport.requests import route_of
from corgi.client.transport.shell import Shell
from corgi.wire.lookup_messages import KeyRecord

CONCURRENCY = 32
SLEEP_S = (1.0, 3600.0)  # the limits for half of the results' retention, after which a batch saves its outcomes again
THOROUGH_S = 10.0  # between two checks of all unfinished jobs, unless the results' retention requires less
FAILED_JOB_S = 0.005  # more for each failed job, between two checks of those; this keeps their cost at 5 % of a core
ATTEMPTS = 100  # for a callback that cannot be published: about 45 minutes
_STATES_SUFFIX = b"/states"  # of the key of the saved outcomes
_CHECKS = "corgi-batch-checks"  # their header with ``_Checks``, which those stored by release 0.7.0 lack
_TIMES = struct.Struct(">dd")


class _Checks(NamedTuple):
    """When a batch has last asked about all its unfinished jobs, and about its failed ones, in seconds since 1970."""

    unfinished_at: float
    failed_at: float


class _Ended(NamedTuple):
    """A batch whose jobs have all ended."""

    job: BatchJob
    states: bytes


async def serve_batches(shell: Shell, group: str, session_ms: int, targets: Mapping[str, TopicRoute]) -> None:
    """Serve the batches of the topics in ``targets``, which maps them to their results topics, until cancelled."""
    targets = {batches_name(topic): target for topic, target in targets.items()}
    routes = [await route_with_results(shell, topic) for topic in targets]
    policy = RetryPolicy.from_arguments(ATTEMPTS, "100ms", "30s", shell.chance)
    failures = FailureHandler(shell, group, policy, queues=True)
    source = QueueSource(shell, routes, group, session_ms, failures, concurrency=CONCURRENCY, survivors="none")
    source.waits_for_space = False
    options = RunOptions(CONCURRENCY, "exactly_once", 0.0, session_ms / 1000, 0.0)
    outcomes = Outcomes(shell, options, source, failures)
    callbacks = BatchCallbacks(outcomes, options, targets)
    await Runner(source, Slots(CONCURRENCY), JobFinisher(outcomes, callbacks.calls, results=callbacks)).run(None)


class BatchCallbacks:
    """The handler of batches, and its ``ResultStore``."""

    def __init__(self, outcomes: Outcomes, options: RunOptions, targets: Mapping[str, TopicRoute]) -> None:
        shell = self._shell = outcomes.shell
        self.calls = HandlerCalls(shell, options, self._await_jobs)
        self._loop = shell.loop
        self._outcomes = outcomes
        self._targets = targets
        self._results = JobResults(outcomes, self.calls, targets)
        self._placement = Placement(shell.core.routing)
        self._publisher = Publisher(shell)
        self._pauses = BatchPauses()
        self._outages = Outages()

    def call(self, attempt: Attempt, copy: Delivered[Any]) -> Awaitable[object]:
        """Call the handler, which needs the token that ``JobResults`` would hide."""
        return self.calls.call(attempt, copy)

    async def close(self) -> None:
        await self._results.close()

    async def _await_jobs(self, message: Delivered[bytes]) -> _Ended | None:
        try:
            job = batch_format.decode(message.value or b"", batch_format.JOBS)
            if job_results.token_of(message.headers) is None:
                raise CorgiError("codec", "the batch was published, not submitted")
            if batches_name(job.members.topic) != message.topic:
                raise CorgiError("codec", "the batch names the jobs of another topic")
            if job.callback is not None and message.header(job_results.CALLBACK_TOPIC) != job.callback.topic.encode():
                raise CorgiError(
                    "codec", "the batch does not declare the topic of its callback"
                )  # the node checks that
            if (earlier := await self._look_up(message, b"")) is not None:  # its consumer group was deleted or reset
                return _Ended(BatchJob(job.members, None), batch_format.states_in(earlier.value or b""))
            return await self._take_turn(message, job)
        except CorgiError as error:
            if error.code == "codec":
                raise Rejected(error.message) from error
            if not is_outage(error):
                raise
            message.postpone(self._pauses.pause_s(self._loop.time(), 0))
            return None

    async def _look_up(self, message: Delivered[bytes], suffix: bytes) -> KeyRecord | None:
        results = self._targets[message.topic].name
        return await look_up_in(self._shell, results, message.partition, _key(message, suffix))

    async def _take_turn(self, message: Delivered[bytes], job: BatchJob) -> _Ended | None:
        """Return the outcome if all jobs have ended, and otherwise put the batch to sleep."""
        saved = await self._look_up(message, _STATES_SUFFIX)
        before = b"" if saved is None else batch_format.decompress(saved.value or b"", job_results.BATCH_JOBS_MAX)
        sleep_s = await self._sleep_s(message)
        checks = _checks_of(message, saved)
        failed_age_s = abs(self._shell.wall() - checks.failed_at)  # another worker's clock may be ahead
        with_failed = failed_age_s >= min(THOROUGH_S + count_failed(before) * FAILED_JOB_S, sleep_s / 2)
        thorough = with_failed or abs(self._shell.wall() - checks.unfinished_at) >= THOROUGH_S
        jobs = BatchStates(self._shell, self._outages, job.members, before)
        await jobs.update(thorough=thorough, with_failed=with_failed)
        states = bytes(jobs.states)
        ended = len(states) - states.count(UNFINISHED)
        if ended != len(before) - before.count(UNFINISHED):
            message.progress({"ended": ended, "total": len(states)})
        if not jobs.unfinished:
            return _Ended(job, states)
        if thorough:
            checks = checks._replace(unfinished_at=self._shell.wall())
        if with_failed:
            checks = checks._replace(failed_at=self._shell.wall())
        else:
            sleep_s -= failed_age_s
        records = {_key(message, _STATES_SUFFIX): zlib.compress(states)}
        records[awaited_key(message.offset)] = encode_awaited(jobs.unfinished)
        if thorough or states != before or jobs.has_copies:
            save = partial(self._save, message, records, checks)
            await self._outages.send(self._targets[message.topic].name, message.partition, save)
        message.postpone(sleep_s)
        return None

    async def _sleep_s(self, message: Delivered[bytes]) -> float:
        """Return how long a batch may sleep. It varies, so that batches of the same age do not wake together."""
        results = await route_of(self._shell, self._targets[message.topic].name)
        retention_ms = results.info.settings.retention_ms
        shortest_s, longest_s = SLEEP_S
        half_s = longest_s if retention_ms == UNLIMITED else retention_ms / 2000
        return min(max(half_s, shortest_s), longest_s) * (1 - self._shell.chance() / 4)

    async def _save(self, message: Delivered[bytes], records: Mapping[bytes, bytes], checks: _Checks) -> None:
        results = self._targets[message.topic].name
        timeout_s = self._shell.options.request_timeout_s
        publish = partial(self._publisher.publish, results, partition=message.partition, timeout=timeout_s)
        headers = {_CHECKS: _TIMES.pack(*checks)}
        saving = [publish(value, key=key, headers=headers) for key, value in records.items()]
        for outcome in await asyncio.gather(*saving, return_exceptions=True):
            if isinstance(outcome, BaseException):
                raise outcome

    async def store(self, message: Delivered[Any], ended: _Ended) -> None:
        """Publish the callback atomically with the batch's result and acknowledgement."""
        job, states = ended
        results = Results()
        token = job_results.token_of(message.headers) or b""
        try:
            if (callback := job.callback) is not None:
                batch_format.check_callback_topic(await route_of(self._shell, callback.topic))
                batch_id = submitted_id(message)
                headers = [*callback.headers, *batch_format.callback_headers(batch_id, states)]
                partition = None if callback.partition < 0 else callback.partition
                results.publish(callback.topic, callback.value, key=callback.key, headers=headers, partition=partition)
            outcome = self._results.result(
                message, token, msgspec.msgpack.encode(BatchOutcome(job.members, zlib.compress(states)))
            )
            callbacks = await placed(self._shell, self._placement, results, message)
            await self._outcomes.source.commit(message, (outcome, *callbacks))
        except CorgiError as error:  # one batch must not stop the worker
            if error.code in ("topic-full", "overloaded"):
                await self._give_way(message, states)
            else:
                self._outcomes.refuse(message, Rejected(error.message) if error.code == "invalid-argument" else error)

    async def _give_way(self, message: Delivered[Any], states: bytes) -> None:
        """Postpone a batch whose callback was refused for now. Its jobs' outcomes may expire meanwhile."""
        with suppress(CorgiError):  # the next turn asks the jobs again
            await self._save(message, {_key(message, _STATES_SUFFIX): zlib.compress(states)}, _Checks(0.0, 0.0))
        self._outcomes.refuse(message, Postponed(self._pauses.pause_s(self._loop.time(), len(states))))


def _checks_of(message: Delivered[bytes], saved: KeyRecord | None) -> _Checks:
    if saved is None:
        return _Checks(message.timestamp / 1000, message.timestamp / 1000)
    header = dict(saved.headers).get(_CHECKS) or b""
    return _Checks(*_TIMES.unpack(header)) if len(header) == _TIMES.size else _Checks(0.0, 0.0)


def _key(message: Delivered[bytes], suffix: bytes) -> bytes:
    return (job_results.token_of(message.headers) or b"") + suffix
