"""The runs of one process: stopping them, and logging their starts, ends and jobs."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Any, NamedTuple

from corgi.client.consume.delivered import Delivered
from corgi.client.consume.handlers.supervision import SupervisedRun
from corgi.client.worker import logs
from corgi.client.worker.messages import Plan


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
        self._plan = plan
        self._stopped: set[SupervisedRun] | None = None  # the runs that were active at the stop
        self._sightings: dict[int, _Sighting] = {}

    @property
    def is_draining(self) -> bool:
        """Whether a stopped run is still active. Later ones do not count, or a loop around ``mq.run`` would."""
        return bool(self._stopped and self._stopped & self.active)

    def stop(self) -> None:
        """Stop the active runs, and any that starts later."""
        if self._stopped is None:
            self._stopped = set()  # first, so that a run that another thread is starting is stopped either way
            self._stopped.update(self.active)
            for run in self._stopped:
                run.stop_within(self._plan.grace_s)

    def log_slow_jobs(self, now: float) -> None:
        """Log each job once when the calls of this method have seen it running for too long."""
        earlier, self._sightings = self._sightings, {}
        for run in self.active.copy():
            for jobs in filter(None, [attempt.handed for attempt in run.attempts.copy()]):
                seen = earlier.get(id(jobs[0])) or _Sighting(jobs[0], now, is_logged=False)
                if not seen.is_logged and now - seen.since >= self._plan.slow_s:
                    facts = logs.job_facts(run.group, jobs)
                    logs.event(logging.WARNING, "job-slow", **facts, seconds=round(now - seen.since, 3))
                    seen = seen._replace(is_logged=True)
                self._sightings[id(jobs[0])] = seen

    def run_started(self, run: SupervisedRun) -> None:
        self.active.add(run)
        logs.event(logging.INFO, "run-started", group=run.group, topics=",".join(run.topics))
        if self._stopped is not None:
            run.stop_within(self._plan.grace_s)

    def run_ended(self, run: SupervisedRun) -> None:
        logs.event(logging.INFO, "run-ended", group=run.group, topics=",".join(run.topics))
        self.active.discard(run)

    def job_ended(self, run: SupervisedRun, jobs: Sequence[Delivered[Any]], outcome: str, seconds: float) -> None:
        facts = logs.job_facts(run.group, jobs)
        logs.event(logging.INFO, "job-ended", **facts, outcome=outcome, seconds=round(seconds, 6))
