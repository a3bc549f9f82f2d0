"""The labels that tell a standby's nodes whose each consumer group is (``broker.service.standby``)."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from corgi.base import mirrors
from corgi.base.errors import CorgiError
from corgi.base.ids import TopicId
from corgi.base.topic_settings import ParsedSettings
from corgi.mirror.plan import Selection
from corgi.mirror.source import JobSource
from corgi.mirror.target import Target
from corgi.wire.messages import TopicInfo

_KEYS = (mirrors.OWN_GROUPS, mirrors.PRIMARY_GROUPS)


class GroupLabels:
    """What both clusters have said about their consumer groups. ``warn`` receives each problem."""

    def __init__(self, source: JobSource, target: Target, selection: Selection, warn: Callable[[str], None]) -> None:
        self._source = source
        self._target = target
        self._selection = selection
        self._warn = warn
        self._own: dict[TopicId, set[str]] = {}
        self._unselected: dict[str, str] = {}  # the kinds of the source's consumer groups
        self._known = False

    async def refresh(self, copies: Sequence[TopicInfo]) -> None:
        """Read both clusters. This never raises."""
        try:
            self._own = await own_groups(self._target, copies)
            kinds = {} if self._selection.groups == mirrors.EVERYTHING else await self._source.group_kinds()
        except CorgiError as error:
            self._warn(f"the consumer groups cannot be listed: {error.message}")
            self._known = False
            return
        self._unselected = {name: kind for name, kind in kinds.items() if not self._selection.has_group(name)}
        self._known = True

    def of(self, settings: Mapping[str, str], copy: TopicInfo | None, *, sets_selection: bool) -> dict[str, str]:
        """Return the labels of a topic with these settings. They stay if they are unknown, or another mirror's."""
        if copy is not None:
            has_selection = sets_selection or copy.config.get(mirrors.GROUPS) == self._selection.groups
            if not (self._known and has_selection):
                return {key: copy.config[key] for key in copy.config.keys() & _KEYS}
        primary = [
            name for name, kind in self._unselected.items() if ParsedSettings.of(settings).queues or kind == "share"
        ]
        own = () if copy is None else self._own.get(copy.topic, ())
        return mirrors.group_labels(own, primary)


async def own_groups(target: Target, copies: Sequence[TopicInfo]) -> dict[TopicId, set[str]]:
    """Return the consumer groups whose jobs have progress of their own in each copy. Raises CorgiError."""
    found: dict[TopicId, set[str]] = {}
    partitions = [(copy, number) for copy in copies for number in range(len(copy.groups))]
    for info in (await target.describe(partitions)).values():
        found.setdefault(info.topic, set()).update(info.own_groups)
    return found
