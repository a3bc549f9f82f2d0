"""Copying the committed offsets of consumer groups.

The target is read before the source, and each write names the partition's round from that read. Without that, an old
offset could replace a newer one:

1. A mirror reads the offset 10 from the source, and stalls.
2. The consumers commit 20 and stop, and ``promote`` copies 20.
3. The mirror writes 10 just before the promotion, and the consumers repeat ten messages.
"""

from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from corgi.base.errors import CorgiError
from corgi.base.limits import KIB
from corgi.base.mirroring.mirrors import CURSORS_MAX, OFFSET_MAX, CopiedCursor, MirrorEntry, Results
from corgi.mirror.cursor_pages import copy_pages
from corgi.mirror.job_feed import Numbered
from corgi.mirror.plan import Selection, relation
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
        failure: The first error of a write, or why the offsets had to wait in vain.
        withheld: The consumer groups whose latest offsets a final pass has withheld, because results are missing.
    """

    differing: set[str]
    active: set[str]
    others: list[str]
    unreadable: dict[str, str]
    failure: CorgiError | None = None
    withheld: frozenset[str] = frozenset()


async def copy_offsets(
    source: Source,
    target: Target,
    topics: Sequence[TopicInfo],
    selection: Selection,
    await_results: Callable[[], Awaitable[Sequence[str]]],
    *,
    final: bool = False,
    once_copied: Results = "copied",
) -> GroupPass:
    """Write the offsets that differ, once the results that they depend on are copied.

    ``await_results`` waits for those, and returns the topics and partitions that still lack some. The offsets are then
    marked as early (ADR 61), and otherwise as ``once_copied``. Copied offsets that the source has deleted are deleted
    at once.

    A ``final`` pass writes to every partition, which voids older passes. If results are missing, it writes only the
    offsets of partitions in which a consumer group has none. Raises CorgiError if a cluster cannot be read.
    """
    listed = await source.groups()
    topic_names = [info.name for info in topics]
    names = selection.groups_with_offsets(listed.with_offsets, topic_names)
    result = GroupPass(set(), set(), [name for name in listed.others if selection.has_group(name)], {})
    unlisted = sorted(set(selection.groups_with_offsets(await target.groups(), topic_names)).difference(names))
    if not (names or unlisted or final):
        return result
    partitions = [(info, p) for info in topics for p in range(len(info.groups))]
    present = await target.describe(partitions, [*names, *unlisted])
    active = await target.active_groups()  # a member that joins after this changes the owner epochs in ``present``
    wanted, unreadable = await read_offsets(source, names, stable=final)
    result.unreadable.update(unreadable)
    deleted = await _deleted(source, topics, present, wanted, unlisted, active.union(unreadable))
    if deleted:
        result.differing.update(one.group for cursors in deleted.values() for one in cursors)
        if (failure := await _delete(target, topics, present, deleted)) is not None:
            return result._replace(failure=failure)
    pending = [
        (topic, copy, [one for one in wanted.get((topic.name, p), ()) if selection.has_offsets(one.group, topic.name)])
        for topic, p in partitions
        if (copy := present.get((topic.topic, p))) is not None and not copy.stopped
    ]
    changed = {one.group for _, copy, cursors in pending for one in differing(cursors, _unbounded(copy))}
    result.active.update(one.group for _, copy, its in pending for one in differing(its, copy) if one.group in active)
    needs_results = bool(changed - active) or any(copy.early_offsets_ms >= 0 for _, copy, _ in pending)
    if not (needs_results or final):
        return result
    lacking = await await_results() if needs_results else ()
    results = once_copied if needs_results and not lacking else ""
    if lacking and not final:
        results = "missing"
    withholds = final and bool(lacking)
    latest = await target.describe(partitions)
    writes: list[Write] = []
    failures: list[CorgiError | None] = []
    for topic, copy, cursors in pending:
        end = latest.get((copy.topic, copy.partition), copy).end
        left_alone = active | {one.group for one in copy.cursors if withholds and one.offset >= 0}
        new = _fitting(one for one in differing(cursors, replace(copy, end=end)) if one.group not in left_alone)
        result.differing.update(one.group for one in new)
        try:
            await copy_pages(source, target, topic, copy, new)
        except CorgiError as error:
            failures.append(error)
            continue
        if new or final or (results == "copied" and copy.early_offsets_ms >= 0):
            entry = MirrorEntry(topic.topic, copy.partition, round=copy.round, cursors=new, results=results)
            writes.append(Write(topic.groups[copy.partition], entry))
    failures += await target.write(writes)
    withheld = frozenset(changed - active if withholds else ())
    return result._replace(failure=next(filter(None, failures), None), withheld=withheld)


async def removed_offsets(
    source: Source, target: Target, topics: Sequence[TopicInfo], selection: Selection, groups: Iterable[str]
) -> dict[str, list[Place]]:
    """Return where each of the target's ``groups`` has a copied offset that the source no longer has."""
    names = selection.groups_with_offsets(groups, [info.name for info in topics])
    if not names:
        return {}
    present = await target.describe([(info, p) for info in topics for p in range(len(info.groups))], names)
    listed = set((await source.groups()).with_offsets)
    wanted, unreadable = await read_offsets(source, [name for name in names if name in listed])
    found: dict[str, list[Place]] = {}
    for info in topics:
        for p in range(len(info.groups)):
            if (copy := present.get((info.topic, p))) is not None:
                copied = {one.group for one in copy.cursors if one.offset >= 0} - {*copy.local, *unreadable}
                for name in sorted(copied - {one.group for one in wanted.get((info.name, p), ())}):
                    found.setdefault(name, []).append((info.name, p))
    return found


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
        new = replace(cursor, owner_epoch=old.owner_epoch if old else 0).up_to(info.end)
        if old is None or (new != old and (new.offset > old.offset or cursor.group not in info.local)):
            found.append(new)
    return found


