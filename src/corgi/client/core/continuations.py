"""Jobs that continue to run after their acknowledgement, as with Celery's default settings.

They hold no lease, and are never redelivered. The worker only reports them, so that its leader can list, count and
cancel them. A report names all of them, and travels with the reports of starts or with an attach request.
"""

from collections.abc import Iterable

from corgi.base.ids import Offset
from corgi.wire.queue_bounds import ROOM_MAX
from corgi.wire.queue_messages import Continuing


class Continuation:
    """One such job."""

    __slots__ = ("cancelled", "started_at")

    def __init__(self, started_at: float) -> None:
        self.started_at = started_at
        self.cancelled = False


class Continuations:
    """Those of one worker in one partition.

    Attributes:
        running: The jobs by offset. Any thread may add and remove them.
        reported: The offsets of the last report.
    """

    __slots__ = ("reported", "running")

    def __init__(self) -> None:
        self.running: dict[Offset, Continuation] = {}
        self.reported: frozenset[Offset] = frozenset()

    @property
    def active(self) -> bool:
        """Whether a job runs, or the leader believes so."""
        return bool(self.running or self.reported)

    @property
    def changed(self) -> bool:
        """Whether a report is due."""
        return self.active and self.running.copy().keys() != self.reported

    def report(self, now: float) -> tuple[Continuing, ...]:
        """Return the jobs for a request that is sent now."""
        running = self.running.copy()
        self.reported = frozenset(running)
        jobs = [(offset, int((now - job.started_at) * 1000), job.cancelled) for offset, job in running.items()]
        return tuple(jobs[:ROOM_MAX])

    def cancel(self, offsets: Iterable[Offset]) -> None:
        """Mark those of the cancelled messages that are such jobs."""
        for job in filter(None, map(self.running.get, offsets)):
            job.cancelled = True
