"""Copying job state from a primary to its standby (ADR 45).

The loss of the primary may repeat recent work, but must not lose old work. A settlement that arrives early would:

1. A worker handles an old job by publishing a new one, perhaps delayed or to another topic, and acknowledges it.
2. The acknowledgement is copied, and the primary is lost before the new job is.
3. The standby has neither job.

The deletion of settled jobs, the end of a timer, the next time of a schedule and a deduplication ID have the same
effect. So only new timers are written at once. Everything else from one cycle is written in the next, after that
cycle's new timers, and after the messages up to the end offsets that it has read. If the source's topics have changed,
they are listed again first, and one more cycle reads the new ones. If it may have deleted one of those messages before
it was copied, the cycle is repeated (``mirror.cleanup``).

A change of a schedule, or a named timer that replaces another, can be both a follow-up and the end of its predecessor.
Such a successor is written after the messages of the cycle that has read it, and before everything else.

A partition whose messages or timers cannot be copied gets none of these. While it holds back the others
(``mirror.holds``), they get everything but settlements. Those with ``cleanup=settled`` get only retries and controls,
because the message of a timer, a schedule or an ID may be deleted. Whatever is withheld is dropped, and read again.

A mirror takes over a partition with an empty write, which fences any other. It then reads the partition's job state in
both clusters. The fenced mirror takes it back only if the job state stops being refreshed. The target ignores
the items of consumer groups that have progress of their own there.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Sequence
from hashlib import blake2b
from math import inf

from corgi.base import job_state, mirrors
from corgi.base.errors import CorgiError
from corgi.base.job_state import (
    CopiedSchedule,
    CopiedTimer,
    GroupControls,
    Item,
    JobEntry,
    Progress,
    Reclaimed,
    Retries,
)
from corgi.base.levels import STANDBY_OWN_GROUPS
from corgi.base.limits import MIB
from corgi.mirror.cleanup import CleanupWatch
from corgi.mirror.holds import Holds, carries_jobs
from corgi.mirror.job_access import Pair, denied_topics, has_copied_jobs
from corgi.mirror.job_feed import JobFeed, Numbered, Page
from corgi.mirror.pace import Pace, monotonic
from corgi.mirror.plan import Selection
from corgi.mirror.source import JobSource, Position, SourceTopic
from corgi.mirror.target import Target
from corgi.wire.messages import TopicInfo

REPORT_S = 2.0  # between the entries for a partition without changes
TAKEOVER_S = 6.0  # after which the job state of another mirror counts as abandoned
STALL_S = 6.0  # without progress, after which the messages of a partition are no longer waited for
RETRY_S = 1.0  # after a failure
GAPS_MAX = 20  # cycles in a row that the source's cleanup may void, before the partition counts as stalled
REFUSED_S = 5.0  # after one of the REFUSALS
FULL = ("overloaded", "disk-full", "too-many-dedup-ids", "too-many-schedules")
REFUSALS = ("unsupported-version", "permission-denied")
KEEP_JOBS = "set its min_compaction_lag_ms above the mirror's lag"
META_LANE = 0  # has the list of topics
REQUEST_BYTES = 1 * MIB  # unless one item has more


class _Partition:
    """A partition whose job state is wanted. Times are monotonic seconds.

    Attributes:
        round: The round of the next write, or None if this mirror has not taken the partition over.
        surplus: Until the source's whole state was read, the deletion of each thing in the target, with its digest.
        new: The items of the current cycle that must wait. ``due`` has the earlier ones.
        ending: The names of the timers whose end was read, but not written.
        successors: By name, the timers and schedule changes that may end one whose message is not copied yet.
        excused: Whether the other partitions may go on without this one, which is deleted or refuses its job state.
        lacks_timers: It carries jobs and refuses its timers or schedules, which may be follow-ups.
        partial: Items were withheld, so its whole job state has to be copied again.
        due_at: When the source had the state that the target has after ``due``.
        confirmed_at: When the latest reading began that a deposed leader cannot have answered.
        timers_at: When the source had the timers and schedules that the target has.
    """

    def __init__(self, topic: SourceTopic, source: Numbered, lane: int, target: TopicInfo) -> None:
        self.name = f"{topic.name}/{source[1]}"
        self.topic = topic
        self.source = source
        self.lane = lane
        self.target = target
        self.place = target.topic, source[1]
        self.group = target.groups[source[1]]
        self.groups: set[str] = set()  # the consumer groups that have progress in the source
        self.copied_end = 0
        self.retry_at = 0.0
        self.fenced = self.excused = self.lacks_timers = False
        self.forget()

    def forget(self) -> None:
        self.round: int | None = None
        self.surplus: dict[Item, bytes] | None = None
        self.new: list[Item] = []
        self.due: list[Item] = []
        self.ending: set[bytes] = set()
        self.successors: dict[bytes | str, Item] = {}
        self.read_at: float | None = None
        self.due_at: float | None = None
        self.confirmed_at = -inf
        self.timers_at = -inf
        self.report_at = 0.0
        self.partial = False

    @property
    def carries_jobs(self) -> bool:
        return carries_jobs(self.target.name, self.target.config)

    @property
    def needs_messages(self) -> bool:
        """Whether its next write has to wait for messages."""
        return bool(self.due or self.partial or self.successors)

    def defer(self, item: Item) -> None:
        """Keep an item for the next cycle, or as a successor if it is a schedule."""
        if isinstance(item, CopiedSchedule):
            self.successors[item.name] = item
            return
        self.new.append(item)
        if (name := _timer_name(item)) is not None:
            self.ending.add(name)

    def add_successors(self, timers: dict[bytes, CopiedTimer]) -> None:
        """Keep named timers, and drop the waiting ends of their predecessors, which would remove them."""
        self.successors.update(timers.items())
        self.ending -= timers.keys()
        self.due = [item for item in self.due if _timer_name(item) not in timers]
        self.new = [item for item in self.new if _timer_name(item) not in timers]

    def ordered_successors(self) -> list[Item]:
        """Return the deletions of schedules first, because the others may need their capacity."""
        return sorted(self.successors.values(), key=lambda item: item != _deletion(item))

    def keep_only(self, items: list[Item]) -> None:
        """Withhold the rest of ``due``."""
        self.partial |= len(items) < len(self.due)
        self.due = items

    def needs_write(self, now: float) -> bool:
        return self.due_at is not None and (bool(self.due or self.successors) or now >= self.report_at)


class JobCopier:
    """``warn`` receives each problem. ``relist`` returns once the caller follows the topics that the source has now.

    Attributes:
        with_timers: The topics in which a timer or schedule was read.
        refused: Whether ``run`` lacks a permission or a feature level, or None while that is unknown.
    """

    def __init__(
        self,
        source: JobSource,
        target: Target,
        selection: Selection,
        warn: Callable[[str], None],
        relist: Callable[[], Awaitable[None]] | None = None,
        holds: Holds | None = None,
    ) -> None:
        self._holds = holds or Holds()
        self._source = source
        self._target = target
        self._selection = selection
        self._cleanup = CleanupWatch(source, target)
        self._gaps = 0  # the cycles in a row that the source's cleanup has voided
        self._writer = target.new_writer()
        self._warn = warn
        self._relist = relist
        self._topics_version = self._listed_version = -1  # as last read, and before the last call of ``relist``
        self._relisted = False  # for the items that are due, so no others may join them
        self._must_confirm = False
        self._denied: dict[str, str] = {}  # the topics that ``run`` leaves out, with the reasons
        self._access_check_at = inf
        self._partitions: dict[Numbered, _Partition] = {}  # by their place in the target
        self._feeds: dict[int, JobFeed] = {}
        self.with_timers: set[str] = set()
        self.cycle_s = 0.0  # the duration of the latest cycle of ``run``, with its wait for messages
        self.refused: bool | None = None

    async def run(self, following: Callable[[], Sequence[Pair]], pace: Pace) -> None:
        """Copy until cancelled."""
        while True:
            began = monotonic()
            try:
                await self._check_access(following())
                await self.cycle([pair for pair in following() if pair[0].name not in self._denied], pace)
                self.refused = bool(self._denied)
                self.cycle_s = monotonic() - began
            except CorgiError as error:
                if error.code in REFUSALS:
                    self.refused = True
                if error.code == "permission-denied":
                    self._denied = {}
                    self._access_check_at = monotonic()
                self._warn(f"the job state is not copied: {error.message}")
                await asyncio.sleep(REFUSED_S if error.code in REFUSALS else RETRY_S)
            waiting = self._relisted or any(one.new for one in self._partitions.values())
            await asyncio.sleep(began + (pace.jobs_s / 2 if waiting else pace.jobs_s) - monotonic())

    async def _check_access(self, topics: Sequence[Pair]) -> None:
        """After a denial, find the topics that cause it. Later, check whether they still do."""
        if monotonic() < self._access_check_at:
            return
        if self._denied:
            topics = [pair for pair in topics if pair[0].name in self._denied]
        elif not await has_copied_jobs(self._target, topics):
            topics = []
        self._denied = await denied_topics(self._source, self._target, topics)
        self._access_check_at = monotonic() + REFUSED_S if self._denied else inf
        for name, reason in self._denied.items():
            self._warn(f"the job state of {name} is not copied: {reason}")

    def consumer_groups(self) -> Iterator[tuple[str, set[str]]]:
        """Yield the topic of each partition, with the consumer groups whose job state was read in it."""
        return ((one.target.name, one.groups) for one in self._partitions.values())

    def confirm_next_reading(self) -> None:
        """Make the next cycle advance ``timers_copied_at``, even if it has nothing to write."""
        self._must_confirm = True

    def timers_copied_at(self, place: Numbered) -> float:
        """Return when the source had the timers and schedules that this copier has written to a partition."""
        one = self._partitions.get(place)
        return -inf if one is None else one.timers_at

    def incomplete(self) -> list[str]:
        """Return the partitions whose job state differs from what the latest cycle has read."""
        partitions = self._partitions.values()
        return [one.name for one in partitions if one.new or one.needs_messages or not one.report_at]

    async def cycle(self, topics: Sequence[Pair], pace: Pace, patience_s: float = inf) -> None:
        """Read the changes, and write those of the previous cycle. Raises CorgiError, and then starts again.

        It waits up to ``patience_s`` for the messages that must be copied first.
        """
        uncopied = [*self._holds.uncopied, *self._denied]  # a copy that is created meanwhile is not among ``topics``
        try:
            self._follow(topics)
            await self._take_over()
            owned = [one for one in self._partitions.values() if one.round is not None]
            self._relisted = self._relisted and any(one.due for one in owned)
            for one in () if self._relisted else owned:
                one.due, one.new, one.due_at = one.due + one.new, [], one.read_at
            now = monotonic()
            writing = [one for one in owned if one.needs_write(now)]
            if not self._relisted and any(one.needs_messages for one in writing):
                await self._cleanup.begin(copy for _, copy in topics)
            confirm = bool(writing) or self._must_confirm
            self._must_confirm = False
            ends = await self._read_lanes(confirm=confirm) if owned else {}
            self._source.check_same([source for source, _ in topics])
            if writing and all(one.read_at is not None or one.excused for one in self._partitions.values()):
                await self._finish_cycle(writing, ends, uncopied, pace, patience_s)
        except CorgiError:
            for one in self._partitions.values():
                one.forget()
            self._feeds = {}
            raise

    async def _finish_cycle(
        self, writing: list[_Partition], ends: dict[_Partition, int], uncopied: list[str], pace: Pace, patience_s: float
    ) -> None:
        succeeding = [one for one in self._partitions.values() if one.successors]
        if succeeding or any(one.needs_messages for one in writing):
            if self._relist is not None and not self._relisted and self._topics_version != self._listed_version:
                await self._relist()
                self._listed_version, self._relisted = self._topics_version, True
                return
            stalled = await self._wait_for_messages(ends, pace, patience_s)
            if stalled is None:
                self._relisted = False
                return
            holding = [*uncopied, *[one.name for one, holds in stalled.items() if holds]]
            holding += [one.name for one in self._partitions.values() if one.lacks_timers]
            ready = [one for one in succeeding if one not in stalled and not (holding and self._deletes_settled(one))]
            if not await self._write_successors(ready):
                return
            self._withhold(writing, stalled, holding)
        await self._write_due([one for one in writing if one.round is not None])

    def _withhold(self, writing: list[_Partition], stalled: Collection[_Partition], holding: list[str]) -> None:
        """Drop the items that must not be written. ``holding`` names the topics and partitions that hold all others."""
        if holding:
            self._warn(f"settlements wait for {holding[0]}, which may have their follow-ups; repair or exclude it")
        for one in writing:
            if one in stalled:
                one.keep_only([])
            elif holding and self._deletes_settled(one):
                one.keep_only([item for item in one.due if isinstance(item, Retries | GroupControls)])
            elif holding:
                one.keep_only([item for item in one.due if not isinstance(item, Progress | Reclaimed)])
            elif one.partial:
                one.forget()
                one.retry_at = 0.0

    def _deletes_settled(self, one: _Partition) -> bool:
        return self._source.deletes_settled(one.topic.name)

    def _follow(self, topics: Sequence[Pair]) -> None:
        before, self._partitions = self._partitions, {}
        for source, target in topics:
            for number, leader in enumerate(source.leaders[: len(target.groups)]):
                one = before.get((target.topic, number))
                if one is None:
                    one = _Partition(source, (self._source.topic_id(source), number), leader.lane, target)
                self._partitions[one.place] = one

    # -- taking over --------------------------------------------------------------------------------------------------

    async def _take_over(self) -> None:
        now = monotonic()
        wanted = [one for one in self._partitions.values() if one.round is None]
        if not any(now >= one.retry_at for one in wanted):  # all together, so that there is a cycle that has read all
            return
        await check_levels(self._source, self._target)
        if not self._feeds:  # a takeover holds the log start back, so first check that both clusters can be read
            for lane, some in _by(lambda one: one.lane, wanted).items():
                await self._source.job_feed(lane).check_access([one.source for one in some])
            for group, some in _by(lambda one: one.group, wanted).items():
                await self._target.job_feed(group).check_access([one.place for one in some])
        await check_own_groups(self._target, [(one.target, one.place[1]) for one in wanted], self._selection)
        found = await self._target.describe((one.target, one.place[1]) for one in wanted)
        for one in wanted:
            info = found.get(one.place)  # None until a new partition is open
            one.retry_at = now + (RETRY_S / 10 if info is None else RETRY_S)
            if info is not None and not (one.fenced and 0 <= info.jobs_behind_ms < TAKEOVER_S * 1000):
                one.round, one.fenced, one.surplus, one.groups = info.jobs_round, False, {}, set()
        await self._write({one: [] for one in wanted if one.round is not None})
        taken = _by(lambda one: one.group, [one for one in wanted if one.round is not None])
        await _together(self._read_target(group, partitions) for group, partitions in taken.items())

    async def _read_target(self, group: int, partitions: list[_Partition]) -> None:
        places = [one.place for one in partitions]
        async for page in self._target.job_feed(group).read(places, places, confirm=True):
            for topic, number, item in page.changes:
                surplus, deletion = self._partitions[topic, number].surplus, _deletion(item)
                if surplus is not None and deletion is not None and self._is_selected(item):
                    surplus[deletion] = _digest(item)

    # -- reading ------------------------------------------------------------------------------------------------------

    async def _read_lanes(self, *, confirm: bool) -> dict[_Partition, int]:
        """Read all lanes, and return the source's end offsets."""
        ends: dict[_Partition, int] = {}
        lanes = _by(lambda one: one.lane, self._partitions.values())
        lanes.setdefault(META_LANE, [])
        await _together(self._read_lane(lane, some, ends, confirm=confirm) for lane, some in lanes.items())
        return ends

    async def _read_lane(
        self, lane: int, partitions: list[_Partition], ends: dict[_Partition, int], *, confirm: bool
    ) -> None:
        began = monotonic()
        by_source = {one.source: one for one in partitions}
        fresh = [one.source for one in partitions if one.surplus is not None]
        if lane not in self._feeds:
            self._feeds[lane] = self._source.job_feed(lane)
        async for page in self._feeds[lane].read(list(by_source), fresh, confirm=confirm):
            if lane == META_LANE:
                self._topics_version = page.topics_version
            for one, end in zip(partitions, page.ends, strict=True):
                ends[one] = end
                if end < 0:  # deleted, or not open yet
                    one.forget()
                    one.excused, one.lacks_timers = True, False
                elif page.restarted and one.round is not None and one.surplus is None:
                    one.forget()
                    one.retry_at = 0.0
            await self._write(self._sort(page, by_source))
        for one in partitions:
            if one.round is not None:
                for deletion in one.surplus or ():
                    one.defer(deletion)
                one.surplus, one.read_at, one.excused = None, began, False
                one.lacks_timers = False
                if confirm:
                    one.confirmed_at = began
                if not one.successors:
                    one.timers_at = one.confirmed_at

    def _sort(self, page: Page, by_source: dict[Numbered, _Partition]) -> dict[_Partition, list[Item]]:
        """Keep the items that must wait, and return the new timers."""
        timers: dict[_Partition, list[Item]] = {}
        successors: dict[_Partition, dict[bytes, CopiedTimer]] = {}
        for topic, number, item in page.changes:
            one = by_source[topic, number]
            if one.round is None or not self._is_selected(item):
                continue
            self._note(one, item)
            deletion = None if one.surplus is None else _deletion(item)
            present = None if one.surplus is None or deletion is None else one.surplus.pop(deletion, None)
            if not isinstance(item, CopiedTimer) or item.due_ms == job_state.ENDED:
                one.defer(item)
            elif present is not None and present == _digest(item):
                continue
            elif item.named and (present is not None or item.id in one.ending or item.id in one.successors):
                successors.setdefault(one, {})[item.id] = item
            else:
                timers.setdefault(one, []).append(item)
        for one, named in successors.items():
            one.add_successors(named)
        return timers

    def _note(self, one: _Partition, item: Item) -> None:
        if isinstance(item, CopiedTimer | CopiedSchedule):
            self.with_timers.add(one.target.name)
        elif isinstance(item, GroupControls) and item.controls is None:
            one.groups.discard(item.group)
        elif isinstance(item, GroupControls):
            one.groups.add(item.group)

    def _is_selected(self, item: Item) -> bool:
        group = job_state.group_of(item)
        return group is None or self._selection.has_group(group)

    # -- writing ------------------------------------------------------------------------------------------------------

    async def _wait_for_messages(
        self, ends: dict[_Partition, int], pace: Pace, patience_s: float
    ) -> dict[_Partition, bool] | None:
        """Wait until the copies reach ``ends``. Return those that have stalled, and whether each holds the others.

        Return None if a copy may have skipped a job. If that keeps happening, it counts as stalled instead.
        """
        began = monotonic()
        stalled: dict[_Partition, bool] = {}
        has_gap = False
        while True:
            lagging = [one for one, end in ends.items() if one.copied_end < end]
            found = await self._target.describe((one.target, one.place[1]) for one in lagging)
            for one in lagging:
                info = found.get(one.place)
                if info is None or info.stopped:
                    stalled[one] = one.carries_jobs
                    del ends[one]
                    one.forget()
                    continue
                one.copied_end, place = info.end, (one.target.name, one.place[1])
                if info.end < ends[one] and self._holds.stalled_s(place, info.end) >= STALL_S:
                    stalled[one] = not self._holds.sets_aside(place, one.target.config, info.end)
                    del ends[one]
            reached = [one for one, end in ends.items() if one.copied_end >= end]
            if (skipping := await self._find_gap({one: ends.pop(one) for one in reached})) is not None:
                self._gaps += 1
                if self._gaps < GAPS_MAX:
                    return None
                self._warn(f"the source deletes jobs of {skipping.topic.name} faster than they are copied; {KEEP_JOBS}")
                stalled[skipping] = True
                has_gap = True
            behind = next(iter(ends), None)
            if behind is None:
                break
            waited_s = monotonic() - began
            if waited_s >= patience_s:
                raise CorgiError("timeout", f"the messages of {behind.name} must be copied first")
            if waited_s >= TAKEOVER_S:
                self._warn(f"the job state waits for the messages of {behind.name}")
            await asyncio.sleep(min(pace.linger_s / 2 + waited_s / 4, RETRY_S))
        if not has_gap:
            self._gaps = 0
        return stalled

    async def _find_gap(self, reached: dict[_Partition, int]) -> _Partition | None:
        gap = await self._cleanup.find_gap([Position(one.topic, one.place[1], end) for one, end in reached.items()])
        return next((one for one in reached if (one.topic.name, one.place[1]) == gap), None)

    async def _write_successors(self, partitions: list[_Partition]) -> bool:
        """Return whether all were written."""
        await self._write({one: one.ordered_successors() for one in partitions})
        for one in partitions:
            one.successors = {}
            one.timers_at = one.confirmed_at
        return all(one.round is not None for one in partitions)

    async def _write_due(self, partitions: list[_Partition]) -> None:
        await self._write({one: one.due for one in partitions}, completes=True)
        for one in partitions:
            if one.round is not None:
                one.ending.difference_update(map(_timer_name, one.due))
                one.due, one.report_at = [], monotonic() + REPORT_S

    async def _write(self, items: dict[_Partition, list[Item]], *, completes: bool = False) -> None:
        """Write the items in order. A partition whose write fails is taken over again later."""

        async def send(group: int, partitions: list[_Partition]) -> None:
            for request in _requests({one: items[one] for one in partitions}):
                entries = [self._entry(one, some, completes=completes and last) for one, some, last in request]
                errors = await self._target.write_jobs(group, entries)
                for (one, _, _), error in zip(request, errors, strict=True):
                    self._written(one, error, was_due=completes)

        await _together(send(group, partitions) for group, partitions in _by(lambda one: one.group, items).items())

    def _entry(self, one: _Partition, items: list[Item], *, completes: bool) -> JobEntry:
        assert one.round is not None
        age_ms = -1
        if completes and one.due_at is not None and not (one.partial or one.successors or self._denied):
            age_ms = round((monotonic() - one.due_at) * 1000)
        return JobEntry(*one.place, one.round, self._writer, tuple(items), age_ms)

    def _written(self, one: _Partition, error: CorgiError | None, *, was_due: bool) -> None:
        if error is None:
            assert one.round is not None
            one.round += 1
            return
        one.forget()
        one.retry_at, one.fenced = monotonic() + RETRY_S, error.code == "mirror-conflict"
        is_lasting = error.code in FULL or not (one.fenced or error.retryable)
        one.lacks_timers = is_lasting and one.carries_jobs and not was_due
        one.excused = one.lacks_timers or (is_lasting and not one.carries_jobs)  # else its next reading is awaited
        if not error.code.startswith("mirror-") and error.code != "unknown-topic":
            self._warn(f"the job state of {one.target.name} is not copied: {error.message}")