def _unbounded(copy: MirrorInfo) -> MirrorInfo:
    """Return the partition as if it had all messages, so that an offset beyond its present end counts as a change."""
    return replace(copy, end=OFFSET_MAX)


async def _deleted(
    source: Source,
    topics: Sequence[TopicInfo],
    present: Mapping[Numbered, MirrorInfo],
    wanted: Mapping[Place, Sequence[CopiedCursor]],
    unlisted: Collection[str],
    left_alone: Collection[str],
) -> dict[Numbered, tuple[CopiedCursor, ...]]:
    """Return the deletions of the copied cursors that the source states not to have.

    A consumer group that the login may not see is not listed either, so the ``unlisted`` ones are requested by name.
    One that has committed anywhere in this cluster has moved here, and keeps all its offsets.
    """
    names = {info.topic: info.name for info in topics}
    copied = {one.group for copy in present.values() for one in copy.cursors if one.offset >= 0}
    copied -= {*left_alone, *[name for copy in present.values() for name in copy.local]}
    others, unreadable = await read_offsets(source, sorted(copied.intersection(unlisted)))
    copied -= unreadable.keys()
    found = {}
    for key, copy in present.items():
        place = names[copy.topic], copy.partition
        kept = {(one.group, one.slice) for one in (*wanted.get(place, ()), *others.get(place, ()))}
        gone = [
            one
            for one in copy.cursors
            if one.offset >= 0 and one.group in copied and (one.group, one.slice) not in kept
        ]
        if gone and not copy.stopped:
            found[key] = _fitting(CopiedCursor(one.group, one.slice, -1, owner_epoch=one.owner_epoch) for one in gone)
    listed = await source.topics() if found else {}  # the offsets of a deleted or hidden topic are absent too
    alive = {one.topic for one in topics if one.name in listed and relation(listed[one.name], one)[0] == "follow"}
    return {key: cursors for key, cursors in found.items() if key[0] in alive}


async def _delete(
    target: Target,
    topics: Sequence[TopicInfo],
    present: dict[Numbered, MirrorInfo],
    deleted: Mapping[Numbered, tuple[CopiedCursor, ...]],
) -> CorgiError | None:
    """Write the deletions, and count their rounds in ``present``. Return the first error."""
    infos, writes = {info.topic: info for info in topics}, []
    for (topic, p), cursors in deleted.items():
        copy = present[topic, p]
        writes.append(Write(infos[topic].groups[p], MirrorEntry(topic, p, round=copy.round, cursors=cursors)))
        present[topic, p] = replace(copy, round=copy.round + 1)
    return next(filter(None, await target.write(writes)), None)


def _fitting(cursors: Iterable[CopiedCursor]) -> tuple[CopiedCursor, ...]:
    found: list[CopiedCursor] = []
    size = 0
    for cursor in cursors:
        size += len(msgspec.msgpack.encode(cursor))
        if size > ENTRY_BYTES or len(found) == CURSORS_MAX:
            break
        found.append(cursor)
    return tuple(found)
