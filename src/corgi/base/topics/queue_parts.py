"""The parts of a topic or consumer group, and what each operation does with them (ADR 88).

A queue is more than its topic: its results, dead letters and retries are topics of their own, and a second consumer
group records which letters are resolved. An operation that takes a topic or consumer group by name must decide what
becomes of these parts. ``TREATMENTS`` states that for every role, and ``base/topics/part_names`` spells their names.
"""

from collections.abc import Iterable, Mapping
from enum import Enum
from typing import Literal, NamedTuple

from corgi.base.jobs.job_results import source_of
from corgi.base.topics import part_names
from corgi.base.topics.topic_settings import ParsedSettings


class PartRole(Enum):
    """What a part is for. The value names its contents in messages."""

    RESULTS = "results"
    BATCHES = "batches"
    STEPS = "steps"
    DEAD_LETTERS = "dead letters"
    REDRIVE = "redriven jobs"
    RETRIES = "retries"
    END_NOTICES = "end notices"
    BOOKKEEPER = "resolved letters"


class QueuePart(NamedTuple):
    """A topic, or for ``BOOKKEEPER`` a consumer group. It need not exist yet."""

    role: PartRole
    name: str


class Treatment(NamedTuple):
    """What each operation does with a part. Its owner is the topic or consumer group that it belongs to.

    Attributes:
        selection: Whether a mirror that selects the owner thereby selects the part.
        status: How a mirror's status reports a part that is not selected. Only "missing" changes the exit code.
        backup: A backup has every part, unless that is stored only in memory.
        standby: What a standby follows of a selected part.
        promotion: What a planned promotion of the owner does without the part.
        deletion: Whether deleting the owner deletes the part.
        patterns: Whether a consumer's pattern matches the part.
        rights: Whether the rights on the owner imply rights on the part.
    """

    selection: Literal["with owner"]
    status: Literal["missing", "note", "nothing"]
    backup: Literal["included"]
    standby: Literal["messages and jobs", "offsets"]
    promotion: Literal["refuses", "nothing"]
    deletion: Literal["with owner", "kept"]
    patterns: Literal["skipped", "not a topic"]
    rights: Literal["derived", "own"]


_COMPANION = Treatment(
    selection="with owner",
    status="missing",
    backup="included",
    standby="messages and jobs",
    promotion="refuses",
    deletion="with owner",
    patterns="skipped",
    rights="derived",
)
_LETTERS = Treatment(
    selection="with owner",
    status="note",
    backup="included",
    standby="messages and jobs",
    promotion="refuses",
    deletion="kept",
    patterns="skipped",
    rights="derived",
)
_NAMED_IN_SETTING = _LETTERS._replace(rights="own")

TREATMENTS: Mapping[PartRole, Treatment] = {
    PartRole.RESULTS: _COMPANION,
    PartRole.BATCHES: _COMPANION,
    PartRole.STEPS: _COMPANION,  # it exists only once a job has taken a step, and is not missed before that
    PartRole.DEAD_LETTERS: _LETTERS,
    PartRole.REDRIVE: _NAMED_IN_SETTING,
    # A standby cannot know whether a consumer group uses a retry topic. A promotion sees those of the source.
    PartRole.RETRIES: _LETTERS._replace(status="nothing"),
    PartRole.END_NOTICES: _NAMED_IN_SETTING,
    PartRole.BOOKKEEPER: Treatment(
        selection="with owner",
        status="nothing",
        backup="included",
        standby="offsets",
        promotion="nothing",
        deletion="kept",
        patterns="not a topic",
        rights="derived",
    ),
}


def parts_of_topic(name: str, config: Mapping[str, str], groups: Iterable[str] = ()) -> list[QueuePart]:
    """Return the parts that a topic with these settings can have, if these consumer groups consume it."""
    settings = ParsedSettings.of(config)
    parts = []
    if settings.results_group and not source_of(name, config):
        parts.append(QueuePart(PartRole.RESULTS, part_names.results_name(name)))
        parts.append(QueuePart(PartRole.BATCHES, part_names.batches_name(name)))
        parts.append(QueuePart(PartRole.STEPS, part_names.steps_name(name)))
    if settings.redrive_topic:
        parts.append(QueuePart(PartRole.REDRIVE, settings.redrive_topic))
    if settings.ended_topic:
        parts.append(QueuePart(PartRole.END_NOTICES, settings.ended_topic))
    for group in groups:
        redrive_topic, _ = settings.redrive_of(group)
        if not redrive_topic:
            parts.append(QueuePart(PartRole.DEAD_LETTERS, part_names.dead_topic(name, group)))
        parts.append(QueuePart(PartRole.RETRIES, part_names.retry_topic(name, group)))
    return parts


def named_parts(name: str, config: Mapping[str, str]) -> list[QueuePart]:
    """Return the parts whose names need no consumer group, including the end notices of a task framework."""
    parts, settings = parts_of_topic(name, config), ParsedSettings.of(config)
    if settings.settling_groups and not settings.ended_topic:
        parts.append(QueuePart(PartRole.END_NOTICES, part_names.default_ended_topic(name)))
    return parts


class ExistingParts:
    """Finds the parts of a topic among the topics of a cluster. It needs only their names."""

    def __init__(self, names: Iterable[str]) -> None:
        self._names = set(names)
        self._by_stem: dict[str, list[QueuePart]] = {}
        for name in filter(part_names.holds_letters, self._names):
            readings = list(part_names.letter_stems(name))
            # ``a.dead.b.dead.c`` has the letters of ``a.dead.b`` if that exists, and otherwise maybe those of ``a``.
            existing = [reading for reading in readings if reading[0] in self._names]
            for stem, has_retries in existing[-1:] or readings:
                role = PartRole.RETRIES if has_retries else PartRole.DEAD_LETTERS
                self._by_stem.setdefault(stem, []).append(QueuePart(role, name))

    def of(self, name: str, config: Mapping[str, str]) -> list[QueuePart]:
        """Return the existing parts of a topic with these settings, sorted by name."""
        parts = named_parts(name, config)
        for stem in part_names.stems(name):
            parts += self._by_stem.get(stem, ())
        return sorted([part for part in parts if part.name in self._names], key=lambda part: part.name)
