"""How often each job was running when its worker died. The retry table does not tell a crash from a failure.

This is in the leader's memory, like the reports of starts that it rests on. A new leader counts from zero. That delays
the isolation of a poison message, but the attempts that it has used are in the log.
"""

from collections.abc import Iterable, Mapping

from corgi.base.ids import Offset
from corgi.core.state.queues.retry_table import RetryTable
from corgi.wire.queue_messages import ALONE_FROM_CRASHES, Crashes


class CrashHistory:
    """The crashes of one consumer group's jobs in one partition."""

    __slots__ = ("_by_offset",)

    def __init__(self) -> None:
        self._by_offset: dict[Offset, Crashes] = {}

    def record(self, running_ms: Mapping[Offset, int]) -> None:
        """Count a crash for these jobs, which had run for this long."""
        for offset, duration_ms in running_ms.items():
            _, count, longest_ms = self._by_offset.get(offset, (offset, 0, 0))
            self._by_offset[offset] = offset, count + 1, max(longest_ms, duration_ms)

    def keep(self, retrying: RetryTable) -> None:
        """Forget the jobs that are not in the table, which have been settled or reset."""
        self._by_offset = {offset: one for offset, one in self._by_offset.items() if offset in retrying}

    def isolated(self, retrying: RetryTable) -> set[Offset]:
        """Return the jobs that are delivered as suspects with enough crashes to run alone."""
        repeated = [offset for offset, count, _ in self._by_offset.values() if count >= ALONE_FROM_CRASHES]
        return {offset for offset in repeated if (tried := retrying.get(offset)) is not None and tried.suspect}

    def of(self, offsets: Iterable[Offset]) -> tuple[Crashes, ...]:
        """Return the entries of those jobs that have one."""
        return tuple([self._by_offset[offset] for offset in offsets if offset in self._by_offset])
