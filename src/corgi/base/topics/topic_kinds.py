"""Names for the usual combinations of topic settings. A client expands a name, so the cluster stores only settings."""

from collections.abc import Mapping
from typing import Literal, NamedTuple

from corgi.base.errors import CorgiError
from corgi.base.topics.topic_settings import PUBLIC, ParsedSettings

TopicKind = Literal["events", "jobs", "tasks", "inboxes", "table", "stream"]


class Kind(NamedTuple):
    """The purpose of a kind of topic, its settings as text, and how long it keeps results, if it has any."""

    purpose: str
    config: Mapping[str, str]
    results: str | None = None


KINDS: dict[str, Kind] = {
    "events": Kind(
        "Facts that several services each handle, in order by key.",
        {"queues": "true", "keyless": "true"},
    ),
    "jobs": Kind(
        "Work that one pool of workers shares, with priorities from 0 to 9.",
        {"queues": "true", "keyless": "true", "priorities": "10"},
    ),
    "tasks": Kind(
        "Jobs with results for a day. Finished ones are deleted once they are an hour old.",
        {
            "queues": "true",
            "keyless": "true",
            "priorities": "10",
            "cleanup": "settled",
            "cleanup_groups": '["workers"]',
            "min_compaction_lag_ms": "3600000",
        },
        results="1d",
    ),
    "inboxes": Kind(
        "A queue for each user or object, which its key names.",
        {"queues": "true"},
    ),
    "table": Kind(
        "The newest value of each key.",
        {"cleanup": "compact"},
    ),
    "stream": Kind(
        "A partitioned log for bulk data, as in Kafka.",
        {},
    ),
}


def config_of(kind: object) -> Mapping[str, str]:
    """Return the settings of a kind. Raises CorgiError "invalid-argument"."""
    if not isinstance(kind, str) or kind not in KINDS:
        raise CorgiError("invalid-argument", f"kind must be one of {', '.join(KINDS)}, not {kind!r:.100}")
    return KINDS[kind].config


def fixed_differences(wanted: Mapping[str, str], present: Mapping[str, str]) -> list[str]:
    """Describe the permanent settings in which an existing topic differs from the wanted one.

    An omitted setting matches any value, except ``queues``, without which a topic is used in another way.
    """
    parsed = ParsedSettings.of(wanted), ParsedSettings.of(present)
    differences = []
    for name in [name for name, row in PUBLIC.items() if row.fixed and (name in wanted or name == "queues")]:
        wanted_value, present_value = (getattr(settings, name) for settings in parsed)
        if wanted_value != present_value:
            differences.append(f"{name}={present_value} instead of {wanted_value}")
    return differences
