"""What a former source has that its promoted copies lack, for ``corgi mirror compare``. It changes nothing."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager

import msgspec

from corgi.base.errors import CorgiError
from corgi.base.mirroring import handover, mirrors
from corgi.base.support.formatting import plural
from corgi.mirror.freezing import possible_writes
from corgi.mirror.plan import Selection, relation
from corgi.mirror.source import Place, Position, Source, SourceTopic
from corgi.mirror.target import Target
from corgi.wire.messages import TopicInfo

GONE = "the source no longer lists it, has recreated it, or is another cluster"
UNRECORDED = "it was promoted below feature level 6, which does not record the offsets"
NEW = "it has no copy in this cluster"


class Uncopied(msgspec.Struct, frozen=True):
    """The offsets of a partition from ``first`` to before ``end``. Those before ``stored_from`` are deleted."""

    partition: int
    first: int
    end: int
    stored_from: int


class Compared(msgspec.Struct, frozen=True):
    """A topic of a former source.

    Attributes:
        problem: Why ``uncopied`` is unknown, or what else is not copied.
        may_grow: Why it can still get messages although it is frozen, such as a spool that has not drained.
    """

    name: str
    source: str
    frozen: bool
    uncopied: tuple[Uncopied, ...] = ()
    problem: str = ""
    may_grow: tuple[str, ...] = ()


async def compare_topics(
    target: Target, wanted: Selection, open_source: Callable[[str], AbstractAsyncContextManager[Source]]
) -> list[Compared]:
    """Compare the promoted topics that ``wanted`` selects with their sources. Raises CorgiError."""
    present = await target.topics()
    wanted = wanted.with_copied_parts(present)
    by_address: dict[str, list[TopicInfo]] = {}
    for name, info in sorted(present.items()):
        if wanted.has_topic(name) and info.settings.mirror == mirrors.PROMOTED:
            by_address.setdefault(info.settings.mirror_source, []).append(info)
    if not by_address:
        raise CorgiError("unknown-topic", "no promoted topic is selected", hint="see: corgi mirror status")
    found = []
    for address, copies in by_address.items():
        async with open_source(address) as source:
            topics, promoted_at = await source.topics(), await target.promoted_ends(copies)
            found += [await _promoted(source, topics.get(copy.name), copy, promoted_at) for copy in copies]
            found += [await _compared(source, one, {}, NEW) for one in _without_copy(topics, copies, present, wanted)]
    return found


def _without_copy(
    topics: Mapping[str, SourceTopic], copies: Sequence[TopicInfo], present: Mapping[str, TopicInfo], wanted: Selection
) -> list[SourceTopic]:
    """Return the topics that the mirror would have copied, such as a dead-letter topic from after the promotion."""
    origins = {topic.origin for topic in topics.values()}
    selections = {Selection.of(copy.config) for copy in copies if copy.settings.mirror_origin in origins}
    selections = {one.with_copied_parts(present) for one in selections}
    return [
        topic
        for name, topic in sorted(topics.items())
        if wanted.has_topic(name)
        and any(one.has_topic(name) for one in selections)
        and (name not in present or relation(topic, present[name])[0] == "skip")
    ]


async def _promoted(
    source: Source, topic: SourceTopic | None, copy: TopicInfo, promoted_at: Mapping[Place, int]
) -> Compared:
    if topic is None or topic.origin != copy.settings.mirror_origin:
        return Compared(copy.name, source.address, frozen=False, problem=GONE)
    if (copy.name, 0) not in promoted_at:
        may_grow = await _may_grow(source, topic)
        return Compared(copy.name, source.address, _is_frozen(source, topic), problem=UNRECORDED, may_grow=may_grow)
    partitions = {} if source.freezer is None else await source.freezer.handovers([topic])
    prepared = sum(one.prepared for one in partitions.values())
    problem = f"it has {plural(prepared, 'prepared message')}; see: corgi tx list" if prepared else ""
    return await _compared(source, topic, promoted_at, problem)


async def _compared(
    source: Source, topic: SourceTopic, promoted_at: Mapping[Place, int], problem: str = ""
) -> Compared:
    may_grow = await _may_grow(source, topic)  # first, so that the offsets include what has just arrived
    bounds = await source.bounds([Position(topic, partition, 0) for partition in range(len(topic.leaders))])
    uncopied = [
        Uncopied(place[1], first, one.end, max(first, one.start))
        for place, one in sorted(bounds.items())
        if (first := promoted_at.get(place, 0)) < one.end
    ]
    return Compared(topic.name, source.address, _is_frozen(source, topic), tuple(uncopied), problem, may_grow)


async def _may_grow(source: Source, topic: SourceTopic) -> tuple[str, ...]:
    if source.freezer is None or not _is_frozen(source, topic):
        return ()
    return tuple(await possible_writes(source.freezer, [topic]))


def _is_frozen(source: Source, topic: SourceTopic) -> bool:
    return source.freezer is not None and source.freezer.freeze_of(topic)[0] == handover.FROZEN
