"""Waiting for the job state that committed offsets depend on.

The result of a consumed message can take three forms, one after the other. An offset waits for them in that order, so
the result cannot slip from a later wait into an earlier one:

1. A timer or a schedule, in any topic (``await_timers``).
2. A message, for example because the timer has fired (``mirror.results``).
3. The follow-ups of that message, if ``cleanup=settled`` has deleted it before it was copied (``mirror.cleanup``). Its
   settlement is copied after them (``await_deleted_jobs``).

A mirror that may not copy job state waits only for messages.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from math import inf
from typing import TypeAlias

from corgi.base.topic_settings import ParsedSettings
from corgi.mirror.holds import Holds, carries_jobs
from corgi.mirror.job_feed import Numbered
from corgi.mirror.jobs import JobCopier
from corgi.mirror.pace import monotonic
from corgi.mirror.results import PAUSE_S_MAX, PAUSE_S_MIN, copyable_topics
from corgi.mirror.source import Place, Source
from corgi.mirror.target import Target

Configs: TypeAlias = dict[Place, Mapping[str, str]]  # the settings of each partition's topic
CopiedAt: TypeAlias = Callable[[Numbered], float]  # when the source had what this process has copied to a partition


class JobWaits:
    """The waits of one running mirror. They return a partition that is still late, or raise CorgiError."""

    def __init__(
        self, source: Source, target: Target, selected: Callable[[str], bool], copier: JobCopier, holds: Holds
    ) -> None:
        self._source = source
        self._target = target
        self._selected = selected
        self._copier = copier
        self._message_holds = holds
        self._holds = Holds(holds.limit_s)  # so that the time without a source does not count as a stall

    @property
    def cycle_s(self) -> float:
        """How long the latest cycle of copying job state took."""
        return self._copier.cycle_s

    async def await_timers(self, patience_s: float) -> Place | None:
        """Wait until the copies have the source's current timers and schedules."""
        if self._copier.refused:
            return None
        began = monotonic()
        self._copier.confirm_next_reading()
        return await self._await(await self._partitions(), began, patience_s, self._copier.timers_copied_at)

    async def await_deleted_jobs(self, patience_s: float) -> Place | None:
        """Wait until the topics with ``cleanup=settled`` have the source's current job state."""
        if self._copier.refused:
            return None
        began = monotonic()
        partitions = await self._partitions()
        deleting = {place: config for place, config in partitions.items() if ParsedSettings.of(config).settling_groups}
        return await self._await(deleting, began, patience_s, lambda _: -inf)

    async def _partitions(self) -> Configs:
        topics = {name: one for name, one in (await self._source.topics()).items() if self._selected(name)}
        configs = await copyable_topics(self._source, self._target, topics, await self._target.topics())
        return {(name, p): config for name, config in configs.items() for p in range(len(topics[name].leaders))}

    async def _await(self, late: Configs, began: float, patience_s: float, copied_at: CopiedAt) -> Place | None:
        while late and not self._copier.refused:
            late = await self._still_late(late, began, copied_at)
            if not late:
                break
            waited_s = monotonic() - began
            if waited_s >= patience_s:
                return next(iter(late))
            await asyncio.sleep(min(PAUSE_S_MIN + waited_s / 4, PAUSE_S_MAX))
        return None

    async def _still_late(self, partitions: Configs, wanted_at: float, copied_at: CopiedAt) -> Configs:
        """Return the partitions whose job state is from before ``wanted_at``, and that are not set aside.

        The target's record of its age counts too, because another mirror may be copying it.
        """
        present = await self._target.topics()
        infos = [present[name] for name in sorted({name for name, _ in partitions}) if name in present]
        now = monotonic()
        copies = await self._target.describe([(info, p) for info in infos for p in range(len(info.groups))])
        stopped = {topic for (topic, _), copy in copies.items() if copy.stopped}

        def is_late(place: Place, config: Mapping[str, str]) -> bool:
            info = present.get(place[0])
            if info is None or place[1] >= len(info.groups):
                return not self._message_holds.sets_aside(place, config, 0)
            if not info.settings.is_following or (info.topic in stopped and not carries_jobs(info.name, config)):
                return False
            key = info.topic, place[1]
            age_s = now - copied_at(key)
            if key in copies and copies[key].jobs_behind_ms >= 0:
                age_s = min(age_s, copies[key].jobs_behind_ms / 1000)
            if now - age_s > wanted_at:
                return False
            is_overdue = self._holds.sets_aside(place, config, 0)
            return not (is_overdue and age_s >= self._holds.limit_s)

        return {place: config for place, config in partitions.items() if is_late(place, config)}
