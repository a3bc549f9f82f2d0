"""The settings that a copy lacks because the mirror's user may not set them.

The broker writes to a ``redrive_topic`` and an ``ended_topic`` on behalf of the user who sets it, so that needs Write
on the named topic, which the mirror may not have selected. No request tests a permission, so a denied change is
repeated without these settings.
"""

from collections.abc import Awaitable, Callable, Collection, Mapping
from itertools import combinations

from corgi.base.errors import CorgiError
from corgi.mirror.source import Settings

# Each setting that names a topic, with those that are invalid without it.
_NAMING_TOPICS = {"ended_topic": (), "redrive_topic": ("redrive_attempts",)}

Changes = Mapping[str, str | None]


async def write_permitted(changes: Changes, write: Callable[[Changes], Awaitable[None]]) -> dict[str, str]:
    """Write the changes, except for as few settings as possible, and return those. They are removed from the topic.

    Raises CorgiError, also if the denial has another cause.
    """
    named = {key: value for key in _NAMING_TOPICS if (value := changes.get(key))}
    omissions = [keys for count in range(len(named) + 1) for keys in combinations(named, count)]
    for keys in omissions[:-1]:
        try:
            await write({**changes, **removal_of(keys)})
        except CorgiError as error:
            if error.code != "permission-denied":
                raise
        else:
            return {key: named[key] for key in keys}
    await write({**changes, **removal_of(named)})
    return named


def removal_of(denied: Collection[str]) -> dict[str, None]:
    """Return the change that removes these settings, and those that depend on them."""
    return {key: None for name in denied for key in (name, *_NAMING_TOPICS[name])}


def without_denied(settings: Settings, denied: Mapping[str, str], config: Mapping[str, str]) -> Settings:
    """Move denied settings from ``values`` to ``dropped``, unless the copy's ``config`` already has them."""
    values = dict(settings.values)
    dropped = list(settings.dropped)
    for name, topic in denied.items():
        if values.get(name) != topic or config.get(name) == topic:
            continue
        omitted = [f"{key}={values.pop(key)}" for key in removal_of([name]) if key in values]
        dropped.append(f"{', '.join(omitted)}: setting it needs Write on the topic {topic} in this cluster")
    return settings._replace(values=values, dropped=tuple(dropped))
