"""The runner's source for plain topics: the partitions that a consumer group assigns to this member.

Assigned units take turns message by message, so the backlog of one topic or partition does not delay the others.

Invariant: a lane (a key or a partition, as ``order`` says) has one started message or batch at a time, in offset order.
A failed message keeps its lane until it is acknowledged or moved to another topic.
"""

import asyncio
from collections import deque
from collections.abc import Hashable, Sequence
from itertools import islice, takewhile
from math import inf
from typing import Any

from corgi.base.errors import CorgiError
from corgi.base.jobs.trace_records import FailedAttempt
from corgi.client.consume.dead_letters import restore_retry
from corgi.client.consume.delivered import AssignedUnit, Delivered, InFlightCommit, Result, UnitState, is_held
from corgi.client.consume.failures import FailureHandler
from corgi.client.consume.options import ConsumeOptions
from corgi.client.consume.partitions import streams
from corgi.client.consume.partitions.crash_suspects import CrashSuspects, give_up, has_crashed, is_exhausted
from corgi.client.consume.partitions.group_member import GroupMember
from corgi.client.consume.partitions.parking import FAILING_S, park_failing_keys
from corgi.client.consume.source import SourceListener, SourceStatistics, Supply, runs_alone
from corgi.client.core.routing import TopicRoute
from corgi.client.transport.shell import Shell

READY_LOW = 256  # a unit with fewer ready messages decodes another batch
LOOKAHEAD = 4_000  # messages that are decoded beyond a batch, in search of further lanes
RECHECK_ACKS = 32  # while too many messages are unsettled, look for free capacity after this many acknowledgements


