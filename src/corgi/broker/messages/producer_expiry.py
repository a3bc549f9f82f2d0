"""Idempotent producers that stored nothing for long are forgotten: whoever leads a group proposes it.

One that comes back goes on where it was, as with Kafka: a producer without state may then begin at any sequence. The
mark that allows this is below an id, and ids grow with time, so it also holds for older producers that are new in a
partition; there the nodes that take batches keep the order themselves (``gaps``). Nodes of release 0.1.0 do not, so
nothing is proposed before the group has the rules of the next one.

How a repetition could be stored twice, as a story: (1) all clocks of a cluster are a day behind; (2) a batch is stored,
and its answer lost; (3) the clocks are set right; (4) the producer seems to be idle for a day, is forgotten, and (5)
sends the batch again. So nothing is proposed until the clock went evenly for longer than anybody repeats anything.

Invariant: at most one command per group is in flight from here, and it forgets a bounded number of producers.
"""

from __future__ import annotations

from collections.abc import Iterator

from corgi.base.command import CommandKind
from corgi.base.ids import GroupId
from corgi.base.levels import Level
from corgi.base.limits import CLOCK_SKEW_MS_MAX, PRODUCER_IDLE_S, TRANSACTION_IDLE_S
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.service import Service
from corgi.broker.service.steps import in_steps
from corgi.state.commands import encode_producers_expired
from corgi.state.index import PartitionLog
from corgi.state.outcomes import Outcome

LEVEL = Level(2)
SCANS_PER_IDLE = 1_000  # how much finer than the time of idling is looked: every 86 seconds
EVEN_PART = 0.01  # of the time of idling for which the clock has to go evenly: a quarter of an hour
FORGOTTEN_MAX = 1_000  # by one command
MORE_S = 1.0  # until the next one
SUBMIT_TIMEOUT_S = 5.0
PRODUCERS_PER_ITEM = 16  # that are only looked at

assert EVEN_PART * PRODUCER_IDLE_S > 600  # the longest that a node or a client tries again


class ProducerExpiry(Service):
    """Drives the groups that this node leads."""

    def __init__(self, host: ServiceHost) -> None:
        self._host = host
        self._busy: set[GroupId] = set()
        self._check_at = 0.0
        self._even_since = host.clock.now()
        self._ahead_ms = self._ahead()

    def advance(self, now: float) -> None:
        """Look for producers that are idle for too long, in steps."""
        if now < self._check_at:
            return
        idle_s = self._host.options.producer_idle_s
        self._check_at = now + idle_s / SCANS_PER_IDLE
        ahead_ms = self._ahead()
        if abs(ahead_ms - self._ahead_ms) > CLOCK_SKEW_MS_MAX:
            self._even_since = now
        self._ahead_ms = ahead_ms
        if now - self._even_since < idle_s * EVEN_PART:
            return
        for group in self._host.groups:
            if group.id not in self._busy and group.replica.leading and group.machine.level >= LEVEL:
                self._busy.add(group.id)
                self._host.steps.run(self._scan(group))

    def _ahead(self) -> float:
        """What time it is against the monotonic clock; an even clock never changes that."""
        return self._host.wall_ms() - self._host.clock.now() * 1000

    def _scan(self, group: PaxosGroup) -> Iterator[None]:
        """Propose to forget those with the lowest ids, FORGOTTEN_MAX at most, each partition of theirs counted."""
        now_ms, machine = self._host.wall_ms(), group.machine
        idle_since_ms = now_ms - int(self._host.options.producer_idle_s * 1000)
        silent: list[int] = []

        def collect(log: PartitionLog) -> int:
            silent.extend([one for one, known in log.producers.items() if known.log_time_ms < idle_since_ms])
            return len(log.producers) // PRODUCERS_PER_ITEM

        yield from in_steps(list(machine.partitions.values()), collect)
        unfenced_since_ms = now_ms - int(max(TRANSACTION_IDLE_S, self._host.options.producer_idle_s) * 1000)
        fences = machine.transactions.fences.items()
        silent += [one for one, fence in fences if not fence.open and fence.log_time_ms < unfenced_since_ms]
        if not silent or not group.replica.leading:
            self._busy.discard(group.id)
            return
        silent.sort()
        below = silent[min(len(silent), FORGOTTEN_MAX) - 1] + 1
        more = silent[-1] >= below

        def done(outcome: Outcome) -> None:
            self._busy.discard(group.id)
            if more or outcome.error:
                self._check_at = min(self._check_at, self._host.clock.now() + MORE_S)

        self._host.count("producers_forgotten", len({one for one in silent if one < below}))
        body = encode_producers_expired(below, max(idle_since_ms, 0), max(unfenced_since_ms, 0))
        kind = CommandKind.PRODUCERS_EXPIRED
        self._host.submit(group.id, kind, body, done, timeout_s=SUBMIT_TIMEOUT_S, makes_room=True)
