"""Where a consumer group's dead letters are stored, and which of them are unresolved.

The SDK, the console and the metrics all use these rules, so that their counts agree:

- In ``TOPIC.dead.GROUP``, a letter is unresolved until the group's ``bookkeeper`` has committed its offset.
- A ``redrive_topic``, such as an SQS dead-letter queue, is a queue of the same consumer group. All of its unsettled
  messages count, for each topic that names it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import lru_cache
from typing import NamedTuple

import msgspec

from corgi.base.dead_letters import dead_topic, holds_letters, owners_of
from corgi.base.offset_ranges import Range, Ranges, committed, difference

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
    for group in cleanup_groups(configs[name]):
        if target := _usable_redrive_topic(name, group, configs):
            yield LetterTopic(name, group, target, redrive=True)
    if holds_letters(name):
        for source, group in sorted(set(owners_of(name, configs, groups))):
            exists = source in configs and group and dead_topic(source, group) == name
            if exists and not _usable_redrive_topic(source, group, configs):
                yield LetterTopic(source, group, name, redrive=False)


def redrive_topic(config: Config, group: str) -> str:
    """Return the name of the topic that takes the place of a consumer group's dead-letter topic, or ""."""
    return config["redrive_topic"] if "redrive_topic" in config and group in cleanup_groups(config) else ""


def unresolved(start: int, end: int, offset: int, ranges: Sequence[Range]) -> Ranges:
    """Return the unresolved offsets of a dead-letter partition, given the bookkeeper's committed offset and ranges."""
    return difference(((start, end),), committed(max(offset, 0), ranges))


def cleanup_groups(config: Config) -> tuple[str, ...]:
    """Return the consumer groups declared for ``cleanup=settled``. The result is empty for any other policy."""
    return group_names(config.get("cleanup_groups", "")) if config.get("cleanup") == "settled" else ()


@lru_cache(maxsize=256)
def group_names(text: str) -> tuple[str, ...]:
    """Parse names separated by commas, or a JSON array, which can hold any name. Return () for invalid JSON."""
    if not text.startswith("["):
        return tuple([name.strip() for name in text.split(",")])
    try:
        return msgspec.json.decode(text, type=tuple[str, ...])
    except (msgspec.DecodeError, UnicodeError):
        return ()


def _usable_redrive_topic(source: str, group: str, configs: Mapping[str, Config]) -> str:
    name = redrive_topic(configs[source], group)
    return name if configs.get(name, {}).get("queues") == "true" else ""
