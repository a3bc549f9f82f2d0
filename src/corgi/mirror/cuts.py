"""The rule by which a standby gets progress: only after a later cut of the source is copied (ADR 45, ADR 61).

A **cut** is one reading of the timers, schedules and end offsets of all selected topics. A mirror cannot know where a
handler publishes, but the messages published before a settlement or a commit are in every later cut. Without the rule:

1. A worker handles an old job by publishing a new one, perhaps delayed or to another topic, and acknowledges it.
2. The acknowledgement is copied, and the primary is lost before the new job is.
3. The standby has neither job.

A copy that reaches the cut's end offset may still lack a part of it, because it continues after deleted messages:

1. The job A publishes B, and is acknowledged. The mirror reads that settlement, and then a cut.
2. B publishes C, beyond the cut. It is acknowledged, and ``cleanup=settled`` deletes it before it is copied.
3. The copy reaches the end offsets, with a gap for B, and gets A's settlement.

The primary avoids that by keeping the jobs that a mirror still needs (``broker.service.kept_jobs``). If it has deleted
one nevertheless, the cut is incomplete. The next one includes C.
"""

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from corgi.base.errors import CorgiError
from corgi.mirror.job_partition import JobPartition
from corgi.mirror.pace import Pace, monotonic
from corgi.mirror.source import JobSource, Position
from corgi.mirror.stalls import Stalls
from corgi.mirror.target import Target

SLOW_S = 6.0  # a longer wait is reported
PAUSE_S_MAX = 1.0


@dataclass(slots=True)
class Cut:
    """The parts of a cut that the standby lacks.

    Attributes:
        missing: The topics and partitions that lack messages, timers or schedules.
        behind: The partitions whose messages have not reached their end offsets.
        gaps: The partitions that may have skipped a job.
    """

    missing: list[str] = field(default_factory=list)
    behind: set[JobPartition] = field(default_factory=set)
    gaps: list[str] = field(default_factory=list)

    @property
    def lacking(self) -> list[str]:
        """The names of everything that is incomplete."""
        return [*self.missing, *self.gaps]


class CutMessages:
    """Waits for the messages of cuts. ``warn`` receives a long wait."""

    def __init__(self, source: JobSource, target: Target, warn: Callable[[str], None]) -> None:
        self._source = source
        self._target = target
        self._warn = warn
        self._stalls = Stalls()

    async def wait(self, ends: Mapping[JobPartition, int], pace: Pace, patience_s: float) -> Cut:
        """Wait until each copy has reached its end offset or has stalled, up to ``patience_s``. Raises CorgiError."""
        before = {one: one.copied_end for one in ends}
        copied, behind = await self._await_ends(ends, pace, patience_s)
        grown = [one for one, end in copied.items() if end > before[one] and one.can_have_gaps]
        cleaned = await self._source.cleaned_ends([Position(one.topic, one.number, 0) for one in grown])
        gaps = [one for one in grown if cleaned[one.topic.name, one.number] > before[one]]
        for one in gaps:
            one.gap_at = monotonic()
        for one, end in copied.items():  # only now, so that a failure leaves these offsets to the next check
            one.copied_end = end
        return Cut([one.name for one in behind], set(behind), [one.name for one in gaps])

    async def _await_ends(
        self, ends: Mapping[JobPartition, int], pace: Pace, patience_s: float
    ) -> tuple[dict[JobPartition, int], list[JobPartition]]:
        """Return the new end offsets of the copies that lagged, and the copies that still do."""
        began = monotonic()
        copied: dict[JobPartition, int] = {}
        stalled: list[JobPartition] = []
        lagging = [one for one, end in ends.items() if one.copied_end < end]
        while lagging:
            found = await self._target.describe((one.target, one.number) for one in lagging)
            growing: list[JobPartition] = []
            for one in lagging:
                if (info := found.get(one.place)) is None:
                    stalled.append(one)
                    continue
                copied[one] = info.end
                if info.end < ends[one]:
                    stalled_s = self._stalls.stalled_s((one.topic.name, one.number), info.end)
                    is_stalled = info.stopped or stalled_s >= min(pace.stall_s, patience_s)
                    (stalled if is_stalled else growing).append(one)
            lagging = growing
            waited_s = monotonic() - began
            if not lagging or waited_s >= patience_s:
                break
            if waited_s >= SLOW_S:
                self._warn(f"settlements and committed offsets wait for the messages of {lagging[0].name}")
            await asyncio.sleep(min(pace.linger_s / 2 + waited_s / 4, PAUSE_S_MAX))
        return copied, stalled + lagging


class CutRequests:
    """The callers that wait for a cut that begins after their call."""

    def __init__(self) -> None:
        self._new: list[asyncio.Future[list[str] | None]] = []
        self.due: list[asyncio.Future[list[str] | None]] = []  # the current cut is for these
        self.added_at = 0.0  # of the latest

    def add(self) -> asyncio.Future[list[str] | None]:
        future: asyncio.Future[list[str] | None] = asyncio.get_running_loop().create_future()
        self._new.append(future)
        self.added_at = monotonic()
        return future

    def begin_cut(self) -> None:
        self.due += self._new
        self._new = []

    def answer(self, answer: list[str] | CorgiError | None) -> None:
        """End the wait of the callers that are due."""
        for future in self.due:
            if future.done():  # cancelled
                continue
            if isinstance(answer, CorgiError):
                future.set_exception(answer)
            else:
                future.set_result(answer)
        self.due = []
