"""A check that two workers never hold messages of the same queue at the same time.

A ``Watch`` sits between the SDK's core and a consumer, where the messages of a partition arrive. When a worker receives
a message, no other living worker of the group may believe that it holds one of the same queue, in true time and
whichever node leads. A stalled process holds that belief until its session expires.

It also reports the cause of such an overlap before a third leader acts on it: the log has lost the worker's session.
"""

from collections.abc import Callable, Sequence
from typing import cast

from corgi.base.errors import CorgiError
from corgi.base.ids import Offset
from corgi.client.consume.leases.queue_partition import QueuePartition, WorkerMessage
from corgi.client.core.queue_workers import Attachment, Listener, WorkerSpec
from corgi.core.state.queues.settled import Settled
from corgi.lab.history.model import NEVER
from corgi.lab.sim.checks.findings import Findings
from corgi.lab.sim.checks.queue_retries import Delivery, RetryCheck
from corgi.lab.sim.clients.machines import Machine
from corgi.wire.queue_messages import Taken, WorkEnded

AWAKE_S = 0.002  # a process needs a few iterations after a stall to notice expired sessions


class Watch:
    """The ``Listener`` of one attachment. ``handled`` has the offsets whose handler has ended, settled or not."""

    def __init__(self, leases: LeaseCheck, machine: Machine, spec: WorkerSpec, listener: Listener) -> None:
        self.machine = machine
        self.spec = spec
        self.work: Attachment | None = None
        self.handled: set[int] = set()
        self.taken_at: dict[int, float] = {}
        self._leases = leases
        self._place = cast("QueuePartition", listener)
        retry = self._place.retry

        def reported(message: WorkerMessage, delay_s: float, reason: str) -> None:
            leases.retries.reported(self._delivery(message.offset), message.attempt, delay_s)
            retry(message, delay_s, reason)

        self._place.retry = reported  # type: ignore[method-assign]

    @property
    def session(self) -> str:
        return f"{self.machine.shell.core.queue_workers._session}-{self.spec.session_ms}"

    def _delivery(self, offset: int) -> Delivery:
        return Delivery(self.spec.topic, self.spec.partition, self.spec.group, offset)

    def believes(self, now: float) -> bool:
        """Return whether the worker still considers its leases valid."""
        if not self.machine.alive or (self.work is not None and self.work.ended):
            return False
        still_until = self.machine.loop.still_until
        if self.work is None or still_until + AWAKE_S < now:
            return True
        return now <= self.work.confirmed_at + self.spec.session_ms / 1000

    def overdue(self, now: float) -> bool:
        """Return whether the session has expired unconfirmed, and the worker has had time to notice."""
        awake = self.machine.loop.still_until + AWAKE_S < now
        return awake and self.work is not None and now > self.work.confirmed_at + self.spec.session_ms / 1000

    def in_flight(self) -> dict[bytes, int]:
        """Return one offset for each queue of which the worker has a message that it is handling or will handle."""
        return {
            one.key or b"": offset
            for offset, one in self._place.open.items()
            if offset not in self.handled and not one.lapsed and one.attempt <= self._leases.attempts
        }

    # The Listener interface

    def held(self) -> Sequence[Offset]:
        return self._place.held()

    def held_unordered(self) -> Sequence[Offset]:
        return self._place.held_unordered()

    def queue_of(self, offset: Offset) -> tuple[bytes | None, int]:
        return self._place.queue_of(offset)

    def taken(self, message: Taken, payload: memoryview) -> None:
        before = set(self._place.open)
        self._place.taken(message, payload)
        fresh = set(self._place.open) - before
        self.handled.difference_update(fresh)
        now = self.machine.world.now
        self.taken_at.update(dict.fromkeys(fresh, self._leases.arrived_at.pop(id(message), NEVER)))
        settled = self._leases.settled(self.spec)
        for offset in sorted(fresh):
            self._leases.retries.delivered(self._delivery(offset), self._place.open[offset].attempt, settled)
        self._leases.check(now)

    def started(self, *, unreported: bool) -> Sequence[Offset]:
        return self._place.started(unreported=unreported)

    def lapsed(self) -> None:
        self._leases.interrupted(self.machine)
        self._place.lapsed()

    def withdraw(self) -> None:
        self._place.withdraw()

    def cancel(self, offsets: Sequence[Offset]) -> None:
        self._place.cancel(offsets)

    def lost(self) -> None:
        self._leases.interrupted(self.machine)
        self._place.lost()

    def attached(self) -> None:
        self._place.attached()

    def failed(self, error: CorgiError) -> None:
        self._leases.interrupted(self.machine)
        self._place.failed(error)


