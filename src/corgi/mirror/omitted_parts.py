"""The parts of a queue that a mirror or a promotion excludes, such as its dead letters (ADR 88).

A status only notes them, because the operator may have meant that selection. A planned promotion refuses.
"""

import contextlib
from collections.abc import Iterable, Mapping, Sequence

from msgspec.structs import replace

from corgi.base.errors import CorgiError
from corgi.base.topics.part_names import holds_letters
from corgi.base.topics.queue_parts import TREATMENTS, ExistingParts, QueuePart, parts_of_topic
from corgi.client.admin.mirrors import MirroredTopic, mirrored_topics
from corgi.mirror.plan import Selection
from corgi.mirror.target import Target
from corgi.wire.messages import TopicInfo


def with_part_notes(topics: Sequence[MirroredTopic], present: Mapping[str, TopicInfo]) -> list[MirroredTopic]:
    """Add the notes to a status. ``present`` has all topics of the standby."""
    possible = _possible_parts(topics, present)
    noted = []
    for topic in topics:
        notes = [_not_copied(topic.name, part) for part in possible.get(topic.name, ())]
        noted.append(replace(topic, notes=(*topic.notes, *notes)))
    return noted


def unselected_parts(
    copies: Iterable[TopicInfo], listed: Iterable[str], present: Mapping[str, TopicInfo], selection: Selection
) -> list[str]:
    """Return a note for each part among the source's topics, ``listed``, that has no copy and will not get one."""
    return [
        _not_copied(name, part)
        for name, part in _noted_parts(copies, listed)
        if not (_is_copy(part.name, present) or selection.has_topic(part.name))
    ]


async def parts_left_behind(
    target: Target, copies: Sequence[TopicInfo], promoted: Iterable[str], listed: Iterable[str] | None
) -> list[str]:
    """Describe the parts that promoting ``copies`` leaves behind. Raises CorgiError.

    ``promoted`` names all topics of the promotion. ``listed`` names the source's, or is None if it was not reached.
    """
    if not any(info.settings.follows_jobs for info in copies):
        return []
    present = await target.topics()
    following = {name for name, info in present.items() if info.settings.is_following}.difference(promoted)
    found = [
        f"{part.name}, with the {part.role.value} of {name}, stays read-only; promote it too"
        for name, part in _noted_parts(copies, following)
    ]
    if listed is not None:
        parts = _noted_parts(copies, listed)
        return found + [_left_in_source(name, part) for name, part in parts if not _is_copy(part.name, present)]
    possible = _possible_parts(await mirrored_topics(target._shell), present)
    return found + [_left_in_source(info.name, part) for info in copies for part in possible.get(info.name, ())]


def _noted_parts(copies: Iterable[TopicInfo], names: Iterable[str]) -> list[tuple[str, QueuePart]]:
    existing = ExistingParts(names)
    return [
        (info.name, part)
        for info in copies
        for part in existing.of(info.name, info.config)
        if TREATMENTS[part.role].status != "missing"
    ]


def _possible_parts(topics: Iterable[MirroredTopic], present: Mapping[str, TopicInfo]) -> dict[str, list[QueuePart]]:
    """Return the parts that each copy of a Corgi topic can have in its source, and that no mirror selects.

    The standby does not know the source's topics. So a part is returned before it exists, and thus before it matters.
    """
    copies = {name: info for name, info in present.items() if info.settings.follows_jobs}
    selections: dict[str, set[Selection]] = {}  # by the source cluster
    for info in copies.values():
        with contextlib.suppress(CorgiError):  # an invalid pattern selects nothing
            selections.setdefault(_cluster_of(info), set()).add(Selection.of(info.config))
    selections = {cluster: {one.with_copied_parts(present) for one in its} for cluster, its in selections.items()}
    found = {}
    for topic in topics:
        copy = copies.get(topic.name)
        if copy is None or holds_letters(copy.name):
            continue
        groups = {*copy.settings.settling_groups, *[group.name for group in topic.groups]}
        found[copy.name] = [
            part
            for part in parts_of_topic(copy.name, copy.config, sorted(groups))
            if TREATMENTS[part.role].status == "note"
            and not _is_copy(part.name, present)
            and not any(one.has_topic(part.name) for one in selections.get(_cluster_of(copy), ()))
        ]
    return found


def _cluster_of(copy: TopicInfo) -> str:
    return copy.settings.mirror_origin.rpartition("/")[0]


def _is_copy(name: str, present: Mapping[str, TopicInfo]) -> bool:
    return name in present and bool(present[name].settings.mirror)


def _not_copied(name: str, part: QueuePart) -> str:
    return f"any {part.role.value} of {name} in {part.name} are not copied; the mirror's --exclude matches that topic"


def _left_in_source(name: str, part: QueuePart) -> str:
    return f"any {part.role.value} of {name} in {part.name} were not copied, and are only in the source"
