"""The rules that turn the end of a handler into an outcome, for single messages and batches alike."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from corgi.base.errors import CorgiError
from corgi.client.consume.delivered import Delivered, location
from corgi.client.consume.failures import FailureHandler
from corgi.client.consume.handlers.attempt import ACKNOWLEDGED, Attempt, Messages
from corgi.client.consume.handlers.event_loop import BlockingMonitor
from corgi.client.consume.handlers.results import has_results
from corgi.client.consume.handlers.shutdown import Shutdown
from corgi.client.consume.handlers.supervision import SupervisedRun
from corgi.client.consume.handlers.threads import ExitRequest, ends_run
from corgi.client.consume.retry_policy import Postponed, Rejected
from corgi.client.consume.source import AttemptWithdrawn, Source
from corgi.client.transport.shell import Shell


@dataclass(frozen=True, slots=True)
class RunOptions:
    """Validated options of a run. A ``handler_timeout_s`` of 0 means no timeout."""

    concurrency: int
    semantics: str
    handler_timeout_s: float
    session_s: float
    shutdown_s: float
    threads: bool = False
    retry_missing_outputs: bool = False
    supervised: SupervisedRun | None = None  # None for the SDK's own handlers


class Outcomes:
    """Passes the failures of one run to its failure handler, and counts its attempts.

    Attributes:
        exactly_once: Whether a message is acknowledged only together with its handler's results.
        report_progress: Stores a job's progress. Only a run that gives the results of jobs has this.
    """

    def __init__(self, shell: Shell, options: RunOptions, source: Source, failures: FailureHandler) -> None:
        self.shell = shell
        self.source = source
        self.failures = failures
        self.at_most_once = options.semantics == "at_most_once"
        self.exactly_once = options.semantics == "exactly_once"
        self.shutdown = Shutdown(options.shutdown_s, options.supervised)
        self.monitor = BlockingMonitor(options.session_s, shell.precise_time)
        self.report_progress: Callable[[Delivered[Any], object], None] | None = None
        self.handled = self.failed = 0
        failures.reports_rejections = options.supervised is not None

    def handler_error(self, error: BaseException) -> BaseException:
        """Return the exception that fails a handler's attempt. Raise one that only ends the run.

        A supervised process is restarted, so its exit must also use an attempt, or the job would repeat for ever.
        """
        if not ends_run(error):
            return error
        if self.shutdown.supervised is None or isinstance(error, GeneratorExit):
            raise error
        self.shutdown.abort(error)
        return error.error if isinstance(error, ExitRequest) else error

    def failure(self, attempt: Attempt, error: BaseException) -> BaseException | None:
        """Return what fails an attempt that has ended with ``error``, or None if its messages lose no attempt."""
        if attempt.revoked or isinstance(error, AttemptWithdrawn):
            return None
        if self.shutdown.is_interrupting:
            return self.shutdown.supervised.failure if self.shutdown.supervised else None
        return error

    def fail(self, message: Delivered[Any], error: BaseException) -> None:
        self.failed += not isinstance(error, Postponed)
        if self.at_most_once:
            self.failures.discard(message, error)
            self.source.ack(message)
        elif self.source.holds(message):
            self.failures.fail(self.source, message, error)

    def refuse(self, message: Delivered[Any], error: BaseException) -> None:
        """Fail an attempt whose handler has succeeded."""
        self.handled -= 1
        self.fail(message, error)

    def interrupted(self, attempt: Attempt, cancellation: BaseException) -> None:
        """Fail an attempt that was cancelled before or after its handler, unless the runner has done that."""
        if not (attempt.revoked or self.shutdown.is_interrupting):
            for message in attempt.messages:
                self.fail(message, cancellation)

    def ends_for_results(self, returned: object, handled: Messages) -> bool:
        """End the run if a handler has returned results that nothing would publish. Its messages stay unsettled."""
        if not has_results(returned, handled):
            return False
        text = f'the handler of {location(handled[0])} returned results, which only semantics="exactly_once" publishes'
        hint = 'use mq.run with semantics="exactly_once", or publish in the handler and return None'
        self.shutdown.abort(CorgiError("invalid-argument", text, hint=hint))
        return True

    def remembered_verdict(self, message: Delivered[Any]) -> str | Rejected | None:
        """Account for an earlier attempt whose outcome was lost because its handler blocked the event loop."""
        lost = self.monitor.lost_attempt(message)
        if lost is None or self.at_most_once:
            return None
        if lost.succeeded and not self.exactly_once:
            return ACKNOWLEDGED
        if not self.failures.policy_of(message.topic).allows(lost.attempt + 1):
            message.attempt = lost.attempt
            return Rejected("the handler blocked the event loop until the consumer's session expired")
        message.attempt = max(message.attempt, lost.attempt + 1)
        return None
