"""The end of a run: why it ends, and how far its shutdown has come."""

import asyncio

from corgi.client.consume.handlers.supervision import SupervisedRun
from corgi.client.consume.handlers.threads import ExitRequest
from corgi.client.tasks import start_task


class Shutdown:
    """First no more handlers start, and then the running ones are interrupted. Create it in the task of the run.

    Attributes:
        has_begun: Whether the run was stopped, or has failed.
        fault: The exception that the run raises.
    """

    def __init__(self, grace_s: float, supervised: SupervisedRun | None) -> None:
        self.has_begun = False
        self.fault: BaseException | None = None
        self.supervised = supervised if SupervisedRun.supervision else None
        self._grace_s = grace_s
        self._begun = asyncio.Event()
        self._task = asyncio.current_task()  # None once the handlers are interrupted
        self._earlier_cancellations = 0 if self._task is None else self._task.cancelling()

    @property
    def is_due(self) -> bool:
        """Whether no more handlers may start. A signal or a cancellation reaches the run only some iterations later."""
        is_signalled = self.supervised is not None and self.supervised.grace_s is not None
        return self.has_begun or is_signalled or self.is_interrupting

    @property
    def is_interrupting(self) -> bool:
        """Whether the cancellation of an attempt is meant for the whole run.

        ``asyncio.run`` cancels all tasks at once, so an attempt can notice it before the run's own task does.
        """
        return self._task is None or self._task.cancelling() > self._earlier_cancellations

    @property
    def grace_s(self) -> float:
        """How long the running handlers may continue. A stop of the whole process has its own limit."""
        if self.supervised is None or self.supervised.grace_s is None:
            return self._grace_s
        return self.supervised.grace_s

    def begin(self) -> None:
        self.has_begun = True
        self._begun.set()

    def abort(self, fault: BaseException) -> None:
        """End the run, which raises ``fault``."""
        if self.fault is None and self._task is not None:
            self.fault = fault.error if isinstance(fault, ExitRequest) else fault
        self.begin()

    async def wait(self, stop: asyncio.Event | None) -> None:
        """Return when the shutdown has begun. Setting ``stop`` begins it."""

        async def watch() -> None:
            await (stop or self._begun).wait()
            self.begin()

        watcher = start_task(watch())
        try:
            await self._begun.wait()
        finally:
            watcher.cancel()

    def interrupt(self, *, has_handlers: bool) -> None:
        """Note that the handlers are being cancelled. A message that the application keeps must not keep the run."""
        self._task = self.fault = None
        self.begin()
        if self.supervised is not None and has_handlers:
            self.supervised.has_interrupted = True