class PartitionSource:
    """Implements ``BatchSource``. Each unit's ``ready`` messages already hold their lanes."""

    delay_max_s = inf
    stores_results = True

    def __init__(
        self,
        shell: Shell,
        options: ConsumeOptions,
        order: str,
        failures: FailureHandler,
        listener: SourceListener,
        batch: int = 1,
    ) -> None:
        self._shell = shell
        self._failures = failures
        self._listener = listener
        self._ready_low = max(READY_LOW, batch)
        self._by_key = order == "key"
        self._by_partition = order == "partition"
        self._at_most_once = options.semantics == "at_most_once"
        self._rotation: deque[AssignedUnit] = deque()  # the units that have ready messages
        self._retries: dict[AssignedUnit, dict[int, asyncio.TimerHandle]] = {}  # then by offset
        self._uncommitted = 0  # at most once: messages that wait for their offsets to be committed
        self._may_have_more = True
        self._acks_until_recheck = 0  # 0 unless reading has stopped at the limit of unsettled messages
        self._closing = False
        self._member = GroupMember(shell, options, self, None)
        self._suspects = CrashSuspects(shell, self._member)

    def follow(self, routes: Sequence[TopicRoute]) -> None:
        self._member.follow({route.name: route.topic for route in routes})

    def commit_positions(self) -> None:
        self._member.commit_positions()

    # Source

    @property
    def error(self) -> CorgiError | None:
        return self._member.error

    def take(self) -> Delivered[Any] | None:
        rotation = self._rotation
        if self._may_have_more or (self._acks_until_recheck and not rotation):
            self._read()
        return self._start_next() if rotation else None

    def _start_next(self) -> Delivered[Any]:
        rotation = self._rotation
        unit = rotation[0]
        ready = unit.ready
        message = ready.popleft()
        if ready:
            rotation.rotate(-1)
        else:
            rotation.popleft()
        if unit.full and len(ready) < self._ready_low:
            unit.full = False
            self._may_have_more = True
        unit.running += 1
        return message

    def supply(self, limit: int, *, followers: bool) -> Supply:
        rotation = self._rotation
        if self._acks_until_recheck and not rotation:
            self._read()
        decoded_max = limit if followers else limit + LOOKAHEAD
        while (count := sum([len(unit.ready) for unit in rotation])) < limit:
            if not self._may_have_more or count + sum([unit.lanes.waiting for unit in rotation]) >= decoded_max:
                break
            self._read()
        if count >= limit:
            return Supply(count)
        heads = [head for unit in rotation if unit.lanes.waiting for head in unit.ready]
        following = sum([len(self._followers(head)) for head in heads])
        has_every_lane = self._by_partition and all(unit.lanes for unit in self._member.units.values())
        return Supply(count, following, has_every_lane)

    def take_batch(self, limit: int, *, followers: bool) -> list[Delivered[Any]]:
        batch: list[Delivered[Any]] = []
        while self._rotation and len(batch) < limit:
            head = self._rotation[0].ready[0]
            alone = runs_alone(head, self._failures.policy) or has_crashed(head)
            if alone and batch:
                break
            batch.append(self._start_next())
            if alone:
                break
            if followers and head.attempt == 1 and (waiting := self._followers(head)):
                taken = list(islice(waiting, limit - len(batch)))
                if head.held.counts.crashed:
                    taken = list(takewhile(lambda one: not has_crashed(one), taken))
                head.held.batched.update([message.offset for message in taken])
                head.held.running += len(taken)
                batch += taken
        return batch

    def lane_of(self, message: Delivered[Any]) -> Hashable:
        lane = self._lane(message)
        return message.held, message.offset if lane is None else lane

    def ack_batch(self, messages: Sequence[Delivered[Any]]) -> None:
        for message in messages:
            self.ack(message)

    def put_back(self, message: Delivered[Any]) -> None:
        unit: AssignedUnit = message.held
        self._suspects.end(unit, message.offset)
        if message.offset in unit.batched:
            unit.batched.remove(message.offset)
        else:
            self._make_next(message)
        self._stopped_running(unit)

    def holds(self, message: Delivered[Any]) -> bool:
        return is_held(message)

    async def start(self, message: Delivered[Any]) -> bool:
        return self._at_most_once or await self._suspects.start(message)

    def drain(self) -> None:
        """Do nothing: a partition is handed over as a whole."""

    async def ack_first(self, message: Delivered[Any]) -> bool:
        """Return True: a message becomes ready only after its offset is committed."""
        return True

    def ack(self, message: Delivered[Any]) -> None:
        unit: AssignedUnit = message.held
        if not self._at_most_once:
            unit.progress.open.pop(message.offset, None)
            self._member.committer.touch(unit)
        self._leave_lane(message, unit)

    def requeue(self, message: Delivered[Any], delay_s: float, reason: str) -> None:
        unit: AssignedUnit = message.held
        self._suspects.end(unit, message.offset)
        self._member.count_failure(message, delay_s)
        if delay_s * message.attempt >= FAILING_S:
            self._note_failing(message)
        message.attempt += 1
        self._schedule(message, delay_s)
        self._stopped_running(unit)

    async def commit(
        self, message: Delivered[Any], results: Sequence[Result], failure: FailedAttempt | None = None
    ) -> None:
        if is_held(message):
            self._member.commit(message, results, failure)
            self._leave_lane(message, message.held)
            if failure is not None:  # the caller is not a worker, which would take the next message itself
                self._listener.notify()

    def statistics(self) -> SourceStatistics:
        member, committer = self._member, self._member.committer
        return SourceStatistics(member.handovers, member.lost_units, committer.commits, committer.two_phase)

    async def close(self) -> None:
        self._closing = True
        try:
            await self._failures.close()  # first, because messages in the lanes can wait for a dead letter
        finally:
            for unit in list(self._member.units.values()):
                self._suspects.end_all(unit)
                self.drained(unit)
            await self._member.close()

    # MemberListener

    def notify(self) -> None:
        self._may_have_more = True
        self._listener.notify()

    def drained(self, unit: AssignedUnit) -> None:
        """Drop the unit's unstarted messages. At most once, their committed offsets are taken back."""
        if unit.ready:
            self._rotation.remove(unit)
        unstarted = [*unit.ready, *unit.lanes.take_waiting(), *unit.handed]
        unit.ready.clear()
        for timer in self._retries.pop(unit, {}).values():
            timer.cancel()
        unit.full = False
        self._may_have_more = True
        if self._at_most_once:
            self._uncommitted -= len(unit.handed)
            unit.handed = []
            self._member.uncommit_unstarted(unstarted)

    def dropped(self, unit: AssignedUnit) -> None:
        self._suspects.end_all(unit)
        self.drained(unit)
        self._failures.refresh_topics()
        self._listener.revoked(unit)

    def stored(self, unit: AssignedUnit, commit: InFlightCommit) -> None:
        if commit.handed:
            self._uncommitted -= len(commit.handed)
            if self._closing or self.error is not None or not unit.may_begin():
                self._member.uncommit_unstarted(commit.handed)
            else:
                self._admit(commit.handed)
        if unit.failing:
            park_failing_keys(self._member, (unit,), at_limit=False)
        self.notify()

    def copy_refused(self) -> None:
        self._failures.commit_refused()

    # Reading

    def _read(self) -> None:
        """Decode one more batch, and further ones as long as no message is ready."""
        while True:
            try:
                messages = self._member.take(fair=True) if self._uncommitted < streams.OPEN_MAX else []
            except CorgiError as error:
                self._member.fail(error)
                return
            self._acks_until_recheck = RECHECK_ACKS if messages is None else 0
            if not messages and self._retries and self._park_all(at_limit=messages is None):
                continue
            if not messages:
                self._may_have_more = False
                return
            self._may_have_more = True
            if messages[0].topic in self._member.options.optional:
                messages = [message for message in messages if self._is_due(message)]
            if self._at_most_once:
                self._uncommitted += len(messages)
                self._member.commit_first(messages)
            else:
                self._admit(messages)
            if self._rotation:
                self._listener.notify()
                return

    def _is_due(self, message: Delivered[Any]) -> bool:
        """Return whether a record of the retry topic is due, and schedule it if it is not."""
        wait_s = restore_retry(message, self._shell.wall())
        if wait_s > 0:
            self._schedule(message, wait_s)
        return wait_s <= 0

    def _park_all(self, *, at_limit: bool) -> bool:
        return park_failing_keys(self._member, self._member.units.values(), at_limit=at_limit)

    def _note_failing(self, message: Delivered[Any]) -> None:
        if self._by_key:
            message.held.failing[message.offset] = message

    def _is_held_back(self, message: Delivered[Any]) -> bool:
        """Continue an earlier owner's attempts of a message that has its lane. Return False if it may start now."""
        unit: AssignedUnit = message.held
        if is_exhausted(message, self._failures):
            unit.running += 1
            give_up(message, self._failures, self)
            return True
        wait_s = self._member.backoff_left_s(message, self._failures.policy)
        self._note_failing(message)
        if wait_s > 0:
            self._schedule(message, wait_s)
        return wait_s > 0

    def _admit(self, messages: Sequence[Delivered[Any]]) -> None:
        count = 0
        for message in messages:
            unit: AssignedUnit = message.held
            lane = message.key if self._by_key else 0 if self._by_partition else None
            if lane is None or unit.lanes.enter(lane, message):
                if message.attempt > 1 and self._is_held_back(message):
                    continue
                ready = unit.ready
                if not ready:
                    self._rotation.append(unit)
                ready.append(message)
                unit.full = len(ready) >= self._ready_low
                count += 1
        self._listener.notify(count)

    def _leave_lane(self, message: Delivered[Any], unit: AssignedUnit) -> None:
        if message._suspect:
            self._suspects.end(unit, message.offset)
        if message.offset in unit.failing:
            del unit.failing[message.offset]
            if unit.parked.has_dropped(message.offset):
                self._member.rewind(unit)
        unit.running -= 1
        if unit.state is not UnitState.ACTIVE:
            if unit.state is UnitState.DRAINING and not unit.running:
                self._member.finished(unit)
            return
        if self._acks_until_recheck:
            self._acks_until_recheck -= 1
            self._may_have_more |= not self._acks_until_recheck
        lane = message.key if self._by_key else 0 if self._by_partition else None
        if lane is not None and (following := unit.lanes.leave(lane)) is not None:
            if following.offset in unit.batched:
                unit.batched.remove(following.offset)
                return
            if not unit.ready:
                self._rotation.append(unit)
            unit.ready.append(following)

    def _lane(self, message: Delivered[Any]) -> Hashable | None:
        """Return what orders the message within its unit, if anything. The paths of single messages inline this."""
        return message.key if self._by_key else 0 if self._by_partition else None

    def _followers(self, head: Delivered[Any]) -> Sequence[Delivered[Any]]:
        unit: AssignedUnit = head.held
        return unit.lanes.queued(self._lane(head))

    def _stopped_running(self, unit: AssignedUnit) -> None:
        unit.running -= 1
        if unit.state is UnitState.DRAINING:
            self._member.finished(unit)

    def _schedule(self, message: Delivered[Any], delay_s: float) -> None:
        if message.held.may_begin():
            timer = self._shell.loop.call_later(delay_s, self._resume, message)
            self._retries.setdefault(message.held, {})[message.offset] = timer

    def _resume(self, message: Delivered[Any]) -> None:
        timers = self._retries[message.held]
        del timers[message.offset]
        if not timers:
            del self._retries[message.held]
        self._make_next(message)

    def _make_next(self, message: Delivered[Any]) -> None:
        """Make a message that has its lane the next one of its unit."""
        unit: AssignedUnit = message.held
        if unit.may_begin() and is_held(message):
            if not unit.ready:
                self._rotation.append(unit)
            unit.ready.appendleft(message)
            self._listener.notify()
