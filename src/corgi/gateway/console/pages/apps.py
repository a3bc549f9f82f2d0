"""The functions of an app, side by side. The cluster stores no apps: a function is a queue named ``APP.FUNCTION``."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Mapping, Sequence
from functools import partial
from typing import NamedTuple, TypeVar

from corgi import Corgi, CorgiError, Page, QueueControls, Schedule, TopicDescription, WorkerDescription
from corgi._internal import is_function_of
from corgi.base.job_results import GROUP_DEFAULT
from corgi.gateway.console.monitor import AT_ONCE
from corgi.gateway.console.queue_counts import counts_of
from corgi.gateway.console.visit import Result, View, Visit, page

T = TypeVar("T")
WORKERS_COUNTED = 20
SCHEDULES_READ = 4  # one more than the page shows


class Function(NamedTuple):
    """One row. A part is None if the viewer may not see it, or the nodes cannot report it."""

    counts: Mapping[str, object] | None
    controls: QueueControls | None
    workers: Page[WorkerDescription] | None
    schedules: Sequence[Schedule] | None


async def app(visit: Visit) -> Result:
    """Which function is behind, failing or without workers? Only those on the page are queried."""
    name, monitor = visit.query["name"], visit.monitor
    await visit.load(monitor.topics)
    topics = sorted([topic.name for topic in (monitor.topics.value or {}).values() if name and app_of(topic) == name])
    shown = visit.slice(topics)
    functions = monitor.feed(("functions", *shown.rows), partial(_functions, shown.rows))
    await visit.load(functions)
    return page("app", name=name, group=GROUP_DEFAULT, shown=shown, functions=functions.value)


def app_of(topic: TopicDescription) -> str:
    """Return the app of a function's queue, or "" for any other topic."""
    name = topic.name.partition(".")[0]
    return name if is_function_of(name, topic) else ""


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
                await _if_known(counts_of(topic, GROUP_DEFAULT, mq)),
                await _if_known(mq.queues.controls(topic, group=GROUP_DEFAULT)),
                await _if_known(mq.queues.workers(topic, group=GROUP_DEFAULT, limit=WORKERS_COUNTED)),
                await _if_known(mq.schedules.list(topic, limit=SCHEDULES_READ)),
            )

    return await asyncio.gather(*map(describe, topics))


async def _if_known(query: Awaitable[T]) -> T | None:
    try:
        return await query
    except CorgiError as error:
        if error.code not in ("permission-denied", "unknown-topic"):
            raise
        return None


ROUTES: dict[str, View] = {"/queues/app": app}
