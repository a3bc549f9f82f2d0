"""Polls at the leader of a partition: one request takes messages, and gives them timed leases in one write.

    request ─▶ wait for messages ─▶ read them ─▶ write the leases to the log ─▶ reply

A poll has no session in the log, so a new leader does not wait for it. The client sends it again, and receives the same
messages if their leases were stored.

Invariant: a message is sent only after its lease is in the log.
"""

from collections.abc import Callable
from functools import partial
from heapq import heappop, heappush
from itertools import count, islice
from typing import override

from corgi.base.errors import BY_NUMBER, OK, UNSETTLED, CorgiError
from corgi.base.ids import Offset
from corgi.base.jobs.queue_controls import CONCURRENCY_MAX, ControlChange
from corgi.base.jobs.settlements import LEASE_EXPIRED
from corgi.base.limits import MIB
from corgi.base.ports import ClientSession
from corgi.broker.access.declarations import handles
from corgi.broker.access.permissions import consumes
from corgi.broker.queues.dispatch.dispatcher import RUN_MAX
from corgi.broker.queues.dispatch.queue_state import Flight
from corgi.broker.queues.dispatch.timed_leases import TimedLease, holder_number
from corgi.broker.queues.led_partitions import BEGIN_S, LedPartitions
from corgi.broker.queues.partition import GroupConsumers, Partition
from corgi.broker.queues.poll_states import (
    TRANSITIONS,
    WAIT_TRANSITIONS,
    WAITS_CONFIRMED,
    WAITS_OVER,
    Event,
    State,
    Wait,
    WaitEvent,
)
from corgi.broker.queues.sessions import WORKERS_MAX, index_of
from corgi.broker.queues.settlement.leasing import EXPIRIES_AT_ONCE, RETRY_MS, Leasing, Terms
from corgi.broker.queues.storage.reading import Picked, pick
from corgi.broker.queues.transitions import is_exhausted
from corgi.broker.queues.workers import MESSAGE_COST
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.scopes import scoped
from corgi.broker.service.service import Service
from corgi.core.delivery.limits import FRAME_BATCHES
from corgi.core.delivery.turns import Turn
from corgi.core.state.consumers.group_uses import check_first_worker, has_workers_state
from corgi.core.state.outcomes import Outcome
from corgi.core.state.queues.settled import LOCKS_FACTOR
from corgi.core.state.queues.settlement_records import SettledKey, Settlement
from corgi.wire.poll_messages import EndPoll, EndPollReply, Poll, PollReply

REPLY_BYTES = 4 * MIB  # a reply ends with the batch that exceeds this
CATCH_UP_S = 0.25  # how long a poll outlasts its wait for the dispatcher to advance through the stored messages


