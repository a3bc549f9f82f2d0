"""The worker of ``TOPIC.batches``, which runs beside every handler with ``results=True``.

A batch counts nothing, because a counter goes wrong with every repeated or cancelled job. Its own job waits for the
outcomes of the others, and then publishes the callback atomically with its acknowledgement. After a while it saves the
outcomes that it has seen and postpones itself. So other batches get a turn, and it can outlast its first results.
"""

from __future__ import annotations

import asyncio
import zlib
from collections import deque
from collections.abc import Mapping
from typing import Any, NamedTuple, cast

import msgspec

from corgi.base import job_results
from corgi.base.errors import CorgiError
from corgi.client.consume.delivered import Delivered
from corgi.client.consume.failures import FailureHandler
from corgi.client.consume.handlers.result_runner import ResultRunner
from corgi.client.consume.handlers.results import Results, placed
from corgi.client.consume.handlers.runner import RunOptions
from corgi.client.consume.leases.queue_source import QueueSource
from corgi.client.consume.lookups import look_up_in
from corgi.client.consume.retry_policy import Rejected, RetryPolicy
from corgi.client.core.routing import TopicRoute
from corgi.client.publish.publishing import Publisher
from corgi.client.results import batch_format
from corgi.client.results.batch_format import STATES, UNFINISHED, BatchJob, BatchOutcome, Members
from corgi.client.results.snapshots import submitted_id
from corgi.client.results.submitting import route_with_results
from corgi.client.results.watch import POLL_S, ask_about, is_outage
from corgi.client.transport.requests import route_of
from corgi.client.transport.shell import Shell
from corgi.wire.lookup_messages import KeyRecord
from corgi.wire.outcome_messages import JOBS_MAX, JobQuery

CONCURRENCY = 32
TURN_S = 10.0  # how long a batch waits for its jobs before it postpones itself
CROWDED_TURN_S = 0.05  # the same while this worker cannot start another batch
PAUSE_S = 0.5  # after such a turn
GATHER_S = 0.1  # between two requests, so that each reports several jobs
REQUESTS_MAX = 4  # of one batch at a time, but at least one for each partition
YIELD_JOBS = 10_000
RESAVE_S = 10.0  # unchanged outcomes are saved again, because retention deletes them like results
ATTEMPTS = 100  # for a callback that cannot be published: about 45 minutes
_DEAD = STATES.index("dead")
_STATES_SUFFIX = b"/states"  # of the key of the saved outcomes


class _Ended(NamedTuple):
    """A batch whose jobs have all ended."""

    job: BatchJob
    states: bytes


