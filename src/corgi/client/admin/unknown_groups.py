"""The warnings about an action that may miss its target: a consumer group that is unknown, or reads by offset.

Such an action succeeds, because the group's queue workers may start later.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from contextvars import ContextVar

from corgi.base.errors import CorgiError
from corgi.base.topic_settings import ParsedSettings
from corgi.client.core.routing import TopicRoute
from corgi.client.transport.requests import ask_for
from corgi.client.transport.shell import Shell
from corgi.wire import group_messages as g

LIST_S = 2.0  # the warning is omitted if listing the groups takes longer
KNOWN_S = 60.0  # for which a group that needed no warning is not checked again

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


class GroupCheck:
    """Checks the consumer groups of one client's actions."""

    def __init__(self, shell: Shell) -> None:
        self._shell = shell
        self._known: set[str | tuple[str, str]] = set()  # groups, and pairs of a group and a topic
        self._forget_at = 0.0

    @asynccontextmanager
    async def acting_for(self, route: TopicRoute, group: str) -> AsyncIterator[None]:
        """Check the group before the action, which may create it. Warn after the action has succeeded."""
        report = _report.get()
        warning = ""
        if report is not None and group not in ParsedSettings.of(route.info.config).settling_groups:
            warning = await self.warning_about(group) or await self._offset_warning(route, group)
        yield
        if report is not None and warning:
            report(warning)

    async def warning_about(self, group: str) -> str:
        """Return the warning, or "" if the group exists or that cannot be determined."""
        now = self._shell.loop.time()
        if now >= self._forget_at:
            self._known.clear()
            self._forget_at = now + KNOWN_S
        if group in self._known:
            return ""
        try:
            reply = await ask_for(self._shell, g.ListGroups(int(LIST_S * 1000)), g.ListGroupsReply, timeout_s=LIST_S)
        except CorgiError:
            self._known.add(group)  # so that an outage does not delay every action
            return ""
        names = [summary.name for summary in reply.groups]
        if group in names:
            self._known.add(group)
            return ""
        return _warning(group, names)

    async def _offset_warning(self, route: TopicRoute, group: str) -> str:
        with suppress(CorgiError):
            if (group, route.name) not in self._known and await self._reads_by_offset(route, group):
                return f"consumer group {group!r} reads {route.name!r} by offset, so only queue workers are affected"
        self._known.add((group, route.name))
        return ""

    async def _reads_by_offset(self, route: TopicRoute, group: str) -> bool:
        """Guess whether a group ignores its settled sets: it has subscribers, or its offsets are ahead of the sets."""
        request = g.Cursors(group, tuple([(route.topic, partition, 0) for partition in range(route.partitions)]))
        cursors = (await ask_for(self._shell, request, g.CursorsReply, timeout_s=LIST_S)).cursors
        if not any(cursor.owner_epoch or cursor.version for cursor in cursors):
            return False
        query, home = g.DescribeGroup(group), self._shell.core.routing.home(group)
        described = await ask_for(self._shell, query, g.DescribeGroupReply, group=home, timeout_s=LIST_S)
        if described.kind != "share" and any(route.name in member.topics for member in described.members):
            return True
        floors = {one.partition: one.done_to for one in described.settled if one.topic == route.topic}
        ends = {one.partition: one.ranges[-1][1] if one.ranges else one.offset for one in cursors}
        return any(end > floors.get(partition, 0) for partition, end in ends.items())


def _warning(group: str, names: list[str]) -> str:
    import difflib

    near = difflib.get_close_matches(group, names, n=1)
    hint = f"did you mean {near[0]!r}?" if near else "corgi group list shows the known groups"
    return f"consumer group {group!r} is unknown and is treated as one that has not started yet; {hint}"