class Polls(Service):
    """See the module."""

    def __init__(self, host: ServiceHost, led: LedPartitions, leasing: Leasing) -> None:
        self.host = host
        self.leasing = leasing
        self._led = led
        self._by_client: dict[ClientSession, dict[int, _Poll]] = {}
        self._by_work: dict[GroupConsumers, dict[_Poll, None]] = {}
        self._deadlines: list[tuple[float, int, _Poll]] = []  # a heap; entries may be stale
        self._serial = count()
        led.when_ended.append(self._ended)
        leasing.when_head_expired.append(self._wake_for_heads)

    @handles(Poll, permission=consumes, messaging=True)
    def poll(self, client: ClientSession, correlation: int, message: Poll) -> None:
        answer = partial(_reply, client, correlation, PollReply)

        def begin(part: Partition) -> None:
            index_of(part)
            machine, key = (
                self.host.groups[part.group].machine,
                SettledKey(message.group, message.topic, message.partition),
            )
            if is_new := not has_workers_state(machine.settled, key):
                check_first_worker(machine.cursors, key)
            if message.unordered and self._led.settled(part, message.group).controls.key_concurrency == 1:
                change = Settlement(controls=ControlChange(key_concurrency=CONCURRENCY_MAX))
                self._led.write_settlement(part, message.group, change, prepared)
            elif message.attempts and is_new:  # like a worker, it creates its group
                self._led.write_settlement(part, message.group, Settlement(), prepared)
            elif not client.closed:
                self._add(_Poll(self, self._led.consumers_of(part, message.group), client, correlation, message))

        def prepared(error: int, text: str) -> None:
            if error:
                answer(error, text)
            else:
                self.poll(client, correlation, message)  # naming `begin` would make a reference cycle

        self._led.with_partition(message.topic, message.partition, begin, answer)

    @handles(EndPoll, permission=consumes, messaging=True)
    def end_poll(self, client: ClientSession, correlation: int, message: EndPoll) -> None:
        answer = partial(_reply, client, correlation, EndPollReply)

        def end(part: Partition) -> None:
            index_of(part)
            if (poll := self._by_client.get(client, {}).get(message.call)) is not None:
                poll.end(OK)
            work = self._led.consumers_of(part, message.group)
            self.leasing.refund(work, work.timed.of_holder(holder_number(message.holder)), answer)

        self._led.with_partition(message.topic, message.partition, end, answer)

    def _add(self, poll: _Poll) -> None:
        work, mine = poll.at, self._by_client.get(poll.client, {})
        if len(mine) >= WORKERS_MAX:
            raise CorgiError("too-many-subscriptions", f"a connection can have at most {WORKERS_MAX} polls")
        if (earlier := mine.get(poll.request.call)) is not None:
            earlier.end(OK)
        self._by_client.setdefault(poll.client, {})[poll.request.call] = poll
        if work not in self._by_work:
            work.resume_scan()
            work.pooled += 1  # all polls count as one taker, so that a short backlog is not spread over them
        self._by_work.setdefault(work, {})[poll] = None
        if not poll.request.wait_ms and work.timed.leases:
            self.leasing.expire(work)  # a lease that was shortened to 0 must not wait for the next tick
        work.part.wake(poll)

    def remove(self, poll: _Poll) -> None:
        del self._by_client[poll.client][poll.request.call], self._by_work[poll.at][poll]
        if not self._by_work[poll.at]:
            del self._by_work[poll.at]
            poll.at.pooled -= 1

    def end_after(self, poll: _Poll, wait_s: float) -> None:
        heappush(self._deadlines, (self.host.clock.now() + wait_s, next(self._serial), poll))
        self.wake()

    @override
    def client_closed(self, client: ClientSession) -> None:
        for poll in list(self._by_client.get(client, {}).values()):
            poll.end(OK)
        self._by_client.pop(client, None)

    def _ended(self, part: Partition, error: int, text: str) -> None:
        for work in part.works.values():
            for poll in list(self._by_work.get(work, ())):
                poll.end(error, text)

    def _wake_for_heads(self, work: GroupConsumers) -> None:
        idle = (poll for poll in self._by_work.get(work, ()) if poll in work.idle)
        for poll in islice(idle, len(work.timed.expired_heads)):
            del work.idle[poll]
            work.part.wake(poll)

    @override
    def next_deadline(self) -> float | None:
        return self._deadlines[0][0] if self._deadlines else None

    @override
    def advance(self, now: float) -> None:
        while self._deadlines and (self._deadlines[0][0] <= now or self._deadlines[0][2].state is State.ENDED):
            poll = heappop(self._deadlines)[2]
            if poll.state is State.ENDED:
                continue
            if poll.follows_scan():
                self.end_after(poll, CATCH_UP_S)
                continue
            poll.wait = WAIT_TRANSITIONS[poll.wait, WaitEvent.DEADLINE_PASSED]
            if poll.state is State.TAKING:
                # A new leader that is restoring the leases cannot say that the holder has none.
                poll.end(UNSETTLED if poll.at.dispatch.blocked else OK)

    def lease_limit(self, work: GroupConsumers) -> int:
        """Return how many messages a poll may take, since a write that overfills the retry table is refused whole.

        With a full table it may still take one, because a redelivery needs no new entry.
        """
        capacity = LOCKS_FACTOR * self._led.retry_capacity(work.part)
        return max(capacity - len(work.dispatch.settled.tries), 1)

    @override
    def gauges(self) -> dict[str, float]:
        return {"queue_polls": float(sum(map(len, self._by_work.values())))}


