"""Copying job state from a primary to its standby (ADR 45).

Each cycle reads a cut (``mirror.cuts``). New timers are written at once. Anything that can end a job is written in the
next cycle, once that cycle's cut is copied: a settlement, the deletion of settled jobs, the end of a timer and a
deduplication ID. If the source's topics have changed, they are listed again first, and one more cycle reads them.

A change of a schedule, or a named timer that replaces another, can be both a follow-up and the end of its predecessor.
Such a successor is written after the messages of the cycle that has read it, and before everything else.

If cuts stay incomplete, the items are written nevertheless, and marked as early (ADR 61). The exceptions are in
``_write_early`` and ``mirror.job_partition``. Whatever is withheld is dropped, and read again.

A mirror takes over a partition with an empty write, which fences any other. It then reads the partition's job state in
both clusters. The fenced mirror takes it back only if the job state stops being refreshed, and a promotion takes it
back at once. The target ignores the items of consumer groups that have progress of their own there.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from hashlib import blake2b
from math import inf
from typing import NamedTuple

from corgi.base.errors import CorgiError
from corgi.base.mirroring import job_state
from corgi.base.mirroring.job_state import CopiedSchedule, CopiedTimer, GroupControls, Item
from corgi.base.mirroring.mirrors import Results
from corgi.mirror.cuts import Cut, CutMessages, CutRequests
from corgi.mirror.job_access import Pair, denied_topics, has_copied_jobs
from corgi.mirror.job_feed import JobFeed, Numbered, Page
from corgi.mirror.job_partition import JobPartition, deletion_of
from corgi.mirror.job_writer import JobWriter, grouped, together
from corgi.mirror.pace import Pace, monotonic
from corgi.mirror.plan import Selection
from corgi.mirror.results import lacking_text
from corgi.mirror.source import JobSource
from corgi.mirror.target import Target

REPORT_S = 2.0  # between the entries for a partition without changes
TAKEOVER_S = 6.0  # after which the job state of another mirror counts as abandoned
PROMOTION_S = 60.0  # the same in a frozen topic, where a promotion may be reading it
RETRY_S = 1.0  # after a failure
REFUSED_S = 5.0  # after a denial
KEEP_JOBS = "set its min_compaction_lag_ms above the mirror's lag"
META_LANE = 0  # has the list of topics


class Selected(NamedTuple):
    """The topics of a mirror.

    Attributes:
        uncopied: The names of those that may have results, and no copy that follows them.
        frozen: The names of those that a promotion has frozen in the source.
    """

    following: Sequence[Pair] = ()
    uncopied: Sequence[str] = ()
    frozen: Collection[str] = ()


class JobCopier:
    """``warn`` receives each problem. ``relist`` returns once the caller follows the topics that the source has now.

    ``once_copied`` marks the writes after a complete cut. It is "missing" if the cut omits topics of the mirror.
    ``taken_back`` then names the topics whose early progress a promotion is going to take back.

    Attributes:
        with_timers: The topics in which a timer or schedule was read.
        refused: Whether ``run`` lacks a permission, or None while that is unknown.
    """

    def __init__(
        self,
        source: JobSource,
        target: Target,
        selection: Selection,
        warn: Callable[[str], None],
        relist: Callable[[], Awaitable[None]] | None = None,
        *,
        once_copied: Results = "copied",
        taken_back: Collection[str] = (),
    ) -> None:
        self._taken_back = taken_back
        self._once_copied = once_copied
        self._source = source
        self._target = target
        self._selection = selection
        self._messages = CutMessages(source, target, warn)
        self._requests = CutRequests()
        self._incomplete_since = inf  # when the first cut ended that no complete one has followed
        self._writer = JobWriter(target, self._refused)
        self._warn = warn
        self._relist = relist
        self._topics_version = self._listed_version = -1  # as last read, and before the last call of ``relist``
        self._relisted = False  # for the items and requests that are due, so no others may join them
        self._denied: dict[str, str] = {}  # the topics that ``run`` leaves out, with the reasons
        self._access_check_at = inf
        self._copies_nothing = False  # it is refused, and the standby has never had job state
        self._partitions: dict[Numbered, JobPartition] = {}  # by their place in the target
        self._feeds: dict[int, JobFeed] = {}
        self.with_timers: set[str] = set()
        self.refused: bool | None = None

    async def run(self, selected: Callable[[], Selected], pace: Pace) -> None:
        """Copy until cancelled."""
        while True:
            began = monotonic()
            try:
                await self._check_access(selected().following)
                cut = await self.cycle(self._without_denied(selected()), pace)
                self.refused = bool(self._denied)
                self._copies_nothing = False
                if cut is not None:
                    self._warn_of(cut)
            except CorgiError as error:
                await self._fail(error, selected().following)
            waiting = self._relisted or any(one.new for one in self._partitions.values())
            await asyncio.sleep(began + (pace.jobs_s / 2 if waiting else pace.jobs_s) - monotonic())

    async def next_cut(self) -> list[str] | None:
        """Wait until ``run`` has copied a new cut as far as it can, and return the topics and partitions that it lacks.

        Return None if this mirror copies no job state, so that the caller has to wait for the messages.
        Raises CorgiError.
        """
        return None if self._copies_nothing else await self._requests.add()

    def consumer_groups(self) -> Iterator[tuple[str, set[str]]]:
        """Yield the topic of each partition, with the consumer groups whose job state was read in it."""
        return ((one.target.name, one.groups) for one in self._partitions.values())

    def incomplete(self) -> list[str]:
        """Return the partitions whose job state differs from what the latest cycle has read."""
        partitions = self._partitions.values()
        return [one.name for one in partitions if not one.is_complete]

    def with_leftovers(self) -> list[str]:
        """Return the topics that keep doubtful timers, or lack doubtful deduplication IDs."""
        return sorted({one.target.name for one in self._partitions.values() if one.has_leftovers})

    @property
    def is_fenced(self) -> bool:
        """Whether another writer has taken over one of the partitions."""
        return any(one.fenced for one in self._partitions.values())

    def insist(self) -> None:
        """Make the next cycle take back the partitions that another writer has taken over."""
        for one in self._partitions.values():
            if one.fenced:
                one.fenced = False
                one.retry_at = 0.0

    async def cycle(self, topics: Selected, pace: Pace, patience_s: float = inf, *, final: bool = False) -> Cut | None:
        """Read the changes, and write those of the previous cycle. Return the cut that they were written after, if any.

        It waits up to ``patience_s`` for the cut's messages. A ``final`` cycle always reads a cut, and does not wait
        for a later one if that is incomplete. Raises CorgiError, and then starts again.
        """
        try:
            self._follow(topics.following)
            await self._take_over(topics.frozen)
            owned = [one for one in self._partitions.values() if one.round is not None]
            if not self._relisted:
                self._requests.begin_cut()
                for one in owned:
                    one.begin_cycle()
            if fenced := [one for one in self._partitions.values() if one.fenced]:
                await self._leave_to_other_mirror(fenced, topics, pace)
                return None
            now = monotonic()
            writing = [one for one in owned if one.needs_write(now)]
            needs_cut = final or bool(self._requests.due) or any(one.needs_cut for one in writing)
            ends = await self._read_lanes(confirm=needs_cut or bool(writing)) if owned or needs_cut else {}
            self._source.check_same([source for source, _ in topics.following])
            if not needs_cut:
                self._relisted = False
                await self._write_due(writing, "")
                return None
            if await self._relist_changed_topics():
                return None
            cut = await self._messages.wait(ends, pace, patience_s)
            cut.missing += topics.uncopied
            return await self._write_after(cut, writing, 0.0 if final else pace.stall_s)
        except CorgiError:
            for one in self._partitions.values():
                one.forget()
            self._feeds = {}
            self._relisted = False
            raise

    async def _leave_to_other_mirror(self, fenced: list[JobPartition], topics: Selected, pace: Pace) -> None:
        """Copy only new timers, so that one of two mirrors that each own some partitions takes all of them over.

        A request for a cut is answered once the other mirror has copied newer job state.
        """
        self._relisted = False
        if shared := [one for one in fenced if Selection.of(one.target.config) != self._selection]:
            self._warn(f"the job state is not copied: a mirror with another selection copies {shared[0].topic.name}")
        self._requests.begin_cut()
        if len(fenced) < len(self._partitions):
            await self._read_lanes(confirm=bool(self._requests.due))
        if not self._requests.due:
            return
        waited_s = monotonic() - self._requests.added_at
        found = await self._target.describe((one.target, one.number) for one in fenced)
        current = {place for place, info in found.items() if 0 <= info.jobs_behind_ms < waited_s * 1000}
        missing = [one.name for one in self._partitions.values() if one.lacks_timers and one.place not in current]
        if not missing or waited_s >= TAKEOVER_S + pace.stall_s:
            self._requests.answer([*missing, *topics.uncopied] or None)

    async def _relist_changed_topics(self) -> bool:
        """Return True if the cut has to be read again, because the source may have new topics."""
        if self._relist is None or self._relisted or self._topics_version == self._listed_version:
            self._relisted = False
            return False
        await self._relist()
        self._listed_version = self._topics_version
        self._relisted = True
        return True

    def _follow(self, topics: Sequence[Pair]) -> None:
        before, self._partitions = self._partitions, {}
        for source, target in topics:
            for number, leader in enumerate(source.leaders[: len(target.groups)]):
                one = before.get((target.topic, number))
                if one is None:
                    one = JobPartition(source, (self._source.topic_id(source), number), leader.lane, target)
                one.target = target
                one.can_have_gaps |= self._source.deletes_settled(source.name)
                self._partitions[one.place] = one

    # -- problems -----------------------------------------------------------------------------------------------------

    async def _fail(self, error: CorgiError, topics: Sequence[Pair]) -> None:
        """Report the failure of a cycle, and pause."""
        self._warn(f"the job state is not copied: {error.message}")
        is_denied = error.code == "permission-denied"
        if is_denied:
            self.refused = True
            self._copies_nothing = await self._has_never_copied(topics)
            self._denied = {}
            self._access_check_at = monotonic()
        self._requests.begin_cut()
        self._requests.answer(None if self._copies_nothing else error)
        await asyncio.sleep(REFUSED_S if is_denied else RETRY_S)

    async def _has_never_copied(self, topics: Sequence[Pair]) -> bool:
        try:
            return not await has_copied_jobs(self._target, topics)
        except CorgiError:
            return self._copies_nothing

    async def _check_access(self, topics: Sequence[Pair]) -> None:
        """After a denial, find the topics that cause it. Later, check whether they still do."""
        if monotonic() < self._access_check_at:
            return
        if self._denied:
            topics = [pair for pair in topics if pair[0].name in self._denied]
        elif self._copies_nothing:
            topics = []
        self._denied = await denied_topics(self._source, self._target, topics)
        self._access_check_at = monotonic() + REFUSED_S if self._denied else inf
        for name, reason in self._denied.items():
            self._warn(f"the job state of {name} is not copied: {reason}")

    def _without_denied(self, topics: Selected) -> Selected:
        allowed = [pair for pair in topics.following if pair[0].name not in self._denied]
        return Selected(allowed, [*topics.uncopied, *self._denied], topics.frozen)

    def _warn_of(self, cut: Cut) -> None:
        if cut.gaps:
            self._warn(f"the source deletes jobs of {cut.gaps[0]} faster than they are copied; {KEEP_JOBS}")
        if cut.missing:
            self._warn(lacking_text(cut.missing))

    # -- taking over --------------------------------------------------------------------------------------------------

    async def _take_over(self, frozen: Collection[str]) -> None:
        now = monotonic()
        wanted = [one for one in self._partitions.values() if one.round is None]
        if not any(now >= one.retry_at for one in wanted):  # all together, so that there is a cycle that has read all
            return
        if not self._feeds:  # a takeover holds the log start back, so first check that both clusters can be read
            for lane, some in grouped(lambda one: one.lane, wanted).items():
                await self._source.job_feed(lane).check_access([one.source for one in some])
            for group, some in grouped(lambda one: one.group, wanted).items():
                await self._target.job_feed(group).check_access([one.place for one in some])
        found = await self._target.describe((one.target, one.number) for one in wanted)
        for one in wanted:
            info = found.get(one.place)  # None until a new partition is open
            one.retry_at = now + (RETRY_S / 10 if info is None else RETRY_S)
            if info is None:
                continue
            if one.fenced and 0 <= info.jobs_behind_ms < TAKEOVER_S * 1000:
                continue
            if one.fenced and one.topic.name in frozen and now < one.fenced_at + PROMOTION_S:
                self._warn(f"the job state waits for the promotion of {one.topic.name}, which is frozen")
                continue
            one.take_over(info, monotonic())
        await self._writer.write({one: [] for one in wanted if one.round is not None})
        taken = grouped(lambda one: one.group, [one for one in wanted if one.round is not None])
        await together(self._read_target(group, partitions) for group, partitions in taken.items())

    async def _read_target(self, group: int, partitions: list[JobPartition]) -> None:
        places = [one.place for one in partitions]
        async for page in self._target.job_feed(group).read(places, places, confirm=True):
            for topic, number, item in page.changes:
                one = self._partitions[topic, number]
                deletion = deletion_of(item)
                if one.surplus is not None and deletion is not None and self._is_selected(item):
                    one.surplus[deletion] = _digest(item)
                    one.note_copied(item)

    # -- reading ------------------------------------------------------------------------------------------------------

    async def _read_lanes(self, *, confirm: bool) -> dict[JobPartition, int]:
        """Read all lanes, and return the source's end offsets."""
        ends: dict[JobPartition, int] = {}
        lanes = grouped(lambda one: one.lane, self._partitions.values())
        lanes.setdefault(META_LANE, [])
        await together(self._read_lane(lane, some, ends, confirm=confirm) for lane, some in lanes.items())
        return ends

    async def _read_lane(
        self, lane: int, partitions: list[JobPartition], ends: dict[JobPartition, int], *, confirm: bool
    ) -> None:
        began = monotonic()
        by_source = {one.source: one for one in partitions}
        fresh = [one.source for one in partitions if one.surplus is not None]
        if lane not in self._feeds:
            self._feeds[lane] = self._source.job_feed(lane)
        cleaned = [one for one in partitions if one.round is not None and one.can_have_gaps]
        keep = [(*one.source, one.copied_end) for one in cleaned]
        async for page in self._feeds[lane].read(list(by_source), fresh, confirm=confirm, keep=keep):
            if lane == META_LANE:
                self._topics_version = page.topics_version
            for one, end in zip(partitions, page.ends, strict=True):
                ends[one] = end
                one.source_end = end
                if one.is_absent:
                    one.forget()
                elif page.restarted and one.round is not None and one.surplus is None:
                    one.start_again()
            await self._writer.write(self._sort(page, by_source))
        for one in partitions:
            if one.round is not None:
                for deletion in one.surplus or ():
                    one.defer(deletion)
                one.surplus = None
                one.read_at = began

    def _sort(self, page: Page, by_source: dict[Numbered, JobPartition]) -> dict[JobPartition, list[Item]]:
        """Keep the items that must wait, and return the new timers."""
        timers: dict[JobPartition, list[Item]] = {}
        successors: dict[JobPartition, dict[bytes, CopiedTimer]] = {}
        for topic, number, item in page.changes:
            one = by_source[topic, number]
            if one.round is None or not self._is_selected(item):
                continue
            self._note(one, item)
            deletion = None if one.surplus is None else deletion_of(item)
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

    def _note(self, one: JobPartition, item: Item) -> None:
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

    async def _write_after(self, cut: Cut, writing: list[JobPartition], grace_s: float) -> Cut | None:
        """Write the successors and the due items. Return None if those still wait for a complete cut."""
        partitions = list(self._partitions.values())
        reached = [one for one in partitions if one not in cut.behind]
        for one in reached:
            one.find_doubtful()
        await self._write_successors([one for one in reached if not one.doubtful])
        cut.missing += self._unread()
        if cut.lacking:
            self._incomplete_since = min(self._incomplete_since, monotonic())
            if monotonic() < self._incomplete_since + grace_s:
                return None
        await self._resolve_doubts(reached, cut)
        if cut.lacking:
            cut.missing = list(dict.fromkeys([*cut.missing, *[one.name for one in partitions if one.lacks_timers]]))
            await self._write_early(writing, cut)
        elif any(one.lacks_timers for one in partitions):  # a write has just failed, so the next cut is incomplete
            return None
        else:
            await self._write_complete(writing)
        self._requests.answer(cut.lacking)
        return cut

    def _unread(self) -> list[str]:
        """Return the partitions that have to be read again, for example after a refused write."""
        return [one.name for one in self._partitions.values() if one.lacks_timers and not one.successors]

    async def _resolve_doubts(self, reached: list[JobPartition], cut: Cut) -> None:
        """Make the doubtful items harmless, and write the successors.

        Even after a complete cut, one successor may be the result of another's predecessor, and its write may fail.
        """
        doubted = [one for one in reached if one.doubtful]
        if not doubted:
            return
        await self._writer.write_stand_ins([one for one in doubted if one.has_doubtful_names])
        for one in doubted:
            if cut.lacking or one.topic.name in self._taken_back:
                one.drop_doubtful()
        await self._write_successors(reached)

    async def _write_successors(self, partitions: list[JobPartition]) -> None:
        """A schedule that moves is deleted in one partition and added in another, so neither goes without the other."""
        ready = {one for one in partitions if one.read_at is not None}
        others = [one for one in self._partitions.values() if one not in ready and one.lacks_timers]
        waiting = {one.topic.name for one in others if one.may_move_schedule}
        await self._writer.write_successors(
            [one for one in partitions if not (one.topic.name in waiting and one.may_move_schedule)]
        )

    async def _write_complete(self, writing: list[JobPartition]) -> None:
        self._incomplete_since = inf
        for one in self._partitions.values():
            one.catch_up()
        unconfirmed = [one for one in self._partitions.values() if one.needs_confirmation]
        await self._write_due(list(dict.fromkeys([*writing, *unconfirmed])), self._once_copied)
        for one in self._partitions.values():
            if one.topic.name not in self._taken_back:
                one.clear_doubts()

    async def _write_early(self, writing: list[JobPartition], cut: Cut) -> None:
        for one in writing:
            if one in cut.behind:
                one.withhold()
            else:
                one.catch_up()
        await self._write_due(writing, "missing")

    async def _write_due(self, partitions: list[JobPartition], results: Results) -> None:
        partitions = [one for one in partitions if one.round is not None]
        for one in partitions:
            one.is_early |= results == "missing"
        await self._writer.write({one: one.due for one in partitions}, results, completes=True)
        for one in partitions:
            if one.round is not None:
                one.note_due_copied(results)
                one.report_at = monotonic() + REPORT_S

    def _refused(self, one: JobPartition, error: CorgiError) -> None:
        """Take a partition over again later."""
        one.forget()
        one.retry_at = monotonic() + RETRY_S
        one.fenced = error.code == "mirror-conflict"
        one.fenced_at = monotonic()
        if not error.code.startswith("mirror-") and error.code != "unknown-topic":
            self._warn(f"the job state of {one.target.name} is not copied: {error.message}")


def _digest(item: Item) -> bytes:
    return blake2b(job_state.encode(item), digest_size=16).digest()
