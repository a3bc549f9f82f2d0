"""Fair scheduling of delivery work, with a budget per event loop iteration.

A job belongs to one client: a subscription with data to push, or a poll that is ready. Tail readers and lagging readers
have separate lanes with separate budgets. A long backlog therefore neither blocks the loop nor delays new messages, and
busy tail readers do not starve lagging ones. A lane serves clients round-robin, and each client's jobs round-robin.
Remaining work continues in the next iteration.

Backpressure: a client that does not read its output is parked with its jobs. Nothing is read for it until it drains.

Invariant: every run of a job spends budget, so an iteration always ends. A job pays for its own progress. One that
reports more work without any progress fails, and the schedule charges the other runs that achieve nothing.
"""

from collections import deque
from collections.abc import Callable
from typing import Protocol

from corgi.base.errors import InvariantError
from corgi.base.limits import CLIENT_OUTPUT_LOW
from corgi.base.ports import ClientSession
from corgi.base.wake import NO_WAKE
from corgi.core.delivery.limits import (
    BACKLOG_TURN_BATCHES,
    BACKLOG_TURN_BYTES,
    CLIENT_BUFFER_HIGH,
    PARKED_CHECK_S,
    TAIL_TURN_BATCHES,
    TAIL_TURN_BYTES,
)


class Turn:
    """The remaining budget of one lane in this iteration."""

    __slots__ = ("batches", "bytes")

    def __init__(self, batches: int, size: int) -> None:
        self.batches = batches
        self.bytes = size

    def spend(self, batches: int, size: int) -> None:
        self.batches -= batches
        self.bytes -= size


class Job(Protocol):
    """A unit of delivery work. The schedule modifies only ``queued``."""

    client: ClientSession
    queued: bool

    @property
    def urgent(self) -> bool:
        """Whether the job is at the tail, serving data that was just applied."""
        ...

    def run(self, turn: Turn) -> bool:
        """Serve one chunk, and spend at least one batch for any progress. Return True if more can follow at once."""
        ...

    def parked(self) -> None:
        """Release all resources, because the client is not reading."""
        ...


class _Lane:
    """A round-robin queue of clients, each with a queue of jobs. ``order`` is empty if there are no jobs."""

    __slots__ = ("_jobs", "order")

    def __init__(self) -> None:
        self.order: deque[ClientSession] = deque()
        self._jobs: dict[ClientSession, deque[Job]] = {}

    def add(self, job: Job) -> None:
        jobs = self._jobs.get(job.client)
        if jobs is None:
            self._jobs[job.client] = deque((job,))
            self.order.append(job.client)
        else:
            jobs.append(job)

    def take(self) -> Job:
        client = self.order.popleft()
        jobs = self._jobs[client]
        job = jobs.popleft()
        if jobs:
            self.order.append(client)
        else:
            del self._jobs[client]
        return job

    def remove(self, client: ClientSession) -> list[Job]:
        """Remove and return all jobs of a client."""
        jobs = self._jobs.pop(client, None)
        if jobs is None:
            return []
        self.order.remove(client)
        return list(jobs)


def _reraise(_job: Job, error: Exception) -> None:
    raise error


class Schedule:
    """All runnable delivery jobs of a node. ``parkings`` counts how often a slow client was parked."""

    __slots__ = ("_backlog", "_failed", "_parked", "_parked_check", "_tail", "on_work", "parkings")

    def __init__(self, failed: Callable[[Job, Exception], None] = _reraise) -> None:
        """``failed`` receives a job that has raised an exception. The other jobs continue."""
        self._failed = failed
        self._tail = _Lane()
        self._backlog = _Lane()
        self._parked: dict[ClientSession, list[Job]] = {}
        self._parked_check: float | None = None
        self.parkings = 0
        self.on_work = NO_WAKE  # ``run`` must be called, or a deadline has changed

    def wake(self, job: Job) -> None:
        """Queue the job for the next ``run``."""
        if not job.queued:
            job.queued = True
            (self._tail if job.urgent else self._backlog).add(job)
            self.on_work()

    def run(self, now: float) -> None:
        """Serve jobs until the lanes are empty or their budgets are spent."""
        if self._tail.order:
            self._serve(self._tail, Turn(TAIL_TURN_BATCHES, TAIL_TURN_BYTES))
        if self._backlog.order:
            self._serve(self._backlog, Turn(BACKLOG_TURN_BATCHES, BACKLOG_TURN_BYTES))
        if self._parked and self._parked_check is None:
            self._parked_check = now + PARKED_CHECK_S

    def drained(self, client: ClientSession) -> None:
        """Resume the jobs of a client whose output has drained."""
        for job in self._parked.pop(client, ()):
            job.queued = False
            self.wake(job)

    def advance(self, now: float) -> None:
        """Recheck parked clients, since their connection's low-water mark may differ from ours."""
        if self._parked_check is None or now < self._parked_check:
            return
        self._parked_check = None
        for client in [client for client in self._parked if client.buffered() <= CLIENT_OUTPUT_LOW]:
            self.drained(client)
        if self._parked:
            self._parked_check = now + PARKED_CHECK_S

    def next_deadline(self, now: float) -> float | None:
        """Return when ``advance`` and ``run`` are next due: ``now`` if work is left over."""
        return now if self._tail.order or self._backlog.order else self._parked_check

    def remove(self, client: ClientSession) -> None:
        """Drop the jobs of a disconnected client. Those that have moved to another connection continue there."""
        for job in (
            *self._tail.remove(client), *self._backlog.remove(client), *self._parked.pop(client, ())
        ):  # fmt: skip
            job.queued = False
            if job.client is not client:
                self.wake(job)

    @property
    def clients_parked(self) -> int:
        return len(self._parked)

    def _serve(self, lane: _Lane, turn: Turn) -> None:
        while lane.order and turn.batches > 0 and turn.bytes > 0:
            job = lane.take()
            client = job.client
            if client.buffered() >= CLIENT_BUFFER_HIGH and not client.closed:  # a closed client never drains
                self._park(job)
                continue
            job.queued = False
            batches_before = turn.batches
            try:
                if job.run(turn):
                    if turn.batches == batches_before:
                        raise InvariantError(f"a {type(job).__name__} reports more work, but has made no progress")
                    self.wake(job)
            except Exception as error:  # noqa: BLE001 - passed on
                self._failed(job, error)
            if turn.batches == batches_before:
                turn.batches -= 1

    def _park(self, job: Job) -> None:
        job.parked()
        jobs = self._parked.get(job.client)
        if jobs is None:
            self._parked[job.client] = [job]
            self.parkings += 1
        else:
            jobs.append(job)
