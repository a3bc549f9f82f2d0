"""The runs of one process: stopping them, and logging their starts, ends and jobs."""

import logging
from collections.abc import Sequence
from typing import Any, NamedTuple

from corgi.client.consume.delivered import Delivered
from corgi.client.consume.handlers.supervision import SupervisedRun
from corgi.client.worker import logs
from corgi.client.worker.messages import MEMORY, Plan


class _Sighting(NamedTuple):
    """A running job. Holding its copy keeps the ``id`` from being used again."""

    copy: Delivered[Any]
    since: float
    is_logged: bool


class Runs:
    """The ``Supervision`` of a process. It takes no locks, because a signal handler calls ``stop``."""

    def __init__(self, plan: Plan) -> None:
        self.reports_jobs = plan.log_jobs
        self.active: set[SupervisedRun] = set()
        self.is_stopping = False
        self.has_interrupted = False  # whether the stop, or an error, has returned a running job
        self._plan = plan
        self._failure: Exception | None = None
        self._stopped: set[SupervisedRun] = set()  # the runs that were active at the stop
        self._failed: set[tuple[str, ...]] = set()  # the group and topics of each failed run, until it starts again
        self._sightings: dict[int, _Sighting] = {}

    @property
    def is_draining(self) -> bool:
        """Whether a stopped run is still active. Later ones do not count, or a loop around ``mq.run`` would."""
        return bool(self._stopped & self.active)

    @property
    def unready(self) -> str:
        """Why some jobs of the function cannot be taken, or ""."""
        if self._failed:
            return "run-failed"
        if not self.active:
            return "no-run"
        return "" if all(run.attempts for run in self.active.copy()) else "waiting-for-topic"

    def stop(self, reason: str = "") -> None:
        """Stop the active runs, and any that starts later. A job that may have caused the stop uses an attempt."""
        if not self.is_stopping:
            if reason == MEMORY:
                self._failure = MemoryError("the process was stopped, because it had exceeded --memory-limit")
            self.is_stopping = True  # first, so that a run that another thread is starting is stopped either way
            self._stopped = self.active.copy()
            for run in self._stopped:
                run.stop_within(self._plan.grace_s, self._failure)

    def log_slow_jobs(self, now: float) -> None:
        """Log each job once when the calls of this method have seen it running for too long."""
        earlier, self._sightings = self._sightings, {}
        for run in self.active.copy():
            for jobs in run.running_jobs():
                seen = earlier.get(id(jobs[0])) or _Sighting(jobs[0], now, is_logged=False)
                if not seen.is_logged and now - seen.since >= self._plan.slow_s:
                    facts = logs.job_facts(run.group, jobs)
                    logs.event(logging.WARNING, "job-slow", **facts, seconds=round(now - seen.since, 3))
                    seen = seen._replace(is_logged=True)
                self._sightings[id(jobs[0])] = seen

    def run_started(self, run: SupervisedRun) -> None:
        self.active.add(run)
        logs.event(logging.INFO, "run-started", group=run.group, topics=",".join(run.topics))
        self._failed.discard((run.group, *run.topics))
        if self.is_stopping:
            run.stop_within(self._plan.grace_s, self._failure)

    def run_ended(self, run: SupervisedRun, error: BaseException | None) -> None:
        level = logging.INFO if error is None else logging.ERROR
        logs.event(level, "run-ended", error, group=run.group, topics=",".join(run.topics))
        if error is not None:
            self._failed.add((run.group, *run.topics))
        self.has_interrupted |= run.has_interrupted
        self.active.discard(run)

    def job_ended(self, run: SupervisedRun, jobs: Sequence[Delivered[Any]], outcome: str, seconds: float) -> None:
        facts = logs.job_facts(run.group, jobs)
        logs.event(logging.INFO, "job-ended", **facts, outcome=outcome, seconds=round(seconds, 6))
