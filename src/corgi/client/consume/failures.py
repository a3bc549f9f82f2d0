"""Handling of failed attempts for every kind of consumer: redeliver, move to the retry topic, or dead-letter.

On a topic with queues the leader writes the dead letter. The consumer writes it only if the leader cannot.

Invariant: a failed message stays leased until its copy is stored. If the copy cannot be written, the write is retried
in the background without calling the handler again, and the consumer continues with other keys.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from math import inf
from typing import Any, cast

from corgi.base.errors import CorgiError, write_error
from corgi.base.jobs.dead_letters import fits
from corgi.base.limits import BATCH_BYTES_MAX
from corgi.base.records import RecordFields
from corgi.base.support.backoff import Backoff
from corgi.base.support.formatting import plural
from corgi.client.arguments import Duration, seconds
from corgi.client.consume.dead_letters import DeadLetterWriter
from corgi.client.consume.delivered import Delivered, cannot_postpone, location
from corgi.client.consume.failure_reports import FailureReporter, final_failure
from corgi.client.consume.result_batches import Result
from corgi.client.consume.retry_policy import Postponed, Rejected, RetryPolicy, error_text, retry_request
from corgi.client.consume.source import Leases
from corgi.client.consume.tracebacks import Reason, log_exception, traceback_in, traceback_of
from corgi.client.consume.verdicts import Action, Decision
from corgi.client.hosts import sentry
from corgi.client.tasks import start_task
from corgi.client.transport.shell import Shell
from corgi.wire.queue_bounds import DELAY_MS_MAX

logger = logging.getLogger("corgi.client")
WRITE_BACKOFF_S = (0.05, 10.0)  # between attempts to write a copy
WARNING_INTERVAL_S = 10.0
SEPARATE_S = 60.0
CLOSE_S = 5.0  # for copies that are being written at shutdown


class FailureHandler:
    """Applies a retry policy to the failed messages of one consumer.

    Attributes:
        topic_policies: The policies of topics with queues that have their own.
        retried: Number of failed attempts that were scheduled for another attempt.
        dead: Number of messages that were dead-lettered.
        reject_at_leader: Has the leader dead-letter a message with a reason, and returns whether it could.
        postpone_at_leader: Returns a message without counting its attempt. Only topics with queues have this.
        reports_rejections: Whether Sentry also gets dead letters without an exception. Frameworks report their own.
    """

    def __init__(
        self, shell: Shell, group: str, policy: RetryPolicy, *, queues: bool = False, retry_topic: bool = False
    ) -> None:
        self.policy = policy
        self.topic_policies: dict[str, RetryPolicy] = {}
        self.retried = 0
        self.dead = 0
        self.reject_at_leader: Callable[[Any, str], Awaitable[bool]] | None = None
        self.postpone_at_leader: Callable[[Any, Postponed], None] | None = None
        self.reports_rejections = False
        self._shell = shell
        self._writer = DeadLetterWriter(shell, group)
        self._reporter = FailureReporter(shell, group)
        self._queues = queues  # then the settlement itself records the failed attempt for traces
        self._retry_topic = retry_topic
        self._separate_until = -inf
        self._moves: dict[asyncio.Task[None], bool] = {}  # True while the task is backing off
        self._warned_at = -inf
        self._closing = False

    def policy_of(self, topic: str) -> RetryPolicy:
        return self.topic_policies.get(topic, self.policy)

    def fail(
        self,
        leases: Leases,
        message: Delivered[Any],
        error: BaseException,
        reason: str = "",
        *,
        logged: bool = False,
        after_dead_letter: Callable[[], None] | None = None,
    ) -> None:
        """Retry or dead-letter a message after a failed attempt. ``reason`` replaces the text of ``error``.

        ``logged``: the traceback is in the log already. ``after_dead_letter`` is called once a message that gets no
        further attempt has left this consumer.
        """
        if isinstance(error, Postponed) and self.postpone_at_leader is not None:
            self.postpone_at_leader(message, error)
            return
        delay_s = self.policy_of(message.topic).decide(message.attempt - getattr(message, "forgiven", 0), error)
        reason = reason or error_text(error)
        if error.__traceback__ is not None and not logged:
            self._log_exception(message, error, last=delay_s is None)
        elif delay_s is None and self.reports_rejections and not logged:
            sentry.report(message, message.attempt, error)
        if delay_s is None or self._queues:
            reason = Reason.of(reason, traceback_in(reason) or traceback_of(error))
        if delay_s is None:
            topic, fields = self._writer.dead_letter(message, reason, queues=self._queues)
            _ = self._track(self._move(leases, message, topic, fields, reason, None, after_dead_letter))
            return
        if self._retry_topic:
            topic, fields = self._writer.retry_record(message, reason, delay_s)
            if fits(fields, BATCH_BYTES_MAX):  # a larger message is retried in place
                self.retried += 1
                _ = self._track(self._move(leases, message, topic, fields, reason, delay_s))
                return
        self.redeliver(leases, message, delay_s, reason)

    def log_batch_exception(self, messages: Sequence[Delivered[Any]], error: BaseException) -> None:
        """Log one traceback for all the messages that an exception has failed. See ``_log_exception``."""
        is_notable = any(message.attempt == 1 or not self.policy.allows(message.attempt + 1) for message in messages)
        text = "the handler of a batch raised an exception, which fails %s, starting with %s"
        _log(messages[0], error, text, plural(len(messages), "message"), location(messages[0]), is_notable=is_notable)

    def failure_for(self, verdict: Decision, delay_max_s: float) -> Exception:
        """Validate a verdict that ends an attempt without success, and return the exception for ``fail``.

        Any thread may call this. ``delay_max_s`` is the longest delay of a retry.
        """
        if verdict.action is Action.RETRY:
            return retry_request(verdict.delay, delay_max_s)
        if verdict.action is Action.POSTPONE:
            return self._postponement(cast("Duration", verdict.delay))
        if verdict.action is Action.REJECT:
            return Rejected(verdict.reason or "rejected")
        assert verdict.error is not None, verdict
        return verdict.error

    def redeliver(self, leases: Leases, message: Delivered[Any], delay_s: float, reason: str) -> None:
        """Schedule another attempt in place, regardless of the number of attempts."""
        delay_s = min(delay_s, leases.delay_max_s)
        attempts = self.policy_of(message.topic).attempts
        logger.info("%s, attempt %d of %d: %s", location(message), message.attempt, attempts, reason)
        self.retried += 1
        if not self._queues:
            self._reporter.failed(message, message.attempt, reason, delay_s)
        leases.requeue(message, delay_s, reason)

    def discard(self, message: Delivered[Any], error: BaseException) -> None:
        """Record the failure of a message that is delivered at most once."""
        reason = error_text(error)
        text = "%s failed and will not be redelivered (at_most_once): %s"
        if error.__traceback__ is None:
            logger.warning(text, location(message), reason)
        else:
            _log(message, error, text, location(message), reason, is_notable=True)
        if not self._queues:
            self._reporter.failed(message, message.attempt, reason, None)

    def record(
        self, message: Delivered[Any], reason: str, then: Callable[[CorgiError | None], None], *, dead_letter: bool
    ) -> None:
        """Record a failure without settling the message. ``then`` receives the outcome of writing the dead letter."""

        async def write() -> None:
            topic, fields = self._writer.dead_letter(message, reason, queues=self._queues)
            try:
                result = await self._writer.place(message, topic, fields)
                await self._writer.publish(message, topic, result, settles=False)
            except CorgiError as error:
                self._writer.invalidate()
                logger.warning("%s could not be copied to %s: %s", location(message), topic, error)
                then(write_error(error, in_doubt=error.in_doubt))
            else:
                self._reporter.failed(message, message.attempt, reason, None, dead=True)
                then(None)

        if dead_letter:
            task = self._track(write())
            task.add_done_callback(
                lambda _: then(CorgiError("outcome-unknown", "the consumer closed during the write"))
            )
        else:
            self._reporter.failed(message, message.attempt, reason, None)
            then(None)

    def record_ending(self, message: Delivered[Any], outcome: int, text: str) -> None:
        """Record one of the ``NOTED_ENDINGS`` without settling the message."""
        self._reporter.ended(message, outcome, text)

    def commit_refused(self) -> None:
        """Publish copies separately for a while, because the cluster has refused a commit that contained one."""
        self._separate_until = self._shell.loop.time() + SEPARATE_S
        self._writer.invalidate()

    def refresh_topics(self) -> None:
        """Check before the next write that the dead-letter topics still exist."""
        self._writer.invalidate()

    async def close(self) -> None:
        """Finish the copies that are being written. The messages of all others are redelivered."""
        self._closing = True
        deadline = self._shell.loop.time() + CLOSE_S
        try:
            while writing := [task for task, backing_off in self._moves.items() if not backing_off]:
                _, pending = await asyncio.wait(writing, timeout=deadline - self._shell.loop.time())
                if pending:
                    break
        finally:
            for task in self._moves:
                task.cancel()
        await self._reporter.close()

    def _postponement(self, delay: Duration) -> Postponed:
        if self.postpone_at_leader is None:
            raise cannot_postpone()
        delay_s = seconds(delay, "delay", zero=True)
        if delay_s * 1000 > DELAY_MS_MAX:
            text = f"a job can be postponed by at most {DELAY_MS_MAX // 86_400_000} days, not {delay!r}"
            raise CorgiError("invalid-argument", text, hint="for a longer wait, publish it again with delay=")
        return Postponed(delay_s)

    def _log_exception(self, message: Delivered[Any], error: BaseException, *, last: bool) -> None:
        """Log a traceback. Those of the first and last attempts are notable."""
        text = "the handler of %s raised an exception in attempt %d of %d"
        attempts = self.policy_of(message.topic).attempts
        _log(
            message, error, text, location(message), message.attempt, attempts, is_notable=last or message.attempt == 1
        )

    def _track(self, write: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = start_task(write, loop=self._shell.loop)
        self._moves[task] = False
        task.add_done_callback(self._moves.pop)
        return task

    async def _move(
        self,
        leases: Leases,
        message: Delivered[Any],
        topic: str,
        fields: RecordFields,
        reason: str,
        delay_s: float | None,
        then: Callable[[], None] | None = None,
    ) -> None:
        """Store the copy and acknowledge the message. ``delay_s`` is None for a dead letter.

        ``then`` is called unless the message remains unsettled in this consumer, which is closing.
        """
        backoff = Backoff(*WRITE_BACKOFF_S, self._shell.chance)
        failure, published = final_failure(message.offset, message.attempt, reason, delay_s), False
        is_retry = delay_s is not None
        at_leader = None if is_retry else self.reject_at_leader
        while leases.holds(message):
            try:
                if published or at_leader is None or not await at_leader(message, reason):
                    results = []
                    if not published:
                        result = await self._writer.place(message, topic, fields)
                        if not leases.holds(message):
                            break
                        if leases.stores_results and self._can_be_atomic(message, topic, result, is_retry=is_retry):
                            results.append(result)
                        else:
                            await self._writer.publish(message, topic, result)
                            published = True
                    await leases.commit(message, results, failure)
            except CorgiError as error:
                if self._closing or error.code == "closed":
                    return
                await self._back_off(message, topic, error, backoff)
            else:
                self.dead += delay_s is None
                logger.warning("%s, attempt %d: %s; moved to %s", location(message), message.attempt, reason, topic)
                break
        if then is not None:
            then()

    def _can_be_atomic(self, message: Delivered[Any], topic: str, result: Result, *, is_retry: bool) -> bool:
        """A dead letter needs no two phases, because its deduplication ID keeps a crash from repeating it."""
        routing = self._shell.core.routing
        source, target = routing.topics.get(message.topic), routing.topics.get(topic)
        if source is None or target is None:
            return False
        is_beside = source.groups[message.partition : message.partition + 1] == (result.group,)
        return (
            (is_beside or (is_retry and not routing.two_phase_obstacle((source, target))))
            and fits(result.fields, min(result.batch_bytes_max, BATCH_BYTES_MAX))
            and self._shell.loop.time() >= self._separate_until
        )

    async def _back_off(self, message: Delivered[Any], topic: str, error: CorgiError, backoff: Backoff) -> None:
        self._writer.invalidate()
        now = self._shell.loop.time()
        if now - self._warned_at >= WARNING_INTERVAL_S:
            self._warned_at = now
            logger.warning("%s cannot be moved to %s yet and blocks its key: %s", location(message), topic, error)
        task = asyncio.current_task()
        assert task is not None
        self._moves[task] = True
        await asyncio.sleep(backoff.next())
        self._moves[task] = False


def _log(message: Delivered[Any], error: BaseException, text: str, *values: object, is_notable: bool) -> None:
    """Log a handler's exception. A notable one has the level at which error trackers report it, and goes to Sentry."""
    if not is_notable:
        log_exception(logger, logging.INFO, error, text, *values)
        return
    sentry.report(message, message.attempt, error)
    with sentry.muted():
        log_exception(logger, logging.ERROR, error, text, *values)
