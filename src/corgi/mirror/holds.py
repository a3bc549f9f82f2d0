"""How long a topic whose copy makes no progress holds back the settlements and committed offsets of the others.

Nothing tells a mirror where a handler publishes, so progress waits for the messages of all topics (``mirror.results``,
``mirror.jobs``). A topic that carries jobs may have follow-ups, and is always waited for. Any other is set aside once
its copy has not grown for a limited time.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import inf
from typing import NamedTuple

from corgi.base.dead_letters import holds_letters
from corgi.base.topic_settings import ParsedSettings
from corgi.mirror.pace import monotonic
from corgi.mirror.source import Place

UNOBSERVED_S = 15.0  # a stall begins again after this, because the whole source may have been unreachable


class _Stall(NamedTuple):
    end: int
    since: float
    seen_at: float


class Holds:
    """The partitions that lag. ``uncopied`` has the selected topics that carry jobs, and are stopped or not created."""

    def __init__(self, limit_s: float = inf) -> None:
        self.uncopied: list[str] = []
        self.limit_s = limit_s
        self._stalls: dict[Place, _Stall] = {}

    def stalled_s(self, place: Place, end: int) -> float:
        """Record that a copy lags and ends at ``end``. Return for how long it has done so."""
        now, stall = monotonic(), self._stalls.get(place)
        if stall is None or stall.end != end or now > stall.seen_at + UNOBSERVED_S:
            stall = _Stall(end, now, now)
        self._stalls[place] = stall._replace(seen_at=now)
        return now - stall.since

    def sets_aside(self, place: Place, config: Mapping[str, str], end: int) -> bool:
        """Like ``stalled_s``. Return whether the other topics no longer wait for this partition."""
        return self.stalled_s(place, end) >= self.limit_s and not carries_jobs(place[0], config)


def carries_jobs(name: str, config: Mapping[str, str]) -> bool:
    """Return whether a topic has queues, dead letters or retries."""
    return ParsedSettings.of(config).queues or holds_letters(name)
