"""Where a consumer group's dead letters are stored, and which of them are unresolved.

The SDK, the console and the metrics all use these rules, so that their counts agree:

- In ``TOPIC.dead.GROUP``, a letter is unresolved until the group's ``bookkeeper`` has committed its offset.
- A ``redrive_topic``, such as an SQS dead-letter queue, is a queue of the same consumer group. All of its unsettled
  messages count, for each topic that names it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

from corgi.base.dead_letters import dead_topic, holds_letters, owners_of
from corgi.base.murmur2 import partition_of
from corgi.base.offset_ranges import Range, Ranges, committed, difference
from corgi.base.records import RecordFields
from corgi.base.topic_settings import ParsedSettings

Config = Mapping[str, str]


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
    target = partition_of(key or b"", partitions) if settings.queues else partition % partitions
    return target, (key, value, headers, timestamp)


def unresolved(start: int, end: int, offset: int, ranges: Sequence[Range]) -> Ranges:
    """Return the unresolved offsets of a dead-letter partition, given the bookkeeper's committed offset and ranges."""
    return difference(((start, end),), committed(max(offset, 0), ranges))


def _usable_redrive_topic(source: str, group: str, configs: Mapping[str, Config]) -> str:
    name, _ = ParsedSettings.of(configs[source]).redrive_of(group)
    return name if ParsedSettings.of(configs.get(name, {})).queues else ""
