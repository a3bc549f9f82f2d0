"""The functions of an app, side by side, and their errors."""

import asyncio
from collections import Counter
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

from corgi import Corgi, Page, QueueControls, Schedule, WorkerDescription
from corgi._internal import count_succeeded, error_pattern
from corgi.base.jobs.job_results import GROUP_DEFAULT
from corgi.gateway.console.formats import url
from corgi.gateway.console.functions import app_of
from corgi.gateway.console.letter_index import Source
from corgi.gateway.console.monitor import AT_ONCE
from corgi.gateway.console.queue_counts import counts_of, if_known
from corgi.gateway.console.visit import ROWS, Result, View, Visit, page

ERRORS_SHOWN = 3  # of each function's retrying jobs, and of its dead letters
WORKERS_COUNTED = 20
SCHEDULES_READ = 4  # one more than the page shows


class Function(NamedTuple):
    """One row. A part is None if the viewer may not see it, or the nodes cannot report it."""

    counts: Mapping[str, Any] | None
    succeeded: tuple[int, bool] | None  # the number, and whether it is exact
    controls: QueueControls | None
    workers: Page[WorkerDescription] | None
    schedules: Sequence[Schedule] | None


class Failure(NamedTuple):
    """The jobs of a function that are in one state with one pattern of errors."""

    topic: str
    state: str
    error: str
    jobs: int
    link: str
    is_sampled: bool = False  # ``jobs`` counts only the first jobs


async def app(visit: Visit) -> Result:
    """Which function is behind, failing or without workers? Only those on the page are queried."""
    name, monitor = visit.query["name"], visit.monitor
    await visit.load(monitor.topics)
    topics = sorted([topic.name for topic in (monitor.topics.value or {}).values() if name and app_of(topic) == name])
    shown = visit.slice(topics)
    functions = monitor.feed(("functions", *shown.rows), partial(_functions, shown.rows))
    await visit.load(functions)
    rows = list(zip(shown.rows, functions.value or (), strict=False))
    unattended = [topic.partition(".")[2] for topic, one in rows if one.workers is not None and not one.workers.items]
    found = await asyncio.gather(*[_failures(visit, topic, one.counts) for topic, one in rows if one.counts])
    failures = sorted([failure for some in found for failure in some], key=lambda failure: -failure.jobs)
    return page(
        "app", name=name, group=GROUP_DEFAULT, shown=shown, functions=functions.value, failures=failures,
        unattended=unattended,
    )  # fmt: skip


async def deploy_effects(visit: Visit, topic: str, subject: str) -> list[str]:
    """Return, for a confirmation, how an app's code can undo the change of a limit or a schedule."""
    if not app_of(await visit.mq.topics.describe(topic)):
        return []
    restored = f"If a function declares this {subject}, corgi app apply restores the declared one."
    return [f"{restored} A starting worker adds it again only if it was removed."]


async def _functions(topics: Sequence[str], mq: Corgi) -> list[Function]:
    slots = asyncio.Semaphore(AT_ONCE)

    async def describe(topic: str) -> Function:
        async with slots:
            return Function(
                await if_known(counts_of(topic, GROUP_DEFAULT, mq)),
                await if_known(count_succeeded(mq.queues, topic, GROUP_DEFAULT)),
                await if_known(mq.queues.controls(topic, group=GROUP_DEFAULT)),
                await if_known(mq.queues.workers(topic, group=GROUP_DEFAULT, limit=WORKERS_COUNTED)),
                await if_known(mq.schedules.list(topic, limit=SCHEDULES_READ)),
            )

    return await asyncio.gather(*map(describe, topics))


async def _retry_errors(topic: str, mq: Corgi) -> list[tuple[str, int]]:
    """Return the commonest patterns among the errors of the first retrying jobs, each with its number of jobs."""
    jobs = await mq.jobs.list(topic, group=GROUP_DEFAULT, state="retrying", limit=ROWS)
    return Counter([error_pattern(job.error) for job in jobs.items]).most_common(ERRORS_SHOWN)


async def _failures(visit: Visit, topic: str, counts: Mapping[str, Any]) -> list[Failure]:
    """Return a function's commonest errors, as far as they are known yet, and the viewer may read them."""
    failures, scope = [], {"topic": topic, "group": GROUP_DEFAULT}
    if counts["retrying"]:
        errors = await visit.monitor.feed(("retry errors", topic), partial(_retry_errors, topic)).get()
        link = url("/queues/jobs", state="retrying", **scope)
        is_sampled = bool(errors) and counts["retrying"] > ROWS
        shown = errors or [("", counts["retrying"])]
        failures += [Failure(topic, "retrying", *error, link, is_sampled) for error in shown]
    if counts["dead"]:
        index, feed = visit.monitor.letters(Source(topic, GROUP_DEFAULT))
        await feed.get()
        failures += [
            Failure(topic, "dead", error.pattern, error.size, url("/dead-letters/error", error=error.id, **scope))
            for error in index.groups[:ERRORS_SHOWN]
        ] or [Failure(topic, "dead", "", counts["dead"], url("/dead-letters", **scope))]
    return failures


ROUTES: dict[str, View] = {"/queues/app": app}
