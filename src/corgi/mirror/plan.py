"""The comparison of the source's topics with the target's, which gives an action for each. It does no I/O."""

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Literal

from corgi.base.errors import CorgiError
from corgi.base.mirroring import mirrors
from corgi.base.mirroring.mirrors import EVERYTHING
from corgi.base.topics.part_names import holds_letters, is_bookkeeper, letter_stems, stems, tracked_group
from corgi.base.topics.queue_parts import TREATMENTS, PartRole, named_parts, parts_of_topic
from corgi.base.topics.topic_names import check_topic_name
from corgi.core.state.metadata.settings import check_compatible, check_partition_count
from corgi.mirror.source import Settings, SourceTopic
from corgi.wire.messages import TopicInfo

RECREATED = "the source topic was recreated or restored, so its offsets no longer match the copy"
Action = Literal["create", "follow", "promoted", "skip", "stop"]


@dataclass(frozen=True, slots=True)
class Selection:
    """Regular expressions that the whole name of a topic or consumer group must match.

    ``denied`` has the bookkeepers that ``groups`` only implies, and that the mirror's user may not copy.
    ``parts`` and ``owners`` are set by ``with_parts``: the parts that the settings of selected topics imply, and the
    selected topics as the names of their dead-letter and retry topics spell them.
    """

    topics: str = EVERYTHING
    groups: str = EVERYTHING
    denied: frozenset[str] = frozenset()
    parts: frozenset[str] = frozenset()
    owners: frozenset[str] = frozenset()

    def has_topic(self, name: str) -> bool:
        if re.fullmatch(self.topics, name) is not None:
            return not name.startswith(mirrors.PLACEHOLDER)
        if name not in self.parts and self.owners.isdisjoint([stem for stem, _ in letter_stems(name)]):
            return False
        _, exclude = mirrors.split_selection(self.topics)
        return re.fullmatch(exclude, name) is None

    def with_parts(self, configs: Mapping[str, Mapping[str, str]]) -> Selection:
        """Also select the parts of the selected topics among ``configs``, unless they are excluded.

        A part is selected before it exists, so that no settlement is copied ahead of a first dead letter.
        """
        selection, seen = self, set[str]()
        while self.topics != EVERYTHING and (added := set(filter(selection.has_topic, configs.keys() - seen))):
            seen |= added
            parts = [part.name for name in added for part in named_parts(name, configs[name])]
            owners = [stem for name in added for stem in stems(name)]
            selection = replace(selection, parts=selection.parts.union(parts), owners=selection.owners.union(owners))
        return selection

    def with_copied_parts(self, present: Mapping[str, TopicInfo]) -> Selection:
        """Apply ``with_parts`` to a standby's copies of Corgi topics."""
        copies = [info for info in present.values() if info.settings.mirror_source.startswith(mirrors.CORGI_SCHEMES)]
        return self.with_parts({info.name: info.config for info in copies})

    def has_group(self, name: str) -> bool:
        return re.fullmatch(self.groups, name, re.DOTALL) is not None

    def has_offsets(self, group: str, topic: str) -> bool:
        """Return whether a consumer group's committed offsets in a topic are selected.

        Those of a selected group's bookkeeper are, or its resolved dead letters would return. In other topics, a
        consumer group with such a name is an application's own.
        """
        return self.has_group(group) or (holds_letters(topic) and self._has_bookkeeper(group))

    def groups_with_offsets(self, groups: Iterable[str], topics: Iterable[str]) -> list[str]:
        """Return the consumer groups for which ``has_offsets`` holds in any of the topics."""
        letters = next(filter(holds_letters, topics), "")
        return [group for group in groups if self.has_offsets(group, letters)]

    def _has_bookkeeper(self, name: str) -> bool:
        if name in self.denied or not is_bookkeeper(name) or not self.has_group(tracked_group(name)):
            return False
        _, exclude = mirrors.split_selection(self.groups)
        return Selection(groups=mirrors.join_selection(EVERYTHING, exclude)).has_group(name)

    @classmethod
    def of(cls, settings: Mapping[str, str]) -> Selection:
        """Return the selection of the mirror that created a topic. Raises CorgiError "invalid-argument"."""
        topics, groups = [pattern([settings.get(key, EVERYTHING)]) for key in (mirrors.TOPICS, mirrors.GROUPS)]
        return cls(topics, groups)


