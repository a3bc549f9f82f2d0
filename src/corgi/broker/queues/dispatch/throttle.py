"""A consumer group's controls: pauses, concurrency limits and rate limits.

A limit of the group bounds what one ``take`` returns. A limit of a key is checked in the key's turn. A key that is over
its limit leaves the rounds until its time comes, one of its messages is settled, or it is resumed, so it hides no
others. In a topic with priorities a key has one queue per priority, and its limits count them together. A key's own
limit replaces the one that the group has for each key.

Invariant: limits never take back a message that is in flight. After a change, ``revocations`` asks the workers.
"""

from collections.abc import Collection

from corgi.base.ids import Offset
from corgi.base.jobs.queue_controls import NO_CONTROLS, Controls, interval_ms
from corgi.broker.key_index.names import is_keyless, with_priority
from corgi.broker.queues.dispatch.backlog import Backlog, DispatcherHost
from corgi.broker.queues.dispatch.leases import Leases
from corgi.broker.queues.dispatch.queue_state import Queue, Taker
from corgi.broker.queues.dispatch.rates import KeyRateLimits, RateLimit
from corgi.broker.queues.dispatch.ready_queues import ReadyQueues


class Throttle:
    """Decides how many messages may be delivered.

    Attributes:
        controls: The controls in force.
        rotates: Idle workers should be woken before busy ones, because the limits leave too little for all.
        rate_due_ms: When the group's rate limit allows the next message, if one has been refused.
    """

    def __init__(self, backlog: Backlog, leases: Leases, queues: ReadyQueues, host: DispatcherHost) -> None:
        self.controls = NO_CONTROLS
        self.rotates = False
        self.rate_due_ms: int | None = None
        self._backlog = backlog
        self._leases = leases
        self._queues = queues
        self._host = host
        self._concurrency = 0  # this partition's share of the group's limit, or 0
        self._rate: RateLimit | None = None
        self._key_rates: KeyRateLimits | None = None
        self._own_concurrency: dict[int, int] = {}
        self._own_rates: dict[int, KeyRateLimits] = {}  # each has one key, which other keys therefore never evict
        self._paused_keys: dict[int, None] = {}
        self._apply(backlog.settled.controls)

    def refresh(self) -> None:
        """Apply a change of the controls."""
        if self._backlog.settled.controls is not self.controls:
            self._apply(self._backlog.settled.controls)
        if self.rate_due_ms is not None and self.rate_due_ms <= self._host.steady_ms():
            self.rate_due_ms = None

    def share_rate(self, share: float) -> None:
        """Use this fraction of the group's rate limit."""
        if self._rate is not None:
            self._rate.interval_ms = interval_ms(self.controls.rate) / share
            if self.rate_due_ms is not None:
                self.rate_due_ms = self._rate.next_ms

    def allowance(self, limit: int) -> int:
        """Return how many of ``limit`` messages the limits of the group allow now."""
        if self.controls.paused:
            return 0
        if self._concurrency:
            limit = max(min(limit, self._concurrency - len(self._leases.in_flight)), 0)
        if self._rate is not None and limit:
            limit = min(limit, self._rate.allowance(self._host.steady_ms()))
            if not limit and self.rate_due_ms is None:
                self.rate_due_ms = self._rate.next_ms
                self._host.schedule()
        return limit

    def charge(self, count: int) -> None:
        """Count messages against the rate of the group. A negative count is a refund."""
        if self._rate is not None:
            self._rate.charge(count)

    def key_allowance(self, queue: Queue, taker: Taker, limit: int) -> int:
        """Return how many of ``limit`` messages the limits of a queue's key allow now. If none, the queue is filed."""
        key = self._backlog.key_of(queue)
        concurrency = self._own_concurrency[key] if key in self._own_concurrency else self.controls.key_concurrency
        slots = concurrency - len(self._leases.busy.get(key, ()))
        if key in self._paused_keys or (slots <= 0 and not queue.out):
            self._queues.park(queue, key)
            return 0
        if concurrency > 1 and slots < limit:
            limit = -(-slots // max(self._host.takers, 1)) if taker.queue is None else slots
        rates = self._own_rates[key] if key in self._own_rates else self._key_rates
        if rates is None:
            return limit
        now_ms = self._host.steady_ms()
        rate = rates.of(key, now_ms)
        if allowed := rate.allowance(now_ms):
            return min(limit, allowed)
        self._queues.wait(queue, rate.next_ms)
        self._queues.rest(queue)
        return 0

    def charge_key(self, queue: Queue, count: int) -> None:
        """Count messages against the rate of a queue's key. A negative count is a refund."""
        if self._key_rates is None and not self._own_rates:
            return
        key = self._backlog.key_of(queue)
        if (rates := self._own_rates.get(key, self._key_rates)) is not None and not is_keyless(key):
            rates.of(key, self._host.steady_ms()).charge(count)

    def refund(self, offsets: Collection[Offset]) -> None:
        """Reverse the charges for messages in flight that are known not to have started."""
        has_key_rates = self._key_rates is not None or bool(self._own_rates)
        if self._rate is None and not has_key_rates:
            return
        self.charge(-len(offsets))
        for queue in filter(None, map(self._queues.in_flight, offsets)):
            self.charge_key(queue, -1)
            if has_key_rates:  # its key's later messages may be waiting for the rate
                self._queues.end_wait(queue.parent if queue.single else queue.name)

    def _apply(self, controls: Controls) -> None:
        before, self.controls, source = self.controls, controls, self._backlog.source
        shares, extra = divmod(controls.concurrency, controls.partitions)
        self._concurrency = shares + (source.log.partition < extra)
        if controls.rate != before.rate:
            self._rate, self.rate_due_ms = (self._rate or RateLimit(1)) if controls.rate else None, None
            self.share_rate(1 / controls.partitions)
        if controls.paused_keys is not before.paused_keys:
            resumed, self._paused_keys = self._paused_keys, dict.fromkeys(source.hashes_of(controls.paused_keys))
            for key in [key for key in resumed if key not in self._paused_keys]:
                self._queues.unpark(key)
        if _key_limits_in(controls) != _key_limits_in(before):
            self._apply_key_limits(controls)
        self.rotates = bool(controls.concurrency) or self._backlog.has_unordered_keys
        if controls is not before:
            self._host.schedule()

    def _apply_key_limits(self, controls: Controls) -> None:
        """Set the limits, and review every queue, because the old ones may be why it waits."""
        keys = self._backlog.source.hashes_of([own.key for own in controls.key_limits])
        by_key = dict(zip(keys, controls.key_limits, strict=False))  # a topic without queues has no keys
        self._set_key_rates(controls.key_rate, {key: own.key_rate for key, own in by_key.items() if own.key_rate})
        self._own_concurrency = {key: own.key_concurrency for key, own in by_key.items() if own.key_concurrency}
        self._set_order(is_unordered=controls.key_concurrency > 1)
        self._leases.count_keys(self._queues.unpacked.values())
        self._queues.review()

    def _set_key_rates(self, general: str, own: dict[int, str]) -> None:
        """A key keeps the time of its last message when another rate begins to apply to it."""
        general_before, own_before = self._key_rates, self._own_rates
        self._key_rates = None
        if general:
            self._key_rates = KeyRateLimits(1) if general_before is None else general_before
            self._key_rates.interval_ms = interval_ms(general)
        self._own_rates = {key: KeyRateLimits(interval_ms(rate)) for key, rate in own.items()}
        for key in own_before | self._own_rates:
            if (before := own_before.get(key, general_before)) is not None:
                before.hand_over(key, self._own_rates.get(key, self._key_rates))

    def _set_order(self, *, is_unordered: bool) -> None:
        backlog, priorities = self._backlog, self._backlog.source.priorities
        names = [key for key, concurrency in self._own_concurrency.items() if (concurrency > 1) != is_unordered]
        if priorities > 1:
            names = [with_priority(key, priority) for key in names for priority in range(priorities)]
        backlog.keys_unordered, backlog.exceptions = is_unordered, frozenset(names)
        backlog.had_unordered_keys |= backlog.has_unordered_keys


def _key_limits_in(controls: Controls) -> tuple[object, ...]:
    return controls.key_concurrency, controls.key_rate, controls.key_limits
