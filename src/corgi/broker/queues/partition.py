"""A partition with queues at the node that leads it: the keys of its messages, and what each consumer group does.

Keys are read from the stored batches, in their order, from the first message on that some group has not done: so a new
leader can give out messages as soon as it has come across them.
"""

from __future__ import annotations

from array import array
from collections import Counter
from collections.abc import Callable
from typing import TYPE_CHECKING, Protocol, cast

from corgi.base.errors import CorgiError
from corgi.base.ids import Ballot, GroupId, Offset
from corgi.base.ports import ClientSession
from corgi.broker.queues.dispatch import Dispatch
from corgi.broker.queues.keys import KeyColumn, names_in, names_without_queues
from corgi.broker.queues.workers import LOOK, Opened, Worker
from corgi.delivery.turns import Job, Turn
from corgi.delivery.values import Values
from corgi.state.index import Entry, PartitionLog
from corgi.state.settings import has_queues
from corgi.state.settled import Settled

if TYPE_CHECKING:
    from corgi.broker.queues.share_sessions import Share

BATCHES_PER_RUN = 16


class GroupWork:
    """One consumer group. ``absent``: workers that may have messages since before this node led, and until when they
    are waited for; nobody gets anything before."""

    __slots__ = (
        "absent", "confirmed", "dispatch", "idle", "leaving", "name", "part", "sessions", "shares", "workers"
    )  # fmt: skip

    def __init__(self, part: Partition, name: str, settled: Settled) -> None:
        self.part = part
        self.name = name
        self.dispatch = Dispatch(part.column, settled)
        self.workers: dict[tuple[str, int | None], Worker] = {}
        self.confirmed: dict[str, float] = {}  # sessions: when it was last certain for them that this node leads
        self.leaving: set[str] = set()  # sessions of which the log is about to tell that they are over
        self.sessions: Counter[str] = Counter()  # their workers
        self.shares: dict[str, Share] = {}  # members that speak Kafka's protocol of share groups
        self.idle: dict[Worker | Share, None] = {}  # found nothing to do
        self.absent: dict[str, float] = {}

    def stir(self) -> None:
        """There may be something to do: wake as many as there is work for."""
        if self.absent:
            return
        dispatch = self.dispatch
        woken, dispatch.woken = dispatch.woken, {}
        for worker in woken:
            self.part.wake(cast("Worker", worker))
        if self.idle:
            self.look()
            for worker in list(self.idle)[: dispatch.lined]:
                del self.idle[worker]
                self.part.wake(worker)

    def look(self) -> bool:
        """Look on for queues, that none waits behind one that is long; whether there may be more."""
        wanted = not self.absent and (bool(self.shares) or any(queue is None for _, queue in self.workers))
        return wanted and self.dispatch.look(LOOK)


class Itself:
    """Who has turns like a client, and is none: the reading of keys, and members that come on any connection."""

    closed = False

    def buffered(self) -> int:
        return 0


class Wakes(Protocol):
    def __call__(self, job: Job) -> None: ...


class Partition:
    """See the module. ``ballot``: in which this node leads; ``current``: it knows all that was settled before."""

    def __init__(
        self,
        group: GroupId,
        log: PartitionLog,
        ballot: Ballot,
        start: Offset,
        values: Values,
        wake: Wakes,
        opened: Opened,
    ) -> None:
        self.group = group
        self.log = log
        self.ballot = ballot
        self.current = False
        self.waiting: list[Callable[[CorgiError | None], None]] = []  # requests, until it is
        self.works: dict[str, GroupWork] = {}
        self.column = KeyColumn(start)
        self.values = values
        self.wake = wake
        self.opened = opened
        self.client: ClientSession = Itself()  # type: ignore[assignment]
        self.queued = False
        self.queues = has_queues(log.config)
        self._reading = False

    @property
    def urgent(self) -> bool:
        return True

    @property
    def whole(self) -> bool:
        """All keys are read."""
        return self.column.end >= self.log.end

    def value_ready(self) -> None:
        self._reading = False
        self.wake(self)

    def parked(self) -> None: ...

    def run(self, turn: Turn) -> bool:
        """Read the keys of the next batches."""
        column, log = self.column, self.log
        for _ in range(BATCHES_PER_RUN):
            if self._reading or not log.open or column.end >= log.end:
                break
            i = log.find(column.end)
            if i >= log.count:
                column.add(log.end, array("q"))
                break
            entry = log.entry(i)
            if not self.queues and log.transactions is None:
                names = names_without_queues(None, entry.base_offset, entry.records)
                self._grown(entry, names, turn)
                continue
            value = self.values.get(self.group, entry.slot, self, urgent=True, held=False)
            if value is None:
                self._reading = True
                break
            names = array("q", bytes(8 * entry.records))  # what cannot be read is in no queue
            if not isinstance(value, CorgiError):
                names = self._names(entry, memoryview(value)[entry.at : entry.at + entry.length])
            self._grown(entry, names, turn)
        more = False
        for work in self.works.values():
            work.stir()
            more |= work.look()
        return more or (not self._reading and log.open and column.end < log.end)

    def _names(self, entry: Entry, batch: memoryview) -> array[int]:
        if self.queues:
            return names_in(batch)
        return names_without_queues(batch, entry.base_offset, entry.records)

    def _grown(self, entry: Entry, names: array[int], turn: Turn) -> None:
        self.column.add(entry.base_offset, names)
        turn.spend(1, entry.length)
        for work in self.works.values():
            work.dispatch.grown(names)

    def trim(self) -> None:
        """Keys of messages that all groups have done, or that are not stored any more, are not wanted."""
        floor = min((work.dispatch.settled.floor for work in self.works.values()), default=self.column.start)
        self.column.trim(max(floor, self.log.start))
