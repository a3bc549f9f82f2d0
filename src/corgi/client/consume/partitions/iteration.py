"""Settlement of the messages that an application receives by iterating over a ``GroupSubscription``.

This state is separate from the subscription object, so that messages can still be settled after the application has
dropped the iterator.

Invariant: at least once, an offset is committed only after its message was acknowledged or dead-lettered. At most once,
a message is delivered only after its offset was committed. While a message is being retried, no later one of its key is
delivered.
"""

import asyncio
import logging
from collections.abc import Container, Sequence
from functools import partial
from itertools import islice, takewhile
from math import inf
from typing import Final, cast, override

from msgspec.structs import replace

from corgi.base.jobs.trace_records import FailedAttempt
from corgi.client.arguments import Duration
from corgi.client.consume.delivered import Decode, cannot_postpone, decoded_value, location, not_delivered, stored_value
from corgi.client.consume.failures import FailureHandler
from corgi.client.consume.options import ConsumeOptions
from corgi.client.consume.partitions.crash_suspects import has_crashed
from corgi.client.consume.partitions.partition_source import PartitionSource
from corgi.client.consume.partitions.units import AssignedUnit, UnitMessage, check_held, is_held
from corgi.client.consume.result_batches import Result
from corgi.client.consume.retry_policy import Rejected, RetryRequested, error_text
from corgi.client.consume.source import NoListener
from corgi.client.consume.verdicts import ACKNOWLEDGE, Action, Decision
from corgi.client.core.unit_notes import COUNTS_MAX
from corgi.client.tasks import start_task
from corgi.client.transport.shell import Shell

logger = logging.getLogger("corgi.client")
YIELD_S = 0.005  # an iteration that never has to wait yields to the event loop after this time
HOW_TO_ACK = "acknowledge each message with ack() or with a `with` block"

# Values of Delivered.verdict.
ACKNOWLEDGED: Final = "acknowledged"
REQUEUED: Final = "requeued"
FAILED: Final = "failed"  # with the failure handler; the message still counts as running