class BatchCallbacks(ResultRunner):
    """Serves the batches of the topics in ``targets``, which maps them to their results topics."""

    def __init__(self, shell: Shell, group: str, session_ms: int, targets: Mapping[str, TopicRoute]) -> None:
        policy = RetryPolicy.from_arguments(ATTEMPTS, "100ms", "30s", shell.chance)
        options = RunOptions(CONCURRENCY, "at_least_once", 0.0, session_ms / 1000, 0.0)
        targets = {topic + job_results.BATCHES_SUFFIX: target for topic, target in targets.items()}
        super().__init__(shell, options, FailureHandler(shell, group, policy, queues=True), None, targets)
        self._group = group
        self._session_ms = session_ms
        self._publisher = Publisher(shell)

    async def serve(self) -> None:
        """Run until cancelled."""
        routes = [await route_with_results(self._shell, topic) for topic in self._targets]
        source = QueueSource(
            self._shell, routes, self._group, self._session_ms, self._failures, self, concurrency=CONCURRENCY,
            survivors="none",
        )  # fmt: skip
        await self.run(source, self._await_jobs, None)

    def _hide_token(self, copy: Delivered[Any]) -> None:
        """This runner's own handler needs the token."""

    async def _await_jobs(self, message: Delivered[bytes]) -> _Ended | None:
        try:
            job = batch_format.decode(message.value or b"", batch_format.JOBS)
            if job_results.token_of(message.headers) is None:
                raise CorgiError("codec", "the batch was published, not submitted")
            if job.members.topic + job_results.BATCHES_SUFFIX != message.topic:
                raise CorgiError("codec", "the batch names the jobs of another topic")
            if job.callback is not None and message.header(job_results.CALLBACK_TOPIC) != job.callback.topic.encode():
                raise CorgiError(
                    "codec", "the batch does not declare the topic of its callback"
                )  # the node checks that
            if (earlier := await self._look_up(message, b"")) is not None:  # its consumer group was deleted or reset
                return _Ended(BatchJob(job.members, None), batch_format.states_in(earlier.value or b""))
            states = await self._take_turn(message, job)
        except CorgiError as error:
            if error.code == "codec":
                raise Rejected(error.message) from error
            if not is_outage(error):
                raise
            message.postpone(PAUSE_S)
            return None
        if UNFINISHED not in states:
            return _Ended(job, bytes(states))
        message.postpone(0 if self.idle else PAUSE_S)
        return None

    async def _look_up(self, message: Delivered[bytes], suffix: bytes) -> KeyRecord | None:
        results = self._targets[message.topic].name
        return await look_up_in(self._shell, results, message.partition, _key(message, suffix))

    async def _take_turn(self, message: Delivered[bytes], job: BatchJob) -> bytearray:
        """Return the state of each job, once all have ended or the turn is over."""
        saved = await self._look_up(message, _STATES_SUFFIX)
        before = b"" if saved is None else batch_format.decompress(saved.value or b"", batch_format.BATCH_JOBS_MAX)
        states = bytearray()
        unfinished: dict[int, deque[tuple[int, int]]] = {}
        for position, (partition, offset) in enumerate(job.members.places()):
            states.append(before[position] if position < len(before) else UNFINISHED)
            if states[position] == UNFINISHED:
                unfinished.setdefault(partition, deque()).append((position, offset))
            if position % YIELD_JOBS == YIELD_JOBS - 1:
                await asyncio.sleep(0)
        until = self._loop.time() + (TURN_S if self.idle else CROWDED_TURN_S)
        follow = [
            self._follow(message, job.members, partition, jobs, states, until)
            for partition, jobs in unfinished.items()
            for _ in range(max(REQUESTS_MAX // len(unfinished), 1))
        ]
        for error in filter(None, await asyncio.gather(*follow, return_exceptions=True)):
            raise error
        if UNFINISHED not in states and _DEAD in states:
            await self._check_dead_jobs(job.members, states)
        is_stale = saved is None or states != before or self._shell.wall() - saved.timestamp / 1000 >= RESAVE_S
        if UNFINISHED in states and is_stale:
            results, key = self._targets[message.topic].name, _key(message, _STATES_SUFFIX)
            await self._publisher.publish(results, zlib.compress(states), key=key, partition=message.partition)
        return states

    async def _check_dead_jobs(self, members: Members, states: bytearray) -> None:
        """Update the states of dead jobs, whose letters may have been retried since."""
        dead: dict[int, list[tuple[int, int]]] = {}
        for position, (partition, offset) in enumerate(members.places()):
            if states[position] == _DEAD:
                dead.setdefault(partition, []).append((position, offset))
        for partition, jobs in dead.items():
            for first in range(0, len(jobs), JOBS_MAX):
                queries = [members.query(*job) for job in jobs[first : first + JOBS_MAX]]
                reply = await ask_about(self._shell, members.topic, partition, queries, 0, values=False)
                for report in reply.reports:
                    position, _ = jobs[first + report.index]
                    if report.state in job_results.UNFINISHED:
                        states[position] = UNFINISHED
                    elif report.state != "result_expired":
                        states[position] = STATES.index(cast("job_results.State", report.state))

    async def _follow(
        self,
        message: Delivered[bytes],
        members: Members,
        partition: int,
        jobs: deque[tuple[int, int]],
        states: bytearray,
        until: float,
    ) -> None:
        """Take positions and offsets from ``jobs``, and record their outcomes. The oldest are likely to end first."""
        window: list[tuple[int, JobQuery]] = []
        while jobs or window:
            while jobs and len(window) < JOBS_MAX:
                position, offset = jobs.popleft()
                window.append((position, members.query(position, offset)))
            wait_s = max(min(until - self._loop.time(), POLL_S), 0.001)
            queries = [query for _, query in window]
            reply = await ask_about(self._shell, members.topic, partition, queries, wait_s, values=False)
            for report in reply.reports:
                if report.state not in job_results.UNFINISHED:
                    states[window[report.index][0]] = STATES.index(cast("job_results.State", report.state))
            asked, window = len(window), [one for one in window if states[one[0]] == UNFINISHED]
            if len(window) < asked:
                message.progress({"ended": len(states) - states.count(UNFINISHED), "total": len(states)})
            if len(window) > asked // 2:
                if self._loop.time() >= until:
                    return
                await asyncio.sleep(GATHER_S)

    async def _commit(self, message: Delivered[Any], results: Results, returned: object) -> None:
        job, states = cast("_Ended", returned)
        token = job_results.token_of(message.headers) or b""
        try:
            if (callback := job.callback) is not None:
                batch_format.check_callback_topic(await route_of(self._shell, callback.topic))
                batch_id = submitted_id(message)
                headers = [*callback.headers, *batch_format.callback_headers(batch_id, states)]
                partition = None if callback.partition < 0 else callback.partition
                results.publish(callback.topic, callback.value, key=callback.key, headers=headers, partition=partition)
            outcome = self._result(
                message, token, msgspec.msgpack.encode(BatchOutcome(job.members, zlib.compress(states)))
            )
            callbacks = await placed(self._shell, self._placement, results, message)
            await self._source.commit(message, (outcome, *callbacks))
        except CorgiError as error:  # one batch must not stop the worker
            self._refuse(message, Rejected(error.message) if error.code == "invalid-argument" else error)


def _key(message: Delivered[bytes], suffix: bytes) -> bytes:
    return (job_results.token_of(message.headers) or b"") + suffix
