"""The source of messages for plain topics: the partitions that a consumer group assigns to this member.

Under the runner, assigned units take turns message by message, so the backlog of one does not delay the others.
An iterator has the order ``"log"``: it receives each stored batch as a whole, and nothing is read ahead.

Invariant: a lane (a key or a partition, as ``order`` says) has one started message or batch at a time, in offset order.
A failed message keeps its lane until it is acknowledged or moved to another topic. In log order, only a failed message
has a lane; see ``retried_keys``.
"""

import asyncio
from collections import deque
from collections.abc import Hashable, Iterator, Sequence
from itertools import groupby, islice, takewhile
from math import inf
from operator import attrgetter

from corgi.base.errors import CorgiError
from corgi.base.jobs.trace_records import FailedAttempt
from corgi.client.consume.dead_letters import restore_retry
from corgi.client.consume.failures import FailureHandler
from corgi.client.consume.options import ConsumeOptions
from corgi.client.consume.partitions import streams
from corgi.client.consume.partitions.crash_suspects import CrashSuspects, give_up, has_crashed, is_exhausted
from corgi.client.consume.partitions.group_member import GroupMember
from corgi.client.consume.partitions.parking import FAILING_S, park_failing_keys
from corgi.client.consume.partitions.retried_keys import hold_key, queue_behind_retry, release_key
from corgi.client.consume.partitions.units import (
    AssignedUnit,
    InFlightCommit,
    UnitMessage,
    UnitSettler,
    UnitState,
    is_held,
)
from corgi.client.consume.result_batches import Result
from corgi.client.consume.source import NoListener, SourceListener, SourceStatistics, Supply, runs_alone
from corgi.client.core.routing import TopicRoute
from corgi.client.transport.shell import Shell
lazy from corgi.client.consume.partitions.key_turns import KeyTurns

