"""A partition whose messages this node dispatches as the leader, and the consumer groups that work on it.

The log says which messages exist and which are settled. Who holds which message is known only here, in a dispatcher
for each consumer group, so a delivery to a worker costs no round of consensus. The consumer groups share the
partition's key index and its cache of batches.

All of this is derived state. A new leader rebuilds it from the log, and from what the workers report when they attach
(``sessions``). It delivers nothing to a consumer group until each of its sessions has returned or has timed out,
because an absent worker may still be running a message.
"""

from collections import Counter, OrderedDict
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple, Protocol, cast

from corgi.base.errors import CorgiError
from corgi.base.ids import Ballot, GroupId, Offset
from corgi.base.ports import ClientSession
from corgi.broker.key_index.index import KeyIndex
from corgi.broker.key_index.runs import Run, UnreadableRun
from corgi.broker.queues.crashes import CrashHistory
from corgi.broker.queues.dispatch.dispatcher import Dispatcher
from corgi.broker.queues.dispatch.queue_state import Taker
from corgi.broker.queues.dispatch.sources import Source, Unkeyed
from corgi.broker.queues.dispatch.timed_leases import TimedLeases
from corgi.broker.queues.storage.queue_files import QueueFiles
from corgi.broker.service.batch_cache import BatchCache
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.scopes import Scope, scoped, work_subject
from corgi.broker.service.tasks import NoClient
from corgi.core.delivery.turns import Job, Turn
from corgi.core.delivery.values import Values
from corgi.core.state.partitions.index import PartitionLog
from corgi.core.state.partitions.reclaim import decided_end
from corgi.core.state.queues.retry_table import UNORDERED
from corgi.core.state.queues.settled import Settled

DISPATCHER = "dispatcher"  # the name of a partition's scope
ANNOUNCE_STEP = 16_384  # new messages that are matched against the readers in one step
MEMORY_FROM_READERS = 4  # a queue with this many readers moves to memory,
MEMORY_UNTIL_READERS = 2  # and stays there while it has this many


class Consumer(Taker, Job, Protocol):
    """A taker that the schedule can run."""

    client: ClientSession


class Capacity:
    """Whether the node's dispatchers together have reached their limits; see ``DispatcherHost``."""

    crowded = False
    packing = False


class Shared(NamedTuple):
    """What all partitions of a node use. ``failed`` receives a partition whose derived state raised an exception.

    ``active`` has every partition with a consumer group that is following, timed or leasing, so that periodic checks
    can pass over the idle ones.
    """

    host: ServiceHost
    values: Values
    wake: Callable[[Job], None]
    opened: BatchCache
    memory: BatchCache
    files: QueueFiles
    capacity: Capacity
    failed: Callable[[Partition, Exception], None]
    when_expired: list[Callable[[GroupConsumers], None]]
    active: dict[Partition, None]


