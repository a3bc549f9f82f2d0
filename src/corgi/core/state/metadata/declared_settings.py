"""How a topic's settings were declared, which only Kafka's DescribeConfigs reports.

A declarative tool compares its own text with the settings that are reported as the topic's own. The topic's ``config``
cannot answer that: it has normalised values, omits those without an effect, and includes the cluster's defaults.

The node that receives a request computes the result before it proposes the topic's record. Replicas only store it.

Invariant: a text is kept only while it describes the setting's value.
"""

from collections.abc import Collection, Mapping
from typing import NamedTuple

import msgspec

from corgi.base.topics.topic_settings import KAFKA_LOCAL_RETENTION, KAFKA_REMOTE, LOCAL_RETENTION, TABLE


class Declaration(msgspec.Struct, frozen=True, array_like=True):
    """The origin of a topic's settings.

    Attributes:
        texts: The values that Kafka clients have set, as they wrote them, by Kafka's key.
        inherited: The settings whose values were copied from the cluster's defaults.
    """

    texts: dict[str, str] = {}
    inherited: tuple[str, ...] = ()


UNDECLARED = Declaration()


class SettingsChange(NamedTuple):
    """A creation or a change of a topic.

    Attributes:
        before: The topic's ``config``, which is empty for a creation.
        after: The new one.
        requested: The settings in the request. None resets one.
        texts: The request's Kafka keys, if it came from a Kafka client. None deletes one.
        inherited: The settings that get the cluster's default.
    """

    before: Mapping[str, str]
    after: Mapping[str, str]
    requested: Mapping[str, str | None]
    texts: Mapping[str, str | None]
    inherited: Collection[str]


def declaration_after(declaration: Declaration, change: SettingsChange) -> Declaration:
    """Return a topic's declaration after a change by any client."""
    outdated = _outdated_keys(change)
    kept = {key: text for key, text in declaration.texts.items() if key not in outdated}
    texts = {key: text for key, text in {**kept, **change.texts}.items() if text is not None}
    inherited = {setting for setting in declaration.inherited if setting not in change.requested}
    return Declaration(texts, tuple(sorted(inherited.union(change.inherited))))


def _outdated_keys(change: SettingsChange) -> set[str]:
    """Return the Kafka keys of the settings that a request changes or resets. Repeating a value changes nothing."""
    settings = change.before.keys() | change.after.keys()
    changed = {setting for setting in settings if change.before.get(setting) != change.after.get(setting)}
    reset = {setting for setting, text in change.requested.items() if text is None}
    keys = {_kafka_key(setting) for setting in changed | reset}
    if any(setting in changed and setting in change.requested for setting in LOCAL_RETENTION):
        keys.update((KAFKA_REMOTE, *KAFKA_LOCAL_RETENTION))  # they report these settings too
    return keys


def _kafka_key(setting: str) -> str:
    row = TABLE.get(setting)
    return setting if row is None or row.kafka is None else row.kafka.name
