"""The job state in a promotion: checking that it no longer changes in the source, and copying it a last time."""

from collections.abc import Collection, Sequence

from corgi.base.errors import CorgiError
from corgi.base.ids import TopicId
from corgi.base.mirroring import job_state
from corgi.base.mirroring.job_state import Item, Reclaimed
from corgi.base.mirroring.mirrors import Results
from corgi.base.support.formatting import format_duration
from corgi.mirror.group_labels import own_groups
from corgi.mirror.job_access import Pair
from corgi.mirror.job_feed import Numbered
from corgi.mirror.jobs import JobCopier, Selected
from corgi.mirror.pace import Pace
from corgi.mirror.plan import Selection
from corgi.mirror.source import JobSource
from corgi.mirror.target import Target
from corgi.wire.messages import TopicInfo
from corgi.wire.mirror_messages import MirrorInfo

CYCLES_MAX = 5  # after each takeover
TAKEOVERS_MAX = 20  # a running mirror can write between the reading of a round and its use
PATIENCE_S = 2.0  # for messages, which the promotion has waited for already
PACE = Pace(stall_s=PATIENCE_S / 4)
LEFTOVERS = (
    "keeps the delayed messages that have just fired or were just cancelled, and lacks the latest deduplication IDs, "
    "because their jobs may have results that were not copied"
)
JOB_STATE = "settlements, retries, pauses, delayed messages, schedules and deduplication IDs"


class JobPromotion:
    """The methods add to ``problems`` and ``warnings``. They raise CorgiError if a cluster cannot be read."""

    def __init__(
        self, source: JobSource, target: Target, topics: Sequence[Pair], problems: list[str], warnings: list[str]
    ) -> None:
        self._source = source
        self._target = target
        self._problems = problems
        self._warnings = warnings
        self._topics = topics
        self._copies: dict[TopicId, TopicInfo] = {source.topic_id(one): copy for one, copy in self._topics}
        self._lanes: dict[int, list[Numbered]] = {}
        for one, _ in self._topics:
            for number, leader in enumerate(one.leaders):
                self._lanes.setdefault(leader.lane, []).append((source.topic_id(one), number))
        self._feeds = {lane: source.job_feed(lane) for lane in self._lanes}

    async def watch(self) -> bool:
        """Begin to watch the source. Return False, with a problem, if the job state may not or cannot be copied."""
        try:
            await self._check_target()
            for lane, partitions in self._lanes.items():
                _ = [page async for page in self._feeds[lane].read(partitions, (), confirm=True)]
        except CorgiError as error:
            if error.code != "permission-denied":
                raise
            self._problems.append(f"{JOB_STATE} are not copied, which only --force accepts: {error.message}")
            return False
        return True

    async def check_quiet(self) -> None:
        """Report the topics whose job state has changed in the source since ``watch``."""
        changed: set[str] = set()
        for lane, partitions in self._lanes.items():
            async for page in self._feeds[lane].read(partitions, (), confirm=True):
                if page.restarted:
                    raise CorgiError("not-leader", "a leader of the source changed; try again")
                changed |= {self._copies[topic].name for topic, _, item in page.changes if self._counts(topic, item)}
        self._problems += [f"the jobs of {name} are still being worked on in the source" for name in sorted(changed)]

    async def copy(
        self, frozen: Collection[str], uncopied: Sequence[str], once_copied: Results, taken_back: Collection[str]
    ) -> list[str]:
        """Take over from the mirror, and copy until nothing differs. Return the incomplete topics and partitions.

        ``frozen`` names the frozen topics, and ``uncopied`` those that may have results and have no copy.
        ``once_copied`` and ``taken_back`` are as for ``JobCopier``.
        """
        lacking: list[str] = []
        for selection, topics in self._by_selection().items():
            copier = JobCopier(
                self._source,
                self._target,
                selection,
                self._problems.append,
                once_copied=once_copied,
                taken_back=taken_back,
            )
            lacking += await _complete(copier, Selected(topics, uncopied))
            if incomplete := [*lacking, *copier.incomplete()]:
                self._problems.append(f"the job state of {incomplete[0]} could not be copied completely")
            self._warnings += [
                f"the schedules and delayed messages of {name} also fire in the source, until it is stopped"
                for name in sorted(copier.with_timers.difference(frozen))
            ]
            self._warnings += [f"{name} {LEFTOVERS}" for name in copier.with_leftovers()]
            await self._warn_of_own_groups(copier, [copy for _, copy in topics])
        return lacking

    def _by_selection(self) -> dict[Selection, list[Pair]]:
        by_selection: dict[Selection, list[Pair]] = {}
        for pair in self._topics:
            by_selection.setdefault(Selection.of(pair[1].config), []).append(pair)
        return by_selection

    async def _warn_of_own_groups(self, copier: JobCopier, copies: Sequence[TopicInfo]) -> None:
        by_id = await own_groups(self._target, copies)
        own = {copy.name: by_id.get(copy.topic, set()) for copy in copies}
        shared = {(topic, name) for topic, groups in copier.consumer_groups() for name in groups & own[topic]}
        self._warnings += [
            f"the consumer group {name} keeps its own progress in {topic}; jobs that it did in the source can run again"
            for topic, name in sorted(shared)
        ]

    async def _check_target(self) -> None:
        by_group: dict[int, list[Numbered]] = {}
        for _, copy in self._topics:
            for number, group in enumerate(copy.groups):
                by_group.setdefault(group, []).append((copy.topic, number))
        for group, partitions in by_group.items():
            await self._target.job_feed(group).check_access(partitions)

    def _counts(self, topic: TopicId, item: Item) -> bool:
        group = job_state.group_of(item)
        is_selected = group is None or Selection.of(self._copies[topic].config).has_group(group)
        return is_selected and not isinstance(item, Reclaimed)


def unverified_jobs(copies: Sequence[MirrorInfo]) -> str:
    """Return the warning about the job state of partitions that are promoted without their source."""
    if any(copy.jobs_behind_ms < 0 for copy in copies):
        return f"{JOB_STATE} were not copied for every topic, so finished jobs can run again"
    behind_s = max(copy.jobs_behind_ms for copy in copies) / 1000
    return f"{JOB_STATE} are those of {format_duration(behind_s)} ago; work since then can be repeated"


async def _complete(copier: JobCopier, topics: Selected) -> list[str]:
    """Copy the job state, and start again if a mirror interferes. Return the topics that the last cut lacks."""
    lacking: list[str] = []
    for _ in range(TAKEOVERS_MAX):
        copier.insist()
        lacking = await _copy_until_equal(copier, topics)
        if not copier.is_fenced:
            break
    return lacking


async def _copy_until_equal(copier: JobCopier, topics: Selected) -> list[str]:
    lacking = [source.name for source, _ in topics.following]
    for _ in range(CYCLES_MAX):
        cut = await copier.cycle(topics, PACE, PATIENCE_S, final=True)
        if cut is not None:
            lacking = cut.lacking
        if copier.is_fenced or not (lacking or copier.incomplete()):
            break
    return lacking
