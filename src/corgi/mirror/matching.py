"""Matching the copies that are to be promoted with the topics of their source."""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field

from corgi.mirror.plan import plan_topic, relation
from corgi.mirror.results import carries_jobs, hidden_topics
from corgi.mirror.source import Position, Source, SourceTopic
from corgi.mirror.target import Target
from corgi.wire.messages import TopicInfo

DELETED = "the source has no such topic; delete the copy, or leave it behind with --exclude"
HIDDEN = "the source does not list it; grant Describe on it, delete the copy, or leave it behind with --exclude"


@dataclass(slots=True)
class Matching:
    """How the topics of the two clusters correspond.

    Attributes:
        partition_counts: Of all topics of the source.
        positions: The source partitions that continue their copies.
        uncopied: The wanted topics that may have results, and no complete copy.
        left: The topics of the same mirrors that are not wanted. They may have results too.
    """

    partition_counts: dict[str, int] = field(default_factory=dict)
    positions: list[Position] = field(default_factory=list)
    uncopied: list[str] = field(default_factory=list)
    left: set[str] = field(default_factory=set)


class Matcher:
    """``is_selected`` accepts the topics of the mirrors, and ``is_wanted`` those of them that are to be promoted.

    The topics and partitions that are in only one of the clusters are added to ``problems``.
    """

    def __init__(
        self, target: Target, is_selected: Callable[[str], bool], is_wanted: Callable[[str], bool], problems: list[str]
    ) -> None:
        self._target = target
        self._is_selected = is_selected
        self._is_wanted = is_wanted
        self._problems = problems

    async def match(self, source: Source, copies: Sequence[TopicInfo], promoted: Collection[str]) -> Matching:
        """Match this source's ``copies``. ``promoted`` also names those of other sources. Raises CorgiError."""
        topics = await source.topics()
        present = await self._target.topics()
        hidden = await hidden_topics(source, topics, present, self._is_selected)
        matching = Matching({name: len(topic.leaders) for name, topic in topics.items()})
        matching.uncopied += filter(self._is_wanted, hidden)
        for copy in copies:
            if copy.name in topics:
                self._match_copy(matching, topics[copy.name], copy)
            else:
                self._problems.append(f"{copy.name}: {HIDDEN if copy.name in hidden else DELETED}")
        others = {name: topic for name, topic in topics.items() if self._is_wanted(name) and name not in promoted}
        matching.uncopied += await self._without_copy(source, others, present)
        mirrored = [name for name in topics if name not in present or present[name].settings.is_following]
        matching.left = {name for name in [*mirrored, *hidden] if self._is_selected(name) and not self._is_wanted(name)}
        return matching

    def _match_copy(self, matching: Matching, topic: SourceTopic, copy: TopicInfo) -> None:
        if reason := relation(topic, copy)[1]:
            self._problems.append(f"{copy.name}: {reason}")
            matching.uncopied.append(copy.name)
            return
        in_source = len(topic.leaders)
        here = len(copy.groups)
        if in_source != here:
            self._problems.append(f"{copy.name} has {in_source} partitions in the source, and {here} here")
            matching.uncopied.append(copy.name)
        matching.positions += [Position(topic, partition, 0) for partition in range(min(in_source, here))]

    async def _without_copy(
        self, source: Source, topics: Mapping[str, SourceTopic], present: Mapping[str, TopicInfo]
    ) -> list[str]:
        """Report the topics that have no copy, and return those that may have results."""
        for name, topic in sorted(topics.items()):
            if name not in present or relation(topic, present[name])[0] == "skip":
                self._problems.append(f"the source's {name} has no copy; to leave it behind, name it with --exclude")
        absent = await source.settings(sorted(topics.keys() - present.keys()), self._target.replicas)
        return [
            name
            for name, settings in absent.items()
            if carries_jobs(name, settings.values) or plan_topic(topics[name], None, settings, {}).action == "create"
        ]
