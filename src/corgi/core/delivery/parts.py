"""One partition of a long poll, and its answer."""

from collections.abc import Sequence
from typing import NamedTuple

from corgi.base.errors import OFFSET_OUT_OF_RANGE
from corgi.base.ids import GroupId, Offset
from corgi.core.delivery.committed import gather_for_reader, readable_end
from corgi.core.delivery.ports import AppliedLog
from corgi.core.delivery.reads import Gathered
from corgi.core.delivery.values import Values, Waiter


class PartAnswer(NamedTuple):
    """One partition's part of a response.

    Offsets are -1 if this node does not host the partition. ``onward`` is the next offset to fetch, and ``stable`` the
    last stable offset.
    """

    error: int
    end: Offset
    start: Offset
    lengths: tuple[int, ...]
    onward: Offset
    stable: Offset


class Part:
    """One partition of a poll: at most ``wanted`` bytes from ``offset``. ``log`` is None only with an error.

    ``committed`` stops at the last stable offset. ``raw`` includes control and aborted batches, for clients that filter
    them. ``awaits_store`` means that the next batch exists, but has not arrived from the object store.
    """

    __slots__ = (
        "available", "awaits_store", "committed", "counted", "error", "group", "log", "offset", "onward", "raw",
        "wanted",
    )  # fmt: skip

    def __init__(
        self,
        offset: Offset,
        wanted: int,
        log: AppliedLog | None,
        group: GroupId,
        error: int = 0,
        *,
        committed: bool = True,
        raw: bool = False,
    ) -> None:
        self.offset = self.onward = offset
        self.committed = committed
        self.raw = raw
        self.wanted = wanted
        self.log = log
        self.group = group
        self.error = error
        self.counted = offset
        self.available = 0
        self.awaits_store = False

    def count(self, enough: int) -> int:
        """Return the bytes available from ``offset`` on. Counting stops at ``enough``."""
        log = self.log
        if log is None or self.available >= enough:
            return self.available
        end = readable_end(log, committed=self.committed)
        if self.counted >= end:
            return self.available
        i, last = log.find(self.counted), log.count
        while i < last and self.available < enough:
            entry = log.entry(i)
            if entry.base_offset >= end:
                break
            self.available += entry.length
            self.counted = Offset(entry.base_offset + entry.records)
            i += 1
        return self.available

    def check(self) -> int:
        """Return the error number for this partition, or 0."""
        if self.error == 0 and self.log is not None:
            if not self.log.open:
                self.error = self.log.why_ended[0]
            elif self.offset < self.log.start:
                self.error = OFFSET_OUT_OF_RANGE
        return self.error

    def answer(self, lengths: Sequence[int]) -> PartAnswer:
        if self.log is None:
            return PartAnswer(self.error, Offset(-1), Offset(-1), (), self.onward, Offset(-1))
        stable = readable_end(self.log, committed=True)
        return PartAnswer(self.error, self.log.end, self.log.start, tuple(lengths), self.onward, stable)

    def gather(self, bytes_max: int, batches_max: int, values: Values, waiter: Waiter, *, urgent: bool) -> Gathered:
        """Collect batches from ``offset`` on."""
        log = self.log
        assert log is not None
        bytes_max = min(self.wanted, bytes_max)
        return gather_for_reader(
            log,
            self.group,
            self.offset,
            bytes_max=bytes_max,
            batches_max=batches_max,
            values=values,
            waiter=waiter,
            urgent=urgent,
            committed=self.committed,
            raw=self.raw,
        )