@dataclass(frozen=True, slots=True)
class TopicPlan:
    """The planned action for one source topic.

    Attributes:
        target: The topic of that name in the target, if there is one.
        changes: The settings to create the copy with, or to change. None removes one.
        reason: Why the topic is skipped or stopped, or why its settings are not updated.
    """

    source: SourceTopic
    target: TopicInfo | None
    action: Action
    settings: Settings
    changes: dict[str, str | None] = field(default_factory=dict)
    reason: str = ""

    @property
    def more_partitions(self) -> int:
        """The partition count to grow the copy to, or 0."""
        wanted = len(self.source.leaders)
        return wanted if self.target is not None and len(self.target.groups) < wanted else 0


def pattern(include: Sequence[str], exclude: Sequence[str] = ()) -> str:
    """Combine regular expressions into one. Raises CorgiError "invalid-argument"."""
    combined = mirrors.join_selection("|".join(include) or EVERYTHING, "|".join(exclude))
    for text in (*include, *exclude, combined):
        try:
            re.compile(text)
        except re.error as error:
            hint = "patterns are regular expressions, such as 'orders.*'"
            raise CorgiError("invalid-argument", f"{text!r} is not a valid pattern: {error}", hint=hint) from None
    return combined


def plan_topic(source: SourceTopic, target: TopicInfo | None, settings: Settings, link: Mapping[str, str]) -> TopicPlan:
    """Plan one topic. ``link`` has the settings that describe the mirror, to be stored if they differ."""
    if target is None:
        reason = settings.refusal or _refusal(source, settings)
        changes: dict[str, str | None] = {
            **settings.values,
            **link,
            mirrors.ORIGIN: source.origin,
            mirrors.STATE: mirrors.FOLLOWING,
        }
        return TopicPlan(source, None, "skip" if reason else "create", settings, changes, reason)
    action, reason = relation(source, target)
    if action != "follow" or settings.refusal:
        return TopicPlan(
            source, target, action, settings, reason=reason or (settings.refusal if action == "follow" else "")
        )
    own = target.config.keys() - {mirrors.STATE, *mirrors.LINK}
    wanted = {**dict.fromkeys(own), **settings.values, **link}
    changes = {key: value for key, value in wanted.items() if target.config.get(key) != value}
    return TopicPlan(source, target, action, settings, changes)


def companions(info: TopicInfo, listed: Collection[str]) -> list[str]:
    """Return the parts without which a topic's jobs cannot run: their results, their batches and any steps.

    ``listed`` names the source's topics, because only a topic whose jobs have taken a step has steps.
    """
    parts = [part for part in parts_of_topic(info.name, info.config) if TREATMENTS[part.role].status == "missing"]
    return [part.name for part in parts if part.role is not PartRole.STEPS or part.name in listed]


def relation(source: SourceTopic, target: TopicInfo) -> tuple[Action, str]:
    """Return whether the target topic is a copy of the source topic that can be continued, and why not."""
    if not target.settings.mirror:
        return "skip", "this cluster has a topic of that name that is not a copy"
    cluster, _, topic_id = target.settings.mirror_origin.rpartition("/")
    if cluster != source.cluster:
        return "skip", f"this cluster's topic is a copy from another cluster ({target.settings.mirror_source})"
    if not target.settings.is_following:
        return "promoted", ""
    if topic_id and source.id and topic_id != source.id:
        return "stop", RECREATED
    return "follow", ""


def _refusal(source: SourceTopic, settings: Settings) -> str:
    try:
        check_topic_name(source.name)
        check_partition_count(len(source.leaders))
        check_compatible(settings.values)
    except CorgiError as error:
        return error.message
    return ""
