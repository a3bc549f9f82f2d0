"""The job state that a mirror has read from one partition, and has yet to write. It does no I/O."""

from __future__ import annotations

from corgi.base.job_state import CopiedSchedule, CopiedTimer, GroupControls, Item
from corgi.mirror.job_feed import Numbered
from corgi.mirror.source import SourceTopic
from corgi.wire.messages import TopicInfo
from corgi.wire.mirror_messages import MirrorInfo


class JobPartition:
    """A partition whose job state is wanted. Times are monotonic seconds.

    Attributes:
        groups: The consumer groups that have progress in the source.
        copied_end: The offset up to which the copy was checked for gaps, or -1. The source keeps the messages after it.
        may_have_gap: The copy may have skipped a job since the last complete cut.
        is_early: The copy may have settlements that are ahead of their results.
        is_absent: The source has deleted the partition, or has not opened it yet.
        round: The round of the next write, or None if this mirror has not taken the partition over.
        surplus: Until the source's whole state was read, the deletion of each thing in the target, with its digest.
        new: The items of the current cycle that must wait. ``due`` has the earlier ones.
        ending: The names of the timers whose end was read, but not written.
        successors: By name, the timers and schedule changes that may end one whose message is not copied yet.
        withheld: The kinds of items that were dropped. To get them, its whole job state has to be copied again.
        due_at: When the source had the state that the target has after ``due``.
    """

    def __init__(self, topic: SourceTopic, source: Numbered, lane: int, target: TopicInfo) -> None:
        self.topic = topic
        self.source = source
        self.number = source[1]
        self.name = f"{topic.name}/{self.number}"
        self.lane = lane
        self.target = target
        self.place = target.topic, self.number
        self.group = target.groups[self.number]
        self.groups: set[str] = set()
        self.copied_end = -1
        self.may_have_gap = True
        self.is_early = False
        self.is_absent = False
        self.fenced = False
        self.retry_at = 0.0
        self.forget()

    def forget(self) -> None:
        """Drop what was read, so that the partition is taken over again."""
        self.round: int | None = None
        self.surplus: dict[Item, bytes] | None = None
        self.new: list[Item] = []
        self.due: list[Item] = []
        self.ending: set[bytes] = set()
        self.successors: dict[bytes | str, Item] = {}
        self.read_at: float | None = None
        self.due_at: float | None = None
        self.report_at = 0.0
        self.withheld: set[type] = set()

    def take_over(self, info: MirrorInfo) -> None:
        """Continue from the target's state."""
        self.round = info.jobs_round
        self.fenced = False
        self.surplus = {}
        self.groups = set()
        self.is_early = info.early_jobs_ms >= 0
        if self.copied_end < 0:
            self.copied_end = info.end

    @property
    def needs_cut(self) -> bool:
        """Whether its next write has to wait for a cut."""
        return bool(self.due or self.withheld or self.successors or self.is_early)

    @property
    def lacks_timers(self) -> bool:
        """Whether the copy may lack timers or schedules of the latest reading."""
        return not self.is_absent and (self.read_at is None or bool(self.successors))

    @property
    def is_complete(self) -> bool:
        """Whether the copy has everything that was read."""
        return bool(self.report_at) and not (self.new or self.due or self.withheld or self.successors)

    def needs_write(self, now: float) -> bool:
        return self.due_at is not None and (bool(self.due or self.successors) or now >= self.report_at)

    def begin_cycle(self) -> None:
        """Make the items of the previous cycle due."""
        self.due += self.new
        self.new = []
        self.due_at = self.read_at

    def defer(self, item: Item) -> None:
        """Keep an item for the next cycle, or as a successor if it is a schedule."""
        if isinstance(item, CopiedSchedule):
            self.successors[item.name] = item
            return
        self.new.append(item)
        if (name := timer_name(item)) is not None:
            self.ending.add(name)

    def add_successors(self, timers: dict[bytes, CopiedTimer]) -> None:
        """Keep named timers, and drop the waiting ends of their predecessors, which would remove them."""
        self.successors.update(timers.items())
        self.ending -= timers.keys()
        self.due = [item for item in self.due if timer_name(item) not in timers]
        self.new = [item for item in self.new if timer_name(item) not in timers]

    def ordered_successors(self) -> list[Item]:
        """Return the deletions of schedules first, because the others may need their capacity."""
        return sorted(self.successors.values(), key=lambda item: item != deletion_of(item))

    def keep_only(self, kinds: tuple[type, ...]) -> None:
        """Withhold the due items of all other kinds. If some of these kinds were withheld before, start again."""
        if any(issubclass(kind, kinds) for kind in self.withheld):
            self.forget()
            self.retry_at = 0.0
            return
        self.withheld.update(type(item) for item in self.due if not isinstance(item, kinds))
        self.due = [item for item in self.due if isinstance(item, kinds)]


def deletion_of(item: Item) -> Item | None:
    """Return the item that removes the timer, schedule or consumer group that this one creates."""
    if isinstance(item, CopiedTimer):
        return CopiedTimer(item.id, item.named)
    if isinstance(item, CopiedSchedule):
        return CopiedSchedule(item.name)
    return GroupControls(item.group, None) if isinstance(item, GroupControls) else None


def timer_name(item: Item) -> bytes | None:
    return item.id if isinstance(item, CopiedTimer) and item.named else None
