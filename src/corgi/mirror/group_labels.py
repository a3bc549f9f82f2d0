"""The labels that tell a standby's nodes whose each consumer group is (``broker.service.standby``)."""

from collections.abc import Callable, Mapping, Sequence

from corgi.base.errors import CorgiError
from corgi.base.ids import TopicId
from corgi.base.mirroring import mirrors
from corgi.base.topics.topic_settings import ParsedSettings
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
        """Return the labels of a topic with these settings.

        They stay if they are another mirror's, or unknown and written for the same selection.
        """
        stored = {} if copy is None else {key: copy.config[key] for key in copy.config.keys() & _KEYS}
        if copy is not None:
            has_selection = copy.config.get(mirrors.GROUPS) == self._selection.groups
            is_foreign = not has_selection and not sets_selection
            if is_foreign or (has_selection and not self._known):
                return stored
        if self._known:
            own = () if copy is None else self._own.get(copy.topic, ())
            labels = mirrors.group_labels(own, self._primary_groups(settings))
        else:
            labels = stored | mirrors.group_labels((), None)
        if self._selection.groups == mirrors.EVERYTHING:  # no consumer group is left out
            del labels[mirrors.PRIMARY_GROUPS]
        return labels

    def _primary_groups(self, settings: Mapping[str, str]) -> list[str]:
        """Return the source's unselected consumer groups that can have jobs in a topic with these settings."""
        has_queues = ParsedSettings.of(settings).queues
        return [name for name, kind in self._unselected.items() if has_queues or kind == "share"]


async def own_groups(target: Target, copies: Sequence[TopicInfo]) -> dict[TopicId, set[str]]:
    """Return the consumer groups whose jobs have progress of their own in each copy. Raises CorgiError."""
    found: dict[TopicId, set[str]] = {}
    partitions = [(copy, number) for copy in copies for number in range(len(copy.groups))]
    for info in (await target.describe(partitions)).values():
        found.setdefault(info.topic, set()).update(info.own_groups)
    return found
