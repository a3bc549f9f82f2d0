"""The decisions about one copied partition: where to read, what to write, and when to stop. It does no I/O.

The position here is only a guess that saves round trips. Every write names it, and the target refuses a write from a
wrong one. After any failed write, the position is read from the target again.
"""

from functools import partial
from math import inf
from typing import NamedTuple

from corgi.base.errors import CorgiError
from corgi.base.mirroring.mirrors import PROBLEM_CHARACTERS_MAX, MirrorEntry
from corgi.mirror.batches import Run, UncopyableError, empty_batch, prepare
from corgi.mirror.source import Bounds, Fetched, Leader, Position, SourceTopic
from corgi.mirror.target import Write
from corgi.wire.messages import TopicInfo
from corgi.wire.mirror_messages import MirrorInfo

REPORT_S = 3.0  # between the entries for an idle partition
TRUNCATED = "the source was truncated: it has lost messages that the copy has, before offset {}"


class Unchecked(NamedTuple):
    """The batches that would complete a copy, and the time at which their fetch began."""

    runs: list[Run]
    began: float


class Partition:
    """One partition of a copy. Times are monotonic seconds.

    Attributes:
        end: The end of the copy once the pending writes have succeeded, or None if it must be read.
        verified: The source's leader epoch in which the source was last found to continue the copy.
        generation: Changes with ``end`` being reset, which voids the results of earlier fetches.
        unchecked: Set while the copy must be checked for missed tombstones (``mirror.tombstones``). Until then it stays
            incomplete, so that it is not promoted, and a restarted mirror checks it too.
    """

    def __init__(self, source: SourceTopic, target: TopicInfo, number: int) -> None:
        self.source = source
        self.target = target
        self.number = number
        self.end: int | None = None
        self.verified: int | None = None
        self.generation = 0
        self.stopped = False
        self.retry_at = 0.0
        self.failed_writes = 0  # of messages, since the last one that was stored
        self.served_at = 0.0  # when a fetch last returned data
        self.unchecked: Unchecked | None = None
        self._doubtful = False  # it may have missed a tombstone
        self._was_open = False  # the last entry showed an open transaction
        self._epoch = -1
        self._first = 0  # the source's start, if the copy ends before it
        self._start = 0
        self._start_is_job_state = False
        self._complete_at = 0.0
        self._report_at = 0.0
        self._problem = ""

    @property
    def leader(self) -> Leader:
        return self.source.leaders[self.number]

    @property
    def position(self) -> Position:
        return Position(self.source, self.number, max(self.end or 0, self._first), self._epoch)

    def load(self, info: MirrorInfo, now: float) -> None:
        """Continue from the target's state."""
        self.forget()
        self.end, self._start, self._epoch, self.stopped = info.end, info.start, info.epoch, info.stopped
        self._complete_at, self._report_at, self._problem = now - info.behind_ms / 1000, 0.0, info.problem
        self._start_is_job_state = bool(info.jobs_round and self.target.settings.settling_groups)
        # An earlier mirror may have crossed gaps without reaching the check.
        self._doubtful = 0 < info.end < info.source_end and self._may_miss_tombstones(now)

    def forget(self) -> None:
        if self.unchecked is not None:
            self.unchecked, self.retry_at = None, 0.0
        self.end = self.verified = None
        self._first = 0
        self.generation += 1

    def fetched(self, fetched: Fetched, began: float, now: float) -> list[Write]:
        """Return the writes for a successful fetch from ``position``, which began at ``began``."""
        assert self.end is not None
        if self.unchecked is not None:
            return []
        _, stable, source_end = fetched.bounds
        onward = self._first if self.end < self._first == source_end else fetched.onward
        try:
            runs, has_gaps = prepare(fetched.records, fetched.aborted, self.end, self._epoch, onward)
        except UncopyableError as error:
            return self.stop(str(error))
        except CorgiError as error:
            return self.report(error.message, now)
        ends_in_gap = bool(runs) and runs[-1].end == onward and runs[-1].data.endswith(empty_batch(onward - 1))
        if not self.end:
            self._complete_at = began
        elif (has_gaps or ends_in_gap) and self._may_miss_tombstones(now):
            self._doubtful = True
        if self._doubtful and (runs[-1].end if runs else self.end) >= stable:
            self.unchecked, self.retry_at = Unchecked(runs, began), inf
            return []
        return self._append(runs, fetched.bounds, began, now)

    def release(self, bounds: Bounds, now: float) -> list[Write]:
        """Return the writes for the held batches, after no tombstone was found missing. ``bounds`` are current."""
        assert self.unchecked is not None
        (runs, began), self.unchecked, self._doubtful = self.unchecked, None, False
        writes = self._append(runs, bounds, began, now)
        self._complete_at = began
        return writes

    def _append(self, runs: list[Run], bounds: Bounds, began: float, now: float) -> list[Write]:
        assert self.end is not None
        start, stable = max(bounds.start, 0), max(bounds.stable, 0)
        is_open = bounds.end > stable
        if runs:
            self.end, self._epoch, self.served_at = runs[-1].end, runs[-1].epoch, now
        elif now >= self._report_at or self._problem or is_open != self._was_open or min(start, self.end) > self._start:
            runs = [Run(self.end, self.end, -1, bytearray(), 0, 0, is_whole=True)]
        if self.end >= stable:
            self._complete_at = began
        if runs:
            self._start, self._report_at, self._problem = min(start, self.end), now + REPORT_S, ""
            self._was_open = is_open
        topic, number, group = self.target.topic, self.number, self.target.groups[self.number]
        entry = partial(MirrorEntry, topic, number, open_end=bounds.end if is_open else -1)
        return [
            Write(group, entry(after, len(data), epoch, start, stable, is_whole=is_whole), data, batches, records)
            for after, _, epoch, data, batches, records, is_whole in runs
        ]

    def out_of_range(self, bounds: Bounds, began: float, now: float) -> list[Write]:
        """Return the writes after the source has refused ``position``, given its current offsets.

        If the source has deleted the next messages, the copy continues at the source's start. It follows that start
        anyway, so it is the same as if it had copied them first. The start may be inside a batch, which is copied
        whole, so the end of the copy does not move until that batch arrives.
        """
        offset = self.position.offset
        if not self.end:
            self._first = bounds.start
        elif offset < bounds.start:
            self._epoch, self._complete_at, self._doubtful = -1, began, False  # nothing of the earlier copy remains
            self._first = bounds.start
            if bounds.start == bounds.end:
                return self.fetched(Fetched(bounds), began, now)
        elif offset > bounds.end:
            return self.stop(TRUNCATED.format(offset))
        return []

    def stop(self, problem: str, source_end: int = -1) -> list[Write]:
        """Return the write that stops the partition. It fails if another mirror has moved the end meanwhile."""
        end = -1 if self.end is None else self.end
        self.forget()
        return self._write(
            MirrorEntry(
                self.target.topic,
                self.number,
                end,
                source_end=source_end,
                problem=problem[:PROBLEM_CHARACTERS_MAX],
                stop=True,
            )
        )

    def report(self, problem: str, now: float, *, disk_full: bool = False) -> list[Write]:
        """Return the write that records a temporary problem, unless one was recorded just now.

        On a full disk it carries the source's start, which frees space. It does not if settlements move that start,
        because it would delete jobs whose follow-ups cannot be stored.
        """
        if self._problem and now < self._report_at:
            return []
        self._problem, self._report_at = problem[:PROBLEM_CHARACTERS_MAX], now + REPORT_S
        start = self._start if disk_full and not self._start_is_job_state else 0
        return self._write(MirrorEntry(self.target.topic, self.number, source_start=start, problem=self._problem))

    def _write(self, entry: MirrorEntry) -> list[Write]:
        return [Write(self.target.groups[self.number], entry)]

    def _may_miss_tombstones(self, now: float) -> bool:
        """Return whether the source may have dropped a tombstone whose older records are in the copy.

        Such a tombstone was written, or first compacted, after the copy was last complete or began. The source keeps it
        for delete.retention.ms from then on.
        """
        settings = self.target.settings
        return settings.compacted and (now - self._complete_at) * 1000 > settings.delete_retention_ms
