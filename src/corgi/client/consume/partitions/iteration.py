"""Settlement of the messages that an application receives by iterating over a ``GroupSubscription``.

This state is separate from the subscription object, so that messages can still be settled after the application has
dropped the iterator.

Invariant: at least once, an offset is committed only after its message was acknowledged or dead-lettered. At most once,
a message is delivered only after its offset was committed. While a message is being retried, no later one of its key is
delivered.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Sequence
from itertools import islice, takewhile
from math import inf
from operator import attrgetter
from typing import Any, Final

from msgspec.structs import replace

from corgi.base.jobs.trace_records import FailedAttempt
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
from corgi.client.consume.partitions.crash_suspects import CrashSuspects, give_up, has_crashed, is_exhausted
from corgi.client.consume.partitions.group_member import GroupMember
from corgi.client.consume.partitions.parking import park_failing_keys
from corgi.client.consume.partitions.streams import OPEN_MAX
from corgi.client.consume.retry_policy import Rejected, RetryRequested, error_text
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
        self._suspected: deque[Delivered[Any]] = deque()  # these join ``waiting`` once their starts are committed
        self._to_rewind: set[AssignedUnit] = set()
        self.member = GroupMember(shell, options, self, self)
        self._suspects = CrashSuspects(shell, self.member)

    # Delivery

    def begin(self, message: Delivered[Any]) -> bool:
        """Decode a waiting message and count it as running. Return False if it must be skipped."""
        unit: AssignedUnit = message.held
        if not self.at_most_once:
            if unit.state is not UnitState.ACTIVE or message.offset not in unit.progress.open:
                return False
            if (unit.head_offsets or message.attempt > 1) and self._is_held_back(message):
                self._suspects.end(unit, message.offset)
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
            if self._suspected and not self.waiting:
                await self._start_suspects()
            messages = [] if self._suspected else self.member.take() if self._uncommitted < OPEN_MAX else None
            if self._keep(messages):
                continue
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

    def _keep(self, messages: Sequence[Delivered[Any]] | None) -> bool:
        """Queue what ``take`` has returned. Return True if there is more to do before anything can be delivered."""
        units = self.member.units.values()
        if not messages:
            return bool(self._retries) and park_failing_keys(self.member, units, at_limit=messages is None)
        if self.at_most_once:
            self._uncommitted += len(messages)
            self.member.commit_first(messages)
            return True
        has_suspects = any(unit.counts.restored_end for unit in units) and any(one._suspect for one in messages)
        (self._suspected if has_suspects else self.waiting).extend(messages)
        return has_suspects

    async def _start_suspects(self) -> None:
        """Let the next suspects be delivered: one that has crashed a worker, or several others.

        The earlier ones have not crashed the application, since it asks for more. It may not have settled them yet.
        """
        for unit in self.member.units.values():
            self._suspects.end_all(unit)
        together = list(takewhile(lambda one: not has_crashed(one), islice(self._suspected, COUNTS_MAX)))
        messages = together or [self._suspected[0]]
        await asyncio.gather(*[self._suspects.start(one) for one in messages if one._suspect and is_held(one)])
        self.waiting.extend([self._suspected.popleft() for _ in messages])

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
            self.drained(unit)
        self.waiting.clear()
        for timer in self._retries.values():
            timer.cancel()
        try:
            await self._failures.close()
        finally:
            await self.member.close()

    def _close_if_abandoned(self) -> None:
        if self._abandoned and not self._closed and not any(one.running for one in self.member.units.values()):
            self._ending = start_task(self.close(), loop=self._shell.loop)

    # MemberListener

    def notify(self) -> None:
        self._changed.set()

    def drained(self, unit: AssignedUnit) -> None:
        self._to_rewind.discard(unit)
        self._suspects.end_all(unit)
        self._uncommit_undelivered(unit)

    def dropped(self, unit: AssignedUnit) -> None:
        if self.member.closing:
            self._warn_unsettled("they will be redelivered", unit.running)
        unit.running = 0
        self._failures.refresh_topics()
        self.drained(unit)
        self._close_if_abandoned()

    def stored(self, unit: AssignedUnit, commit: InFlightCommit) -> None:
        self._uncommitted -= len(commit.handed)
        self.waiting.extend(commit.handed)
        if unit.failing:
            park_failing_keys(self.member, (unit,), at_limit=False)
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
        if unit.counts.by_offset:
            self._release_key(message)
        self.finished(unit)

    def finished(self, unit: AssignedUnit) -> None:
        self._settles = True
        if self._to_rewind:
            self._rewind_if_idle(unit)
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
        unit: AssignedUnit = message.held
        self._suspects.end(unit, message.offset)
        self.member.count_failure(message, delay_s)
        message.verdict = REQUEUED
        unit.running -= 1
        self._retry(replace(message, value=stored_value(message), attempt=message.attempt + 1, verdict=None), delay_s)
        self.finished(unit)

    async def commit(
        self, message: Delivered[Any], results: Sequence[Result], failure: FailedAttempt | None = None
    ) -> None:
        if is_held(message):
            message.held.running -= 1
            self.member.commit(message, results, failure)
            self._release_key(message)
            self._rewind_if_idle(message.held)
            self._close_if_abandoned()

    # Internals

    def _retry(self, message: Delivered[Any], delay_s: float) -> None:
        """Deliver a message after a delay, and the later ones of its key after it."""
        unit: AssignedUnit = message.held
        if message.key is None:
            unit.failing[message.offset] = message
        elif message.key not in unit.head_offsets:
            unit.failing[message.offset] = message
            unit.head_offsets[message.key] = message.offset
            unit.lanes.enter(message.key, message)
        elif self._follows_a_retry(message):
            return
        self._retries[id(message)] = self._shell.loop.call_later(delay_s, self._resume, message)

    def _follows_a_retry(self, message: Delivered[Any]) -> bool:
        """Queue a message behind an earlier one of its key that is being retried, if there is one."""
        unit: AssignedUnit = message.held
        if message.offset <= unit.head_offsets.get(message.key, inf):
            return False
        return not unit.lanes.enter(message.key, message)

    def _is_held_back(self, message: Delivered[Any]) -> bool:
        """Return whether a message waits for its key, or continues what an earlier owner's attempts have left."""
        unit: AssignedUnit = message.held
        if self._follows_a_retry(message):
            return True
        if is_exhausted(message, self._failures):
            unit.running += 1
            message.verdict = FAILED
            give_up(message, self._failures, self)
            return True
        is_inherited = message.offset < unit.counts.restored_end and message.offset not in unit.failing
        wait_s = self.member.backoff_left_s(message, self._failures.policy) if is_inherited else 0.0
        if wait_s > 0:
            self._retry(message, wait_s)
        return wait_s > 0

    def _release_key(self, message: Delivered[Any]) -> None:
        """End a message's last attempt, and deliver those that have waited for it."""
        unit: AssignedUnit = message.held
        self._suspects.end(unit, message.offset)
        if message.offset not in unit.failing:
            return
        del unit.failing[message.offset]
        if message.key is None:
            return
        if unit.parked.has_dropped(message.offset):  # its key stays held back until the rewind
            self._to_rewind.add(unit)
            self._rewind_if_idle(unit)
            return
        del unit.head_offsets[message.key]
        followers = unit.lanes.remove(message.key)
        self.waiting.extendleft(sorted(followers, key=attrgetter("offset"), reverse=True))
        self._changed.set()

    def _rewind_if_idle(self, unit: AssignedUnit) -> None:
        """A rewind stops delivery, and the application may want more messages before it settles those that it has."""
        if unit in self._to_rewind and not unit.running:
            self.member.rewind(unit)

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
