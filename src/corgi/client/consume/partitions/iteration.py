"""Settlement of the messages that an application receives by iterating over a ``GroupSubscription``.

This state is separate from the subscription object, so that messages can still be settled after the application has
dropped the iterator.

Invariant: at least once, an offset is committed only after its message was acknowledged or dead-lettered. At most once,
a message is delivered only after its offset was committed. While a message is being retried, no later one of its key is
delivered.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Sequence
from math import inf
from operator import attrgetter
from typing import Any, Final

from msgspec.structs import replace

from corgi.base.trace_records import FailedAttempt
from corgi.client.arguments import Duration
from corgi.client.consume.delivered import (
    AssignedUnit,
    Delivered,
    InFlightCommit,
    Result,
    UnitState,
    cannot_postpone,
    check_held,
    is_held,
    location,
    not_delivered,
    stored_value,
)
from corgi.client.consume.failures import FailureHandler
from corgi.client.consume.handlers.runner import Decode, decoded_value
from corgi.client.consume.options import ConsumeOptions
from corgi.client.consume.partitions.group_member import GroupMember
from corgi.client.consume.partitions.streams import OPEN_MAX
from corgi.client.consume.retry_policy import Rejected, RetryRequested, error_text
from corgi.client.consume.verdicts import ACKNOWLEDGE, Action, Decision
from corgi.client.transport.shell import Shell

logger = logging.getLogger("corgi.client")
YIELD_S = 0.005  # an iteration that never has to wait yields to the event loop after this time
HOW_TO_ACK = "acknowledge each message with ack() or with a `with` block"

# Values of Delivered.verdict.
ACKNOWLEDGED: Final = "acknowledged"
REQUEUED: Final = "requeued"
FAILED: Final = "failed"  # with the failure handler; the message still counts as running


class GroupIteration:
    """Implements ``UnitSettler`` and ``Leases``. Messages in ``waiting`` are delivered through ``begin``."""

    delay_max_s = inf
    stores_results = True

    def __init__(self, shell: Shell, options: ConsumeOptions, failures: FailureHandler, decode: Decode | None) -> None:
        self.waiting: deque[Delivered[Any]] = deque()
        self.at_most_once = options.semantics == "at_most_once"
        self._shell = shell
        self._failures = failures
        self._decode = decode
        self._retries: dict[int, asyncio.TimerHandle] = {}  # by the message's id()
        self._uncommitted = 0
        self._settles = False  # the application has settled a message, or was warned that it does not
        self._changed = asyncio.Event()
        self._closed = False
        self._abandoned = False
        self._ending: asyncio.Task[None] | None = None
        self._yielded_at = shell.loop.time()
        self.member = GroupMember(shell, options, self, self)

    # Delivery

    def begin(self, message: Delivered[Any]) -> bool:
        """Decode a waiting message and count it as running. Return False if it must be skipped."""
        unit: AssignedUnit = message.held
        if not self.at_most_once:
            if unit.state is not UnitState.ACTIVE or message.offset not in unit.progress.open:
                return False
            if unit.failing and self._waits_for_its_key(message):
                return False
            unit.running += 1
        if self._decode is not None:
            try:
                message.value = decoded_value(self._decode, message)
            except Rejected as error:
                self._fail(message, error)
                return False
        return True

    async def more(self) -> bool:
        """Wait until there are waiting messages. Return False if the subscription is closed."""
        while not self._closed:
            messages = self.member.take() if self._uncommitted < OPEN_MAX else None
            if messages and self.at_most_once:
                self._uncommitted += len(messages)
                self.member.commit_first(messages)
                continue
            if messages:
                self.waiting.extend(messages)
            if self.waiting:
                if self._shell.loop.time() - self._yielded_at > YIELD_S:
                    await asyncio.sleep(0)
                    self._yielded_at = self._shell.loop.time()
                return True
            if self.member.error is not None:
                raise self.member.error
            if messages is None:
                self._warn_unsettled("it receives no more")
            await self.wait()
            self._yielded_at = self._shell.loop.time()
        return False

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
        for unit in list(self.member.units.values()):
            self._uncommit_undelivered(unit)
        self.waiting.clear()
        for timer in self._retries.values():
            timer.cancel()
        try:
            await self._failures.close()
        finally:
            await self.member.close()

    def _close_if_abandoned(self) -> None:
        if self._abandoned and not self._closed and not any(one.running for one in self.member.units.values()):
            self._ending = self._shell.loop.create_task(self.close())

    # MemberListener

    def notify(self) -> None:
        self._changed.set()

    def drained(self, unit: AssignedUnit) -> None:
        self._uncommit_undelivered(unit)

    def dropped(self, unit: AssignedUnit) -> None:
        if self.member.closing:
            self._warn_unsettled("they will be redelivered", unit.running)
        unit.running = 0
        self._failures.refresh_topics()
        self._uncommit_undelivered(unit)
        self._close_if_abandoned()

    def stored(self, unit: AssignedUnit, commit: InFlightCommit) -> None:
        self._uncommitted -= len(commit.handed)
        self.waiting.extend(commit.handed)
        if self._closed or not unit.may_begin():
            self._uncommit_undelivered(unit)
        self._changed.set()

    def copy_refused(self) -> None:
        self._failures.commit_refused()

    # UnitSettler

    def settle(self, message: Delivered[Any], verdict: Decision) -> None:
        if verdict is not ACKNOWLEDGE:
            self._settle_unsuccessful(message, verdict)
            return
        if self.at_most_once:
            return
        unit = check_held(message)
        del unit.progress.open[message.offset]
        if message.verdict is not REQUEUED:
            unit.running -= 1
        message.verdict = ACKNOWLEDGED
        if unit.failing:
            self._release_key(message)
        self.finished(unit)

    def finished(self, unit: AssignedUnit) -> None:
        self._settles = True
        self.member.finished(unit)
        self._changed.set()
        self._close_if_abandoned()

    def extend(self, message: Delivered[Any], by: Duration | None) -> None:
        """Check the lease only: it lasts as long as the partition is assigned."""
        if not self.at_most_once:
            check_held(message)

    # Leases

    def holds(self, message: Delivered[Any]) -> bool:
        return is_held(message)

    def requeue(self, message: Delivered[Any], delay_s: float, reason: str) -> None:
        self.member.count_failure(message, delay_s)
        message.verdict = REQUEUED
        message.held.running -= 1
        again = replace(message, value=stored_value(message), attempt=message.attempt + 1, verdict=None)
        unit: AssignedUnit = message.held
        if message.key is not None and message.offset not in unit.failing and unit.lanes.enter(message.key, again):
            unit.failing[message.offset] = again
        if message.key is None or message.offset in unit.failing:  # otherwise it follows an earlier failure of its key
            self._retries[id(again)] = self._shell.loop.call_later(delay_s, self._resume, again)
        self.finished(unit)

    async def commit(
        self, message: Delivered[Any], results: Sequence[Result], failure: FailedAttempt | None = None
    ) -> None:
        if is_held(message):
            message.held.running -= 1
            self.member.commit(message, results, failure)
            self._release_key(message)
            self._close_if_abandoned()

    # Internals

    def _waits_for_its_key(self, message: Delivered[Any]) -> bool:
        """Queue a message behind an earlier one of its key that is being retried, if there is one."""
        unit: AssignedUnit = message.held
        if message.key not in unit.lanes or message.offset in unit.failing:
            return False
        unit.lanes.enter(message.key, message)
        return True

    def _release_key(self, message: Delivered[Any]) -> None:
        """Deliver the messages that have waited for the retries of this one."""
        unit: AssignedUnit = message.held
        if message.offset in unit.failing:
            del unit.failing[message.offset]
            followers = sorted(unit.lanes.remove(message.key), key=attrgetter("offset"), reverse=True)
            self.waiting.extendleft(followers)
            self._changed.set()

    def _settle_unsuccessful(self, message: Delivered[Any], verdict: Decision) -> None:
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

    def _fail(self, message: Delivered[Any], error: Exception) -> None:
        if self.at_most_once:
            self._failures.discard(message, error)
        elif message.verdict is not None:
            logger.warning("%s raised after it was settled: %s", location(message), error_text(error))
        else:
            check_held(message)
            self._settles = True
            message.verdict = FAILED
            self._failures.fail(self, message, error)

    def _check_unsettled(self, message: Delivered[Any]) -> None:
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

    def _uncommit_undelivered(self, unit: AssignedUnit) -> None:
        """At most once, take back the commits of the unit's messages that were not delivered."""
        if not self.at_most_once:
            return
        back = unit.handed
        self._uncommitted -= len(back)
        unit.handed = []
        waiting, self.waiting = self.waiting, deque()
        for message in waiting:
            (back if message.held is unit else self.waiting).append(message)
        self.member.uncommit_unstarted(back)

    def _resume(self, message: Delivered[Any]) -> None:
        del self._retries[id(message)]
        self.waiting.appendleft(message)
        self._changed.set()
