"""The loops that move batches from the source to the target, one for each lane.

A loop fetches all partitions of its lane in one request, while the result of its previous fetch is being written. So at
most two fetches per lane are in memory, whatever the amount of data.

A source fills a fetch in the order of the request. The partitions that it has served move to the end, and those that
it has passed over keep their place, so each partition is first within a bounded number of fetches.
"""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from operator import attrgetter

from corgi.base.errors import CorgiError
from corgi.base.limits import KIB, MIB
from corgi.mirror.batches import has_batch
from corgi.mirror.denied_topics import read_apart_if_denied
from corgi.mirror.pace import Pace, monotonic
from corgi.mirror.partition import TRUNCATED, Partition
from corgi.mirror.source import Bounds, Fetched, Place, Position, Source
from corgi.mirror.target import Target, Write

FETCH_BYTES_MAX = 2 * MIB
FETCH_BYTES_MIN = 16 * KIB
ALL_LANES_BYTES = 6 * MIB
RETRY_DOUBLINGS_MAX = 4  # after failed writes, each of which makes the mirror fetch its messages again
_EXPECTED = ("mirror-conflict", "mirror-fenced", "unknown-topic")  # another mirror, a promotion, a deletion

Writes = list[tuple[Partition, Write]]


@dataclass(slots=True)
class Totals:
    """What this process has stored since it started, and the number of its failed requests."""

    messages: int = 0
    bytes: int = 0
    errors: int = 0


