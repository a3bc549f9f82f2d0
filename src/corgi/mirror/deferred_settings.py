"""The settings that a copy gets only once its cluster has their feature level, so that a primary can be raised first.

Settings from before standbys existed decide how messages are stored and delivered, and a fixed setting cannot be added
later. A copy needs those from the start, so its cluster refuses it if their level is missing.
"""

from __future__ import annotations

from corgi.base.levels import STANDBY_JOBS
from corgi.base.topic_settings import TABLE
from corgi.mirror.source import Settings


def without_deferred(settings: Settings, level: int) -> Settings:
    """Move the settings that a cluster at this level cannot have yet from ``values`` to ``dropped``."""
    values = dict(settings.values)
    dropped = list(settings.dropped)
    for key, value in settings.values.items():
        row = TABLE.get(key)
        if row is not None and not row.fixed and row.level > max(level, STANDBY_JOBS):
            del values[key]
            dropped.append(f"{key}={value}: it needs feature level {row.level} in this cluster")
    return settings._replace(values=values, dropped=tuple(dropped))
