"""Writing job state to a standby, in rounds that fence any other writer."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from operator import attrgetter

from corgi.base.errors import CorgiError
from corgi.base.mirroring.job_state import Item, JobEntry
from corgi.base.mirroring.mirrors import Results
from corgi.mirror.job_partition import JobPartition
from corgi.mirror.job_requests import in_requests
from corgi.mirror.pace import monotonic
from corgi.mirror.target import Target


class JobWriter:
    """``refused`` receives each partition whose write has failed, and must make it forget its round."""

    def __init__(self, target: Target, refused: Callable[[JobPartition, CorgiError], None]) -> None:
        self._target = target
        self._refused = refused
        self._id = target.new_writer()

    async def write(
        self, items: dict[JobPartition, list[Item]], results: Results = "", *, completes: bool = False
    ) -> None:
        """Write the items in order. ``completes`` says that they are the due ones, which have a known age."""

        async def send(group: int, partitions: list[JobPartition]) -> None:
            for request in in_requests({one: items[one] for one in partitions}):
                entries = [self._entry(one, some, results, completes=completes and last) for one, some, last in request]
                errors = await self._target.write_jobs(group, entries)
                for (one, _, _), error in zip(request, errors, strict=True):
                    self._written(one, error)

        await together(send(group, partitions) for group, partitions in grouped(attrgetter("group"), items).items())

    async def write_successors(self, partitions: list[JobPartition]) -> None:
        """Write the named timers and schedule changes that have waited for a cut."""
        successors = {one: one.ordered_successors() for one in partitions if one.successors}
        await self.write(successors)
        for one, items in successors.items():
            if one.round is not None:
                for item in items:
                    one.note_copied(item)

    async def write_stand_ins(self, partitions: list[JobPartition]) -> None:
        """Read the copies, and add stand-ins for their doubtful timers and schedules. Raises CorgiError."""
        by_group = grouped(attrgetter("group"), partitions)
        await together(self._write_stand_ins(group, some) for group, some in by_group.items())

    async def _write_stand_ins(self, group: int, partitions: list[JobPartition]) -> None:
        by_place = {one.place: one for one in partitions}
        async for page in self._target.job_feed(group).read(list(by_place), list(by_place), confirm=True):
            timers: dict[JobPartition, list[Item]] = {}
            for topic, number, item in page.changes:
                one = by_place[topic, number]
                stand_ins = one.stand_ins_for(item, self._target.wall_ms())
                one.has_leftovers |= bool(stand_ins)
                if len(stand_ins) > 1:  # the runs of all schedules of a page would take too much memory
                    await self.write({one: list(stand_ins)})
                elif stand_ins:
                    timers.setdefault(one, []).extend(stand_ins)
            await self.write({one: items for one, items in timers.items() if one.round is not None})

    def _entry(self, one: JobPartition, items: list[Item], results: Results, *, completes: bool) -> JobEntry:
        assert one.round is not None
        age_ms = -1
        if completes and one.due_at is not None and not one.is_postponed:
            age_ms = round((monotonic() - one.due_at) * 1000)
        checked_end = one.copied_end if one.can_have_gaps else -1
        return JobEntry(*one.place, one.round, self._id, tuple(items), age_ms, 0, results, checked_end)

    def _written(self, one: JobPartition, error: CorgiError | None) -> None:
        if error is not None:
            self._refused(one, error)
            return
        assert one.round is not None
        one.round += 1


def grouped(key: Callable[[JobPartition], int], partitions: Iterable[JobPartition]) -> dict[int, list[JobPartition]]:
    """Return the partitions by their keys."""
    groups: dict[int, list[JobPartition]] = {}
    for one in partitions:
        groups.setdefault(key(one), []).append(one)
    return groups


async def together(calls: Iterable[Awaitable[object]]) -> None:
    """Run the calls concurrently. Raise the first error only when all have ended, so that none writes later."""
    results = await asyncio.gather(*calls, return_exceptions=True)
    for result in results:
        if isinstance(result, BaseException):
            raise result
