"""The check that an action's consumer group exists in its topic, and the channel for the warnings of actions."""

import asyncio
import logging
import shlex
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from corgi.base.errors import CorgiError
from corgi.base.topics.filters import filters_in
from corgi.client.core.routing import TopicRoute
from corgi.client.transport.requests import ask_for, info_of
from corgi.client.transport.shell import Shell
from corgi.wire.delay_bounds import SHARED_TIMERS
from corgi.wire.queue_messages import CountQueues, CountQueuesReply

Report = Callable[[str], None]
_report: ContextVar[Report | None] = ContextVar("report", default=logging.getLogger("corgi.client").warning)


@contextmanager
def group_warnings_to(report: Report | None) -> Iterator[None]:
    """Pass the warnings of the calls in this block to ``report`` instead of the log. None skips the check."""
    token = _report.set(report)
    try:
        yield
    finally:
        _report.reset(token)


def current_report() -> Report | None:
    """Return the function that takes the warnings of the current call, or None if they are not wanted."""
    return _report.get()


async def check_group(
    shell: Shell, route: TopicRoute, group: str, partition: int = 0, *, may_be_new: bool = False
) -> None:
    """Raise CorgiError "unknown-group" unless the topic names a consumer group, or has its queue workers' state.

    ``partition`` is asked first. A group that polls may exist in only some partitions. With ``may_be_new``, only
    one that reads by offset is refused.
    """
    if group in route.info.settings.named_groups:
        return
    first = await _count(shell, route, group, partition)
    if first is None or first.has_workers_state:
        return
    others = [_count(shell, route, group, number) for number in range(route.partitions) if number != partition]
    replies = [first, *filter(None, await asyncio.gather(*others))]
    if any(reply.has_workers_state for reply in replies):
        return
    if any(reply.has_offsets for reply in replies):
        text = f"the consumer group {group!r} reads {route.name} by offset, and this affects only queue workers"
        raise CorgiError("unknown-group", text, hint="stop its subscribers, or move them with: corgi group reset")
    if may_be_new:
        return
    info = await info_of(shell, route.name)  # the route may be older than a filter
    if group not in (*info.settings.named_groups, *filters_in(info.config)):
        hint = f"if its workers have yet to start, run: {shlex.join(['corgi', 'group', 'create', group, route.name])}"
        raise CorgiError("unknown-group", f"there is no consumer group {group!r} in the topic {route.name}", hint=hint)


async def check_own_timer(shell: Shell, route: TopicRoute, group: str, partition: int) -> None:
    """Raise CorgiError "invalid-argument" if other consumer groups would lose a delayed message of this partition."""
    reply = await _count(shell, route, group, partition)
    if reply is not None and reply.has_other_groups:
        raise CorgiError("invalid-argument", SHARED_TIMERS)


async def _count(shell: Shell, route: TopicRoute, group: str, partition: int) -> CountQueuesReply | None:
    """Return None for a user who may not describe the group. The action's own permission check then decides."""
    request = CountQueues(route.topic, partition, group)
    try:
        return await ask_for(shell, request, CountQueuesReply, group=int(route.groups[partition]))
    except CorgiError as error:
        if error.code != "permission-denied":
            raise
        return None
