"""The record of one run of the job queue demo, and its verification."""

from collections import Counter, defaultdict
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from job_worker import DONE, FAILED, REJECTED, Attempt

DISK_LEFT_MAX = 0.25  # of the space that the backlog took. Dead letters, trace history and whole segments remain.

Position = tuple[int, int]  # partition and offset


class Job(NamedTuple):
    """A published flight. ``flight`` is its line in the data file."""

    aircraft: bytes
    flight: bytes
    position: Position


class DiskUsage(NamedTuple):
    """Bytes in the data folders of all nodes."""

    empty: int = 0
    peak: int = 0
    final: int = 0

    @property
    def reclaimed(self) -> bool:
        return self.final - self.empty < DISK_LEFT_MAX * (self.peak - self.empty)


@dataclass(slots=True, repr=False)
class Run:
    """Everything that was observed. ``jobs`` is in the order of the data file."""

    jobs: list[Job] = field(default_factory=list)
    attempts: list[Attempt] = field(default_factory=list)
    dead_letters: Counter[bytes] = field(default_factory=Counter)  # by flight
    traces: dict[Position, list[str]] = field(default_factory=dict)  # the kinds of the consumer group's events
    disk: DiskUsage = field(default_factory=DiskUsage)
    killed_worker: int = 0
    killed_node: int = 0
    seconds: float = 0.0

    def problems(self) -> list[str]:
        """Verify the run. Return a sentence for each guarantee that was broken."""
        attempts: defaultdict[Position, list[Attempt]] = defaultdict(list)
        for attempt in sorted(self.attempts):
            attempts[attempt.partition, attempt.offset].append(attempt)
        wrong = {
            "flights were neither handled nor dead-lettered once": [
                job for job in self.jobs if not self._finished(job, attempts[job.position])
            ],
            "flights were started before the previous flight of their aircraft had finished": self._out_of_order(),
            "traces do not match what happened": [
                job for job in self.jobs if not self._traced(job, attempts[job.position])
            ],
        }
        found = [f"{len(jobs)} {text}, for example {jobs[0]}" for text, jobs in wrong.items() if jobs]
        if not self.disk.reclaimed:
            found.append(f"the disk space did not come back: {self.disk}")
        return found

    def _finished(self, job: Job, attempts: list[Attempt]) -> bool:
        outcomes = {attempt.outcome for attempt in attempts}
        return bool(outcomes - {FAILED}) and self.dead_letters[job.flight] == (REJECTED in outcomes)

    def _traced(self, job: Job, attempts: list[Attempt]) -> bool:
        """Return whether the trace has the right outcome, and a failure for each attempt before the last."""
        kinds = self.traces.get(job.position, [])
        expected = "dead" if self.dead_letters[job.flight] else "done"
        retries = max([attempt.number for attempt in attempts], default=1) - 1
        return [kind for kind in kinds if kind in ("done", "dead")] == [expected] and kinds.count("failed") >= retries

    def _out_of_order(self) -> list[Job]:
        started: dict[Position, float] = {}
        finished: dict[Position, float] = {}
        for attempt in sorted(self.attempts):
            started.setdefault((attempt.partition, attempt.offset), attempt.time)
            if attempt.outcome != FAILED:
                finished.setdefault((attempt.partition, attempt.offset), attempt.time)
        previous: dict[bytes, float] = {}
        wrong = []
        for job in self.jobs:
            if started.get(job.position, float("inf")) < previous.get(job.aircraft, 0.0):
                wrong.append(job)
            previous[job.aircraft] = finished.get(job.position, float("inf"))
        return wrong

    def document(self) -> dict[str, Any]:
        """Return the figures as JSON-compatible data."""
        outcomes = Counter(attempt.outcome for attempt in self.attempts)
        finished = {(attempt.partition, attempt.offset) for attempt in self.attempts if attempt.outcome != FAILED}
        problems = self.problems()
        return {
            "flights": len(self.jobs),
            "aircraft": len({job.aircraft for job in self.jobs}),
            "seconds": round(self.seconds, 1),
            "failed_attempts": outcomes[FAILED],
            "dead_letters": self.dead_letters.total(),
            "redelivered": outcomes[DONE] + outcomes[REJECTED] - len(finished),
            "traces": len(self.traces),
            "killed_worker": self.killed_worker,
            "killed_node": self.killed_node,
            "disk_bytes": self.disk._asdict(),
            "fine": not problems,
            "problems": problems,
        }
