"""Promotion: verifying that copies are complete, and opening them for writing.

The steps are:
1. Freeze the topics in the source (``mirror.freezing``). If that is impossible, read the source twice, some time
   apart. Its end offsets and committed offsets must not move.
2. Wait until the copy has the same end offsets, and check that the source has not been truncated.
3. Copy the committed offsets and the settings a last time. Check that retention will delete no unread messages.
4. Change each topic's setting ``mirror``. Once that has reached a partition, it refuses every mirror.
5. Read the source again, because it may not have been frozen all the time, and record the handover as complete.

A failure before step 4 undoes the freeze. After that it stays, because the topic may have been promoted. Even a short
freeze stops the source's clients, so a planned promotion first looks for the obstacles that are already visible.

A forced promotion does as much of this as it can, and reports what it finds instead of refusing. The partitions
of a copy lag by different amounts, so it may have only a part of a transaction. A forced promotion therefore copies the
remaining messages itself, if it can reach the source. Such a source may be meant to stay in service, as in a drill, so
it is frozen only on request.
"""

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from corgi.base.errors import CorgiError
from corgi.base.ids import Offset
from corgi.base.mirroring import handover, mirrors
from corgi.base.mirroring.mirrors import CopiedCursor, MirrorEntry, Results
from corgi.base.support.formatting import format_duration
from corgi.mirror.denied_settings import Changes, removal_of, without_denied, write_permitted
from corgi.mirror.early_progress import early_topics, early_warning, in_opening_order, others_warning
from corgi.mirror.final_messages import FinalMessages, place_name
from corgi.mirror.final_offsets import FinalOffsets
from corgi.mirror.final_settings import OVERRIDDEN, final_settings
from corgi.mirror.freezing import TO_BE_FROZEN, Freezing, await_promises, freeze_after_promotion
from corgi.mirror.groups import read_offsets
from corgi.mirror.job_promotion import JobPromotion, unverified_jobs
from corgi.mirror.matching import DELETED, Matcher, Matching
from corgi.mirror.omitted_parts import parts_left_behind
from corgi.mirror.plan import Selection, companions
from corgi.mirror.remedies import NOT_READY, is_refused_login, remedy
from corgi.mirror.source import Bounds, Place, Position, Settings, Source
from corgi.mirror.target import Target, Write
from corgi.mirror.unread import retention_problems
from corgi.mirror.users import await_users
from corgi.wire.messages import TopicInfo

SHOWN_MAX = 5
PARTIAL_TRANSACTIONS = (
    "a transaction that wrote both to missing offsets and to other partitions is visible only in part"
)
STAYS_OPEN = "the source is running, and stays open; unless this is a drill, run: corgi mirror promote --freeze"
DENIALS = ("permission-denied", "invalid-argument")  # after which a topic is certainly not promoted
STALE_USERS = "the latest changes of the source's users were not copied; repeat them here"
UNCONFIRMED = (
    "run a mirror, and repair or exclude any topic in trouble; "
    "if the jobs of a topic publish nothing to the other topics, name it with --keep-progress"
)
UNREAD = (
    "let the consumer group read them, delete it in both clusters, or raise the retention in the source or with the "
    "mirror's --set; to give up those messages, use --force"
)


class Missing(NamedTuple):
    """Offsets from ``first`` up to ``end`` (exclusive) that the source had, and the copy lacks."""

    topic: str
    partition: int
    first: int
    end: int


@dataclass(slots=True)
class Promotion:
    """The result of a promotion. Only a forced one has ``problems``, and ``missing`` unless the source grew late.

    ``frozen`` has the topics that are frozen in the source. ``notes`` names the parts of queues that are left behind.
    """

    topics: list[str]
    missing: list[Missing] = field(default_factory=list)
    frozen: list[str] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)


class Waits(NamedTuple):
    """How long a promotion waits.

    Attributes:
        quiet: Waits between the two readings of a source that is not frozen.
        catch_up_s: For a copy that lags, and for the open transactions and spools of a frozen source.
        drain_s: For the jobs that workers have, before the freeze.
    """

    quiet: Callable[[], Awaitable[object]]
    catch_up_s: float
    drain_s: float = 0.0


