"""Running an app in a test, until its jobs have ended or only wait for the test."""

from __future__ import annotations

from collections.abc import Iterable

from corgi.base.errors import CorgiError
from corgi.base.job_results import TOKEN_CHARACTERS
from corgi.base.part_names import steps_name
from corgi.client.app.app import App
from corgi.client.app.declarations import GROUP
from corgi.client.app.runner import AppRun
from corgi.client.consume.handlers.runner import RunStatistics
from corgi.client.flows.replay.flow import Skips
from corgi.client.flows.requests import read_flow
from corgi.client.messages import TopicDescription
from corgi.client.results.ids import JobAddress
from corgi.wire.outcome_messages import JobQuery

_NO_JOB = JobQuery(b"0" * TOKEN_CHARACTERS)


class _TestRun(AppRun):
    """It also ends if all jobs that are left wait, and no leader has a notice or a wake-up for them."""

    async def is_idle(self, topic: TopicDescription, ends: dict[tuple[str, int], int], *, is_settled: bool) -> bool:
        try:
            steps = await self._mq.topics.offsets(steps_name(topic.name))
        except CorgiError as error:
            if error.code != "unknown-topic":
                raise
            return is_settled
        for partition, end in steps.items():
            ends[steps_name(topic.name), partition] = end
            _, reply = await read_flow(self._shell, JobAddress(topic.name, partition, _NO_JOB))
            if reply.is_busy:
                return False
        stats = await self._mq.queues.stats(topic.name, group=GROUP)
        if stats.ready or stats.failing:
            return False
        return not stats.running or stats.running <= await self._worker.runner.count_idle(topic.name)


async def run_until_idle(app: App, servers: str, only: Iterable[str] | None, skips: Skips) -> RunStatistics:
    """Implement ``RunningBroker.run_until_idle``."""
    mq, functions = await app.client(), app._selected(only)

    async def run() -> RunStatistics:
        return await _TestRun(mq, functions, app._hooks, app._concurrency, None, skips=skips).run(until_idle=True)

    names = {topic.name for topic in await mq.topics.list()}
    for topic in [topic for topic in functions if steps_name(topic) in names and (skips.sleeps or skips.timeouts)]:
        await mq.jobs.run_all_now(topic, group=GROUP, state="retrying")
    total = await run()  # this also creates the topics, for which the rows of an outbox wait
    while app.outbox is not None:
        await app.outbox._drain(servers)
        latest = await run()
        if not (latest.handled or latest.failed):
            break
        total = RunStatistics(*map(sum, zip(total, latest, strict=True)))
    return total