class GroupConsumers:
    """One consumer group in one partition.

    Attributes:
        absent: Sessions that may have messages from an earlier leader, and their timeouts in seconds. Nothing is
            delivered to the group while there is one.
        absent_from: When those timeouts start.
        confirmed: For each session, when this node was last known to be the leader.
        confirming: For each session, the requests that wait for the command that confirms it.
        crashes: The jobs that were running when a worker died.
        leaving: Sessions whose removal from the settled set is being written.
        notified: By cause, the jobs that have end notices, but whose settlement has failed so far.
        sessions: The number of workers in each session.
        pooled: The number of workers that take from all queues.
        shares: Members that speak Kafka's share group protocol. Their type belongs to a module above this one.
        idle: Consumers that found nothing to take.
        timed: The taker of the messages that have a timed lease.
        awaits_filter: A purge or a cancellation was refused until the filter has been applied.
        undoing: The expired jobs that are still delivered, because they have to undo a saga.
        reconfigured: Its limits were set under this leader.
        was_scanned: A consumer has looked for messages since ``resting_groups`` last checked.
        freed_after: When it was last used, if ``resting_groups`` has dropped its queues since.
        grace_s: For how long it keeps its queues without a consumer, however large they are.
    """

    __slots__ = (
        "absent", "absent_from", "awaits_filter", "confirmed", "confirming", "crashes", "dispatch", "freed_after",
        "grace_s", "idle", "leaving", "name", "notified", "part", "pooled", "reconfigured", "scope", "sessions",
        "shares", "timed", "undoing", "was_scanned", "workers",
    )  # fmt: skip

    def __init__(self, part: Partition, name: str, settled: Settled) -> None:
        self.part = part
        self.scope = part.scope
        self.name = name
        self.dispatch = Dispatcher(part.source, settled, self)
        self.dispatch.scanner.examined_end = self.examined_end
        self.workers: dict[tuple[str, int | None], Consumer] = {}
        self.absent: dict[str, float] = {}
        self.absent_from = float("inf")
        self.confirmed: dict[str, float] = {}
        self.confirming: dict[str, list[Callable[[int, str, float], None]]] = {}
        self.crashes = CrashHistory()
        self.leaving: set[str] = set()
        self.notified: dict[int, Container[int]] = {}
        self.undoing: set[Offset] = set()
        self.sessions: Counter[str] = Counter()
        self.pooled = 0
        self.awaits_filter = False
        self.reconfigured = False
        self.was_scanned = False
        self.freed_after: float | None = None
        self.grace_s = 0.0
        self.shares: dict[str, Any] = {}
        self.idle: OrderedDict[Consumer, None] = OrderedDict()  # a plain dict is slow to pop from the front
        self.timed = TimedLeases(settled.tries, self.elapsed_ms(), self.steady_ms())
        if self.timed.leases:
            leased = sorted(self.timed.leases)
            unordered = [offset for offset in leased if settled.tries[offset].flags & UNORDERED]
            self.dispatch.handover.keep(self.timed, leased, unordered)
            part.enlist(part.leasing, self)

    def sessions_left(self, sessions: Iterable[str], error: int, _text: str) -> None:
        """Handle the outcome of the settlement that removes these sessions."""
        if not error:
            self.leaving -= {session for session in sessions if session not in self.dispatch.settled.workers}

    def require_reports(self) -> None:
        """Raise CorgiError "unsettled" while workers of an earlier leader may have messages that this one lacks."""
        if self.absent:
            raise CorgiError("unsettled", "the workers of the previous leader have not reported their messages yet")

    def require_holders(self) -> None:
        """Like ``require_reports``, and also until the dispatcher knows who holds each message in flight."""
        self.require_reports()
        if self.dispatch.blocked:
            raise CorgiError("unsettled", "the new leader is still restoring the leases")

    def require_examined(self, end: int) -> None:
        """Raise CorgiError "unsettled" while the group's filter has yet to be applied to messages before ``end``."""
        self.awaits_filter = self.examined_end() < min(end, decided_end(self.part.log))
        if self.awaits_filter:
            raise CorgiError("unsettled", "the consumer group's filter is still being applied")

    def examined_end(self) -> Offset:
        """Return the offset before which no unsettled message awaits the group's filter, and have the rest examined."""
        part, settled = self.part, self.dispatch.settled
        if self.name not in part.log.filters:
            return part.log.end
        if settled.examined < part.log.end and part.examine is not None:
            part.examine()
        return settled.next_open(max(settled.examined, part.log.start))

    def holder_of(self, offset: int) -> str:
        """Return the consumer that has this message in flight, under the name that its settlements carry, or ""."""
        name = self._name_at(Offset(offset))
        return self.shares[name].session.by if name in self.shares else name

    def worker_of(self, queue: int) -> str:
        """Return the name of the consumer that has messages of this queue in flight, or ""."""
        offset = self.dispatch.in_flight.first_of(queue)
        return "" if offset is None else self._name_at(offset)

    def _name_at(self, offset: Offset) -> str:
        taker, lease = self.dispatch.in_flight.taker_of(offset), self.timed.leases.get(offset)
        if taker is None:
            return ""
        return lease.member if lease is not None and lease.member else taker.name

    @property
    def is_drained(self) -> bool:
        """Whether a consumer of all queues would find nothing, and the next message will wake an idle one."""
        return self in self.part.following and self.dispatch.is_drained

    @property
    def is_in_use(self) -> bool:
        """Whether it has or awaits a consumer, or has a message in flight."""
        has_consumers = self.workers or self.pooled or self.shares or self.absent
        return bool(has_consumers or self.timed.leases or self.dispatch.in_flight.count)

    @property
    def has_pending_work(self) -> bool:
        """Whether a request or a write in progress depends on this object."""
        dispatch = self.dispatch
        is_withholding = dispatch.delivery.purging or dispatch.withheld.settling
        if is_withholding or self.confirming or dispatch.expired.offsets or dispatch.scanner.skipped:
            return True
        return any(group == self.name for group, _ in self.part.retrying)

    def wake_consumers(self) -> None:
        """Wake as many consumers as there is work for."""
        dispatch = self.dispatch
        if self.absent or dispatch.blocked:
            self.part.enlist(self.part.following, self)
            return
        dispatch.delivery.refresh()
        woken = dispatch.delivery.pop_woken()
        woken.pop(self.timed, None)
        if dispatch.throttle.rotates:
            self._wake_idle()
        for taker in woken:
            if taker.out or taker not in self.idle or not self.is_drained:
                self.part.wake(cast("Consumer", taker))
        if self.idle and not dispatch.throttle.rotates:
            self._wake_idle()

    def pass_on_wakeup(self) -> None:
        """Wake idle consumers for the work that a woken one has left."""
        if self.idle and self.dispatch.ready_count and not self.part.ended:
            self.wake_consumers()

    def wake_idle_before(self, consumer: Consumer) -> None:
        """Give the idle consumers the first turn at the messages that this one has returned."""
        self.idle.pop(consumer, None)
        self._wake_idle()

    def _wake_idle(self) -> None:
        ready = self.dispatch.ready_count
        for _ in range(min(len(self.idle), ready and ready + self.dispatch.delivery.spare)):
            self.part.wake(self.idle.popitem(last=False)[0])

    def expire(self, offsets: Sequence[Offset]) -> None:
        """Have these messages settled instead of delivered, because they are past their expiry time."""
        self.dispatch.expired.add(offsets)
        self.schedule()
        for expired in self.part.shared.when_expired:
            self.part.shared.host.later(partial(expired, self))

    def resume_scan(self) -> None:
        """Call this before adding a consumer that takes from all queues."""
        if not (self.pooled or self.shares):
            self.dispatch.scanner.resume()

    def scan(self) -> None:
        """Keep the scan going while a consumer takes from all queues. Each such consumer calls this before it takes.

        It must not skip the call because enough queues are ready: they may be empty, or less urgent than a new one.
        """
        if self.pooled or self.shares:
            self.part.enlist(self.part.following, self)
            self.was_scanned = True
            if not self.absent and self.dispatch.scan():
                self.schedule()

    # -- DispatcherHost ------------------------------------------------------------------------------------------------

    @property
    def crowded(self) -> bool:
        return self.part.index is None or self.part.shared.capacity.crowded

    @property
    def packing(self) -> bool:
        return self.part.shared.capacity.packing

    @property
    def takers(self) -> int:
        return self.pooled + len(self.shares) if self.part.queues else 1  # as in Kafka, which fills one fetch first

    def steady_ms(self) -> int:
        return int(self.part.shared.host.clock.now() * 1000)

    def elapsed_ms(self) -> int:
        return self.part.shared.host.elapsed_ms(self.part.group)

    def schedule(self) -> None:
        self.part.due[self] = None
        self.part.wake(self.part)