class LeaseCheck:
    """All attachments of a run.

    ``attempts`` is the limit before a message is dead-lettered. ``interrupted`` is called with a worker that lost its
    leases. ``settled`` returns the newest settled set of a worker's consumer group.
    """

    def __init__(
        self,
        attempts: int,
        interrupted: Callable[[Machine], None],
        findings: Findings,
        settled: Callable[[WorkerSpec], Settled],
        retries: RetryCheck,
    ) -> None:
        self.settled = settled
        self.retries = retries
        self.attempts = attempts
        self.interrupted = interrupted
        # A reset revokes leases without waiting for their workers, so a stalled worker may overlap with its successor.
        self.was_reset: Callable[[str, float, float], bool] = lambda _group, _first, _last: False
        self._violate = findings.violate
        self._tally = findings.tally
        self._watches: list[Watch] = []
        self.arrived_at: dict[int, float] = {}  # by the id() of a delivery, which a sleeping worker passes on later

    def watch(self, machine: Machine) -> None:
        """Watch every attachment that this process will make."""
        works = machine.shell.core.queue_workers
        begin, pushed = works.begin, works.pushed

        def arrived(message: Taken | WorkEnded, payload: memoryview) -> None:
            now = machine.world.now
            self.arrived_at[id(message)] = now if now - machine.loop.still_until > AWAKE_S else NEVER
            pushed(message, payload)

        def begun(spec: WorkerSpec, listener: Listener) -> Attachment:
            watch = Watch(self, machine, spec, listener)
            self._watches = [other for other in self._watches if other.machine.alive]
            self._watches.append(watch)
            watch.work = begin(spec, watch)
            return watch.work

        works.begin, works.pushed = begun, arrived  # type: ignore[method-assign]

    def taken_at(self, machine: Machine, partition: int, offset: int) -> float:
        """Return when the process received a message, or NEVER if that is unknown."""
        times = [
            watch.taken_at.get(offset, NEVER)
            for watch in self._watches
            if watch.machine is machine and watch.spec.partition == partition
        ]
        return max(times, default=NEVER)

    def handled(self, machine: Machine, partition: int, offset: int) -> None:
        """Record that a handler has ended."""
        for watch in self._watches:
            if watch.machine is machine and watch.spec.partition == partition:
                watch.handled.add(offset)

    def check(self, now: float) -> None:
        """Report a queue that two workers hold, or a worker that holds messages after its session."""
        held: dict[tuple[str, int, bytes, int], tuple[Watch, int]] = {}
        for watch in self._watches:
            in_flight = watch.in_flight() if watch.believes(now) else {}
            if not in_flight:
                continue
            name, spec = watch.machine.name, watch.spec
            if self._tally.fails("queue-held-too-long", watch.overdue(now)):
                self._violate("queue-held-too-long", f"{name} has {in_flight} after its session")
                return
            if self._tally.fails("queue-session-lost", watch.session not in self.settled(spec).workers):
                self._violate("queue-session-lost", f"{name} has {in_flight}, but its session is not in the log")
                return
            exemption = "reset" if self.was_reset(spec.group, now - spec.session_ms / 1000, now) else ""
            for queue, offset in in_flight.items():
                other, another = held.setdefault((spec.group, spec.partition, queue, spec.topic), (watch, offset))
                if self._tally.fails("queue-in-two-hands", other.spec.worker != spec.worker, exemption):
                    where = f"{spec.group} partition {spec.partition} queue {queue.decode()}"
                    what = f"{name} has {offset} while {other.machine.name} has {another}"
                    self._violate("queue-in-two-hands", f"{where}: {what}")
                    return