async def check_levels(source: JobSource, target: Target) -> None:
    """Raise CorgiError "unsupported-version" unless both clusters can copy job state."""
    await source.job_feed(0).check_level("reading it in the source")
    await target.job_feed(0).check_level("storing it in this cluster")


async def check_own_groups(target: Target, partitions: Sequence[tuple[TopicInfo, int]], selection: Selection) -> None:
    """Raise CorgiError "unsupported-version" if a first copy of job state would replace the target's own progress.

    Release 0.4.0 let workers consume a copy. Only from STANDBY_OWN_GROUPS does the target protect their progress.
    """
    if await target.job_feed(0).has_level(STANDBY_OWN_GROUPS):
        return
    found = await target.describe(partitions)
    untouched: dict[int, list[Numbered]] = {}
    for copy, number in partitions:
        if (info := found.get((copy.topic, number))) is not None and not info.jobs_round:
            untouched.setdefault(copy.groups[number], []).append((copy.topic, number))
    for group, places in untouched.items():
        pages = [page async for page in target.job_feed(group).read(places, places, confirm=True)]
        names = {item.group for page in pages for _, _, item in page.changes if isinstance(item, GroupControls)}
        if own := sorted(filter(selection.has_group, names)):
            what = f"the consumer group {own[0]} has progress of its own in this cluster"
            raise CorgiError("unsupported-version", f"{what}, and keeping it needs feature level {STANDBY_OWN_GROUPS}")