READY_LOW = 256  # a unit with fewer ready messages decodes another batch
LOOKAHEAD = 4_000  # messages that are decoded beyond a batch, in search of further lanes
MANY_KEYS = 1_000  # failing ones in a unit, from which it is parked less often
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
        batch: int = 1,
        settler: UnitSettler | None = None,
    ) -> None:
        self._shell = shell
        self._failures = failures
        self.listener: SourceListener = NoListener()
        self._ready_low = max(READY_LOW, batch)
        self._by_key = order == "key"
        self._by_partition = order == "partition"
        self._in_log_order = order == "log"
        self._at_most_once = options.semantics == "at_most_once"
        self.rotation: deque[AssignedUnit] = deque()  # the units that have ready messages
        self._retries: dict[AssignedUnit, dict[int, asyncio.TimerHandle]] = {}  # then by offset
        self._to_rewind: set[AssignedUnit] = set()  # in log order, once none of their messages is running
        self._uncommitted = 0  # at most once: messages that wait for their offsets to be committed
        self._may_have_more = True
        self._acks_until_recheck = 0  # 0 unless reading has stopped at the limit of unsettled messages
        self._closing = False
        self._turns: KeyTurns | None = None  # from the first retried dead letter on
        self.member = GroupMember(shell, options, self, settler)
        self.member.retry_units.are_ordered = self._by_key or self._by_partition
        self.suspects = CrashSuspects(shell, self.member)

    def follow(self, routes: Sequence[TopicRoute]) -> None:
        self.member.follow({route.name: route.topic for route in routes})

    def count_backoffs(self) -> int:
        """Return how many messages wait for their next attempt, or 0 if another one could start."""
        return 0 if self.rotation else sum(map(len, self._retries.values()))

    # In log order

    def read(self) -> bool:
        """Decode a batch. Return False if too many messages are unsettled for that. Raises "corrupt-batch"."""
        self._read_until_ready()
        return not self._acks_until_recheck

    def start_first(self, unit: AssignedUnit) -> UnitMessage | None:
        """Start the first ready message of ``rotation[0]``. Return None if it was settled, or has to wait."""
        message = unit.ready.popleft()
        if not unit.ready:
            self.rotation.popleft()
        if self._at_most_once:  # nothing waits for its settlement
            return message
        if message.offset not in unit.progress.open:
            return None
        is_queued = unit.head_offsets and queue_behind_retry(unit, message)
        if is_queued or (message.attempt > 1 and self._is_held_back(message)):
            self.suspects.end(unit, message.offset)
            return None
        unit.running += 1
        return message

    def continue_if_idle(self, unit: AssignedUnit) -> None:
        """Hand over or rewind a unit that waits for its running messages, if none is left."""
        if not unit.running:
            if unit.state is UnitState.DRAINING:
                self.member.finished(unit)
            elif unit in self._to_rewind:
                self.member.rewind(unit)

    # Source

    @property
    def error(self) -> CorgiError | None:
        return self.member.error

    def starts(self, until: float) -> Iterator[tuple[UnitMessage]]:
        return zip(iter(self.take, None))

    def take(self) -> UnitMessage | None:
        rotation = self.rotation
        if self._may_have_more or (self._acks_until_recheck and not rotation):
            self._read()
        if self._turns is not None:
            self._await_turns(self._turns)
        return self._start_next() if rotation else None

    def _await_turns(self, turns: KeyTurns) -> None:
        """Set the next ready messages aside until one has its turn."""
        rotation = self.rotation
        while rotation and not turns.has_turn(rotation[0].ready[0]):
            rotation[0].ready.popleft()
            if not rotation[0].ready:
                rotation.popleft()
            if not rotation and self._may_have_more:
                self._shell.loop.call_soon(self.listener.notify)

    def _start_next(self) -> UnitMessage:
        rotation = self.rotation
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
        rotation = self.rotation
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
        has_every_lane = self._by_partition and all(unit.lanes for unit in self.member.units.values())
        return Supply(count, following, has_every_lane)

    def take_batch(self, limit: int, *, followers: bool) -> list[UnitMessage]:
        batch: list[UnitMessage] = []
        while self.rotation and len(batch) < limit:
            if self._turns is not None:
                self._await_turns(self._turns)
                if not self.rotation:
                    break
            head = self.rotation[0].ready[0]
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

    def lane_of(self, message: UnitMessage) -> Hashable:
        lane = self._lane(message)
        return message.held, message.offset if lane is None else lane

    def ack_batch(self, messages: Sequence[UnitMessage]) -> None:
        for message in messages:
            self.ack(message)

    def put_back(self, message: UnitMessage) -> None:
        unit = message.held
        self.suspects.end(unit, message.offset)
        if message.offset in unit.batched:
            unit.batched.remove(message.offset)
        else:
            self._make_next(message)
        self._stopped_running(message)

    def holds(self, message: UnitMessage) -> bool:
        return is_held(message)

    async def start(self, message: UnitMessage) -> bool:
        return self._at_most_once or await self.suspects.start(message)

    def drain(self) -> None:
        """Do nothing: a partition is handed over as a whole."""

    async def ack_first(self, message: UnitMessage) -> bool:
        """Return True: a message becomes ready only after its offset is committed."""
        return True

    def ack(self, message: UnitMessage) -> None:
        unit = message.held
        if not self._at_most_once:
            unit.progress.open.pop(message.offset, None)
            self.member.committer.touch(unit)
        self._leave_lane(message, unit)

    def requeue(self, message: UnitMessage, delay_s: float, reason: str) -> None:
        unit = message.held
        self.suspects.end(unit, message.offset)
        self.member.count_failure(message, delay_s)
        is_failing = delay_s * message.attempt >= FAILING_S or unit.parked.was_head(message.offset, message.key)
        message.attempt += 1
        self._retry(message, delay_s, is_failing=is_failing)
        self._stopped_running(message)

    async def commit(
        self, message: UnitMessage, results: Sequence[Result], failure: FailedAttempt | None = None
    ) -> None:
        if is_held(message):
            self.member.commit(message, results, failure)
            self._leave_lane(message, message.held)
            if failure is not None:  # otherwise an attempt ends, which starts the next
                self.listener.notify()

    def statistics(self) -> SourceStatistics:
        member, committer = self.member, self.member.committer
        return SourceStatistics(member.handovers, member.lost_units, committer.commits, committer.two_phase)

    async def close(self) -> None:
        self._closing = True
        try:
            await self._failures.close()  # first, because messages in the lanes can wait for a dead letter
        finally:
            for unit in list(self.member.units.values()):
                self.suspects.end_all(unit)
                self.drained(unit)
            await self.member.close()

    # MemberListener

    def notify(self) -> None:
        self._may_have_more = True
        if self._turns is not None:
            self._offer_turns(self._turns)
        self.listener.notify()

    def drained(self, unit: AssignedUnit) -> None:
        """Drop the unit's unstarted messages. At most once, their committed offsets are taken back."""
        if unit.ready:
            self.rotation.remove(unit)
        unstarted = [*unit.ready, *unit.lanes.take_waiting(), *unit.handed]
        if self._turns is not None:
            unstarted += self._turns.take_waiting(unit)
            for message in unit.ready:
                self._turns.end(message)
        unit.ready.clear()
        self._to_rewind.discard(unit)
        if self._in_log_order:  # an iterator's application may never settle them
            self.suspects.end_all(unit)
        for timer in self._retries.pop(unit, {}).values():
            timer.cancel()
        unit.full = False
        self._may_have_more = True
        if self._at_most_once:
            self._uncommitted -= len(unit.handed)
            unit.handed = []
            self.member.uncommit_unstarted(unstarted)

    def dropped(self, unit: AssignedUnit) -> None:
        self.suspects.end_all(unit)
        self.drained(unit)
        if self._turns is not None:
            self._turns.forget(unit)
        self._failures.refresh_topics()
        self.listener.revoked(unit)

    def stored(self, unit: AssignedUnit, commit: InFlightCommit) -> None:
        if commit.handed:
            self._uncommitted -= len(commit.handed)
            if self._closing or self.error is not None or not unit.may_begin():
                self.member.uncommit_unstarted(commit.handed)
            else:
                self._admit(commit.handed)
        if unit.failing:
            park_failing_keys(self.member, (unit,), at_limit=False)
        self.notify()

    def copy_refused(self) -> None:
        self._failures.commit_refused()

    # Reading

    def _read(self) -> None:
        try:
            self._read_until_ready()
        except CorgiError as error:
            self.member.fail(error)

    def _read_until_ready(self) -> None:
        """Decode one more batch, and further ones as long as no message is ready."""
        while True:
            messages = self.member.take(fair=not self._in_log_order) if self._uncommitted < streams.OPEN_MAX else []
            self._acks_until_recheck = RECHECK_ACKS if messages is None else 0
            if not messages and self._retries and self._park_all(at_limit=messages is None):
                continue
            if not messages:
                self._may_have_more = False
                return
            self._may_have_more = True
            if messages[0].topic in self.member.options.optional:
                if self._turns is None and self.member.retry_units.are_ordered:
                    self._begin_turns()
                messages = [message for message in messages if self._is_due(message)]
            if self._at_most_once:
                self._uncommitted += len(messages)
                self.member.commit_first(messages)
            else:
                self._admit(messages)
            if self.rotation:
                self.listener.notify()
                return

    def _is_due(self, message: UnitMessage) -> bool:
        """Return whether a record of the retry topic is due, and schedule it if it is not."""
        wait_s = restore_retry(message, self._shell.wall())
        if wait_s > 0:
            self._schedule(message, wait_s, is_new=self.member.retry_units.are_ordered or self._at_most_once)
        return wait_s <= 0

    def _park_all(self, *, at_limit: bool) -> bool:
        """Parking costs time for each failing key, so a busy unit with many waits for its next commit."""
        units = [one for one in self.member.units.values() if at_limit or not one.ready or len(one.failing) < MANY_KEYS]
        return park_failing_keys(self.member, units, at_limit=at_limit)

    def _retry(self, message: UnitMessage, delay_s: float, *, is_failing: bool) -> None:
        """Start a message again after a delay, ahead of its lane. The key of one that ``is_failing`` may be parked."""
        unit = message.held
        if self._by_key and is_failing:
            unit.failing[message.offset] = message
        if not self._in_log_order or hold_key(unit, message):
            self._schedule(message, delay_s)

    def _is_held_back(self, message: UnitMessage) -> bool:
        """Continue an earlier owner's attempts of a message that has its lane. Return False if it may start now."""
        unit = message.held
        if is_exhausted(message, self._failures):
            unit.running += 1
            give_up(message, self._failures, self)
            return True
        if self._in_log_order and (message.offset >= unit.counts.restored_end or message.offset in unit.failing):
            return False  # its backoff has passed in this consumer
        wait_s = self.member.backoff_left_s(message, self._failures.policy)
        if wait_s > 0:
            self._retry(message, wait_s, is_failing=True)
        elif self._by_key:
            unit.failing[message.offset] = message
        return wait_s > 0

    def _admit(self, messages: Sequence[UnitMessage]) -> None:
        if self._in_log_order:  # ``start_first`` decides which of them wait
            for unit, some in groupby(messages, attrgetter("held")):
                if not unit.ready:
                    self.rotation.append(unit)
                unit.ready.extend(some)
            self.listener.notify()
            return
        for message in messages:
            unit = message.held
            lane = message.key if self._by_key else 0 if self._by_partition else None
            if lane is None or unit.lanes.enter(lane, message):
                if message.attempt > 1 and self._is_held_back(message):
                    continue
                ready = unit.ready
                if not ready:
                    self.rotation.append(unit)
                ready.append(message)
                unit.full = len(ready) >= self._ready_low
        self.listener.notify()

    def _leave_lane(self, message: UnitMessage, unit: AssignedUnit) -> None:
        if message._suspect:
            self.suspects.end(unit, message.offset)
        if message.offset in unit.failing:
            self._end_failing(message, unit)
        unit.running -= 1
        if self._turns is not None:
            self._end_turn(self._turns, message)
        if unit.state is not UnitState.ACTIVE or self._to_rewind:
            self.continue_if_idle(unit)
            if not unit.may_begin():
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
                self.rotation.append(unit)
            unit.ready.append(following)

    def _end_failing(self, message: UnitMessage, unit: AssignedUnit) -> None:
        """Let the followers of a failed message start, or read them again if they were dropped.

        A rewind stops delivery, and an iterator's application may want more messages before it settles those it has.
        """
        del unit.failing[message.offset]
        has_dropped = unit.parked.has_dropped(message.offset)
        if not self._in_log_order:
            if has_dropped:
                self.member.rewind(unit)
        elif has_dropped and message.key is not None:  # its key stays held back until the rewind
            self._to_rewind.add(unit)
        else:
            for follower in reversed(release_key(unit, message)):
                self._make_next(follower)

    def _lane(self, message: UnitMessage) -> Hashable | None:
        """Return what orders the message within its unit, if anything. The paths of single messages inline this."""
        return message.key if self._by_key else 0 if self._by_partition else None

    def _followers(self, head: UnitMessage) -> Sequence[UnitMessage]:
        unit = head.held
        return unit.lanes.queued(self._lane(head))

    def _stopped_running(self, message: UnitMessage) -> None:
        message.held.running -= 1
        if self._turns is not None:
            self._end_turn(self._turns, message)
        self.continue_if_idle(message.held)

    def _begin_turns(self) -> None:
        self._turns = KeyTurns(self.member.retry_units, self._lane)
        for unit in self.member.units.values():
            backing_off = {one.key for offset, one in unit.failing.items() if offset in self._retries.get(unit, ())}
            self._turns.assume_running(unit, set(unit.lanes) - backing_off if unit.may_begin() or unit.running else ())

    def _end_turn(self, turns: KeyTurns, message: UnitMessage) -> None:
        turns.end(message)
        self._offer_turns(turns)
        if self.member.retry_units.is_retry(message.held):
            self.member.committer.touch(message.held)  # its source unit may wait for that commit

    def _offer_turns(self, turns: KeyTurns) -> None:
        for message in reversed(turns.take_due()):
            self._make_next(message, is_committed=self._at_most_once)

    def _schedule(self, message: UnitMessage, delay_s: float, *, is_new: bool = False) -> None:
        """Start a message after a delay. One that ``is_new`` must then get its lane or its commit first."""
        if message.held.may_begin():
            timers = self._retries.setdefault(message.held, {})
            if message.offset in timers:  # an iterator has delivered it again after a seek
                timers[message.offset].cancel()
            timers[message.offset] = self._shell.loop.call_later(delay_s, self._resume, message, is_new)

    def _resume(self, message: UnitMessage, is_new: bool) -> None:
        timers = self._retries[message.held]
        del timers[message.offset]
        if not timers:
            del self._retries[message.held]
        if not is_new:
            self._make_next(message)
        elif self._at_most_once:
            self._uncommitted += 1
            self.member.commit_first([message])
        else:
            self._admit([message])

    def _make_next(self, message: UnitMessage, *, is_committed: bool = False) -> None:
        """Make a message that has its lane the next one of its unit. One that ``is_committed`` is no longer held."""
        unit = message.held
        if unit.may_begin() and (is_held(message) or is_committed):
            if not unit.ready:
                self.rotation.append(unit)
            unit.ready.appendleft(message)
            self.listener.notify()
