"""The job state that a mirror has read from one partition, and has yet to write. It does no I/O.

With ``cleanup=settled``, a copy can have a gap where the message of a timer, a schedule or a deduplication ID was:

1. A timer fires while no mirror is running. Its job publishes a result to a topic in trouble, and is deleted.
2. A new mirror copies the end of the timer.
3. The standby has neither the timer, nor its job, nor the result. No promotion can take that back.

Such items are **doubtful**. They are those of the readings up to the first one that began after the gap was found,
because the messages of later items are beyond the gap. Those with a name are written after stand-ins
(``mirror.stand_ins``). The ends of unnamed timers and the IDs are dropped if they cannot wait for a complete cut.
"""

from math import inf

from corgi.base.mirroring.job_state import CopiedSchedule, CopiedTimer, DedupRows, GroupControls, Item
from corgi.base.mirroring.mirrors import Results
from corgi.mirror.job_feed import Numbered
from corgi.mirror.source import SourceTopic
from corgi.mirror.stand_ins import stand_ins
from corgi.wire.messages import TopicInfo
from corgi.wire.mirror_messages import MirrorInfo


class JobPartition:
    """A partition whose job state is wanted. Times are monotonic seconds.

    Attributes:
        groups: The consumer groups that have progress in the source.
        can_have_gaps: The source's topic has ``cleanup=settled``, or has had it.
        source_end: The source's end offset at the latest reading. It is -1 if the source has deleted the partition, or
            has not opened it yet.
        confirmed_end: The ``copied_end`` of the last write that said that all results are copied.
        copied_end: The offset up to which the copy was checked for gaps, or -1. The source keeps the messages after it.
        gap_at: When a possible gap was last found, or None if a complete cut has followed.
        is_early: The copy may have settlements that are ahead of their results.
        round: The round of the next write, or None if this mirror has not taken the partition over.
        surplus: Until the source's whole state was read, the deletion of each thing in the target, with its digest.
        new: The items of the current cycle that must wait. ``due`` has the earlier ones.
        ending: The names of the timers whose end was read, but not written.
        successors: By name, the timers and schedule changes that may end one whose message is not copied yet.
        has_withheld: Items were dropped. To get them, its whole job state has to be copied again.
        doubtful: The doubtful items. A timer or a schedule is represented by its deletion.
        has_leftovers: The copy has stand-ins or ended timers, or lacks deduplication IDs.
        next_runs: The next run of each schedule in the copy.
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
        self.can_have_gaps = False
        self.source_end = 0
        self.copied_end = -1
        self.gap_at: float | None = None
        self.is_early = False
        self.fenced = False
        self.retry_at = 0.0
        self.fenced_at = 0.0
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
        self.confirmed_end = 0
        self.has_withheld = False
        self.doubtful: set[Item] = set()
        self.next_runs: dict[str, int] = {}
        self.has_leftovers = False
        self._checked_at = -inf  # when the last reading began whose items were compared with ``gap_at``

    def take_over(self, info: MirrorInfo, now: float) -> None:
        """Continue from the target's state. An earlier mirror may have left a gap."""
        self.round = info.jobs_round
        self.fenced = False
        self.surplus = {}
        self.groups = set()
        self.is_early = info.early_jobs_ms >= 0
        self.can_have_gaps |= info.gap_end >= 0
        if self.copied_end < 0:
            self.copied_end = info.end
            self.gap_at = now if info.gap_end else None

    @property
    def is_absent(self) -> bool:
        return self.source_end < 0

    @property
    def needs_confirmation(self) -> bool:
        """Whether the copy has to be told that all results are copied, also without an item."""
        return self.is_early or (self.can_have_gaps and self.confirmed_end < self.source_end)

    @property
    def needs_cut(self) -> bool:
        """Whether its next write has to wait for a cut."""
        return bool(self.due or self.is_postponed or self.needs_confirmation or self.has_leftovers)

    @property
    def is_postponed(self) -> bool:
        """Whether the copy lacks items that are older than the due ones, or successors."""
        return self.has_withheld or bool(self.successors)

    @property
    def lacks_timers(self) -> bool:
        """Whether the copy may lack timers or schedules of the latest reading."""
        return not self.is_absent and (self.read_at is None or bool(self.successors))

    @property
    def is_complete(self) -> bool:
        """Whether the copy has everything that was read."""
        return bool(self.report_at) and not (self.new or self.due or self.is_postponed)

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

    @property
    def may_move_schedule(self) -> bool:
        """Whether a schedule may have to be added, stopped or deleted, as it is in a move."""
        changes = [item for item in self.successors.values() if isinstance(item, CopiedSchedule)]
        moved = [one for one in changes if one.is_moving or not one.batch or one.name not in self.next_runs]
        return self.read_at is None or bool(moved)

    def note_copied(self, item: Item) -> None:
        """Record that the copy has a timer or a schedule."""
        self.doubtful.discard(_subject(item))
        if isinstance(item, CopiedTimer):
            self.successors.pop(item.id, None)
        elif isinstance(item, CopiedSchedule):
            self.successors.pop(item.name, None)
            self.next_runs.pop(item.name, None)
            if item.batch:
                self.next_runs[item.name] = item.next_ms

    def note_due_copied(self, results: Results) -> None:
        if results == "copied":
            self.is_early = False
            self.confirmed_end = self.copied_end if self.can_have_gaps else 0
        self.ending.difference_update(map(timer_name, self.due))
        if self.doubtful:
            self.doubtful.difference_update(map(_subject, self.due))
        self.due = []

    def find_doubtful(self) -> None:
        """Mark the due items and successors whose messages may be in a gap. The copy must have reached the cut."""
        if self.can_have_gaps and self.gap_at is not None and self._checked_at <= self.gap_at:
            items = filter(self._may_follow_message, [*self.due, *self.successors.values()])
            self.doubtful.update(map(_subject, items))
        if self.due_at is not None:
            self._checked_at = self.due_at

    def _may_follow_message(self, item: Item) -> bool:
        """A schedule that is new, or whose next run is unchanged, has published nothing that the copy could repeat."""
        if isinstance(item, CopiedSchedule):
            return self.next_runs.get(item.name, item.next_ms) != item.next_ms
        return isinstance(item, CopiedTimer | DedupRows)

    @property
    def has_doubtful_names(self) -> bool:
        """Whether a doubtful item ends or replaces a named timer or a schedule."""
        return any(map(_is_named, self.doubtful))

    def stand_ins_for(self, item: Item, now_ms: int) -> list[CopiedTimer]:
        """Return the stand-ins that an item of the copy needs before the doubtful items are written."""
        if _subject(item) not in self.doubtful:
            return []
        successor = self.successors.get(item.name) if isinstance(item, CopiedSchedule) else None
        return stand_ins(self.name, item, successor, now_ms)

    def drop_doubtful(self) -> None:
        """Withhold the doubtful items that have no name. The others must have their stand-ins."""
        if not self.doubtful:
            return
        self.due = [item for item in self.due if _is_named(item) or _subject(item) not in self.doubtful]
        self.doubtful = set()
        self.has_leftovers = True

    def clear_doubts(self) -> None:
        """Record that all results are copied. If doubtful items were dropped or have stand-ins, start again."""
        self.gap_at = None
        if self.has_leftovers:
            self.start_again()

    def withhold(self) -> None:
        """Drop the due items."""
        self.has_withheld |= bool(self.due)
        self.due = []

    def catch_up(self) -> None:
        """Start again if items were withheld."""
        if self.has_withheld:
            self.start_again()

    def start_again(self) -> None:
        """Copy the whole job state again in the next cycle."""
        self.forget()
        self.retry_at = 0.0


def _is_named(item: Item) -> bool:
    return isinstance(item, CopiedSchedule) or timer_name(item) is not None


def _subject(item: Item) -> Item:
    """Return the same value for all items about one timer or schedule."""
    deletion = deletion_of(item)
    return item if deletion is None else deletion


def deletion_of(item: Item) -> Item | None:
    """Return the item that removes the timer, schedule or consumer group that this one creates."""
    if isinstance(item, CopiedTimer):
        return CopiedTimer(item.id, item.named)
    if isinstance(item, CopiedSchedule):
        return CopiedSchedule(item.name)
    return GroupControls(item.group, None) if isinstance(item, GroupControls) else None


def timer_name(item: Item) -> bytes | None:
    return item.id if isinstance(item, CopiedTimer) and item.named else None
