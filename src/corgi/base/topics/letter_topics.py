"""Where a consumer group's dead letters are stored, and which of them are unresolved.

The SDK, the console and the metrics all use these rules, so that their counts agree:

- In ``TOPIC.dead.GROUP``, a letter is unresolved until the group's ``bookkeeper`` has committed its offset.
  A cursor holds a limited number of ranges. Further ones are in the cursors of the following slices, and the metadata
  of slice 0 says how many slices are in use. A reset clears that metadata.
- A ``redrive_topic``, such as an SQS dead-letter queue, is a queue of the same consumer group. All of its unsettled
  messages count, for each topic that names it.
"""

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple, Protocol

from corgi.base.records import RecordFields
from corgi.base.support.offset_ranges import Range, Ranges, committed, difference
from corgi.base.topics.part_names import dead_topic, holds_letters, owners_of
from corgi.base.topics.partitioners import partition_of
from corgi.base.topics.topic_settings import ParsedSettings

Config = Mapping[str, str]
BOOKKEEPER_SLICES_MAX = 100  # one transaction may have to write all of them
_SLICES = re.compile(r"slices=([1-9][0-9]{0,2})")


class Committed(Protocol):
    """A cursor, in a node or in a reply."""

    @property
    def offset(self) -> int: ...

    @property
    def ranges(self) -> Sequence[Range]: ...


class LetterTopic(NamedTuple):
    """The topic ``name`` holds the dead letters of ``group`` in ``source``. With ``redrive``, it is a redrive topic."""

    source: str
    group: str
    name: str
    redrive: bool


def letter_topics(name: str, configs: Mapping[str, Config], groups: Collection[str]) -> Iterator[LetterTopic]:
    """Yield the letter topics that the topic ``name`` accounts for: its redrive topic, and itself if it holds letters.

    ``configs`` has the settings of all topics. ``groups`` is needed for names that contain a consumer group's hash.
    """
    for group in ParsedSettings.of(configs[name]).settling_groups:
        if target := _usable_redrive_topic(name, group, configs):
            yield LetterTopic(name, group, target, redrive=True)
    if holds_letters(name):
        for source, group in sorted(set(owners_of(name, configs, groups))):
            exists = source in configs and group and dead_topic(source, group) == name
            if exists and not _usable_redrive_topic(source, group, configs):
                yield LetterTopic(source, group, name, redrive=False)


def route_letter(
    fields: RecordFields, partition: int, partitions: int, settings: ParsedSettings
) -> tuple[int, RecordFields]:
    """Return the partition and the record to write to a dead-letter topic with these partitions and settings.

    A letter normally keeps its partition number. An operator may have created the topic with queues, which decide the
    partition by key, or with compaction. Both need a key, so a missing key becomes the empty key.
    """
    key, value, headers, timestamp = fields
    if key is None and (settings.queues or settings.compacted):
        key = b""
    target = partition_of(key or b"", partitions, settings.partitioner) if settings.queues else partition % partitions
    return target, (key, value, headers, timestamp)


def unresolved(start: int, end: int, cursors: Sequence[Committed]) -> Ranges:
    """Return the unresolved offsets of a dead-letter partition, given the bookkeeper's cursors that are in use."""
    return difference(((start, end),), committed(max(cursors[0].offset, 0), resolved_ranges(cursors)))


def resolved_ranges(cursors: Sequence[Committed]) -> Ranges:
    """Return the resolved ranges above the bookkeeper's offset."""
    return tuple([span for cursor in cursors for span in cursor.ranges])


def slices_in_use(metadata: str) -> int:
    """Return the number of the bookkeeper's cursors in a partition, given the metadata of the first."""
    match = _SLICES.fullmatch(metadata)
    return 1 if match is None else min(int(match[1]), BOOKKEEPER_SLICES_MAX)


def slices_metadata(slices: int) -> str:
    """Reverse ``slices_in_use``."""
    return f"slices={slices}" if slices > 1 else ""


def _usable_redrive_topic(source: str, group: str, configs: Mapping[str, Config]) -> str:
    name, _ = ParsedSettings.of(configs[source]).redrive_of(group)
    return name if ParsedSettings.of(configs.get(name, {})).queues else ""