async def promote_topics(
    target: Target,
    wanted: Selection,
    open_source: Callable[[str], AbstractAsyncContextManager[Source]],
    waits: Waits,
    *,
    force: bool = False,
    freeze: bool | None = None,
    keeps_progress: Callable[[str], bool] = lambda _: False,
    say: Callable[[str], None] = lambda _: None,
) -> Promotion:
    """Promote the mirrored topics that ``wanted`` selects. It can be repeated after a failure.

    ``open_source`` receives the address that a mirror has stored. If ``freeze`` is False, the source stays open, also
    later. If it is True, even the sources of topics that are already promoted are frozen. By default, only a running
    source of a forced promotion stays open. A forced promotion takes back early progress (ADR 61), and a planned one of
    only some topics refuses gaps, except in the topics that ``keeps_progress`` accepts. ``say`` receives each change of
    the source's freeze. Raises CorgiError "promotion-refused" before any topic is promoted, or "unknown-topic" if none
    is selected.
    """
    present = await target.topics()
    wanted = wanted.with_copied_parts(present)
    selected = [info for name, info in sorted(present.items()) if wanted.has_topic(name)]
    if not any(info.settings.mirror for info in selected):
        raise CorgiError("unknown-topic", "no mirrored topic is selected", hint="see: corgi mirror status")
    by_address: dict[str, list[TopicInfo]] = {}
    for info in selected:
        if info.settings.is_following:
            by_address.setdefault(info.settings.mirror_source, []).append(info)
    result = Promotion([info.name for topics in by_address.values() for info in topics])
    async with AsyncExitStack() as stack:
        promoters = {
            address: _Promoter(
                target, topics, wanted, waits, result, None if freeze is False else Freezing(target, say),
                force=force, only_if_lost=force and freeze is None, keeps_progress=keeps_progress,
            )
            for address, topics in by_address.items()
        }  # fmt: skip
        try:
            await _verify(
                promoters, lambda address: stack.enter_async_context(open_source(address)), result, force=force
            )
            for promoter in promoters.values():
                await promoter.promote()
        except BaseException:  # also an interruption
            for promoter in promoters.values():
                await promoter.abandon()
            raise
    if freeze:
        earlier = [info for info in selected if info.settings.mirror == mirrors.PROMOTED]
        frozen, warnings = await freeze_after_promotion(target, earlier, open_source, say)
        result.frozen += frozen
        result.warnings += warnings
    result.problems = list(dict.fromkeys(result.problems))
    result.warnings = list(dict.fromkeys(result.warnings))
    return result


async def _verify(
    promoters: Mapping[str, _Promoter], connect: Callable[[str], Awaitable[Source]], result: Promotion, *, force: bool
) -> None:
    """Do steps 1 to 3 for the source at each address. Without ``force``, raise CorgiError for any problem."""
    hint = NOT_READY
    for address, promoter in promoters.items():
        try:
            source = await connect(address)
            hint = await promoter.check_beforehand(source) or hint
            if force or not result.problems:
                hint = await promoter.verify(source) or hint
        except CorgiError as error:
            if is_refused_login(error):
                promoter.source_is_running()
            result.problems.append(f"the copy could not be verified: {error.message}")
            hint = remedy(error, (await promoter.messages.copies()).values())
        if force or not result.problems:
            hint = await promoter.check_retention() or hint
    if result.problems and not force:
        more = len(result.problems) - SHOWN_MAX
        shown = "; ".join(result.problems[:SHOWN_MAX])
        raise CorgiError("promotion-refused", f"{shown}; and {more} more" if more > 0 else shown, hint=hint)


