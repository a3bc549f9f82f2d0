"""Committed offsets in a promotion: copying them a last time, and reporting those that cannot be copied."""

from collections.abc import Sequence

from corgi.base.mirroring.mirrors import Results
from corgi.mirror.denied_bookkeepers import copy_permitted, denial_note
from corgi.mirror.groups import GroupPass, copy_offsets, removed_offsets
from corgi.mirror.plan import Selection
from corgi.mirror.results import await_results
from corgi.mirror.source import Place, Source
from corgi.mirror.target import Target
from corgi.wire.messages import TopicInfo

PASSES_MAX = 10
PARTITIONS_SHOWN_MAX = 5


class FinalOffsets:
    """The methods add to the three lists of findings. They raise CorgiError if a cluster cannot be read."""

    def __init__(
        self, source: Source, target: Target, problems: list[str], warnings: list[str], notes: list[str]
    ) -> None:
        self._source = source
        self._target = target
        self._problems = problems
        self._warnings = warnings
        self._notes = notes

    async def check(self, topics: Sequence[TopicInfo], selection: Selection) -> None:
        """Copy once, before the freeze, to find obstacles. This confirms nothing, because timers are not copied yet."""
        self._report_groups(await self._copy_once(topics, selection, (), "missing"))

    async def copy(
        self, topics: Sequence[TopicInfo], selection: Selection, lacking: Sequence[str], once_copied: Results
    ) -> None:
        """Copy until a pass finds nothing to change. ``lacking`` names the topics known to lack results."""
        done = GroupPass(set(), set(), [], {})
        for _ in range(PASSES_MAX):
            done = await self._copy_once(topics, selection, lacking, once_copied)
            if done.failure is not None and done.failure.code != "mirror-conflict":
                raise done.failure
            if done.failure is None and (done.withheld or not done.differing):
                break
        else:
            names = ", ".join(sorted(done.differing)) or "consumer groups"
            self._problems.append(f"the offsets of {names} could not be copied")
        self._problems += [
            f"the results of the consumer group {name} may be among the missing messages; it keeps its earlier "
            "offsets, and gets the source's only where it had none"
            for name in sorted(done.withheld)
        ]
        self._report_groups(done)
        removed = await removed_offsets(self._source, self._target, topics, selection, await self._target.groups())
        self._warnings += [_removed_warning(name, places) for name, places in sorted(removed.items())]

    async def _copy_once(
        self, topics: Sequence[TopicInfo], selection: Selection, lacking: Sequence[str], once_copied: Results
    ) -> GroupPass:
        names = {info.name for info in topics}  # the other topics continue to follow the source

        async def missing_results() -> Sequence[str]:
            if lacking:
                return lacking
            return await await_results(self._source, self._target, names.__contains__, stall_s=0, with_stopped=True)

        async def copy(permitted: Selection) -> GroupPass:
            return await copy_offsets(
                self._source, self._target, topics, permitted, missing_results, final=True, once_copied=once_copied
            )

        done, permitted = await copy_permitted(self._source, self._target, topics, selection, copy)
        notes = map(denial_note, sorted(permitted.denied))
        self._notes += [note for note in notes if note not in self._notes]
        return done

    def _report_groups(self, done: GroupPass) -> None:
        self._problems += [
            f"the consumer group {name} has members here, but is further ahead in the source"
            for name in sorted(done.active)
        ]
        self._problems += [
            f"{text}; to leave it behind, run the mirror with --groups" for text in done.unreadable.values()
        ]
        self._warnings += [f"the progress of {name} as a share group is not copied" for name in done.others]


def _removed_warning(group: str, places: Sequence[Place]) -> str:
    shown = ", ".join(f"{topic}/{partition}" for topic, partition in places[:PARTITIONS_SHOWN_MAX])
    if len(places) > PARTITIONS_SHOWN_MAX:
        shown += f" and {len(places) - PARTITIONS_SHOWN_MAX} more"
    return (
        f"the consumer group {group} keeps offsets that were deleted or have expired in the source, for {shown}; "
        "delete or reset it, unless it is to continue there"
    )