class GroupIteration(NoListener):
    """The ``SourceListener`` of a ``PartitionSource``, and the ``UnitSettler`` and ``Leases`` of its messages."""

    delay_max_s = inf
    stores_results = True

    def __init__(self, shell: Shell, options: ConsumeOptions, failures: FailureHandler, decode: Decode | None) -> None:
        self.at_most_once = options.semantics == "at_most_once"
        self._shell = shell
        self._failures = failures
        self._decode = decode
        self._settles = False  # the application has settled a message, or was warned that it does not
        self._changed = asyncio.Event()
        self._closed = False
        self._abandoned = False
        self._ending: asyncio.Task[None] | None = None
        self._yielded_at = shell.loop.time()
        self._marked: dict[AssignedUnit, set[int]] = {}  # the offsets of the suspects that may be delivered
        self._source = PartitionSource(shell, options, "log", failures, settler=self)
        self._source.listener = self
        self.member = self._source.member

    # Delivery

    def take(self, only_from: AssignedUnit | None = None) -> UnitMessage | None:
        """Start and decode the next message. Return None if that needs a call of ``more``, or another unit is next."""
        source = self._source
        while source.rotation and not self._closed:
            unit = source.rotation[0]
            if (only_from or unit) is not unit or (unit.ready[0]._suspect and self._awaits_mark(unit.ready[0])):
                break
            if (message := source.start_first(unit)) is None:
                continue
            try:
                if self._decode is not None:
                    message.value = decoded_value(self._decode, message)
            except Rejected as error:
                self._fail(message, error)
            else:
                return message
        return None

    def take_batch(self) -> list[UnitMessage]:
        """Like ``take``, for the next messages of one unit. One that has crashed a worker comes alone."""
        if (first := self.take()) is None:
            return []
        return [first] if has_crashed(first) else [first, *iter(partial(self.take, first.held), None)]

    async def more(self) -> bool:
        """Wait until there are messages to take. Return False if the subscription is closed."""
        source = self._source
        while not self._closed:
            has_room = bool(source.rotation) or source.read()
            if source.rotation:
                if self._awaits_mark(source.rotation[0].ready[0]):
                    await self._mark_suspects(source.rotation[0])
                if self._shell.loop.time() - self._yielded_at > YIELD_S:
                    await asyncio.sleep(0)
                    self._yielded_at = self._shell.loop.time()
                return True
            if self.member.error is not None:
                raise self.member.error
            if not has_room:
                self._warn_unsettled("it receives no more")
            await self.wait()
            self._yielded_at = self._shell.loop.time()
        return False

    def _awaits_mark(self, message: UnitMessage) -> bool:
        """Return whether a message is a suspect whose start is not committed yet."""
        if not message._suspect or self.at_most_once or not is_held(message):
            return False
        return message.offset not in self._marked.get(message.held, ())

    async def _mark_suspects(self, unit: AssignedUnit) -> None:
        """Let the next suspects be delivered: one that has crashed a worker, or several others.

        The earlier ones have not crashed the application, since it asks for more. It may not have settled them yet.
        """
        suspects, self._marked = self._source.suspects, {}
        for one in self.member.units.values():
            suspects.end_all(one)
        together = list(takewhile(lambda one: not has_crashed(one), islice(unit.ready, COUNTS_MAX)))
        messages = [one for one in together or [unit.ready[0]] if one._suspect and is_held(one)]
        await asyncio.gather(*map(suspects.start, messages))
        self._marked = {unit: {message.offset for message in messages}}

    async def wait(self) -> None:
        self._shell.check_loop()
        self._changed.clear()
        await self._changed.wait()

    # Shutdown

    def abandon(self) -> None:
        """Leave the group once the delivered messages are settled, because the iterator was garbage-collected."""
        self._abandoned = True
        self._close_if_abandoned()

    async def close(self) -> None:
        """Commit the offsets, leave the group and end the iteration."""
        self._closed = True
        self._changed.set()
        await self._source.close()

    def _close_if_abandoned(self) -> None:
        may_close = self._abandoned and not self._closed and self._ending is None
        if may_close and not any(one.running for one in self.member.units.values()):
            self._ending = start_task(self.close(), loop=self._shell.loop)

    # SourceListener

    @override
    def notify(self) -> None:
        self._changed.set()
        if self._abandoned:
            self._close_if_abandoned()

    @override
    def revoked(self, holder: object, kept: Container[int] = ()) -> None:
        unit = cast("AssignedUnit", holder)
        if self.member.closing:
            self._warn_unsettled("they will be redelivered", unit.running)
        unit.running = 0
        self._marked.pop(unit, None)
        self._close_if_abandoned()

    # UnitSettler

    def settle(self, message: UnitMessage, verdict: Decision) -> None:
        if verdict is not ACKNOWLEDGE:
            self._settle_unsuccessful(message, verdict)
            return
        if self.at_most_once:
            return
        unit = message.held
        if message.offset not in unit.progress.open:
            raise not_delivered(message)
        if message.verdict is REQUEUED:  # its retry is acknowledged without having started
            unit.running += 1
        message.verdict = ACKNOWLEDGED
        self._settles = True
        self._source.ack(message)
        self.notify()

    def finished(self, unit: AssignedUnit) -> None:
        self._settles = True
        self.member.committer.touch(unit)
        self._source.continue_if_idle(unit)
        self.notify()

    def extend(self, message: UnitMessage, by: Duration | None) -> None:
        """Check the lease only: it lasts as long as the partition is assigned."""
        if not self.at_most_once:
            check_held(message)

    # Leases

    def holds(self, message: UnitMessage) -> bool:
        return is_held(message)

    def requeue(self, message: UnitMessage, delay_s: float, reason: str) -> None:
        """Retry a copy of the message, since the application still has this object."""
        message.verdict = REQUEUED
        self._settles = True
        copy = replace(message, value=stored_value(message), verdict=None, _suspect=False)
        self._source.requeue(copy, delay_s, reason)
        self.notify()

    async def commit(
        self, message: UnitMessage, results: Sequence[Result], failure: FailedAttempt | None = None
    ) -> None:
        await self._source.commit(message, results, failure)

    # Internals

    def _settle_unsuccessful(self, message: UnitMessage, verdict: Decision) -> None:
        if verdict.action is Action.POSTPONE:
            raise cannot_postpone()
        if verdict.action is not Action.FAIL:
            self._check_unsettled(message)
        failure = self._failures.failure_for(verdict, self.delay_max_s)
        if isinstance(failure, RetryRequested):  # an explicit retry is not limited by ``attempts`` here
            delay_s = failure.after_s or self._failures.policy.delay_s(message.attempt)
            self._failures.redeliver(self, message, delay_s, error_text(failure))
        else:
            self._fail(message, failure)

    def _fail(self, message: UnitMessage, error: Exception) -> None:
        if self.at_most_once:
            self._failures.discard(message, error)
        elif message.verdict is not None:
            logger.warning("%s raised after it was settled: %s", location(message), error_text(error))
        else:
            check_held(message)
            self._settles = True
            message.verdict = FAILED
            self._failures.fail(self, message, error)

    def _check_unsettled(self, message: UnitMessage) -> None:
        if message.verdict is not None or not is_held(message):
            raise not_delivered(message)

    def _warn_unsettled(self, consequence: str, more: int = 0) -> None:
        """Warn an application that expects reading alone to commit offsets, as it does in some other clients."""
        count = more + sum([unit.running for unit in self.member.units.values()])
        if count and not self._settles:
            self._settles = True
            logger.warning(
                "consumer group %r: %d messages delivered and none acknowledged, so %s; %s",
                self.member.options.member.group, count, consequence, HOW_TO_ACK,
            )  # fmt: skip
