"""Copying the committed offsets of consumer groups.

The target is read before the source, and each write names the partition's round from that read. Without that, an old
offset could replace a newer one:

1. A mirror reads the offset 10 from the source, and stalls.
2. The consumers commit 20 and stop, and ``promote`` copies 20.
3. The mirror writes 10 just before the promotion, and the consumers repeat ten messages.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

import msgspec

from corgi.base.errors import CorgiError
from corgi.base.limits import KIB
from corgi.base.mirrors import CURSORS_MAX, CopiedCursor, MirrorEntry
from corgi.mirror.plan import Selection
from corgi.mirror.source import Place, Source
from corgi.mirror.target import Target, Write
from corgi.wire.messages import TopicInfo
from corgi.wire.mirror_messages import MirrorInfo

ENTRY_BYTES = 256 * KIB  # of encoded cursors; the rest waits for the next pass


class GroupPass(NamedTuple):
    """The result of a pass.

    Attributes:
        differing: The consumer groups whose offsets had to be written.
        active: The consumer groups that are behind the source, but were left alone because they have members here.
        others: The source's consumer groups whose progress is not an offset.
        unreadable: The error message for each consumer group whose offsets the source did not return.
        failure: The first error of a write, if any.
    """

    differing: set[str]
    active: set[str]
    others: list[str]
    unreadable: dict[str, str]
    failure: CorgiError | None = None


async def copy_offsets(
    source: Source, target: Target, topics: Sequence[TopicInfo], selection: Selection, *, final: bool = False
) -> GroupPass:
    """Write the offsets that differ. A ``final`` pass writes to every partition, which voids older passes.

    Raises CorgiError if a cluster cannot be read.
    """
    listed = await source.groups()
    names = [name for name in listed.with_offsets if selection.has_group(name)]
    result = GroupPass(set(), set(), [name for name in listed.others if selection.has_group(name)], {})
    if not (names or final):
        return result
    present = await target.describe([(info, p) for info in topics for p in range(len(info.groups))], names)
    active = await target.active_groups()  # a member that joins after this changes the owner epochs in ``present``
    wanted, unreadable = await read_offsets(source, names, stable=final)
    result.unreadable.update(unreadable)
    writes = []
    for topic in topics:
        for partition, group in enumerate(topic.groups):
            info = present.get((topic.topic, partition))
            if info is None or info.stopped:
                continue
            changed = differing(wanted.get((topic.name, partition), ()), info)
            result.active.update(one.group for one in changed if one.group in active)
            cursors = _fitting(one for one in changed if one.group not in active)
            result.differing.update(one.group for one in cursors)
            if cursors or final:
                writes.append(Write(group, MirrorEntry(topic.topic, partition, round=info.round, cursors=cursors)))
    return result._replace(failure=next(filter(None, await target.write(writes)), None))


async def read_offsets(
    source: Source, groups: Sequence[str], *, stable: bool = False
) -> tuple[dict[Place, list[CopiedCursor]], dict[str, str]]:
    """Return the source's cursors by partition, and the error message of each consumer group that cannot be read."""
    found: dict[Place, list[CopiedCursor]] = {}
    unreadable = {}
    for group in groups:
        try:
            for place, cursor in await source.cursors(group, stable=stable):
                found.setdefault(place, []).append(cursor)
        except CorgiError as error:
            unreadable[group] = error.message
    return found, unreadable


def differing(wanted: Iterable[CopiedCursor], info: MirrorInfo) -> list[CopiedCursor]:
    """Return the source's cursors that would change the partition. Progress made in the target is never undone."""
    present = {(one.group, one.slice): one for one in info.cursors}
    found = []
    for cursor in wanted:
        old = present.get((cursor.group, cursor.slice))
        new = msgspec.structs.replace(cursor, owner_epoch=old.owner_epoch if old else 0).up_to(info.end)
        if old is None or (new != old and (new.offset > old.offset or cursor.group not in info.local)):
            found.append(new)
    return found


def _fitting(cursors: Iterable[CopiedCursor]) -> tuple[CopiedCursor, ...]:
    found: list[CopiedCursor] = []
    size = 0
    for cursor in cursors:
        size += len(msgspec.msgpack.encode(cursor))
        if size > ENTRY_BYTES or len(found) == CURSORS_MAX:
            break
        found.append(cursor)
    return tuple(found)
