"""The settings of a mirrored topic, and the unit in which a mirror writes to it (ADR 41).

The mirror, the broker and the state machine share these definitions.
"""

from collections.abc import Collection, Mapping, Sequence
from hashlib import blake2b
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

STATE = "mirror"  # the setting: FOLLOWING or PROMOTED
SOURCE = "mirror_source"  # the source's addresses, without credentials
ORIGIN = "mirror_origin"  # identifies the source cluster and the source topic
TOPICS = "mirror_topics"  # the regular expression that selects the mirror's topics
GROUPS = "mirror_groups"  # the regular expression that selects its consumer groups
LINK = (SOURCE, ORIGIN, TOPICS, GROUPS)
FOLLOWING = "following"
PROMOTED = "promoted"
CORGI_SCHEMES = ("corgi://", "corgis://")
EVERYTHING = ".*"  # the default of TOPICS and GROUPS
WITHOUT_JOBS = "label.mirror_without_jobs"  # set while a permission or a feature level keeps job state from the mirror
OWN_GROUPS = "label.mirror_own_groups"  # lists the consumer groups with progress of their own in the copy
PRIMARY_GROUPS = "label.mirror_primary_groups"  # lists the source's consumer groups that GROUPS does not select
KEPT_PROGRESS = "label.mirror_kept_progress"  # in the change that promotes a copy: do not take back its early progress
WITHOUT_BOOKKEEPER = "label.mirror_without_bookkeeper"  # set while a permission keeps resolved letters from the mirror
LABELS = (WITHOUT_JOBS, OWN_GROUPS, PRIMARY_GROUPS, KEPT_PROGRESS, WITHOUT_BOOKKEEPER)
PLACEHOLDER = "__mirror."  # the prefix of an empty topic that stands for a mirror without any copy
PLACEHOLDER_LABEL = "label.mirror."

# Per request and command. They limit the time that applying one takes.
ENTRIES_MAX = 512
BATCHES_MAX = 2048
CURSORS_MAX = 1024
PROBLEM_CHARACTERS_MAX = 400
REPORT_BYTES_MAX = 128 * 1024  # encoded
OFFSET_MAX = 2**62

_Offset = Annotated[int, Meta(ge=0, le=OFFSET_MAX)]
_OffsetOrNone = Annotated[int, Meta(ge=-1, le=OFFSET_MAX)]
_Unsigned32 = Annotated[int, Meta(ge=0, le=2**32 - 1)]
_Text = Annotated[str, Meta(max_length=PROBLEM_CHARACTERS_MAX)]
_SOURCE_CHARACTERS_MAX = 1000
_LISTED_GROUPS_MAX = 100  # in one label
_ALL_GROUPS = "*"
_NO_GROUPS = "none"
_EXCLUDE_START, _EXCLUDE_END = "(?!(?:", ")$)(?:"

FindingState = Literal["following", "left-alone", "unreadable", "unsupported", "missing"]
# Whether the results of a write's progress, and of all earlier progress, are in the copies (ADR 61). "" says nothing.
Results = Literal["", "copied", "missing"]


