"""The offset at which a member of a consumer group starts a newly assigned unit.

This is the committed offset if there is one, and otherwise the user's ``start``. A partition that was added after the
group started is an exception: it is read from its first message, because a group that started at "latest" must not miss
later messages. The coordinator marks such a partition. It knows nothing of owners from before release 0.9.0, or of
a topic that did not exist at a join, so a member also judges by the state of the topic when it joined:

1. A partition with a higher number than existed then is new, and so is every partition of a topic created since.
2. A group that existed before has owned every partition of that time, so a partition that never had an owner is new.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, NamedTuple

from corgi.base.errors import CorgiError, error_from_number
from corgi.base.ids import TopicId
from corgi.client.consume.partitions.units import AssignedUnit
from corgi.client.core.progress import Range
from corgi.client.core.subscriber import Start
from corgi.client.tasks import start_task
from corgi.client.transport.requests import ask, ask_for, route_of
from corgi.client.transport.shell import Shell
from corgi.wire.group_messages import Assigned, CursorInfo, Cursors, CursorsReply
from corgi.wire.messages import ListOffsets, ListOffsetsReply, WireMessage

FIRST_OWNER = 1  # the owner epoch of a unit's first owner
Origin = Callable[[AssignedUnit], Awaitable[int]]
EARLIEST, LATEST = -2, -1  # special timestamps in ListOffsets


class StartOffset(NamedTuple):
    """Where a unit starts.

    Attributes:
        committed: The offset is the committed one.
        decided: Commit it even if no message arrives, so that the next owner starts at the same place.
        suspects_end: The end of the partition, if a message before it may have killed the previous owner.
    """

    offset: int
    ranges: tuple[Range, ...] = ()
    committed: bool = False
    decided: bool = False
    suspects_end: int = 0


FIRST = StartOffset(0)


class _TopicAtJoin(NamedTuple):
    """A topic when this member joined. ``was_owned`` says whether the group had owned its partitions before."""

    topic: TopicId
    partitions: int
    was_owned: bool


class StartOffsets:
    """Finds start offsets for one member. ``origin``, if given, replaces the committed offsets."""

    def __init__(
        self,
        shell: Shell,
        group: str,
        topics: Iterable[str],
        start: Start | dict[int, Start],
        origin: Origin | None = None,
    ) -> None:
        """``start`` applies to ``topics``. The group's retry topics always start at their first message."""
        self._shell = shell
        self._group = group
        self._start = start
        self._origin = origin
        self._before: dict[str, asyncio.Task[_TopicAtJoin]] = {}
        if start != Start("earliest") and not shell.loop.is_closed():
            self._before = {topic: start_task(self._inspect(topic), loop=shell.loop) for topic in topics}
        for task in self._before.values():
            task.add_done_callback(retrieve_exception)

    def close(self) -> None:
        for task in self._before.values():
            task.cancel()

    def known(self, unit: AssignedUnit, cursor: Assigned | CursorInfo) -> StartOffset | None:
        """Return the start of a unit with this cursor, if that needs no request."""
        if self._origin is not None:
            return None
        if cursor.offset >= 0:
            return StartOffset(cursor.offset, cursor.ranges, committed=True)
        return None if unit.topic in self._before else FIRST

    async def find(self, unit: AssignedUnit, offset: int) -> StartOffset:
        """Find the start of a unit that was assigned with its cursor at ``offset``. Raises CorgiError."""
        if self._origin is not None:
            found = await self._origin(unit)
            return StartOffset(found, decided=offset > found)  # the cursor follows the origin, even backwards
        return await self._from_start(unit)

    async def read(self, unit: AssignedUnit, member: str, *, is_orphaned: bool = False) -> StartOffset:
        """Read the unit's cursor and find its start. Raises "consumer-fenced" if it has been reassigned."""
        cursor = await self._cursor(unit)
        if (cursor.owner_epoch, cursor.member) != (unit.owner_epoch, member):
            raise CorgiError("consumer-fenced")
        unit.take_cursor(cursor)
        found = self.known(unit, cursor) or await self.find(unit, cursor.offset)
        return found._replace(suspects_end=cursor.end) if is_orphaned else found

    async def is_new(self, unit: AssignedUnit) -> bool:
        """Return whether the partition was added after the group started."""
        if unit.is_added or unit.topic not in self._before:
            return True
        before = await asyncio.shield(self._before[unit.topic])
        if unit.topic_id != before.topic or unit.partition >= before.partitions:
            return True
        return before.was_owned and unit.owner_epoch == FIRST_OWNER

    # Internals

    async def _from_start(self, unit: AssignedUnit) -> StartOffset:
        start = self._start
        if isinstance(start, dict):
            start = start.get(unit.partition, Start("earliest"))
        elif await self.is_new(unit):
            return StartOffset(0, decided=True)
        if start.kind == "earliest":
            return FIRST
        if start.kind == "offset":
            return StartOffset(start.number)
        query = LATEST if start.kind == "latest" else start.number
        message = ListOffsets(((unit.topic_id, unit.partition, query),))
        while True:
            try:
                answer, _ = await ask(self._shell, message, group=self._group_of(unit), judge=offsets_error)
            except CorgiError as error:
                if not error.retryable:
                    raise
                continue
            assert isinstance(answer, ListOffsetsReply)
            return StartOffset(answer.partitions[0][1], decided=True)

    async def _cursor(self, unit: AssignedUnit) -> CursorInfo:
        while True:
            try:
                reply = await ask_for(
                    self._shell, Cursors(self._group, (unit.key,)), CursorsReply, group=self._group_of(unit)
                )
            except CorgiError as error:
                if not error.retryable:
                    raise
                continue
            if reply.cursors:
                return reply.cursors[0]

    async def _inspect(self, name: str) -> _TopicAtJoin:
        """Record a topic's state when the member joins, before the group can start it."""
        while True:
            try:
                route = await route_of(self._shell, name)
                query = Cursors(self._group, ((route.topic, 0, 0),))
                reply = await ask_for(self._shell, query, CursorsReply, group=int(route.groups[0]))
            except CorgiError as error:
                if error.code == "unknown-topic":
                    return _TopicAtJoin(TopicId(0), 0, was_owned=False)
                if not error.retryable:
                    raise
                continue
            [cursor] = reply.cursors
            return _TopicAtJoin(
                route.topic, route.partitions, was_owned=cursor.offset >= 0 and cursor.owner_epoch >= FIRST_OWNER
            )

    def _group_of(self, unit: AssignedUnit) -> int:
        return self._shell.core.routing.group_of(unit.topic, unit.partition)


def retrieve_exception(task: asyncio.Future[Any]) -> None:
    """Mark a task's exception as retrieved. It matters only to callers that await the task."""
    if not task.cancelled():
        task.exception()


def offsets_error(answer: WireMessage) -> CorgiError | None:
    """Return the error in a response about one partition, if any."""
    if isinstance(answer, ListOffsetsReply) and len(answer.partitions) == 1:
        number = answer.partitions[0][0]
        return error_from_number(number) if number else None
    return CorgiError("timeout", "the response to ListOffsets was malformed")