class Partition:
    """A job of the delivery schedule that runs the dispatchers' background work.

    Attributes:
        ballot: The ballot in which this node leads.
        index: The key index, or None for a topic without queues.
        scope: Discards the partition after an exception. The log and the workers can restore all that it holds.
        current: Whether everything that was settled under earlier leaders has been applied.
        waiting: Requests that wait for that.
        readers: For each queue with a reader, the groups in which it has one.
        in_memory: Queues whose recent messages are cached for their readers.
        following: Groups that have work to do when the partition grows.
        timed: Groups that have work to do when time passes.
        due: Groups that have work to do now.
        leasing: Groups that may have timed leases.
        deleting_to: Retention is about to delete the messages before this offset, so they are not locked any more.
        examine: Wakes the task that applies filters, if the partition has one (``filtering``).
        retrying: The consumer group and offset of each failed attempt that is being written.
    """

    def __init__(
        self, group: GroupId, log: PartitionLog, ballot: Ballot, index: KeyIndex | None, shared: Shared
    ) -> None:
        self.group = group
        self.log = log
        self.ballot = ballot
        self.index = index
        self.source: Source = index or Unkeyed(log)
        self.queues = index is not None
        self.shared = shared
        subject = work_subject(DISPATCHER, log)
        self.scope = Scope(shared.host.scopes, subject, discard=partial(shared.failed, self), expected=(UnreadableRun,))
        self.wake = shared.wake
        self.current = False
        self.ended = False
        self.waiting: list[Callable[[CorgiError | None], None]] = []
        self.works: dict[str, GroupConsumers] = {}
        self.readers: dict[int, dict[GroupConsumers, None]] = {}
        self.in_memory: set[int] = set()
        self.following: dict[GroupConsumers, None] = {}
        self.timed: dict[GroupConsumers, None] = {}
        self.due: dict[GroupConsumers, None] = {}
        self.leasing: dict[GroupConsumers, None] = {}
        self.deleting_to = Offset(0)
        self.retrying: set[tuple[str, int]] = set()
        self.examine: Callable[[], None] | None = None
        self.client: ClientSession = NoClient()
        self.queued = False
        self._announced_to = 0
        self._runs_with_holes: list[Run] | None = (
            None  # the runs of the index, if it had holes when readers last looked
        )

    def refusal(self) -> CorgiError | None:
        """Return the error for work in progress, once this node no longer dispatches the partition."""
        return CorgiError("not-leader", "another node leads the partition") if self.ended else None

    @property
    def urgent(self) -> bool:
        return True

    def parked(self) -> None: ...

    def guarded(self, steps: Iterator[None]) -> Iterator[None]:
        """Run ``steps`` while the partition lasts, and treat an exception as a failure of its derived state."""
        try:
            for step in steps:
                yield step
                if self.ended:
                    return
        except Exception as error:  # noqa: BLE001 - passed to the scope
            self.scope.fail(error)

    def grown(self) -> None:
        """There are new messages, or capacity to admit more queues."""
        if self.examine is not None:
            self.examine()
        if self.following or self.readers:
            self.due.update(self.following)
            self.wake(self)

    def examined(self, work: GroupConsumers, first: int, end: int) -> None:
        """A consumer group's filter has been applied to these offsets, so its scan and its readers continue."""
        if self.readers and self.index is not None:
            names = self.index.between(first, end)[1]
            for name in dict.fromkeys(filter(self.readers.__contains__, names)):
                if work in self.readers[name]:
                    work.dispatch.delivery.arrived(name)
        work.schedule()

    def shrunk(self, first: Offset, end: Offset) -> Iterator[int]:
        """Settle the removed messages that the index has dropped from this range. A reset may have reopened them."""
        for work in list(self.works.values()):
            dispatch, at = work.dispatch, first
            while at < min(end, dispatch.scanned_to) and not self.ended and self.works.get(work.name) is work:
                at = dispatch.scanner.skip_removed(at, end, set(dispatch.in_flight.before(end)))
                yield dispatch.take_cost()

    def enlist(self, works: dict[GroupConsumers, None], work: GroupConsumers) -> None:
        """Add a consumer group to ``following``, ``timed`` or ``leasing``."""
        works[work] = self.shared.active[self] = None

    def remove(self, work: GroupConsumers) -> None:
        """Forget a consumer group that is not in use."""
        del self.works[work.name]
        for works in (self.following, self.timed, self.due, self.leasing):
            works.pop(work, None)

    def add_reader(self, name: int, work: GroupConsumers) -> None:
        if not self.readers and self.index is not None:
            self._announced_to = min(self.index.tail.end, decided_end(self.log))
            self._runs_with_holes = self.index.runs if self.index.hole_from(0) else None
        works = self.readers.setdefault(name, {})
        works[work] = None
        if len(works) >= MEMORY_FROM_READERS:
            self.in_memory.add(name)

    def remove_reader(self, name: int, work: GroupConsumers) -> None:
        works = self.readers.get(name, {})
        works.pop(work, None)
        if len(works) < MEMORY_UNTIL_READERS:
            self.in_memory.discard(name)
        if not works:
            self.readers.pop(name, None)

    @scoped(bool)
    def run(self, turn: Turn) -> bool:
        if self.ended:
            return False
        more = self._announce(turn)
        for _ in range(len(self.due)):
            if turn.bytes <= 0 or turn.batches <= 0:
                break
            work = next(iter(self.due))
            del self.due[work]
            self.following.pop(work, None)
            work.dispatch.step()
            work.scan()
            work.wake_consumers()
            if work.absent or work.dispatch.scanner.skipped or work.dispatch.next_ms is not None:
                self.enlist(self.timed, work)
            turn.spend(1, work.dispatch.take_cost())
        return more or bool(self.due)

    def _announce(self, turn: Turn) -> bool:
        """Wake the readers of the queues that have new messages. Return whether there are more to announce."""
        index = self.index
        if index is None or not self.readers:
            return False
        end = min(index.tail.end, decided_end(self.log))
        first, self._announced_to = self._announced_to, min(self._announced_to + ANNOUNCE_STEP, end)
        names = index.between(first, self._announced_to)[1]
        turn.spend(1, len(names) * 32)
        if self._runs_with_holes not in (None, index.runs):  # any queue may have messages in a hole that was filled
            self._runs_with_holes = index.runs if index.hole_from(0) else None
            names = list(self.readers)
        for name in dict.fromkeys(filter(self.readers.__contains__, names)):
            for work in self.readers[name]:
                work.dispatch.delivery.arrived(name)
                work.wake_consumers()
        return self._announced_to < end