class CopiedCursor(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A consumer group's committed offset in one slice of a partition, and the completed ranges above it.

    The offset -1 deletes a copied cursor, from feature level 6 on.

    ``owner_epoch`` is the cursor's in the target. A write with an older one is skipped: a member has joined since.
    """

    group: Annotated[str, Meta(min_length=1, max_length=249)]
    slice: _Unsigned32
    offset: _OffsetOrNone
    ranges: Annotated[tuple[tuple[_Offset, _Offset], ...], Meta(max_length=1000)] = ()
    metadata: Annotated[str, Meta(max_length=4096)] = ""
    owner_epoch: Annotated[int, Meta(ge=0)] = 0

    def up_to(self, end: int) -> CopiedCursor:
        """Return this cursor without what lies beyond the offset ``end``."""
        ranges = tuple([(first, min(stop, end)) for first, stop in self.ranges if first < end])
        return CopiedCursor(self.group, self.slice, min(self.offset, end), ranges, self.metadata, self.owner_epoch)


class Finding(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A selected consumer group, or a selected topic without a copy. ``state`` is a ``FindingState``."""

    name: _Text
    state: _Text
    problem: _Text = ""


class MirrorOverview(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What a mirror knows apart from its copies.

    Attributes:
        topics: The selected topics without a copy.
        groups: The selected consumer groups whose topics are unknown.
        problem: Why the last pass over the committed offsets failed, or "".
        topics_age_ms: The time since the source's topics were listed.
        groups_age_ms: The time since the last successful pass over the committed offsets began, or -1.
    """

    topics: tuple[Finding, ...] = ()
    groups: tuple[Finding, ...] = ()
    problem: _Text = ""
    topics_age_ms: _Offset = 0
    groups_age_ms: _OffsetOrNone = -1


class MirrorReport(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A mirror's report on one copy (``mirror.coverage``).

    Attributes:
        mirror: Identifies the source and the selection. One report of each mirror has its ``overview``.
        problem: Why the topic's settings or partitions are out of date, or "".
        dropped: The settings without an equivalent, or "".
        groups: The consumer groups with offsets in the topic, or None before they were read.
        omitted: The number of findings that did not fit.
    """

    mirror: _Text
    problem: _Text = ""
    dropped: _Text = ""
    groups: tuple[Finding, ...] | None = None
    omitted: _Unsigned32 = 0
    overview: MirrorOverview | None = None


class MirrorEntry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One all-or-nothing change of a mirrored partition.

    Attributes:
        end: The end offset that the partition must have, or -1 for any. Batches require a value.
        length: The size of the batches, which are stored at the base offsets in their headers.
        epoch: With batches, the source's leader epoch of the last one, or -1.
        source_start: The source's log start offset, which the partition follows up to its own end.
        source_end: The offset up to which the source can be read, or -1 if it was not reached.
        problem: Why the partition is not being copied, or "".
        stop: The problem is permanent, and the partition accepts no more batches.
        round: With cursors, the number of entries with cursors that the partition must have applied. Otherwise -1.
        open_end: The source's end offset if an open transaction holds ``source_end`` back, or else -1.
        report: Replaces the partition's report. This and ``open_end`` are ignored below feature level 5.
        results: With a round, whether the results of the cursors are copied. It is ignored below feature level 6.
        is_whole: The source had deleted none of the offsets that the batches cover. It is ignored below level 6.
    """

    topic: _Unsigned32
    partition: _Unsigned32
    end: _OffsetOrNone = -1
    length: _Unsigned32 = 0
    epoch: Annotated[int, Meta(ge=-1, le=2**31 - 1)] = -1
    source_start: _Offset = 0
    source_end: _OffsetOrNone = -1
    problem: Annotated[str, Meta(max_length=PROBLEM_CHARACTERS_MAX)] = ""
    stop: bool = False
    round: _OffsetOrNone = -1
    cursors: tuple[CopiedCursor, ...] = ()
    open_end: _OffsetOrNone = -1
    report: MirrorReport | None = None
    results: Results = ""
    is_whole: bool = False


def join_selection(include: str, exclude: str) -> str:
    """Return the regular expression for the names that match ``include``, and not ``exclude`` unless that is ""."""
    return f"{_EXCLUDE_START}{exclude}{_EXCLUDE_END}{include})" if exclude else include


def split_selection(selection: str) -> tuple[str, str]:
    """Undo ``join_selection``, for an engine without lookahead."""
    exclude, separator, rest = selection.removeprefix(_EXCLUDE_START).partition(_EXCLUDE_END)
    if selection.startswith(_EXCLUDE_START) and separator and rest.endswith(")"):
        return rest[:-1], exclude
    return selection, ""


def group_labels(own: Collection[str], primary: Collection[str] | None) -> dict[str, str]:
    """Return the labels OWN_GROUPS and PRIMARY_GROUPS. ``primary`` is None if it is unknown.

    If a list is unknown or too long, more consumer groups count as the primary's. The labels have digests, because a
    reader of the topic's settings may not be allowed to know the names.
    """
    if primary is None or len(primary) > _LISTED_GROUPS_MAX:
        labels = {PRIMARY_GROUPS: _ALL_GROUPS}
    else:
        labels = {PRIMARY_GROUPS: _digests(sorted(primary)) or _NO_GROUPS}
    if own:
        labels[OWN_GROUPS] = _digests(sorted(own)[:_LISTED_GROUPS_MAX])
    return labels


def lists_group(config: Mapping[str, str], label: str, group: str) -> bool:
    """Return whether one of the ``group_labels`` includes a consumer group."""
    listed = config.get(label)
    return listed is not None and (listed == _ALL_GROUPS or _digests([group]) in listed)


def _digests(groups: Sequence[str]) -> str:
    return ",".join([blake2b(group.encode(), digest_size=4).hexdigest() for group in groups])


def placeholder_labels(source: str, topics: Sequence[Finding], total: int) -> dict[str, str]:
    """Return the settings of a placeholder that lists ``topics``, out of ``total`` without a copy."""
    labels = {f"topic.{i}": f"{one.name}: {one.problem}" for i, one in enumerate(topics)}
    labels |= {"source": source[:_SOURCE_CHARACTERS_MAX], "total": str(total)}
    return {PLACEHOLDER_LABEL + key: value for key, value in labels.items()}


def read_placeholder(config: Mapping[str, str]) -> tuple[str, list[Finding], str]:
    """Return the source, the topics and their total from the settings of a placeholder."""
    texts = [value.partition(": ") for key, value in config.items() if key.startswith(f"{PLACEHOLDER_LABEL}topic.")]
    topics = [Finding(name, "missing", problem) for name, _, problem in texts]
    return config.get(f"{PLACEHOLDER_LABEL}source", ""), topics, config.get(f"{PLACEHOLDER_LABEL}total", "")


def primary_topic_id(config: Mapping[str, str]) -> int | None:
    """Return the id that a topic has in the Corgi cluster from which it is or was copied, if there is one."""
    number = config.get(ORIGIN, "").rpartition("/")[2].partition(".")[0]
    is_id = number.isascii() and number.isdigit() and len(number) < 10
    return int(number) if is_id and config.get(SOURCE, "").startswith(CORGI_SCHEMES) else None