class _Poll:
    """One request: a taker, and a job of the delivery schedule. Its messages are in ``out`` only while they are read.

    Attributes:
        state: What it is doing; see ``poll_states``.
        wait: How far its wait for messages has come.
        queued: Whether it is in the delivery schedule, which alone changes this.
    """

    __slots__ = (
        "_correlation", "_heads", "_holder", "_picked", "_polls", "_retries_found", "_scanned_to", "_stored_end",
        "_unread", "at", "client", "name", "out", "queued", "request", "run_max", "scope", "state", "wait",
    )  # fmt: skip

    queue: int | None = None
    urgent = True

    def __init__(
        self, polls: Polls, at: GroupConsumers, client: ClientSession, correlation: int, request: Poll
    ) -> None:
        self.at = at
        self.scope = at.scope
        self.client = client
        self.request = request
        self.name = request.holder
        self.run_max = 1 if request.attempts else RUN_MAX
        self.out: dict[Offset, Flight] = {}
        self.state = State.TAKING
        self.wait = Wait.NOT_BEGUN
        self.queued = False
        self._polls = polls
        self._correlation = correlation
        self._holder = holder_number(request.holder)
        self._heads: dict[Offset, TimedLease] = {}  # the expired leases that it takes over, unless they change
        self._unread: list[Offset] = []
        self._picked: list[Picked] = []
        self._stored_end = at.part.log.end  # when it arrived
        self._scanned_to = at.dispatch.scanned_to  # at the last ``follows_scan``
        self._retries_found = at.dispatch.retries_found  # likewise

    def parked(self) -> None: ...

    def value_ready(self) -> None:
        self.state = TRANSITIONS[self.state, Event.VALUE_READY]
        self.at.part.wake(self)

    def follows_scan(self) -> bool:
        """Return whether the scan has advanced since the last call, and may yet find it a message that was stored.

        The scan runs only for a consumer. If each poll ended first, an occasional one might never get a message.
        The same holds for the turns in which an unordered queue passes over its backoffs.
        """
        dispatch = self.at.dispatch
        retries_before, self._retries_found = self._retries_found, dispatch.retries_found
        if retries_before < dispatch.retries_found and dispatch.ready_count:
            return True
        before, self._scanned_to = self._scanned_to, dispatch.scanned_to
        if before >= min(dispatch.scanned_to, self._stored_end):
            return False
        return self.queued or (dispatch.needs_scan and dispatch.scanned_to < self._stored_end)

    def end(self, error: int, text: str = "") -> None:
        """Reply without messages."""
        if self.state is not State.ENDED:
            self._leave()
            _reply(self.client, self._correlation, PollReply, error, text)

    @scoped(bool)
    def run(self, turn: Turn) -> bool:
        """Take and read messages, and return whether to run again at once."""
        if self.state is not State.TAKING or self.at.part.ended:
            return False
        if not (self._unread or self._picked):
            self._unread = self._take()
            turn.spend(1, len(self._unread) * MESSAGE_COST + self.at.dispatch.take_cost())
            if not self._unread:
                self._wait()
                return False
        picked = pick(self.at, self._unread, self, REPLY_BYTES - sum([one.size for one in self._picked]))
        turn.spend(len(picked.lengths) + FRAME_BATCHES, picked.size)
        if picked.offsets:
            self._picked.append(picked)
        if picked.error is not None:
            self.end(picked.error.kind.number, picked.error.message)
        elif picked.waiting:
            self.state = TRANSITIONS[self.state, Event.READ_STARTED]
        elif self._picked:
            self._lend()
        else:
            return True  # the messages had expired or were deleted
        return False

    def _take(self) -> list[Offset]:
        work, limit = self.at, min(self.request.limit, self._polls.lease_limit(self.at))
        dispatch = work.dispatch
        if not dispatch.blocked and (held := self._held()):
            return held
        if work.absent or dispatch.blocked:
            dispatch.delivery.wake_later(self)
            return []
        if self.wait in WAITS_CONFIRMED:
            dispatch.step()
        work.scan()
        self._heads = {} if self.request.attempts else self._expired_heads(limit)
        limit -= len(self._heads)
        taken: list[Offset] = []
        fewest_queues = not dispatch.keys_unordered  # a lease blocks its key for all other consumers
        leasing, attempts_max = self._polls.leasing, self._attempts_max()
        while len(taken) < limit and (more := dispatch.delivery.take(self, limit - len(taken), fewest_queues)):
            taken += leasing.without_exhausted(work, self, sorted(more), attempts_max, LEASE_EXPIRED)
            if not (taken and dispatch.ready_count):
                break
        return sorted([*self._heads, *taken])

    def _expired_heads(self, limit: int) -> dict[Offset, TimedLease]:
        """Return leases to take over. Messages that are gone or have no attempts left make way for their successors."""
        work, timed, leasing = self.at, self.at.timed, self._polls.leasing
        found: dict[Offset, TimedLease] = {}
        for _ in range(min(len(timed.expired_heads), EXPIRIES_AT_ONCE)):
            if len(found) >= limit:
                break
            now_ms = work.steady_ms()
            offset = timed.pop_expired_head(now_ms + RETRY_MS)
            if (lease := timed.leases.get(offset)) is None or lease.until_ms > now_ms:
                continue
            if work.dispatch.is_gone(offset):
                leasing.drop(work, [offset])
            elif not work.dispatch.delivery.may_redeliver(offset):
                continue
            elif is_exhausted(lease.attempt, self._attempts_max()):
                leasing.bury_leased(work, {offset: LEASE_EXPIRED})
            else:
                found[offset] = lease
        return found

    def _attempts_max(self) -> int:
        """Return after how many attempts a message is dead-lettered, or 0. By default, that needs a redrive topic."""
        if self.request.attempts:
            return self.request.attempts
        name, attempts = self.at.part.log.settings.redrive_of(self.at.name)
        return 0 if self._polls.host.meta.topics.get(name) is None else attempts

    def _held(self) -> list[Offset]:
        """Return the holder's leased messages, without those that a read has found expired or deleted.

        Messages after one that another holder has taken over are omitted too, so that a reply skips none of a queue.
        """
        timed, dispatch = self.at.timed, self.at.dispatch
        leased = [at for at in timed.of_holder(self._holder) if at in timed.out]
        first_held = [at for at in leased if timed.leases[timed.run_of(at)[0]].holder == self._holder]
        return [at for at in first_held if not dispatch.delivery.skips_earlier(at)]

    def _wait(self) -> None:
        work, dispatch = self.at, self.at.dispatch
        is_over = self.wait in WAITS_OVER or (self.wait is Wait.CONFIRMED and dispatch.is_caught_up)
        if is_over or not (self.request.limit or dispatch.blocked):
            self.end(OK)
            return
        work.idle[self] = None
        if self.wait is not Wait.NOT_BEGUN:
            return
        if self.request.wait_ms:
            self.wait = WAIT_TRANSITIONS[self.wait, WaitEvent.DEADLINE_SET]
            self._polls.end_after(self, self.request.wait_ms / 1000)
        else:
            self.wait = WAIT_TRANSITIONS[self.wait, WaitEvent.BARRIER_SENT]
            part = work.part
            self._polls.host.barrier(part.group, self._passed, timeout_s=BEGIN_S, fence=part.ballot)

    def _passed(self, outcome: Outcome) -> None:
        if outcome.error:
            self.end(outcome.error, outcome.detail)
        elif self.state is not State.ENDED:
            self.wait = WAIT_TRANSITIONS[self.wait, WaitEvent.BARRIER_PASSED]
            self._polls.end_after(self, CATCH_UP_S)
            self.at.part.wake(self)

    def _lend(self) -> None:
        work, picked = self.at, self._picked
        settled, timed, held = work.dispatch.settled, work.timed, self._held()
        held += [at for at, lease in self._heads.items() if timed.leases.get(at) is lease and at in timed.out]
        read = [at for one in picked for at in one.offsets if (at in self.out or at in held) and not settled.has(at)]
        if self.out.keys() - read:
            work.dispatch.returns.give_back(self, read, locked=False)

        def written(error: int, text: str) -> None:
            if error:
                _reply(self.client, self._correlation, PollReply, error, text)
            elif not self.client.closed:
                lengths = tuple([length for one in picked for length in one.lengths])
                leased = [(Offset(at), attempt) for first, end, _, attempt in grant.runs for at in range(first, end)]
                reply = PollReply(OK, "", lengths, tuple(leased), settled.resets)
                self.client.reply(self._correlation, reply, [buffer for one in picked for buffer in one.buffers])

        if not read:
            self.end(UNSETTLED, "the messages were settled while they were read")
            return
        terms = Terms(self._holder, self.request.lease_ms, self.request.attempts)
        grant = self._polls.leasing.grant(work, read, terms, self)
        self._polls.leasing.write(work, grant, self._holder, written)
        self._leave()

    def _leave(self) -> None:
        work = self.at
        self.state, self._picked = TRANSITIONS[self.state, Event.LEFT], []
        self._polls.remove(self)
        work.idle.pop(self, None)
        if not work.part.ended:
            if self.out:
                work.dispatch.returns.give_back(self, locked=False)
            work.dispatch.delivery.leave(self)
            work.wake_consumers()  # another consumer may have been passed over for this one


def _reply(
    client: ClientSession, correlation: int, kind: Callable[[int, str], PollReply | EndPollReply], error: int, text: str
) -> None:
    if not client.closed:
        client.reply(correlation, kind(error, text or (BY_NUMBER[error].meaning if error else "")))
