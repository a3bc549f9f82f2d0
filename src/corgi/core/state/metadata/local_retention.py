"""Changes to a topic's local retention, whose two limits each have a Corgi name and a Kafka name.

The node that receives a request resolves the names before it proposes the topic's record. Replicas store the record as
it is, so all releases apply it alike.

Invariant: after a client's change, each limit is stored under at most one name.
"""

from collections.abc import Mapping

from corgi.base.mirroring import mirrors
from corgi.base.topics.setting_values import UNLIMITED
from corgi.base.topics.topic_settings import (
    KAFKA_LOCAL_RETENTION,
    KAFKA_REMOTE,
    LOCAL_RETENTION,
    NO_LIMITS,
    ParsedSettings,
)

_NAMES = tuple(zip(LOCAL_RETENTION, KAFKA_LOCAL_RETENTION, strict=True))


def changed_settings(config: Mapping[str, str], changes: Mapping[str, str | None]) -> dict[str, str]:
    """Return a topic's settings after a change, in which None removes a setting.

    A mirror's changes apply as they are, because a copy has exactly the settings of its source.
    """
    if mirrors.STATE in changes:
        return _merged(config, changes)
    result = _merged(_without_overridden(config), changes)
    uses_own_names = KAFKA_REMOTE not in result and ParsedSettings.of(result).stated_local_retention != NO_LIMITS
    for own, kafka in _NAMES:
        if own in changes and kafka not in changes and KAFKA_REMOTE in result:
            result.pop(kafka, None)
        elif kafka in changes and own not in changes:
            result.pop(own, None)
            if uses_own_names:  # the Kafka name would have no effect
                stated = {KAFKA_REMOTE: "true", kafka: result.pop(kafka, "")}
                if (limit := max(ParsedSettings.of(stated).stated_local_retention)) != UNLIMITED:
                    result[own] = str(limit)
    changes_own_names = KAFKA_REMOTE not in changes and not changes.keys().isdisjoint(LOCAL_RETENTION)
    if changes_own_names and ParsedSettings.of(result).stated_local_retention == NO_LIMITS:
        result.pop(KAFKA_REMOTE, None)
    return _without_overridden(result)


def _merged(config: Mapping[str, str], changes: Mapping[str, str | None]) -> dict[str, str]:
    return {key: value for key, value in {**config, **changes}.items() if value is not None}


def _without_overridden(config: Mapping[str, str]) -> dict[str, str]:
    """Remove the name that has no effect from each limit that is stored under both."""
    result = dict(config)
    for own, kafka in _NAMES:
        if own in config and kafka in config:
            del result[own if KAFKA_REMOTE in config else kafka]
    return result
