"""Leaving out the bookkeepers that a mirror's user may not copy (ADR 88).

``--groups X`` implies ``X.replay``, but the rights on ``X`` do not always imply those on it. Nobody has asked for such
a bookkeeper by name, so its denial is a note, and does not hold back the other offsets.
"""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import replace

from corgi.base.errors import CorgiError
from corgi.base.mirroring.mirrors import OFFSET_MAX, CopiedCursor, MirrorEntry
from corgi.base.topics.part_names import dead_topic, holds_letters, owners_of, tracked_group
from corgi.mirror.groups import GroupPass
from corgi.mirror.plan import Selection
from corgi.mirror.source import Source
from corgi.mirror.target import Target, Write
from corgi.wire.messages import TopicInfo


async def copy_permitted(
    source: Source,
    target: Target,
    topics: Sequence[TopicInfo],
    selection: Selection,
    copy: Callable[[Selection], Awaitable[GroupPass]],
) -> tuple[GroupPass, Selection]:
    """Run a pass, and repeat it without the implied bookkeepers that are denied. Raises the CorgiError of ``copy``.

    Returns:
        The last pass, and its selection.
    """
    while True:  # each repetition leaves out at least one more bookkeeper
        try:
            result = await copy(selection)
        except CorgiError as error:
            denied = await _denied_in_target(source, target, topics, selection) if _is_denial(error) else set()
            if not denied:
                raise
        else:
            denied = await _denied_in_source(source, _implied(result.unreadable, topics, selection))
            if _is_denial(result.failure):
                denied |= await _denied_in_target(source, target, topics, selection)
            if not denied:
                return result, selection
        selection = replace(selection, denied=selection.denied | denied)


def denial_note(bookkeeper: str) -> str:
    return (
        f"the offsets of {bookkeeper} are not copied, so resolved dead letters are listed again in the copy; "
        "the mirror needs Describe on that consumer group in the source, and Read in the target"
    )


def tracks_letters(bookkeeper: str, name: str, topics: Iterable[str]) -> bool:
    """Return whether ``name`` is a dead-letter topic of the bookkeeper's consumer group, for one of ``topics``."""
    group = tracked_group(bookkeeper)
    return any(dead_topic(topic, group) == name for topic, _ in owners_of(name, topics, [group]))


def _implied(groups: Iterable[str], topics: Sequence[TopicInfo], selection: Selection) -> list[str]:
    selected = selection.groups_with_offsets(groups, [info.name for info in topics])
    return [name for name in selected if not selection.has_group(name)]


async def _denied_in_source(source: Source, bookkeepers: Iterable[str]) -> set[str]:
    denied = set()
    for name in bookkeepers:
        try:
            await source.cursors(name, stable=False)
        except CorgiError as error:
            if _is_denial(error):
                denied.add(name)
    return denied


async def _denied_in_target(
    source: Source, target: Target, topics: Sequence[TopicInfo], selection: Selection
) -> set[str]:
    """Try a write for each implied bookkeeper. No partition is ever in its round, so it changes nothing."""
    listed = {*(await source.groups()).with_offsets, *await target.groups()}
    names = [info.name for info in topics]
    letters = [info for info in topics if holds_letters(info.name)]
    denied = set()
    for name in _implied(sorted(listed), topics, selection):
        own = [info for info in letters if tracks_letters(name, info.name, names)]
        cursors = (CopiedCursor(name, 0, 0),)
        writes = [
            Write(info.groups[0], MirrorEntry(info.topic, 0, round=OFFSET_MAX, cursors=cursors))
            for info in own or letters[:1]
        ]
        if all(map(_is_denial, await target.write(writes))):
            denied.add(name)
    return denied


def _is_denial(error: CorgiError | None) -> bool:
    return error is not None and error.code == "permission-denied"
