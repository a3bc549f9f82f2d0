"""The cursors that record which dead letters are resolved (``base/topics/letter_topics``)."""

from collections.abc import Iterable
from typing import NamedTuple

from corgi.base.errors import CorgiError
from corgi.base.ids import TopicId
from corgi.base.support.offset_ranges import Ranges
from corgi.base.topics.letter_topics import slices_in_use, unresolved
from corgi.base.topics.part_names import bookkeeper, group_label
from corgi.client.core.routing import TopicRoute
from corgi.client.transport.requests import ask_for, route_of
from corgi.client.transport.shell import Shell
from corgi.client.transport.write_calls import bookkeeping
from corgi.wire.group_messages import CursorInfo, Cursors, CursorsReply
from corgi.wire.messages import AlterTopic, TopicReply


class LetterCursors(NamedTuple):
    """The cursors of one partition that are in use, by slice."""

    slices: tuple[CursorInfo, ...]

    @property
    def first(self) -> CursorInfo:
        """The cursor with the committed offset."""
        return self.slices[0]

    @property
    def unresolved(self) -> Ranges:
        return unresolved(self.first.start, self.first.end, self.slices)


async def letter_cursors(shell: Shell, group: str, topic: TopicId, partitions: Iterable[int]) -> list[LetterCursors]:
    """Return the cursors for partitions of a consumer group's dead-letter topic. Raises CorgiError."""
    units = tuple([(topic, partition, 0) for partition in partitions])
    reply = await ask_for(shell, Cursors(bookkeeper(group), units), CursorsReply)
    return [await _with_further_slices(shell, group, cursor) for cursor in reply.cursors]


async def read_slices(shell: Shell, group: str, first: CursorInfo, numbers: Iterable[int]) -> list[CursorInfo]:
    """Return these slices of the partition of ``first``, in use or not. Raises CorgiError."""
    units = tuple([(first.topic, first.partition, number) for number in numbers])
    reply = await ask_for(shell, Cursors(bookkeeper(group), units), CursorsReply)
    return sorted(reply.cursors, key=lambda cursor: cursor.slice)


async def _with_further_slices(shell: Shell, group: str, first: CursorInfo) -> LetterCursors:
    """Read the first slice again with the others, so that all are from one commit."""
    cursors = [first]
    while (count := slices_in_use(cursors[0].metadata)) > len(cursors):
        cursors = await read_slices(shell, group, first, range(count))
    return LetterCursors(tuple(cursors[:count]))


async def letter_route(shell: Shell, name: str, group: str) -> TopicRoute:
    """Return the route of a consumer group's dead-letter topic. Raises "unknown-topic" or "permission-denied".

    A node may hide a hashed name if the topic does not exist, or lacks the label with its consumer group. The request
    to set that label names the group, so it reveals the first case and repairs the second.
    """
    try:
        return await route_of(shell, name)
    except CorgiError as error:
        label = group_label(name, group)
        if error.code != "permission-denied" or not label:
            raise
        try:
            with bookkeeping():
                await ask_for(shell, AlterTopic(name, config=dict(label)), TopicReply)
        except CorgiError as refusal:
            raise (error if refusal.code == "permission-denied" else refusal) from None
    return await route_of(shell, name)
