"""Expiry of the state of idle idempotent producers, proposed by each group's leader.

As in Kafka, an expired producer can continue where it stopped: without state, it may start at any sequence number. The
mark that allows this is an upper bound on ids, and ids grow with time, so it also covers old producers that are new to
a partition. For those, the node that accepts the batches keeps them in order (``sequence_breaks``).
Idleness is measured in elapsed time, which no step of the clocks affects.

A node that is down may have spooled batches that are stored already, which only their producer's state reveals. While
any node is down, and for a while afterwards, a group with an "available" topic therefore keeps that state much longer.

Invariant: this node has at most one such command per group in flight, and it expires a bounded number of producers.
"""

from collections.abc import Generator, Iterator
from itertools import islice
from typing import override

from corgi.base.cluster.command import CommandKind
from corgi.base.ids import GroupId
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.service import Service
from corgi.broker.service.steps import in_steps
from corgi.core.state.atomic.transactions import Fence
from corgi.core.state.commands import encode_producers_expired
from corgi.core.state.metadata.cluster_settings import transactional_id_expiry_ms
from corgi.core.state.outcomes import Outcome
from corgi.core.state.partitions.index import PartitionLog

SCANS_PER_IDLE = 1_000  # scans per idle period: one every 86 seconds by default
SPOOL_IDLE_FACTOR = 30  # idle periods for which producers are kept while a spool may be waiting
DRAIN_PART = 1 / 24  # the fraction of the idle period in which a node that has returned drains its spool
FORGOTTEN_MAX = 1_000  # per command
FENCES_KEPT = 250_000  # per Paxos group; the oldest beyond this last only as long as an idle producer
MORE_S = 1.0  # delay before the next command if more are left
SUBMIT_TIMEOUT_S = 5.0
SAMPLE_STRIDE = 16  # the age of the surplus fences is estimated from every so many
FENCES_PER_STEP = 10_000
PRODUCERS_PER_ITEM = 16  # scanning this many producers counts as one item of a step


class ProducerExpiry(Service):
    """Expires producers in the groups that this node leads."""

    def __init__(self, host: ServiceHost) -> None:
        self._host = host
        self._busy: set[GroupId] = set()
        self._check_at = 0.0
        self._drained_at = host.clock.now() + host.options.producer_idle_s * DRAIN_PART  # this node has just returned

    @override
    def advance(self, now: float) -> None:
        """Start a stepwise scan for idle producers."""
        if now < self._check_at:
            return
        idle_s = self._host.options.producer_idle_s
        self._check_at = now + idle_s / SCANS_PER_IDLE
        if not all(connected for _, connected, _, _ in self._host.peer_status()):
            self._drained_at = now + idle_s * DRAIN_PART
        for group in self._host.groups:
            expires = not group.is_gated and not group.machine.backups.paused
            if group.id not in self._busy and group.replica.leading and expires:
                self._busy.add(group.id)
                self._host.steps.run(self._scan(group))

    @override
    def discard(self) -> None:
        self._busy.clear()

    def _idle_s(self, group: PaxosGroup) -> float:
        """Return the time after which the group's idle producers expire."""
        idle_s = self._host.options.producer_idle_s
        if self._host.clock.now() >= self._drained_at:
            return idle_s
        machine = group.machine
        if any(
            machine.partitions[topic, partitions_here[0]].settings.is_available
            for topic, partitions_here in machine.open_partitions.items()
        ):
            return idle_s * SPOOL_IDLE_FACTOR
        return idle_s

    def _scan(self, group: PaxosGroup) -> Iterator[None]:
        """Propose to expire the idle producers with the lowest ids: at most FORGOTTEN_MAX, counted per partition."""
        now_ms, machine = self._host.elapsed_ms(group.id), group.machine
        idle_since_ms = now_ms - int(self._idle_s(group) * 1000)
        silent: list[int] = []

        def collect(log: PartitionLog) -> int:
            silent.extend([one for one, known in log.producers.items() if known.log_time_ms < idle_since_ms])
            return len(log.producers) // PRODUCERS_PER_ITEM

        yield from in_steps(list(machine.partitions.values()), collect)
        unfenced_since_ms = yield from self._scan_fences(machine.transactions.fences.copy(), now_ms, silent)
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
        self._host.submit(group.id, kind, body, done, timeout_s=SUBMIT_TIMEOUT_S, frees_space=True)

    def _scan_fences(self, fences: dict[int, Fence], now_ms: int, silent: list[int]) -> Generator[None, None, int]:
        """Add the producers whose fences have expired to ``silent``, and return the time before which fences expire.

        A fence lasts as long as a transactional ID, and at least as long as an idle producer.
        """
        latest_ms = now_ms - int(self._host.options.producer_idle_s * 1000)
        since_ms = now_ms - transactional_id_expiry_ms(self._host.meta.nodes.view.settings)
        surplus = len(fences) - FENCES_KEPT
        if surplus > 0:
            times_ms = sorted([fence.log_time_ms for fence in islice(fences.values(), 0, None, SAMPLE_STRIDE)])
            since_ms = max(since_ms, times_ms[(surplus - 1) // SAMPLE_STRIDE] + 1)
        since_ms = min(since_ms, latest_ms)
        remaining = iter(fences.items())
        while some := list(islice(remaining, FENCES_PER_STEP)):
            silent += [one for one, fence in some if not fence.open and fence.log_time_ms < since_ms]
            yield
        return since_ms
