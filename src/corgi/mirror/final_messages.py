"""Messages in a promotion: copying the last ones, and checking that each copy has exactly those of its source."""

import asyncio
from collections.abc import Callable, Collection, Mapping, Sequence

from corgi.base.errors import CorgiError
from corgi.base.support.formatting import plural
from corgi.client.tasks import start_task
from corgi.mirror.copier import Copier
from corgi.mirror.pace import Pace, monotonic
from corgi.mirror.partition import Partition
from corgi.mirror.source import Bounds, Place, Position, Source
from corgi.mirror.target import Target
from corgi.wire.messages import TopicInfo
from corgi.wire.mirror_messages import MirrorInfo

CHECK_S = 0.1
MAY_HAVE_GAPS = "may lack jobs that the source has deleted, and no mirror has confirmed that their results are copied"

Copies = dict[Place, MirrorInfo]


class FinalMessages:
    """Each wait takes up to ``patience_s``, and the checks add to ``problems``. All methods raise CorgiError."""

    def __init__(self, target: Target, topics: Sequence[TopicInfo], patience_s: float, problems: list[str]) -> None:
        self._target = target
        self._topics = topics
        self._patience_s = patience_s
        self._problems = problems

    async def copies(self) -> Copies:
        """Return the state of all partitions."""
        partitions = [(info, p) for info in self._topics for p in range(len(info.groups))]
        found = await self._target.describe(partitions)
        if len(found) < len(partitions):
            raise CorgiError("promotion-refused", "a topic is being created, promoted or deleted", hint="try again")
        return {(info.name, p): found[info.topic, p] for info, p in partitions}

    async def wait_until(self, is_over: Callable[[Copies], bool]) -> Copies:
        """Return the state of all partitions once it satisfies ``is_over``, or the time is up."""
        deadline = monotonic() + self._patience_s
        while True:
            copies = await self.copies()
            if is_over(copies) or monotonic() >= deadline:
                return copies
            await asyncio.sleep(CHECK_S)

    async def catch_up(self, bounds: Mapping[Place, Bounds], *, despite_stopped: bool = False) -> Copies:
        """Wait until the copies have the messages up to ``bounds``."""

        def is_over(copies: Copies) -> bool:
            lagging = any(copies[place].end < one.stable for place, one in bounds.items() if not copies[place].stopped)
            futile = not despite_stopped and any(copy.stopped for copy in copies.values())
            return futile or not lagging

        return await self.wait_until(is_over)

    async def copy_rest(self, source: Source, positions: Sequence[Position], bounds: Mapping[Place, Bounds]) -> Copies:
        """Like ``catch_up``, but copy the messages here, because no mirror may be running."""
        copies = await self.copies()
        if not self._patience_s:
            return copies
        infos = {info.name: info for info in self._topics}
        copier = Copier(source, self._target, Pace(), lambda _: None)
        for at in positions:
            if copies[at.place].end < bounds[at.place].stable:
                partition = Partition(at.topic, infos[at.topic.name], at.partition)
                copier.lanes.setdefault(partition.leader.lane, []).append(partition)
        lanes = [start_task(copier.run(lane)) for lane in copier.lanes]
        try:
            return await self.catch_up(bounds, despite_stopped=True)
        finally:
            for task in lanes:
                task.cancel()
            await asyncio.gather(*lanes, return_exceptions=True)

    async def check_stopped(self) -> None:
        """Find the partitions that can never catch up, before the source is frozen in vain."""
        stopped = {place: copy.problem for place, copy in (await self.copies()).items() if copy.stopped}
        self._problems += [f"{place_name(place)} is stopped: {problem}" for place, problem in stopped.items()]

    async def check_gaps(self, topics: Collection[str], cleaned: Collection[str]) -> bool:
        """Return whether a mirror has confirmed the gaps of ``topics`` in time.

        Those that are ``cleaned`` have ``cleanup=settled``. If a mirror has copied their jobs, unknown gaps count too.
        """

        def has_gap(name: str, copy: MirrorInfo) -> bool:
            is_unknown = copy.gap_end < 0 and copy.jobs_round > 0
            return copy.gap_end > 0 or (is_unknown and name in cleaned)

        def unconfirmed(copies: Copies) -> set[str]:
            return {name for (name, _), copy in copies.items() if name in topics and has_gap(name, copy)}

        names = unconfirmed(await self.wait_until(lambda copies: not unconfirmed(copies)))
        self._problems += [f"the copy of {name} {MAY_HAVE_GAPS}" for name in sorted(names)]
        return not names

    async def check_complete(
        self,
        source: Source,
        positions: Sequence[Position],
        bounds: Mapping[Place, Bounds],
        copies: Copies,
        *,
        has_grown: bool,
    ) -> None:
        """Find the copies that lack messages up to ``bounds``, or have some that the source has lost."""
        at_ends = [at._replace(offset=copies[at.place].end, epoch=copies[at.place].epoch) for at in positions]
        truncated = await source.truncated(at_ends)
        for at in at_ends:
            name = place_name(at.place)
            lag = bounds[at.place].stable - at.offset
            if copies[at.place].stopped:
                self._problems.append(f"{name} is stopped: {copies[at.place].problem}")
            elif at.place not in truncated:
                self._problems.append(f"{name} has no leader in the source")
            elif truncated[at.place] or (at.offset > bounds[at.place].end and not has_grown):
                self._problems.append(f"{name} was truncated in the source")
            elif lag > 0:
                self._problems.append(f"{name} lags by {plural(lag, 'offset')}")


def place_name(place: Place) -> str:
    return f"{place[0]}/{place[1]}"
