"""The link between the runs of a process and ``corgi worker``, which stops and observes them.

A signal concerns the whole process, so there is one ``Supervision`` for all clients, event loops and threads. Other
programs install none. Observation costs a job nothing unless each job is reported: another thread samples the attempts.
"""

import asyncio
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Any, ClassVar, Protocol, Self

from corgi.client.consume.delivered import Delivered
from corgi.client.consume.handlers.threads import DaemonPool, HandlerPool
from corgi.client.consume.retry_policy import Postponed, Rejected

LATE_START_S = 1.0  # delays a run during a stop, where it returns at once, so that a loop around it cannot spin
# The handler's messages, the outcome and the duration in seconds.
Reporter = Callable[[Sequence[Delivered[Any]], str, float], None]


class Supervision(Protocol):
    """Receives the events of all runs, each in the thread of its event loop."""

    reports_jobs: bool
    is_stopping: bool

    def run_started(self, run: SupervisedRun) -> None: ...

    def run_ended(self, run: SupervisedRun, error: BaseException | None) -> None: ...

    def job_ended(self, run: SupervisedRun, jobs: Sequence[Delivered[Any]], outcome: str, seconds: float) -> None: ...


class SampledAttempt(Protocol):
    copies: Sequence[Delivered[Any]]  # those of its handler, while that runs


class SupervisedRun:
    """One call of ``mq.run``, ``run_batches`` or ``run_in``. The supervision knows it during ``async with``.

    Attributes:
        supervision: That of this process, if any.
        stop: The event that ends the run: the application's own, if it has passed one.
        grace_s: How long running handlers may continue, once the supervision has stopped the run.
        failure: What fails the attempts that this stop interrupts. With None, their jobs lose no attempt.
        has_interrupted: Whether handlers were still running when the run ended.
        attempts: The attempts of each of its runners, once it has found its topics. Any thread may read them.
    """

    supervision: ClassVar[Supervision | None] = None

    def __init__(
        self, loop: asyncio.AbstractEventLoop, group: str, topics: Sequence[str], stop: asyncio.Event | None
    ) -> None:
        self.loop = loop
        self.group = group
        self.topics = topics
        self.stop = stop or asyncio.Event()
        self.grace_s: float | None = None
        self.failure: Exception | None = None
        self.has_interrupted = False
        self.attempts: list[Collection[SampledAttempt]] = []

    async def __aenter__(self) -> Self:
        if self.supervision is not None:
            if self.supervision.is_stopping:
                await asyncio.sleep(LATE_START_S)
            self.supervision.run_started(self)
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if self.supervision is not None:
            self.supervision.run_ended(self, None if isinstance(error, asyncio.CancelledError) else error)
        self.attempts = []

    @property
    def job_reporter(self) -> Reporter | None:
        """The function that wants to know the end of each job, if any."""
        if self.supervision is None or not self.supervision.reports_jobs:
            return None
        return partial(self.supervision.job_ended, self)

    def running_jobs(self) -> list[Sequence[Delivered[Any]]]:
        """Return the messages of each running handler. Any thread may call this."""
        return [jobs for attempts in self.attempts.copy() for attempt in list(attempts) if (jobs := attempt.copies)]

    def stop_within(self, grace_s: float, failure: Exception | None) -> None:
        """Start a graceful shutdown. Any thread, and a signal handler, may call this."""
        self.grace_s = grace_s
        self.failure = failure
        with suppress(RuntimeError):  # the loop has been closed
            self.loop.call_soon_threadsafe(self.stop.set)


class JobReport:
    """A ``with`` block around one call of a handler, which reports how it ended."""

    def __init__(self, report: Reporter, jobs: Sequence[Delivered[Any]], clock: Callable[[], float]) -> None:
        self._report = report
        self._jobs = jobs
        self._clock = clock
        self._started_at = clock()

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        outcomes = {_outcome(job, error) for job in self._jobs}
        outcome = outcomes.pop() if len(outcomes) == 1 else "mixed"
        self._report(self._jobs, outcome, self._clock() - self._started_at)


def _outcome(job: Delivered[Any], error: BaseException | None) -> str:
    if job.cancelled:
        return "cancelled"
    ending = job.verdict or error
    if isinstance(ending, Postponed):
        return "postponed"
    if isinstance(ending, Rejected):
        return "rejected"
    if isinstance(ending, asyncio.CancelledError):
        return "abandoned"
    return "failed" if isinstance(ending, BaseException) else "done"


def handler_pool(size: int, name: str) -> ThreadPoolExecutor:
    """Return an executor for handlers. Under ``corgi worker``, the process exits without waiting for them."""
    return (HandlerPool if SupervisedRun.supervision is None else DaemonPool)(size, name)
