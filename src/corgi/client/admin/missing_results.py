"""The warning about a cancellation or a purge that leaves a framework's tasks without a result.

The action still succeeds, because an operator must be able to stop a task.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

from corgi.base.errors import CorgiError
from corgi.base.jobs.job_headers import TASK_NAME
from corgi.client.admin.job_search import EVER
from corgi.client.admin.unknown_groups import current_report
from corgi.client.core.routing import TopicRoute
from corgi.client.trace.traces import Traces
from corgi.client.transport.requests import ask_for
from corgi.client.transport.shell import Shell
from corgi.wire.steering_messages import CheckNotices, CheckNoticesReply

CHECK_S = 5.0  # the warning is omitted if the check takes longer


@asynccontextmanager
async def ending_tasks(
    shell: Shell, route: TopicRoute, group: str, *, at: tuple[int, int] | None = None, timer: str | None = None
) -> AsyncIterator[None]:
    """Warn after a successful action if it has ended tasks whose end notices reach no worker.

    The job ``at``, the ``timer``, or else the topic's newest job shows whether these are tasks. It is read first,
    because the action may delete it.
    """
    report = current_report()
    problem = ""
    if report is not None:
        with suppress(CorgiError, TimeoutError):
            async with asyncio.timeout(CHECK_S):
                found = await _problem_of(shell, route, group)
                if found and await _is_task(shell, route, at, timer):
                    problem = found
    yield
    if report is not None and problem:
        report(f"callers get no result for the ended tasks: {problem}")


async def _problem_of(shell: Shell, route: TopicRoute, group: str) -> str:
    request = CheckNotices(route.topic, group)
    reply = await ask_for(shell, request, CheckNoticesReply, group=int(route.groups[0]))
    if reply.ask_group >= 0:
        reply = await ask_for(shell, request, CheckNoticesReply, group=reply.ask_group)
    return reply.problem


async def _is_task(shell: Shell, route: TopicRoute, at: tuple[int, int] | None, timer: str | None) -> bool:
    try:
        traces = await Traces(shell).find(route.name, at=at, timer=timer, since=EVER, limit=1, include_timers=True)
    except CorgiError as error:
        if error.code != "permission-denied":
            raise
        return bool(route.info.config.get("cleanup_groups"))  # a publisher may cancel a timer that it cannot read
    return any(trace.message.header(TASK_NAME) is not None for trace in traces)
