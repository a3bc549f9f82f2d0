"""How long this node's votes and promises have been waiting for its disk. Peers do not repeat a request meanwhile."""

from collections import deque

from corgi.base.ports import LogRecord, Wal

MARKS_MAX = 1024


class UnsyncedRecords:
    """Set ``newest`` to each record that is queued and must be synced. The log syncs them in that order."""

    __slots__ = ("_marks", "_synced_to", "_wal", "newest")

    def __init__(self, wal: Wal, now: float) -> None:
        self.newest: LogRecord | None = None
        self._wal = wal
        self._marks: deque[tuple[LogRecord, float]] = deque()  # the newest record of a moment, and that moment
        self._synced_to = now  # all records that were queued before this time are synced

    def age_s(self, now: float) -> float:
        """Return the age of the oldest unsynced record, rounded up to the call before it, or 0."""
        marks = self._marks
        if self.newest is not None and len(marks) < MARKS_MAX:
            marks.append((self.newest, now))
            self.newest = None
        while marks and 0 <= marks[0][0].position < self._wal.synced_position:
            self._synced_to = marks.popleft()[1]
        if not marks and self.newest is None:
            self._synced_to = now
        return now - self._synced_to
