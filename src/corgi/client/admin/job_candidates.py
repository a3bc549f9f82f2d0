"""The delayed and the stored messages that match a key or a header, page by page, for listing jobs in any state.

The timers come first, so that one which fires between two requests is then found as a message.
"""

from collections.abc import Awaitable, Callable, Sequence

from msgspec.structs import replace

from corgi.client.core.routing import TopicRoute
from corgi.client.messages import size_of
from corgi.client.pages import Load, Page, PageBudget, bad_cursor, cursor_of, numbers_in
from corgi.client.trace.finder import Finder, Hit, ask_leader, parse_cursor
from corgi.client.trace.search import PARTITIONS_AT_ONCE
from corgi.client.trace.traces import Traces, traced_message
from corgi.client.transport.shell import Shell
from corgi.wire.trace_bounds import FOUND_MAX, TRACED_MAX
from corgi.wire.trace_messages import FindMessages, FindMessagesReply, TraceInfo

Traced = tuple[int, TraceInfo]  # a message's partition and trace

ROUNDS_MAX = 10  # of one page, besides the first request for each partition's timers
_TIMERS, _MESSAGES = 0, 1  # the first number of a cursor
FIRST_PAGE = cursor_of(_TIMERS, 0, 0, 0)


def parse_position(cursor: str) -> list[int]:
    """Return the numbers in a cursor of ``Candidates``. Raises "invalid-argument"."""
    phase, *position = numbers_in(cursor)
    if phase > _MESSAGES or (len(position) != 3 if phase == _TIMERS else not len(position) % 2):
        raise bad_cursor(cursor)
    return [phase, *position]


class Candidates[T]:
    """One page of a search. ``describe`` turns candidates into its items, and may leave some out.

    A cursor among the timers has a partition, the position below which it continues plus 1, and how many of the timers
    there were already returned.

    Args:
        timers: A request for each partition whose timers are searched.
        messages: Likewise for the stored messages.
    """

    def __init__(
        self,
        shell: Shell,
        route: TopicRoute,
        timers: Sequence[FindMessages],
        messages: Sequence[FindMessages],
        after: str | None,
        describe: Callable[[list[Traced], Load], Awaitable[list[T]]],
    ) -> None:
        phase, *position = parse_position(FIRST_PAGE if after is None else after)
        first, self._below, self._skip = position if phase == _TIMERS else (route.partitions, 0, 0)
        self._shell = shell
        self._route = route
        self._describe = describe
        self._budget = PageBudget()
        self._timers = [replace(one, timers=True) for one in timers if one.partition >= first]
        begun = position if phase == _MESSAGES else parse_cursor(None)
        self._finder = Finder(shell, route, messages, begun, PARTITIONS_AT_ONCE)

    async def page(self, limit: int) -> Page[T]:
        """Return the next items. There may be few or none although ``next`` is set."""
        items: list[T] = []
        for _ in range(ROUNDS_MAX + len(self._timers)):
            count = min(limit - len(items), TRACED_MAX)
            if not count or self._budget.is_full or not (self._timers or self._finder.positions):
                break
            items += await (self._next_timers(count) if self._timers else self._next_messages(count))
        if self._timers:
            return Page(items, cursor_of(_TIMERS, self._timers[0].partition, self._below, self._skip))
        following = self._finder.cursor
        return Page(items, following and f"{_MESSAGES}-{following}")

    async def _next_timers(self, count: int) -> list[T]:
        request = replace(self._timers[0], limit=min(self._skip + count, FOUND_MAX), before=self._below - 1)
        reply = await ask_leader(self._shell, self._route, request.partition, request, FindMessagesReply)
        found = [(request.partition, info) for info in reply.timers[self._skip :]]

        async def read(fitting: int, load: Load) -> list[T]:
            for partition, info in found[:fitting]:
                load.add(size_of(traced_message(self._route.name, partition, info)))
            return await self._describe(found[:fitting], load)

        taken, items = await self._budget.fit(len(found), read)
        is_inside_record = reply.resume < 0 and len(reply.timers) == request.limit < FOUND_MAX
        if taken < len(found) or is_inside_record:
            self._skip += taken
        elif reply.resume >= 0:
            self._below, self._skip = reply.resume + 1, 0
        else:
            self._timers, self._below, self._skip = self._timers[1:], 0, 0
        return items

    async def _next_messages(self, count: int) -> list[T]:
        async def read(hits: list[Hit], load: Load) -> list[T]:
            return await self._describe(await Traces(self._shell).infos_of(self._route, hits, load), load)

        return await self._finder.read(await self._finder.take(count), self._budget, read)
