"""What a mirrored partition records about its mirror."""

from typing import NamedTuple

from corgi.base.mirroring.mirrors import CopiedCursor, MirrorReport, Results


class JobCopy(NamedTuple):
    """The progress of copying a partition's job state (``state.mirroring.copied_jobs``).

    Attributes:
        round: The number of entries that were applied. ``writer`` sent the last one.
        complete_ms: The log time at which the source had the job state that the partition has, or 0.
        reclaimed: The offset before which settled messages may be deleted.
    """

    round: int = 0
    writer: int = 0
    complete_ms: int = 0
    reclaimed: int = 0


class Observations(NamedTuple):
    """What only the status of a mirror needs. Times are log times.

    Attributes:
        open_end: The source's end offset while a transaction is open there, or -1.
        open_ms: Since when that has kept the source's last stable offset in place, or 0.
        skipped: The number of offsets that the source deleted before they were copied.
        last_skipped: The latest range of those, with an exclusive end.
        report: The mirror's latest report, which was stored at ``report_ms``.
    """

    open_end: int = -1
    open_ms: int = 0
    skipped: int = 0
    last_skipped: tuple[int, int] = (0, 0)
    report: MirrorReport | None = None
    report_ms: int = 0


class EarlySet(NamedTuple):
    """The offsets of a settled set. An empty bitmap stands for a full piece. ``size`` is that of all bitmaps."""

    floor: int
    pieces: tuple[tuple[int, bytes], ...]
    size: int


class EarlyJobs(NamedTuple):
    """The settlements that a partition had before early ones arrived (``state.mirroring.early_progress``).

    Attributes:
        since_ms: The log time of the first early settlement.
        settled: What each consumer group had settled. The dictionary is replaced, never changed.
        size: The sum of the sizes in ``settled``.
        start: The source's log start, which the partition follows once the results are copied.
    """

    since_ms: int
    settled: dict[str, EarlySet]
    size: int = 0
    start: int = 0


class EarlyOffsets(NamedTuple):
    """The same for committed offsets. The keys of ``cursors`` are those of ``MirrorState.copied``."""

    since_ms: int
    cursors: dict[str, CopiedCursor]


class MirrorState(NamedTuple):
    """The progress of a mirror in a partition (``state.mirroring.mirrored``). Times are log times.

    Attributes:
        copied: The version of each cursor after the mirror last set it. The dictionary is replaced, never changed.
        epoch: The source's leader epoch at the end of the copy, or -1.
        source_end: The source's end offset when a mirror last reached it, at ``seen_ms``, or -1.
        complete_ms: When the copy last had all messages of the source, or else when it began.
        problem: Why the partition is not being copied, or "". ``stopped`` makes that permanent.
        round: The number of entries that have set cursors.
        jobs: The progress of copying the job state, from feature level 5 on.
        seen: The observations for the status, from feature level 5 on.
        own: The consumer groups whose settled sets no mirror may change, from feature level 6 on (``own_groups``).
        early_jobs: Set while settlements are ahead of their results, from feature level 6 on.
        early_offsets: Set while committed offsets are.
        gap_end: The end of the last gap whose jobs may lack results (ADR 61), or 0. It is -1 unless a mirror that
            looks for gaps writes the job state.
    """

    copied: dict[str, int]
    epoch: int = -1
    source_end: int = -1
    seen_ms: int = 0
    complete_ms: int = 0
    problem: str = ""
    stopped: bool = False
    round: int = 0
    jobs: JobCopy = JobCopy()
    seen: Observations = Observations()
    own: tuple[str, ...] = ()
    early_jobs: EarlyJobs | None = None
    early_offsets: EarlyOffsets | None = None
    gap_end: int = -1

    def stored(self) -> tuple[object, ...]:
        """Return the fields for a snapshot. Earlier releases refuse further ones, so those are omitted while unused."""
        fields = tuple(self)
        for count in (_LEVEL_4_FIELDS, _LEVEL_5_FIELDS):
            if fields[count:] == _UNUSED[count:]:
                return fields[:count]
        return fields

    def with_gap(self, end: int) -> MirrorState:
        """Return the state after batches up to ``end`` that may lack deleted jobs."""
        return self if self.gap_end < 0 else self._replace(gap_end=end)

    def with_checked_gaps(self, checked_end: int, results: Results, end: int) -> MirrorState:
        """Return the state after an entry of job state, in a partition that ends at ``end``."""
        if checked_end < 0:
            return self._replace(gap_end=-1)
        gap_end = end if self.gap_end < 0 else self.gap_end
        is_confirmed = results == "copied" and gap_end <= checked_end
        return self._replace(gap_end=0 if is_confirmed else gap_end)

    def with_own(self, group: str) -> MirrorState:
        """Return the state after this cluster has changed a consumer group's settled set."""
        if not self.jobs.round or group in self.own:
            return self
        return self._replace(own=(*self.own, group))

    def without_copied(self, group: str, slice_: int) -> MirrorState:
        """Return the state after a cursor was deleted in this cluster."""
        copied = self.copied.copy()
        copied.pop(cursor_name(group, slice_), None)
        return self._replace(copied=copied)

    def without_own(self, group: str) -> MirrorState:
        """Return the state after this cluster has deleted a consumer group's settled set.

        The mirror's writes to an own set were ignored. A new round fences it, so that it copies the whole state again.
        """
        if group not in self.own:
            return self
        jobs = self.jobs._replace(round=self.jobs.round + 1, writer=0)
        return self._replace(jobs=jobs, own=tuple([name for name in self.own if name != group]))


def cursor_name(group: str, slice_: int) -> str:
    """Return a cursor's key in ``MirrorState.copied``."""
    return f"{slice_}/{group}"


_LEVEL_4_FIELDS = 8
_LEVEL_5_FIELDS = 10
_UNUSED = tuple(MirrorState({}))