class Copier:
    """Copies the partitions in ``lanes``, which its owner replaces.

    ``stale`` is set when the owner should read the topics again. ``warn`` receives each problem.
    """

    def __init__(self, source: Source, target: Target, pace: Pace, warn: Callable[[str], None]) -> None:
        self._source = source
        self._target = target
        self._pace = pace
        self._warn = warn
        self._free_at = 0.0  # when the rate limit allows the next write
        self.lanes: dict[int, list[Partition]] = {}
        self.stale = asyncio.Event()
        self.totals = Totals()

    async def run(self, lane: int) -> None:
        """Copy a lane until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            writing: asyncio.Task[None] | None = None
            while True:
                began = monotonic()
                due = [one for one in self.lanes.get(lane, ()) if not one.stopped and one.retry_at <= began]
                try:
                    writes = await self._read(lane, due, writing)
                except CorgiError as error:
                    self._warn(error.message)
                    writes = [write for one in due for write in self._failed(one, error.message)]
                if writing is not None:
                    await writing
                size = sum(len(write.data) for _, write in writes)
                await self._throttle(size)
                writing = tasks.create_task(self.write(writes)) if writes else None
                behind = any(write.data and (one.end or 0) < write.entry.source_end for one, write in writes)
                del writes
                if not behind and size < self._fetch_bytes() // 16:
                    await asyncio.sleep(began + self._pace.linger_s - monotonic())

    async def write(self, writes: Writes) -> None:
        """Apply writes. A partition whose write fails is read from the target again."""
        reports: Writes = []
        errors = await self._target.write([write for _, write in writes])
        for (one, write), error in zip(writes, errors, strict=True):
            if error is None:
                self.totals.messages += write.records
                self.totals.bytes += len(write.data)
                if write.data:
                    one.failed_writes = 0
                if write.entry.stop:
                    self._stopped(one, write.entry.problem)
                continue
            one.forget()
            if error.code not in _EXPECTED:
                self._warn(f"{one.source.name} cannot be written: {error.message}")
                reports += self._failed(one, error.message, disk_full=error.code == "disk-full") if write.data else []
                one.failed_writes += bool(write.data)
            elif error.code != "mirror-conflict":
                self._failed(one, error.message)
        await self._target.write([write for _, write in reports])

    async def _read(self, lane: int, due: list[Partition], writing: asyncio.Task[None] | None) -> Writes:
        """Fetch from a lane, and return the writes that follow."""
        if writing is not None and any(one.end is None for one in due):
            await writing
        await self._load([one for one in due if one.end is None])
        writes = await self._verify([one for one in due if one.end is not None and not one.stopped])
        ready = [one for one in due if one.end is not None and one.verified == one.leader.epoch and not one.stopped]
        if writes or not ready:
            return writes
        ready.sort(key=attrgetter("served_at"))
        asked = [(one, one.generation, one.position) for one in ready]
        began = monotonic()
        found = await self._fetch(lane, [at for _, _, at in asked])
        refused = [at for _, _, at in asked if at.place in found and found[at.place].out_of_range]
        bounds = await self._source.bounds(refused) if refused else {}
        now = monotonic()
        for one, generation, at in asked:
            fetched = found.get(at.place)
            if fetched is None:
                continue
            if _is_served(at, fetched):
                one.served_at = now
            if one.generation != generation or one.position.offset != at.offset:
                continue
            if fetched.out_of_range:
                writes += self._out_of_range(one, bounds[at.place], began, now)
            elif fetched.problem:
                writes += self._failed(one, fetched.problem)
            else:
                writes += [(one, write) for write in one.fetched(fetched, began, now)]
        return writes

    async def _fetch(self, lane: int, positions: Sequence[Position]) -> dict[Place, Fetched]:
        """Fetch from a lane. A denied partition gets a problem, and the parts of a denied fetch share its bytes."""

        async def fetch(some: Sequence[Position]) -> dict[Place, Fetched]:
            bytes_max = max(1, self._fetch_bytes() * len(some) // len(positions))
            wait_s = self._pace.poll_s if len(some) == len(positions) else 0
            return await self._source.fetch(lane, some, bytes_max, wait_s)

        found, denied = await read_apart_if_denied(positions, fetch)
        for place, message in denied.items():
            self._warn(message)
            found[place] = Fetched(problem=message)
        return found

    def _out_of_range(self, one: Partition, bounds: Bounds, began: float, now: float) -> Writes:
        if one.end and one.end < bounds.start and not one.target.settings.settling_groups:
            offsets = f"{one.end} to {bounds.start - 1} of {one.source.name}/{one.number}"
            self._warn(f"the source deleted the offsets {offsets} before they were copied")
        return [(one, write) for write in one.out_of_range(bounds, began, now)]

    async def _load(self, partitions: Sequence[Partition]) -> None:
        found = await self._target.describe((one.target, one.number) for one in partitions)
        for one in partitions:
            info = found.get((one.target.topic, one.number))
            if info is None:  # promoted, deleted, or not open yet
                one.retry_at = monotonic() + self._pace.retry_s
                self.stale.set()
            else:
                one.load(info, monotonic())
                if info.stopped:
                    self._stopped(one, info.problem)

    def _stopped(self, one: Partition, problem: str) -> None:
        one.stopped = True
        self._warn(f"{one.source.name}/{one.number} is stopped: {problem}")
        self.stale.set()

    async def _verify(self, partitions: Sequence[Partition]) -> Writes:
        """Check for truncation where the source's leader has changed. Return the writes that stop partitions."""
        asked = [(one, one.generation, one.position) for one in partitions if one.verified != one.leader.epoch]
        truncated = await self._source.truncated([at for _, _, at in asked]) if asked else {}
        writes: Writes = []
        for one, generation, at in asked:
            if one.generation != generation or one.position.offset != at.offset:
                continue
            if at.place not in truncated:
                writes += self._failed(one, "the source's leader is not available")
            elif truncated[at.place]:
                writes += [(one, write) for write in one.stop(TRUNCATED.format(at.offset))]
            else:
                one.verified = at.topic.leaders[at.partition].epoch
        return writes

    def _failed(self, one: Partition, problem: str, *, disk_full: bool = False) -> Writes:
        now = monotonic()
        pause_s = self._pace.retry_s * 2 ** min(one.failed_writes, RETRY_DOUBLINGS_MAX)
        one.retry_at, one.verified = now + pause_s, None
        self.totals.errors += 1
        self.stale.set()
        return [(one, write) for write in one.report(problem, now, disk_full=disk_full)]

    def _fetch_bytes(self) -> int:
        lanes = max(1, len(self.lanes))
        size = min(FETCH_BYTES_MAX, ALL_LANES_BYTES // lanes)
        if self._pace.bytes_per_s:
            size = min(size, self._pace.bytes_per_s // (4 * lanes))
        return max(size, FETCH_BYTES_MIN)

    async def _throttle(self, size: int) -> None:
        if self._pace.bytes_per_s and size:
            now = monotonic()
            due = max(now, self._free_at)
            self._free_at = due + size / self._pace.bytes_per_s
            await asyncio.sleep(due - now)


def _is_served(at: Position, fetched: Fetched) -> bool:
    """Return whether a partition got a batch or has none to get, as opposed to finding the response full."""
    return bool(fetched.problem) or at.offset >= fetched.bounds.stable or has_batch(fetched.records)
