"""Looks on at what workers of queues have in hand, and checks that no queue is in two hands at the same time.

A ``Watch`` stands between the core of the SDK and one of its consumers, where a partition's messages come in. By the
world's true time, and whoever leads: when a worker gets a message, no other worker of the group that is alive may
believe that it has one of the same queue. A process that stands still believes so until its session is over.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import cast

from corgi.base.errors import CorgiError
from corgi.base.ids import Offset
from corgi.client.consume.queue_partition import QueuePartition
from corgi.client.core.works import Attachment, Listener, Wish
from corgi.history.model import NEVER
from corgi.sim.clients.machines import Machine
from corgi.wire.queue_messages import Taken

AWAKE_S = 0.002  # who stood still needs a few turns to notice what is over


class Watch:
    """The ``Listener`` of one work. ``handled``: offsets whose handler has ended, though that may not be stored yet."""

    def __init__(self, hands: Hands, machine: Machine, wish: Wish, listener: Listener) -> None:
        self.machine = machine
        self.wish = wish
        self.work: Attachment | None = None
        self.handled: set[int] = set()
        self.taken_at: dict[int, float] = {}
        self._hands = hands
        self._place = cast("QueuePartition", listener)

    def believes(self, now: float) -> bool:
        """Whether it holds to what it has."""
        if not self.machine.alive or (self.work is not None and self.work.ended):
            return False
        still_until = self.machine.loop.still_until
        if self.work is None or still_until + AWAKE_S < now:
            return True
        return now <= self.work.confirmed_at + self.wish.session_ms / 1000

    def overdue(self, now: float) -> bool:
        """Whether nobody has confirmed for a session that it is alive, and it had the time to notice."""
        awake = self.machine.loop.still_until + AWAKE_S < now
        return awake and self.work is not None and now > self.work.confirmed_at + self.wish.session_ms / 1000

    def in_hand(self) -> dict[bytes, int]:
        """The queues of which it has messages that it will handle or does, each with one of them."""
        return {
            one.key or b"": offset
            for offset, one in self._place.open.items()
            if offset not in self.handled and one.attempt <= self._hands.attempts
        }

    # The work's facts

    def held(self) -> Sequence[Offset]:
        return self._place.held()

    def taken(self, message: Taken, payload: memoryview) -> None:
        before = set(self._place.open)
        self._place.taken(message, payload)
        fresh = set(self._place.open) - before
        self.handled.difference_update(fresh)
        now = self.machine.world.now
        awake = now - self.machine.loop.still_until > AWAKE_S
        self.taken_at.update(dict.fromkeys(fresh, now if awake else NEVER))
        self._hands.check(now)

    def lost(self) -> None:
        self._hands.interrupted(self.machine)
        self._place.lost()

    def attached(self) -> None:
        self._place.attached()

    def failed(self, error: CorgiError) -> None:
        self._hands.interrupted(self.machine)
        self._place.failed(error)


class Hands:
    """All works of a run. ``attempts``: that a message has before it is put aside. ``interrupted`` is told who
    has lost what it had; ``violate`` of a queue in two hands."""

    def __init__(
        self, attempts: int, interrupted: Callable[[Machine], None], violate: Callable[[str, str], None]
    ) -> None:
        self.attempts = attempts
        self.interrupted = interrupted
        self._violate = violate
        self._watches: list[Watch] = []

    def watch(self, machine: Machine) -> None:
        """Look on at all that this process will take."""
        works = machine.shell.core.works
        begin = works.begin

        def begun(wish: Wish, listener: Listener) -> Attachment:
            watch = Watch(self, machine, wish, listener)
            self._watches = [other for other in self._watches if other.machine.alive]
            self._watches.append(watch)
            watch.work = begin(wish, watch)
            return watch.work

        works.begin = begun  # type: ignore[method-assign]

    def taken_at(self, machine: Machine, partition: int, offset: int) -> float:
        """When the process got a message, NEVER if nobody knows."""
        times = [
            watch.taken_at.get(offset, NEVER)
            for watch in self._watches
            if watch.machine is machine and watch.wish.partition == partition
        ]
        return max(times, default=NEVER)

    def handled(self, machine: Machine, partition: int, offset: int) -> None:
        """A handler has come to its end."""
        for watch in self._watches:
            if watch.machine is machine and watch.wish.partition == partition:
                watch.handled.add(offset)

    def check(self, now: float) -> None:
        """Whether two workers have messages of one queue, or one has some for too long."""
        held: dict[tuple[str, int, bytes, int], tuple[Watch, int]] = {}
        for watch in self._watches:
            if watch.believes(now):
                if watch.overdue(now) and watch.in_hand():
                    self._violate(
                        "queue-held-too-long", f"{watch.machine.name} has {watch.in_hand()} after its session"
                    )
                    return
                for queue, offset in watch.in_hand().items():
                    place = watch.wish.group, watch.wish.partition, queue, watch.wish.topic
                    other, another = held.setdefault(place, (watch, offset))
                    if other.wish.worker != watch.wish.worker:
                        where = f"{place[0]} partition {place[1]} queue {queue.decode()}"
                        what = f"{watch.machine.name} has {offset} while {other.machine.name} has {another}"
                        self._violate("queue-in-two-hands", f"{where}: {what}")
                        return
