"""The dispatcher that enforces a consumer group's controls: pauses, concurrency limits and rate limits.

A limit of the group bounds what ``take`` returns. A limit of a key is checked in the key's turn. A key that is over its
limit leaves the rounds until its time comes, one of its messages is settled, or it is resumed, so it hides no others.

In a topic with priorities a key has one queue per priority, and its limits count them together.

Invariant: limits never take back a message that is in flight.
"""

from __future__ import annotations

from collections.abc import Sequence

from corgi.base.ids import Offset
from corgi.base.queue_controls import NO_CONTROLS, Controls, interval_ms
from corgi.broker.key_index.names import is_keyless, without_priority
from corgi.broker.queues.containment import contained
from corgi.broker.queues.queue_state import NO_OFFSET, PARKED, Queue, Taker
from corgi.broker.queues.rates import KeyRateLimits, RateLimit
from corgi.broker.queues.ready_queues import DispatcherHost
from corgi.broker.queues.sources import Source
from corgi.broker.queues.unordered import UnorderedDispatcher
from corgi.state.settled import Settled

EXPIRED_MAX = 10_000  # nothing is delivered while this many expired messages wait to be settled


class ControlledDispatcher(UnorderedDispatcher):
    """See the module. A *key* is a queue's name without its priority.

    Attributes:
        controls: The controls in force.
        concurrency: This partition's share of the group's concurrency limit, or 0.
        expired: Messages past their expiry time, which the caller settles; see ``expiry_recorded``.
        purging: The number of purges that are being written. Nothing is delivered meanwhile.
    """

    def __init__(self, source: Source, settled: Settled, host: DispatcherHost) -> None:
        super().__init__(source, settled, host)
        self.controls = NO_CONTROLS
        self.concurrency = 0
        self.expired: list[Offset] = []
        self.purging = 0
        self._rate: RateLimit | None = None
        self._rate_due_ms: int | None = None
        self._key_rates: KeyRateLimits | None = None
        self._paused_keys: dict[int, None] = {}
        self._counts_keys = source.priorities > 1  # otherwise an ordered queue limits itself to one worker
        self._busy: dict[int, set[int]] = {}  # for each key, its queues and singles that are in flight
        self._parked: dict[int, dict[int, None]] = {}  # for each key, its queues that wait for a slot or a resume
        self._held_readers: dict[Taker, None] = {}  # readers that a limit of the group has refused
        self._apply(settled.controls)

    @property
    def next_ms(self) -> int | None:
        due_ms = super().next_ms
        return due_ms if self._rate_due_ms is None else min(self._rate_due_ms, due_ms or self._rate_due_ms)

    def share_rate(self, share: float) -> None:
        """Use this fraction of the group's rate limit."""
        if self._rate is not None:
            self._rate.interval_ms = interval_ms(self.controls.rate) / share
            if self._rate_due_ms is not None:
                self._rate_due_ms = self._rate.next_ms

    def _refresh(self) -> None:
        if self.settled.controls is not self.controls:
            self._apply(self.settled.controls)
        if self._rate_due_ms is not None and self._rate_due_ms <= self._host.steady_ms():
            self._rate_due_ms = None
        if self._held_readers and self._allowance(1):
            self.woken.update(self._held_readers)
            self._held_readers = {}
        super()._refresh()

    def leave(self, taker: Taker) -> bool:
        self._held_readers.pop(taker, None)
        return super().leave(taker)

    # -- expiry and purges --------------------------------------------------------------------------------------------

    def expire(self, offsets: Sequence[Offset]) -> None:
        """Withdraw messages that were taken but not sent. Their successors in flight return to their queues."""
        self.expired += [offset for offset in offsets if offset not in self.settling]
        self.settling.update(offsets)
        for offset in offsets:
            if (queue := self._in_flight.get(offset)) is not None:
                withdrawn = queue.out[queue.out.index(offset) :]
                self._refund(queue, len(withdrawn))
                if queue.name < 0:
                    self._release(queue, offset)
                else:
                    self._return(queue, withdrawn)
                if not queue.out:
                    self._rest(queue)

    def expiry_recorded(self, count: int) -> None:
        """The first ``count`` messages of ``expired`` have been settled."""
        offsets, self.expired = self.expired[:count], self.expired[count:]
        self.settling.difference_update(offsets)
        self.done([offset for offset in offsets if offset not in self._in_flight])
        if reopened := [offset for offset in offsets if not self._is_gone(offset)]:
            self.reopen(reopened)

    @contained()
    def purged(self) -> None:
        """Forget the queues that a purge may have emptied, and resume those that waited for a purged message."""
        self.rescan(self.settled.floor)
        self.recheck()

    def _refund(self, queue: Queue, count: int) -> None:
        if self._rate is not None:
            self._rate.charge(-count)
        if self._key_rates is not None and not is_keyless(key := self._key_of(queue)):
            self._key_rates.of(key, self._host.steady_ms()).charge(-count)

    # -- limits of the group ------------------------------------------------------------------------------------------

    def _take(self, taker: Taker, limit: int) -> list[Offset]:
        if self.controls is NO_CONTROLS and not (self.expired or self.purging):
            return super()._take(taker, limit)
        allowed = self._allowance(limit)
        if allowed <= 0:
            if taker.queue is not None:
                self._held_readers[taker] = None
            return []
        if allowed < limit and taker.queue is None:  # leave the other workers their share
            allowed = -(-allowed // max(self._host.takers, 1))
        taken = super()._take(taker, allowed)
        if self._rate is not None:
            self._rate.charge(len(taken))
        if allowed < limit and len(taken) == allowed:
            self.spare = max(self.spare, 1)
            self._allowance(1)  # sets the timer, since this taker may not ask again
        return taken

    def _allowance(self, limit: int) -> int:
        """Return how many of ``limit`` messages the limits of the group allow now."""
        if self.controls.paused or self.purging or len(self.expired) >= EXPIRED_MAX:
            return 0
        if self.concurrency:
            limit = max(min(limit, self.concurrency - len(self._in_flight)), 0)
        if self._rate is not None and limit:
            limit = min(limit, self._rate.allowance(self._host.steady_ms()))
            if not limit and self._rate_due_ms is None:
                self._rate_due_ms = self._rate.next_ms
                self._host.schedule()
        return limit

    # -- limits of a key ----------------------------------------------------------------------------------------------

    def _turn(self, queue: Queue, taker: Taker, limit: int, run_max: int, run_end: float) -> list[Offset]:
        if (self.controls is NO_CONTROLS and not self._busy) or queue.until_ms or is_keyless(queue.name):
            return super()._turn(queue, taker, limit, run_max, run_end)
        key = self._key_of(queue)
        slots = self.controls.key_concurrency - len(self._busy.get(key, ()))
        if key in self._paused_keys or (slots <= 0 and not queue.out):
            return self._park(queue, key)
        if self._keys_unordered and slots < limit:
            limit = -(-slots // max(self._host.takers, 1)) if taker.queue is None else slots
        if self._key_rates is None:
            return super()._turn(queue, taker, limit, run_max, run_end)
        now_ms = self._host.steady_ms()
        rate = self._key_rates.of(key, now_ms)
        if allowed := rate.allowance(now_ms):
            given = super()._turn(queue, taker, min(limit, allowed), run_max, run_end)
            rate.charge(len(given))
            return given
        self._wait(queue, rate.next_ms)
        if not queue.out:
            self._rest(queue)
        return []

    def _key_of(self, queue: Queue) -> int:
        name = queue.parent if queue.name < 0 else queue.name
        return (without_priority(name) or 1) if self._source.priorities > 1 else name

    def _park(self, queue: Queue, key: int) -> list[Offset]:
        queue.until_ms = PARKED
        self._parked.setdefault(key, {})[queue.name] = None
        if not queue.out:
            self._rest(queue)
        return []

    def _unpark(self, key: int) -> None:
        for name in self._parked.pop(key, ()):
            self._stir(name)

    def _lease(self, queue: Queue, taker: Taker, offsets: Sequence[Offset]) -> None:
        if self._counts_keys and offsets and not is_keyless(key := self._key_of(queue)):
            self._busy.setdefault(key, set()).add(queue.name)
        super()._lease(queue, taker, offsets)

    def _rest(self, queue: Queue) -> None:
        if self._busy and queue.name in (busy := self._busy.get(key := self._key_of(queue), set())):
            busy.remove(queue.name)
            if not busy:
                del self._busy[key]
            self._unpark(key)
        super()._rest(queue)

    # -- changes of the controls --------------------------------------------------------------------------------------

    def _apply(self, controls: Controls) -> None:
        before, self.controls = self.controls, controls
        shares, extra = divmod(controls.concurrency, controls.partitions)
        self.concurrency = shares + (self._source.log.partition < extra)
        self.rotates = bool(controls.concurrency) or controls.key_concurrency > 1
        if controls.rate != before.rate:
            self._rate, self._rate_due_ms = (self._rate or RateLimit(1)) if controls.rate else None, None
            self.share_rate(1 / controls.partitions)
        if controls.paused_keys is not before.paused_keys:
            resumed, self._paused_keys = self._paused_keys, dict.fromkeys(self._source.hashes_of(controls.paused_keys))
            for key in [key for key in resumed if key not in self._paused_keys]:
                self._unpark(key)
        if (controls.key_concurrency, controls.key_rate) != (before.key_concurrency, before.key_rate):
            self._apply_key_limits(controls)
        if controls is not before:
            self._host.schedule()

    def _apply_key_limits(self, controls: Controls) -> None:
        """Set the limits, and review every queue, because the old ones may be why it waits."""
        if controls.key_rate:
            self._key_rates = KeyRateLimits(1) if self._key_rates is None else self._key_rates
            self._key_rates.interval_ms = interval_ms(controls.key_rate)
        else:
            self._key_rates = None
        self._keys_unordered = controls.key_concurrency > 1
        self._had_unordered_keys |= self._keys_unordered
        self._counts_keys = self._keys_unordered or self._source.priorities > 1
        for queue in self._queues.values():
            queue.until_ms, queue.cleared = 0, NO_OFFSET  # a retry waits again, by the retry table
            if self._counts_keys and queue.out and not is_keyless(key := self._key_of(queue)):
                self._busy.setdefault(key, set()).add(queue.name)
        self._parked = {}
        self.rescan(self.settled.floor)
