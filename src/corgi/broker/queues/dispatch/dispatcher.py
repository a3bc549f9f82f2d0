"""The dispatcher: decides which message goes to which taker, for one consumer group in one partition.

It consists of parts, each with its own state. A part uses only those above it in this list:

    backlog        the messages, and which of them are settled
    leases         which taker has which message in flight
    ready_queues   the state of each queue, and the order of turns
    scanner        finding unsettled messages in the key index
    handover       messages that takers hold from an earlier leader
    withheld       messages that must wait
    throttle       pauses, concurrency limits and rate limits
    turns          leasing the next messages

The parts are private: other code uses only this class. Operations that change several parts run in the partition's
scope.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import cast

from corgi.base.ids import Offset
from corgi.base.queue_controls import NO_CONTROLS, Controls
from corgi.broker.queues.dispatch.backlog import Backlog, DispatcherHost
from corgi.broker.queues.dispatch.handover import Handover
from corgi.broker.queues.dispatch.leases import Leases
from corgi.broker.queues.dispatch.queue_state import CAREFUL_MAX, NO_OFFSET, Queue, Taker, is_single
from corgi.broker.queues.dispatch.ready_queues import ReadyQueues
from corgi.broker.queues.dispatch.scanner import KNOWN_MAX, Scanner
from corgi.broker.queues.dispatch.sources import Source
from corgi.broker.queues.dispatch.throttle import Throttle
from corgi.broker.queues.dispatch.turns import Turns
from corgi.broker.queues.dispatch.withheld import Withheld
from corgi.broker.service.scopes import scoped
from corgi.state.settled import Settled

RUN_MAX = 64  # messages of one queue that a worker receives at once
LONG_RUN_FACTOR = 4  # for a worker that finishes whole runs within one write
EXPIRED_MAX = 10_000  # nothing is delivered while this many expired messages wait to be settled

assert RUN_MAX <= CAREFUL_MAX


class Dispatcher:
    """See the module.

    Attributes:
        expired: Messages past their expiry time, which the caller settles; see ``expiry_recorded``.
        purging: The number of purges that are being written. Nothing is delivered meanwhile.
    """

    def __init__(self, source: Source, settled: Settled, host: DispatcherHost) -> None:
        backlog = self._backlog = Backlog(source, settled)
        self._leases = Leases(backlog)
        self._queues = ReadyQueues(backlog, self._leases, host)
        self._scanner = Scanner(backlog, self._queues, host)
        self._handover = Handover(backlog, self._leases, self._queues)
        self._withheld = Withheld(backlog, host)
        self._throttle = Throttle(backlog, self._leases, self._queues, host)
        self._turns = Turns(backlog, self._leases, self._queues, self._scanner, self._withheld, self._throttle, host)
        self.taker_of = self._leases.taker_of
        self.unordered_keys_of = self._leases.unordered_keys_of
        self.hand_over = self._leases.hand_over
        self.is_gone = backlog.is_gone
        self.unnamed = self._handover.unnamed
        self.add_reader = self._queues.read
        self.arrived = self._queues.arrived
        self.skip_removed = self._scanner.skip_removed
        self.share_rate = self._throttle.share_rate
        self.expired: list[Offset] = []
        self.purging = 0
        self._host = host
        self._refused_readers: dict[Taker, None] = {}  # by a limit of the group
        self.scope = host.scope

    @property
    def settled(self) -> Settled:
        """The group's settled set, as last applied."""
        return self._backlog.settled

    @settled.setter
    def settled(self, settled: Settled) -> None:
        self._backlog.settled = settled

    @property
    def blocked(self) -> bool:
        """Whether nothing is delivered, because the queue of a message in flight is unknown."""
        return bool(self._handover.claims)

    @property
    def awaits_index(self) -> bool:
        """Whether it is blocked until the index has caught up."""
        return self._handover.awaits_index

    @property
    def controls(self) -> Controls:
        """The controls in force. They follow those of ``settled`` at the next ``refresh``."""
        return self._throttle.controls

    @property
    def keys_unordered(self) -> bool:
        return self._backlog.keys_unordered

    @property
    def ready_count(self) -> int:
        """The number of queues that are ready for any taker."""
        return self._queues.ready_count

    @property
    def is_drained(self) -> bool:
        """Whether every message has been scanned, no queue is ready, and no limit or claim could change that."""
        queues = self._queues
        is_plain = self._throttle.controls is self._backlog.settled.controls is NO_CONTROLS
        has_work = queues.ready_count or self._handover.claims or self._scanner.scans_owed
        return is_plain and not has_work and queues.scanned_to >= self._backlog.source.log.end

    @property
    def unpacked_count(self) -> int:
        return len(self._queues.unpacked)

    @property
    def scanned_to(self) -> Offset:
        return self._queues.scanned_to

    @property
    def spare(self) -> int:
        """How many messages the latest ``take`` left for other takers."""
        return self._turns.spare

    @property
    def rotates(self) -> bool:
        """Whether idle takers should be woken before busy ones, because the limits leave too little for all."""
        return self._throttle.rotates

    @property
    def read_committed(self) -> bool:
        return self._scanner.read_committed

    @read_committed.setter
    def read_committed(self, value: bool) -> None:
        self._scanner.read_committed = value

    @property
    def skipped(self) -> list[tuple[int, int]]:
        """Offset ranges that hold nothing to deliver. The caller removes them from this list, and settles them."""
        return self._scanner.skipped

    @property
    def withholds(self) -> bool:
        """Whether any message is withheld until a time."""
        return bool(self._withheld.pauses)

    @property
    def withheld_count(self) -> int:
        return len(self._withheld.pauses)

    @property
    def too_old(self) -> Offset:
        """Messages before this offset are about to expire, and are not delivered."""
        return self._withheld.too_old

    @too_old.setter
    def too_old(self, offset: Offset) -> None:
        self._withheld.too_old = offset

    @property
    def next_ms(self) -> int | None:
        """When ``step`` is due."""
        timer_ms, rate_ms = self._queues.next_ms, self._throttle.rate_due_ms
        return timer_ms if rate_ms is None else min(rate_ms, timer_ms or rate_ms)

    @property
    def in_flight_count(self) -> int:
        return len(self._leases.in_flight) + len(self._handover.claims)

    @property
    def leased(self) -> Collection[Offset]:
        """The messages that have a taker."""
        return self._leases.in_flight.keys()

    def in_flight(self, end: Offset) -> list[Offset]:
        """Return the offsets before ``end`` that are in flight, also under an earlier leader, in order."""
        return sorted([offset for offset in {*self._leases.in_flight, *self._held_elsewhere()} if offset < end])

    def _held_elsewhere(self) -> set[Offset]:
        """Return the messages that workers have claimed, or that the log shows as locked."""
        locks = self.settled.tries.locks(self._host.elapsed_ms())
        return {*[offset for _, offset in self._handover.claims], *[Offset(offset) for offset, _ in locks]}

    def in_flight_with(self, offset: Offset) -> Sequence[Offset]:
        """Return the messages that are in flight in the same queue as this one, which is in flight, in order."""
        queue = self._leases.in_flight[offset]
        return tuple(queue.out) if isinstance(queue, Queue) else (offset,)

    def first_in_flight(self, name: int) -> Offset | None:
        """Return the first message that is in flight in a queue, if any is."""
        queue = self._queues.unpacked.get(name)
        return queue.out[0] if queue is not None and queue.out else None

    def is_unordered(self, offset: Offset) -> bool:
        """Return whether a message is leased on its own, without regard to others of its key."""
        queue = self._leases.in_flight.get(offset)
        if queue is None:
            return is_single(self._backlog.name_at(offset) or 0)
        return not isinstance(queue, Queue) or queue.single

    def is_withheld(self, offset: Offset) -> bool:
        return offset in self._withheld

    def is_settling(self, offset: Offset) -> bool:
        return offset in self._withheld.settling

    def nothing_waits_for(self, taker: Taker, offsets: Collection[Offset]) -> bool:
        """Return whether these are all of a taker's messages, and no stored message could follow their settlement."""
        queues = self._queues
        busy = queues.ready_count or self._leases.busy or self._leases.rivals or self._handover.claims
        if busy or self._throttle.controls is not NO_CONTROLS or queues.scanned_to < self._backlog.source.log.end:
            return False
        if len(taker.out) != len(offsets):
            return False
        return not any(isinstance(queue, Queue) and (queue.known or queue.more) for queue in taker.out.values())

    def take_cost(self) -> int:
        """Return the cost of the work since the last call, in bytes of the delivery schedule's budget."""
        cost, self._backlog.cost = self._backlog.cost, 0
        return cost

    # -- background work -----------------------------------------------------------------------------------------------

    @scoped()
    def step(self) -> None:
        """Continue the work that earlier calls have left, and resume the queues whose backoff is over."""
        if self._handover.claims:
            self._handover.resolve()
        self._scanner.check_shards()
        if self._queues.timers:
            self._queues.advance(self._host.steady_ms())

    @scoped()
    def advance(self, now_ms: int) -> None:
        self._queues.advance(now_ms)

    @scoped(bool)
    def scan(self) -> bool:
        """Admit the queues of the next messages. Return whether there were any."""
        return not self.scope.broken and self._scanner.scan()

    @scoped()
    def refresh(self) -> None:
        """Bring the number of ready queues and the woken takers up to date."""
        if not self.scope.broken:
            self._refresh()

    def wake_later(self, taker: Taker) -> None:
        """Include a taker in the next ``pop_woken``."""
        self._leases.woken[taker] = None

    def pop_woken(self) -> dict[Taker, None]:
        """Return the takers that have fewer messages in flight, or whose queue has news, since the last call."""
        woken, self._leases.woken = self._leases.woken, {}
        return woken

    def _refresh(self) -> None:
        self._throttle.refresh()
        if self._refused_readers and self._allowance(1):
            self._leases.woken.update(self._refused_readers)
            self._refused_readers = {}
        self._queues.refresh()

    # -- delivering ----------------------------------------------------------------------------------------------------

    @scoped(list)
    def take(self, taker: Taker, limit: int, fewest_queues: bool = False) -> list[Offset]:
        """Return the next messages for a taker, as ``Turns.take`` does, within the limits of the consumer group."""
        if self._handover.claims or self.scope.broken or not self._backlog.source.log.delivers:
            if self._handover.claims and taker.queue is not None:
                self._leases.woken[taker] = None  # the caller holds this back while the dispatcher is blocked
            return []
        self._refresh()
        if self._throttle.controls is NO_CONTROLS and not (self.expired or self.purging):
            return self._turns.take(taker, limit, fewest_queues)
        allowed = self._allowance(limit)
        if allowed <= 0:
            if taker.queue is not None:
                self._refused_readers[taker] = None
            return []
        if allowed < limit and taker.queue is None:  # leave the other workers their share
            allowed = -(-allowed // max(self._host.takers, 1))
        taken = self._turns.take(taker, allowed, fewest_queues)
        self._throttle.charge(len(taken))
        if allowed < limit and len(taken) == allowed:
            self._turns.spare = max(self._turns.spare, 1)
            self._allowance(1)  # sets the timer, since this taker may not ask again
        return taken

    @scoped(list)
    def take_more(self, taker: Taker, acknowledged: Collection[Offset], limit: int) -> list[Offset]:
        """Replace messages of one queue that a taker is acknowledging, if no other queue waits for a turn.

        One busy key then needs no pause between its runs. As for a reader, the taker keeps the queue meanwhile.
        """
        queue = taker.out.get(next(iter(acknowledged)))
        held_up = self._handover.claims or self.scope.broken or self.expired or self.purging or self._queues.ready_count
        held_up = held_up or not self._backlog.source.log.delivers
        if not isinstance(queue, Queue) or held_up or self._throttle.controls is not NO_CONTROLS or self._leases.busy:
            return []
        unhandled = sum([offset not in acknowledged for offset in queue.out])
        run = min(max(taker.run_max, 2 * len(acknowledged)), LONG_RUN_FACTOR * taker.run_max)
        return self._turns.continue_run(queue, taker, min(limit, run - unhandled))

    @scoped(bool)
    def may_redeliver(self, offset: Offset) -> bool:
        """Return whether a message in flight is the first of its queue, and no control or removal holds it back."""
        queue = self._queues.in_flight(offset)
        held_up = self.purging or self.settled.controls is not NO_CONTROLS or offset in self._withheld
        if queue is None or queue.out[0] != offset or held_up or not self._backlog.source.log.delivers:
            return False
        return not self.skips_earlier(offset) and queue.next > offset

    @scoped(bool)
    def skips_earlier(self, offset: Offset) -> bool:
        """Return whether a message waits before those in flight, as one does whose lease expired without a leader."""
        queue = self._leases.in_flight[offset]
        if not isinstance(queue, Queue):
            return False
        first = queue.out[0]
        if queue.next <= first and queue.more:
            self._scanner.look_up(queue, KNOWN_MAX)
        return any(at < first and not self._backlog.is_gone(at) for at in queue.known)

    def _allowance(self, limit: int) -> int:
        return 0 if self.purging or len(self.expired) >= EXPIRED_MAX else self._throttle.allowance(limit)

    def withhold(self, offsets: Iterable[Offset], until_ms: int) -> list[Offset]:
        """Deliver these messages to nobody before ``until_ms``. Return those that were not in flight already."""
        claimed, pauses = self._held_elsewhere(), self._withheld.pauses
        free = [offset for offset in offsets if offset not in self._leases.in_flight and offset not in claimed]
        for offset in free:
            pauses[offset] = max(until_ms, pauses.get(offset, 0))
        return free

    def begin_settling(self, offsets: Iterable[Offset]) -> None:
        """Deliver neither these messages nor their successors until ``end_settling``."""
        self._withheld.settling.update(offsets)

    def end_settling(self, offsets: Iterable[Offset]) -> None:
        self._withheld.settling.difference_update(offsets)

    @scoped()
    def transfer(self, last: Offset, taker: Taker) -> None:
        """Give a message in flight and the earlier ones of its queue to another taker. The later ones return."""
        if (queue := self._queues.in_flight(last)) is not None:
            self._leases.transfer(queue, last, taker)

    @scoped()
    def keep(self, taker: Taker, offsets: Iterable[Offset]) -> None:
        """Record that a taker still has these messages from an earlier leader."""
        self._handover.keep(taker, offsets)

    @scoped()
    def named(self, taker: Taker, names: Mapping[Offset, int | None]) -> None:
        """Accept the queues that a taker names for its deleted messages."""
        self._handover.named(taker, names)

    # -- taking back ---------------------------------------------------------------------------------------------------

    @scoped()
    def done(self, offsets: Iterable[int], client: object = None) -> None:
        """Release settled messages. One that another client than ``client`` has in flight stays with that client."""
        leases, queues, handover = self._leases, self._queues, self._handover
        if handover.claims:
            offsets = dict.fromkeys(offsets)
            handover.claims = [
                (one, at) for one, at in handover.claims if one.client is not client or at not in offsets
            ]
        emptied, others = leases.release_all(cast("Iterable[Offset]", offsets), client)
        queues.rest_all(emptied)
        for offset in others:
            self._withheld.pauses.pop(offset, None)
            if queues.timers and offset >= self._backlog.source.log.start and (name := self._backlog.name_at(offset)):
                queues.resume_if_settled(name)

    def discard(self, offsets: Sequence[Offset]) -> None:
        """Release messages that turned out to hold nothing to deliver, and have them settled."""
        for offset in offsets:
            self._scanner.skip(offset, offset + 1)
        self.done(offsets)
        self._host.schedule()

    @scoped()
    def failed(self, offset: Offset, until_ms: int, client: object = None) -> Taker | None:
        """Schedule a redelivery, not before ``until_ms``. The later messages of its queue that are in flight return.

        If the index cannot name the queue yet, those are unknown: the worker is returned, and must attach again.
        A message that another client than ``client`` has in flight stays with that client.
        """
        queue = self._queues.in_flight(offset)
        if queue is None:
            taker = next((taker for taker, claimed in self._handover.claims if claimed == offset), None)
            if taker is not None:
                self._handover.claims.remove((taker, offset))
                self._withheld.pauses[offset] = until_ms
            return taker
        if claims := self._leases.rivals.get(queue.name):
            claims[:] = [(one, claimed) for one, claimed in claims if one.client is not client or claimed < offset]
        if client is not None and queue.worker is not None and queue.worker.client is not client:
            return None
        self._return(queue, queue.out[queue.out.index(offset) :])
        queue.cleared = offset
        self._queues.wait(queue, until_ms)
        self._queues.rest(queue)
        return None

    def suspect(self, taker: Taker) -> None:
        """A worker has died. Deliver its queues one by one for a while."""
        for queue in taker.out.values():
            if isinstance(queue, Queue):
                queue.careful = RUN_MAX

    @scoped()
    def give_back(self, taker: Taker, kept: Collection[Offset] = (), *, locked: bool = True) -> None:
        """Like ``put_back``, for all messages and claims of a taker except ``kept``."""
        for claims in (self._handover.claims, *self._leases.rivals.values()):
            claims[:] = [(one, offset) for one, offset in claims if one is not taker or offset in kept]
        self.put_back(taker, [offset for offset in taker.out if offset not in kept], locked=locked)

    @scoped()
    def put_back(self, taker: Taker, offsets: Collection[Offset], *, locked: bool = True) -> None:
        """Take back those of these messages that a taker has. This does not count as an attempt.

        ``locked``: their times in the retry table are the taker's leases, which end now. Otherwise they are backoffs,
        which may have been recorded without this dispatcher hearing of the failure, and still apply.
        """
        returned = dict.fromkeys(filter(taker.out.__contains__, offsets))
        for queue in dict.fromkeys(filter(None, map(self._queues.in_flight, returned))):
            some = [offset for offset in queue.out if offset in returned]
            self._return(queue, some)
            queue.cleared = some[0] if locked else NO_OFFSET
            self._queues.rest(queue)

    def _return(self, queue: Queue, offsets: Sequence[Offset]) -> None:
        self._leases.put_back(queue, offsets)
        for offset in filter(self._backlog.is_removed, offsets):  # no lookup finds them again
            self._scanner.skip(offset, offset + 1)

    @scoped(bool)
    def leave(self, taker: Taker) -> bool:
        """Forget a taker. Return whether it was the reader of its queue."""
        self._refused_readers.pop(taker, None)
        self._leases.woken.pop(taker, None)
        return self._queues.leave(taker)

    # -- changes of the settled set that no taker made -----------------------------------------------------------------

    def expire(self, offsets: Sequence[Offset]) -> None:
        """Withdraw messages that were taken but not sent. Their successors in flight return to their queues."""
        self.expired += [offset for offset in offsets if offset not in self._withheld.settling]
        self._withheld.settling.update(offsets)
        for offset in offsets:
            if (queue := self._queues.in_flight(offset)) is not None:
                withdrawn = queue.out[queue.out.index(offset) :]
                self._throttle.charge(-len(withdrawn))
                self._throttle.charge_key(queue, -len(withdrawn))
                if queue.single:
                    self._leases.release(queue, offset)
                else:
                    self._leases.put_back(queue, withdrawn)
                self._queues.rest(queue)

    def expiry_recorded(self, count: int) -> None:
        """The first ``count`` messages of ``expired`` have been settled."""
        offsets, self.expired = self.expired[:count], self.expired[count:]
        self._withheld.settling.difference_update(offsets)
        self.done([offset for offset in offsets if offset not in self._leases.in_flight])
        if reopened := [offset for offset in offsets if not self._backlog.is_gone(offset)]:
            self.reopen(reopened)

    @scoped()
    def reopen(self, offsets: Collection[int]) -> None:
        """Deliver these messages again. They were settled, or believed to be."""
        self._scanner.reopen(offsets)

    @scoped()
    def end_backoffs(self, offsets: Iterable[Offset]) -> None:
        """Resume the queues of these messages, whose times in the retry table have been cleared."""
        for offset in offsets:
            self._withheld.pauses.pop(offset, None)
            if offset >= self._backlog.source.log.start and (name := self._backlog.name_at(offset)):
                self._queues.end_wait(name)

    @scoped()
    def recheck(self) -> None:
        """Resume the queues that wait for a message which has been settled or deleted since."""
        self._withheld.forget_gone()
        self._scanner.recheck()

    @scoped()
    def purged(self) -> None:
        """Forget the queues that a purge may have emptied, and resume those that waited for a purged message."""
        self._queues.rescan(self.settled.floor)
        self.recheck()

    @scoped()
    def reset(self) -> None:
        """Start over, because the settled set was replaced. Messages in flight stay with their takers."""
        self._withheld.pauses.clear()
        for queue in self._queues.unpacked.values():
            queue.until_ms = 0
        self._queues.scanned_to = self._withheld.too_old = Offset(0)
        self._queues.rescan(Offset(0))