class _Promoter:
    """The promotion of the copies from one source. It adds its findings to ``result``."""

    def __init__(
        self,
        target: Target,
        topics: Sequence[TopicInfo],
        wanted: Selection,
        waits: Waits,
        result: Promotion,
        freezing: Freezing | None,
        *,
        force: bool,
        only_if_lost: bool,
        keeps_progress: Callable[[str], bool],
    ) -> None:
        self._force = force
        self._is_independent = keeps_progress  # accepts the topics that have no results in a topic in trouble
        self._freezing = freezing
        self._only_if_lost = only_if_lost  # a source that is running is not frozen
        self.messages = FinalMessages(target, topics, waits.catch_up_s, result.problems)
        self._matching = Matching()
        self._listed: Collection[str] | None = None  # the source's topics, if it was reached
        self._begun: set[str] = set()  # the topics that may have been promoted
        self._confirmed_before: set[str] = set()  # the topics without early progress before a planned promotion
        self._target = target
        self._topics = topics
        self._wanted = wanted
        self._waits = waits
        self._result = result
        self._source: Source | None = None  # once its offsets were read
        self._selections: dict[Selection, list[TopicInfo]] = {}
        for info in topics:
            self._selections.setdefault(Selection.of(info.config), []).append(info)
        self._mirrored: list[Selection] = []  # the same, with the parts of queues
        self._bounds: dict[Place, Bounds] = {}
        self._jobs_copied = False
        self._settings: dict[str, Settings] = {}  # the source's, of the topics whose settings can be copied
        self._changes: dict[str, dict[str, str | None]] = {}

    @property
    def _positions(self) -> list[Position]:
        return self._matching.positions

    def _keeps_progress(self, name: str) -> bool:
        return not self._force or self._is_independent(name)

    async def promote(self) -> None:
        """Do steps 4 and 5."""
        result = self._result
        copies = await self.messages.copies()
        present = await self._target.topics()
        early = early_topics(copies)
        left = [present[name] for name in sorted(self._matching.left) if name in present]
        about_others = await others_warning(self._target, left) if result.problems else []
        await self._note_parts()
        for info in in_opening_order(self._topics, copies):
            changes = self._last_changes(present.get(info.name, info))
            if self._freezing is not None and handover.source_history(info.config):
                changes[handover.HANDOVER] = handover.PENDING
            is_kept = self._keeps_progress(info.name)
            if info.name in early and is_kept:
                changes[mirrors.KEPT_PROGRESS] = "true"
            await self._open(info.name, changes)
            if info.name in early.keys() - self._confirmed_before:
                result.warnings.append(early_warning(info.name, early[info.name], is_kept=is_kept))
        await self._complete()
        result.warnings += about_others
        promoted_at = await self._target.promoted_ends(self._topics)  # a mirror may have written since ``copies``
        copies = {place: replace(copy, end=Offset(promoted_at.get(place, copy.end))) for place, copy in copies.items()}
        ends = {place: bounds.stable for place, bounds in self._bounds.items()}
        if self._source is not None:
            try:
                ends = {place: bounds.end for place, bounds in (await self._source.bounds(self._positions)).items()}
            except CorgiError as error:
                result.warnings.append(f"the source could not be checked again after the promotion: {error.message}")
        for place, copy in copies.items():
            if (end := ends.get(place, copy.source_end)) > copy.end:
                result.missing.append(Missing(*place, copy.end, end))
        silent = [copy.silent_ms for place, copy in copies.items() if place not in ends]
        if silent:
            when = "never" if min(silent) < 0 else f"last {format_duration(max(silent) / 1000)} ago"
            result.warnings.append(f"the mirror reached the source {when}; anything written there since is missing too")
        if len(copies) > 1 and (silent or any((one.topic, one.partition) in copies for one in result.missing)):
            result.warnings.append(PARTIAL_TRANSACTIONS)
        result.warnings += [
            f"{place_name(place)} keeps the offsets {copies[place].start} to {bounds.start - 1} "
            "that the source has deleted"
            for place, bounds in self._bounds.items()
            if copies[place].start < bounds.start <= copies[place].end
        ]
        if not self._jobs_copied and self._topics[0].settings.follows_jobs:
            result.warnings.append(unverified_jobs(list(copies.values())))

    async def _note_parts(self) -> None:
        """Name the parts of queues that a forced promotion leaves behind. A planned one has refused to."""
        if self._force:
            with suppress(CorgiError):
                result = self._result
                result.notes += await parts_left_behind(self._target, self._topics, result.topics, self._listed)

    async def _open(self, name: str, changes: Mapping[str, str | None]) -> None:
        self._begun.add(name)
        try:
            await self._target.alter(name, 0, changes)
        except CorgiError as error:
            if error.code in DENIALS:
                self._begun.remove(name)
            raise

    def source_is_running(self) -> None:
        """Record that the source has answered."""
        if self._only_if_lost and handover.source_history(self._topics[0].config):
            self._freezing = None
            self._result.warnings.append(STAYS_OPEN)

    async def abandon(self) -> None:
        """Undo the freeze of the topics that were not promoted. This never raises CorgiError."""
        if self._freezing is not None:
            await self._freezing.undo(keep=self._begun)

    async def check_beforehand(self, source: Source) -> str:
        """Find the problems that show without a freeze. Return their remedy, or "". Raises CorgiError."""
        problems = self._result.problems
        present = await self._target.topics()
        self._mirrored = [one.with_copied_parts(present) for one in self._selections]
        matcher = Matcher(self._target, self._is_selected, self._is_wanted, problems)
        self._matching = await matcher.match(source, self._topics, self._result.topics)
        self._listed = list(self._matching.partition_counts)
        self.source_is_running()
        await self._check_parts()
        if self._force:
            return ""
        early = early_topics(await self.messages.copies())
        self._confirmed_before = {info.name for info in self._topics} - early.keys()
        await self.messages.check_stopped()
        if problems or self._freezing is None or source.freezer is None:
            return ""
        await self._watch_jobs(source)
        problems += await await_promises(source, self._positions, self._waits.catch_up_s)
        if not problems:
            bounds = await source.bounds(self._positions)
            copies = await self.messages.copy_rest(source, self._positions, bounds)
            await self.messages.check_complete(source, self._positions, bounds, copies, has_grown=True)
        hint = await self._check_gaps(source)
        if problems:
            return hint
        names = {at.topic.name for at in self._positions}
        offsets = FinalOffsets(source, self._target, problems, self._result.warnings, self._result.notes)
        for selection, topics in self._selections.items():
            await offsets.check(topics, selection)
        await self._copy_settings(source, names)
        return "" if problems else await self.check_retention()

    async def verify(self, source: Source) -> str:
        """Do steps 1 to 3. Return a remedy for the problems, or "". Raises CorgiError if a cluster cannot be read."""
        force = self._force
        problems = self._result.problems
        if not await await_users(source, self._target, 0.0 if force else self._waits.catch_up_s):
            self._result.warnings.append(STALE_USERS)
        frozen = await self._freeze(source)
        jobs = await self._watch_jobs(source)
        is_frozen = all(at.topic.name in frozen for at in self._positions)
        grown = [] if is_frozen else await self._check_quiet(source, jobs)
        self._bounds = bounds = await source.bounds(self._positions)
        self._source = source
        problems += [
            f"{place_name(place)} has an open transaction" for place, one in bounds.items() if one.stable < one.end
        ]
        if problems and not force:
            return ""
        if force or frozen:
            copies = await self.messages.copy_rest(source, self._positions, bounds)
        else:
            copies = await self.messages.catch_up(bounds)
        await self.messages.check_complete(source, self._positions, bounds, copies, has_grown=bool(grown))
        hint = await self._check_gaps(source)
        if force or not problems:
            await self._copy_last_changes(source, jobs, frozen)
        return hint

    async def _check_parts(self) -> None:
        """Report the parts of queues that this promotion leaves behind. Without results, workers could store none."""
        opened = {name for name, info in (await self._target.topics()).items() if not info.settings.is_following}
        findings = self._result.warnings if self._force else self._result.problems
        for info in self._topics:
            needed = companions(info, self._listed or ())
            if left := [name for name in needed if not (name in opened or self._is_wanted(name))]:
                findings.append(f"the jobs of {info.name} need {' and '.join(left)}; mirror and promote these too")
        if not self._force:
            findings += await parts_left_behind(self._target, self._topics, self._result.topics, self._listed)

    async def _check_gaps(self, source: Source) -> str:
        """Wait until a mirror has confirmed the gaps that this promotion cannot. Return the remedy, or "".

        It cannot copy results in the topics that it leaves. Without this check:
        1. It removes the timers that would repeat the jobs in a gap, because those must not run twice.
        2. It fails before it has opened the topic.
        3. The source is lost. The standby has neither the jobs nor their results.
        """
        is_partial = not self._force and self._matching.left
        if not is_partial or self._result.problems or source.jobs is None:
            return ""
        names = {info.name for info in self._topics if not self._is_independent(info.name)}
        cleaned = {info.name for info in self._topics if info.settings.settling_groups}
        cleaned.update(filter(source.jobs.deletes_settled, names))
        return "" if await self.messages.check_gaps(names, cleaned) else UNCONFIRMED

    async def _freeze(self, source: Source) -> Collection[str]:
        """Freeze as many topics as possible, and return their names."""
        if self._freezing is None:
            return ()
        result, waits = self._result, self._waits
        topics = list({at.topic.name: at.topic for at in self._positions}.values())
        await source.topics()  # for their freezes
        findings = await self._freezing.freeze(source, topics, waits.drain_s, waits.catch_up_s, force=self._force)
        result.problems += findings.problems
        result.warnings += findings.warnings
        if frozen := self._freezing.frozen:
            after = await source.topics()
            self._listed = list(after)  # a job can have become the first dead letter meanwhile
            counts = self._matching.partition_counts
            changed = [name for name, one in after.items() if len(one.leaders) != counts.get(name)]
            late = [name for name in sorted(changed) if self._is_wanted(name)]
            result.problems += [f"the source's {name} was created or expanded meanwhile; try again" for name in late]
            await self._check_parts()  # likewise the first step
            result.warnings += await self._uncommitted(source)
        return frozen

    async def _uncommitted(self, source: Source) -> list[str]:
        """Return a warning for each consumer group whose members were still reading at the freeze."""
        assert source.freezer is not None
        busy = set(await source.freezer.busy_groups())
        reading = {cursor.group for _, cursor in await self._committed(source)} if busy else set()
        return [
            f"the consumer group {name} still has members in the source; what they have not committed is read again"
            for name in sorted(busy & reading)
        ]

    async def _check_quiet(self, source: Source, jobs: JobPromotion | None) -> list[str]:
        """Report what changes in the source within the quiet time, and return the topics that grow."""
        problems = self._result.problems
        before, committed = await source.bounds(self._positions), await self._committed(source)
        await self._waits.quiet()
        after = await source.bounds(self._positions)
        grown = sorted({place[0] for place in after if after[place].end != before[place].end})
        problems += [f"the source's {name} still grows" for name in grown]
        moved = sorted({cursor.group for _, cursor in committed ^ await self._committed(source)})
        problems += [f"the consumer group {name} still commits in the source" for name in moved]
        if jobs is not None:
            await jobs.check_quiet()
        return grown

    async def _complete(self) -> None:
        """Record the handover of the frozen topics as complete, and say what becomes of the others."""
        if self._freezing is None:
            return
        result, frozen = self._result, self._freezing.frozen
        result.frozen += sorted(frozen)
        try:
            await self._freezing.confirm()
        except CorgiError as error:
            result.warnings.append(f"the freeze could not be confirmed after the promotion: {error.message}")
        left = {info.name for info in self._topics if handover.source_history(info.config)} - frozen
        if left - self._freezing.refused:
            result.warnings.append(TO_BE_FROZEN)

    async def check_retention(self) -> str:
        """Report the consumer groups that would lose unread messages. Return the remedy, or "" if there are none."""
        try:
            found = await retention_problems(self._target, self._topics, self._changes)
        except CorgiError as error:
            finding = f"the retention of the copy could not be checked: {error.message}"
            if error.code == "permission-denied":  # a mirror's user needs no Read on the copy
                self._result.warnings.append(f"{finding}; it may delete messages that a consumer group has not read")
                return ""
            self._result.problems.append(finding)
            return error.hint
        self._result.problems += found
        return UNREAD if found else ""

    def _last_changes(self, info: TopicInfo) -> dict[str, str | None]:
        """Return the change that promotes a topic. It repeats the settings, which a mirror may have set back since."""
        changes = dict(self._changes.get(info.name, {}))
        if info.name in self._settings:
            changes |= final_settings(info.name, info.config, self._settings[info.name]).changes
        changes |= dict.fromkeys(info.config.keys() & {OVERRIDDEN, handover.HANDOVER, *mirrors.LABELS})
        return changes | {mirrors.STATE: mirrors.PROMOTED}

    async def _watch_jobs(self, source: Source) -> JobPromotion | None:
        if source.jobs is None:
            return None
        topics = {at.topic.name: at.topic for at in self._positions}
        pairs = [(topics[info.name], info) for info in self._topics if info.name in topics]
        jobs = JobPromotion(source.jobs, self._target, pairs, self._result.problems, self._result.warnings)
        return jobs if await jobs.watch() else None

    def _is_selected(self, name: str) -> bool:
        return any(one.has_topic(name) for one in self._mirrored)

    def _is_wanted(self, name: str) -> bool:
        return self._wanted.has_topic(name) and self._is_selected(name)

    async def _committed(self, source: Source) -> set[tuple[Place, CopiedCursor]]:
        listed = (await source.groups()).with_offsets
        topics = set(self._result.topics)
        names = {name for one in self._selections for name in one.groups_with_offsets(listed, topics)}
        found, _ = await read_offsets(source, sorted(names))
        return {
            (place, cursor)
            for place, cursors in found.items()
            for cursor in cursors
            if place[0] in topics and any(one.has_offsets(cursor.group, place[0]) for one in self._selections)
        }

    async def _copy_last_changes(self, source: Source, jobs: JobPromotion | None, frozen: Collection[str]) -> None:
        """Copy the log starts, settings, job state and committed offsets, which a mirror follows with a delay."""
        topics, infos = {at.topic.name: at.topic for at in self._positions}, {info.name: info for info in self._topics}
        starts = [
            Write(infos[name].groups[p], MirrorEntry(infos[name].topic, p, source_start=max(0, bounds.start)))
            for (name, p), bounds in self._bounds.items()
        ]
        if not self._result.problems and (failure := next(filter(None, await self._target.write(starts)), None)):
            raise failure
        await self._copy_settings(source, topics)
        once_copied: Results = "copied" if jobs is not None or source.jobs is None else ""
        taken_back: set[str] = set()
        if self._matching.left:
            once_copied = "missing"
            taken_back = {name for name in infos if not self._keeps_progress(name)}
        lacking = self._matching.uncopied
        if jobs is not None:
            lacking = await jobs.copy(frozen, lacking, once_copied, taken_back)
        self._jobs_copied = jobs is not None and not self._result.problems
        offsets = FinalOffsets(source, self._target, self._result.problems, self._result.warnings, self._result.notes)
        for selection, its in self._selections.items():
            continued = [info for info in its if info.name in topics]
            await offsets.copy(continued, selection, lacking, once_copied)

    async def _copy_settings(self, source: Source, names: Collection[str]) -> None:
        await source.topics()  # a Corgi source reads the settings with these
        found, present = await source.settings(sorted(names), self._target.replicas), await self._target.topics()
        for name in sorted(names):
            settings = complete = found.get(name, Settings({}, refusal=DELETED))
            config = present[name].config if name in present else {}
            changes, problem, warning = final_settings(name, config, settings)
            try:
                denied = await write_permitted(changes, partial(self._change_copy, name))
            except CorgiError as error:
                problem = f"the settings of {name} cannot be copied: {error.message}"
            else:
                settings = without_denied(settings, denied, config)
                changes.update(removal_of(denied))
            for setting in settings.dropped[len(complete.dropped) :]:
                if (notice := f"{name} lacks the source's setting {setting}") not in self._result.warnings:
                    self._result.warnings.append(notice)
            if problem:
                self._result.problems.append(problem)
                continue
            self._settings[name] = settings
            self._changes[name] = self._changes.get(name, {}) | changes
            self._result.warnings += [warning] if warning else []

    async def _change_copy(self, name: str, changes: Changes) -> None:
        if changes:
            await self._target.alter(name, 0, {**changes, mirrors.STATE: mirrors.FOLLOWING})