def _requests(items: dict[_Partition, list[Item]]) -> Iterator[list[tuple[_Partition, list[Item], bool]]]:
    """Divide the items into requests with one entry per partition. Each entry says whether it is the last."""
    request: list[tuple[_Partition, list[Item], bool]] = []
    size = weight = 0
    for one, waiting in items.items():
        some: list[Item] = []
        for item in waiting:
            size, weight = size + job_state.size(item), weight + job_state.weight(item)
            if (request or some) and (size > REQUEST_BYTES or weight > job_state.WEIGHT_MAX):
                yield [*request, (one, some, False)] if some else request
                request, some, size, weight = [], [], job_state.size(item), job_state.weight(item)
                if one.round is None:
                    break
            some.append(item)
        if one.round is not None:
            request.append((one, some, True))
        if len(request) == mirrors.ENTRIES_MAX - 1:
            yield request
            request, size, weight = [], 0, 0
    if request:
        yield request


def _deletion(item: Item) -> Item | None:
    """Return the item that removes the timer, schedule or consumer group that this one creates."""
    if isinstance(item, CopiedTimer):
        return CopiedTimer(item.id, item.named)
    if isinstance(item, CopiedSchedule):
        return CopiedSchedule(item.name)
    return GroupControls(item.group, None) if isinstance(item, GroupControls) else None


def _timer_name(item: Item) -> bytes | None:
    return item.id if isinstance(item, CopiedTimer) and item.named else None


def _digest(item: Item) -> bytes:
    return blake2b(job_state.encode(item), digest_size=16).digest()


def _by(key: Callable[[_Partition], int], partitions: Iterable[_Partition]) -> dict[int, list[_Partition]]:
    found: dict[int, list[_Partition]] = {}
    for one in partitions:
        found.setdefault(key(one), []).append(one)
    return found


async def _together(calls: Iterable[Awaitable[object]]) -> None:
    """Run the calls concurrently. Raise the first error only when all have ended, so that none writes later."""
    results = await asyncio.gather(*calls, return_exceptions=True)
    for result in results:
        if isinstance(result, BaseException):
            raise result
