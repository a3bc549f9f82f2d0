"""The partitions whose messages this node dispatches, as the leader of their Paxos groups.

A partition is used only after a barrier, so everything that was settled under earlier leaders is known. If its derived
state fails, it is ended as if leadership had moved: workers attach again and report their messages in flight.

Invariant: nothing remains of a partition once this node has learned that it no longer leads it.
"""

from collections.abc import Callable, Collection, Iterator, Mapping
from functools import partial
from typing import override

from corgi.base.cluster.command import CommandKind
from corgi.base.errors import BY_NUMBER, NOT_LEADER, CorgiError
from corgi.base.ids import FIRST_USER_TOPIC, GroupId, Offset, TopicId
from corgi.base.jobs.queue_controls import Controls
from corgi.base.jobs.settlements import Cause
from corgi.base.limits import MIB
from corgi.base.support.offset_ranges import Range, union
from corgi.broker.key_index.index import KeyIndex
from corgi.broker.key_index.runs import UnreadableRun
from corgi.broker.key_index.service import KeyIndexes
from corgi.broker.queues.leading import Leading
from corgi.broker.queues.partition import DISPATCHER, Capacity, GroupConsumers, Partition, Shared
from corgi.broker.queues.resting_groups import RestingGroups
from corgi.broker.queues.settlement.settlements import SUBMIT_S, submit_settlement
from corgi.broker.queues.storage.queue_files import QueueFiles
from corgi.broker.queues.workers import continuing_jobs
from corgi.broker.service import waits
from corgi.broker.service.batch_cache import BatchCache
from corgi.broker.service.delivering import DeliveryService
from corgi.broker.service.futures import Future
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.router import PartitionRouter
from corgi.broker.service.scopes import is_refusal
from corgi.broker.service.service import Service
from corgi.broker.service.standby import is_primary_group_in, refusal_of
from corgi.broker.service.steps import STEP, in_steps
from corgi.core.state.outcomes import Outcome
from corgi.core.state.queues.settled import RANGES_MAX, Settled, tries_max
from corgi.core.state.queues.settled_sets import Changes
from corgi.core.state.queues.settlement_records import SettledKey, Settlement

BEGIN_S = 5.0  # for the barrier with which a new leader starts
CHECK_S = 0.1  # between checks of timers and absent workers
RESTART_S = 1.0  # between attempts to start a dispatcher that no consumer asks for
RETURN_S = 60.0  # session timeouts wait this long for a first request, since clients may reach a new leader late
REQUEST_WEIGHT = 4  # resuming a request counts as this many items of a step
START_WEIGHT = 10  # likewise for starting a dispatcher
READY_QUEUES_MAX = 1_000_000  # in all dispatchers of a node, at 32 bytes each
UNPACKED_QUEUES_MAX = 25_000  # of those; an unpacked queue takes up to 1.6 KiB, and needs fewer lookups
OPENED_BYTES = 16 * MIB  # batches from which only some records have been taken so far
MEMORY_BYTES = 16 * MIB  # recent messages of queues with many readers

Answer = Callable[[int, str], None]  # error number, message
Ended = Callable[[Partition, int, str], None]


class LedPartitions(Service):
    """Other services register callbacks in the ``when_`` lists. ``when_ticked`` is called about every CHECK_S.

    ``active`` includes the partitions in which a consumer group follows the log, or has a timer or a timed lease.
    """

    checks_with_heartbeats = True

    def __init__(
        self,
        host: ServiceHost,
        router: PartitionRouter,
        delivering: DeliveryService,
        indexes: KeyIndexes,
        files: QueueFiles,
    ) -> None:
        self.partitions: dict[tuple[TopicId, int], Partition] = {}
        self.active: dict[Partition, None] = {}
        self.when_ended: list[Ended] = []
        self.when_settled: list[Callable[[PaxosGroup, Collection[SettledKey]], None]] = []  # also on followers
        self.when_created: list[Callable[[GroupConsumers], None]] = []
        self.when_reset: list[Callable[[GroupConsumers], None]] = []
        self.when_reopened: list[Callable[[GroupConsumers], None]] = []
        self.when_unlocked: list[Callable[[GroupConsumers, Settlement], None]] = []
        self.when_expired: list[Callable[[GroupConsumers], None]] = []
        self.when_refiltered: list[Callable[[PaxosGroup], None]] = []
        self.when_redeclared: list[Callable[[GroupConsumers, Controls], None]] = []  # with the earlier controls
        self.when_ticked: list[Callable[[float], None]] = []
        self.schedule = delivering.schedule
        self.opened = BatchCache(OPENED_BYTES)
        self._host = host
        self._router = router
        self._indexes = indexes
        self._shared = Shared(
            host,
            delivering.values,
            delivering.schedule.wake,
            self.opened,
            BatchCache(MEMORY_BYTES),
            files,
            Capacity(),
            self._failed,
            self.when_expired,
            self.active,
        )
        self._unkeyed: dict[GroupId, dict[Partition, Offset]] = {}  # plain topics, and their ends when last applied
        self._copies: dict[Partition, None] = {}  # those that a mirror wrote when this node began to lead them
        self._check_at = 0.0
        self._resting = RestingGroups()
        self._unattended: dict[SettledKey, GroupId] = {}  # they may have timeouts, but no dispatcher
        self._restart_at = 0.0
        self._punctual = False  # a consumer group had a timer at the last check
        indexes.when_dropped.append(self._index_dropped)

    # -- partitions ---------------------------------------------------------------------------------------------------

    def with_partition(self, topic: TopicId, partition: int, go: Callable[[Partition], None], answer: Answer) -> None:
        """Call ``go`` with the partition once it can be used. Any error, also one from ``go``, goes to ``answer``."""
        try:
            part = self._partition(topic, partition)
        except CorgiError as error:
            answer(error.kind.number, error.message)
            return

        scopes = self._host.scopes
        _, client = scopes.current

        def proceed(refusal: CorgiError | None) -> None:
            outer, scopes.current = scopes.current, (part.scope, client)
            try:
                if refusal is not None or part.ended:
                    raise refusal or CorgiError("not-leader", "another node leads the partition")
                go(part)
            except Exception as error:  # noqa: BLE001 - passed to the scope
                if isinstance(error, CorgiError) and is_refusal(error):
                    answer(error.kind.number, error.message)
                else:
                    part.scope.fail(error)
                    answer(NOT_LEADER, "the partition's dispatcher is being rebuilt")
            finally:
                scopes.current = outer

        if part.current:
            proceed(None)
        else:
            part.waiting.append(proceed)

    def leading(self, topic: TopicId, partition: int) -> Leading:
        """Return the block in which a coroutine works on a partition: ``async with led.leading(...) as part``.

        Entering it waits until the partition can be used. The block runs in the partition's scope, and is left with
        CorgiError "not-leader" if the partition ends during a wait or its state fails.

        Raises:
            CorgiError: This node cannot dispatch for the partition.
        """
        return Leading(self._host, self._partition(topic, partition))

    def barrier(self, part: Partition) -> Future[Outcome]:
        """Wait until every earlier write is applied here. It fails unless this node still leads."""
        return waits.barrier(self._host, part.group, timeout_s=SUBMIT_S, fence=part.ballot)

    def _partition(self, topic: TopicId, partition: int) -> Partition:
        number, log = self._router.to_read(topic, partition)
        if topic < FIRST_USER_TOPIC or log.settings.compacted:
            raise CorgiError("invalid-argument", "messages of this topic cannot be settled individually")
        group = self._host.groups[number]
        if self._host.stopping or not group.replica.leading:
            leader = group.replica.route()
            if not leader:
                self._host.submit(number, CommandKind.BARRIER, b"", lambda _: None, timeout_s=1.0)
                raise CorgiError(
                    "not-leader", "the partition has no known leader", hint="check the nodes: corgi status"
                )
            raise CorgiError("not-leader", f"the partition is led by node {leader}")
        part = self.partitions.get((topic, partition))
        if part is None:
            index = self._indexes.of(number, log) if log.settings.queues else None
            if self._host.scopes.is_set_aside(DISPATCHER, log) or (index is None and log.settings.queues):
                raise CorgiError("unsettled", "the partition's dispatcher is being rebuilt")
            part = self.partitions[topic, partition] = Partition(number, log, group.replica.ballot, index, self._shared)
            self.wake()
            if log.mirror is not None:
                self._copies[part] = None
            if index is not None:
                index.grown, index.shrunk = part.grown, part.shrunk
            else:
                self._unkeyed.setdefault(number, {})[part] = log.end
            self._host.barrier(number, partial(self._passed, part), timeout_s=BEGIN_S, fence=part.ballot)
        return part

    def _passed(self, part: Partition, outcome: Outcome) -> None:
        if outcome.error:
            self._end(part, outcome.error, outcome.detail)
        elif len(part.waiting) * REQUEST_WEIGHT <= STEP:
            list(self._resume(part))
        else:
            self._host.steps.run(self._resume(part))

    @staticmethod
    def _resume(part: Partition) -> Iterator[None]:
        """Run the waiting requests in steps. New requests queue up after them until none is left."""
        while part.waiting and not part.ended:
            some, part.waiting = part.waiting[: STEP // REQUEST_WEIGHT], part.waiting[STEP // REQUEST_WEIGHT :]
            part.current = not part.waiting
            for proceed in some:
                proceed(None)
            yield
        part.current = True

    def _end(self, part: Partition, error: int, text: str) -> None:
        if self.partitions.get((part.log.topic, part.log.partition)) is not part:
            return
        del self.partitions[part.log.topic, part.log.partition]
        self._unkeyed.get(part.group, {}).pop(part, None)
        self._copies.pop(part, None)
        self.active.pop(part, None)
        part.ended = True
        self._resting.partition_ended(part)
        for work in part.works.values():
            self._unattended[SettledKey(work.name, part.log.topic, part.log.partition)] = part.group
        if part.index is not None:
            part.index.grown = part.index.shrunk = None
        for ended in self.when_ended:
            part.scope.run(ended, part, error, text)
        waiting, part.waiting = part.waiting, []
        for proceed in waiting:
            proceed(CorgiError(BY_NUMBER[error].code, text))

    def _failed(self, part: Partition, error: Exception | None) -> None:
        """Stop using the partition now, and end it once the caller that met the error has returned."""
        if part.ended:
            return
        part.ended = True

        def rebuild() -> None:
            try:
                if isinstance(error, UnreadableRun) and part.index is not None:
                    self._indexes.failed(part.index, error)
                else:
                    self._host.count("dispatchers_discarded")
            finally:  # or a second exception would leave it unusable for as long as this node leads
                self._end(part, NOT_LEADER, "the partition's dispatcher is being rebuilt")

        self._host.later(rebuild)

    @override
    def discard(self) -> None:
        for part in list(self.partitions.values()):
            self._failed(part, None)

    def _index_dropped(self, index: KeyIndex) -> None:
        log = index.log
        part = self.partitions.get((log.topic, log.partition))
        if part is not None and part.index is index:
            self._end(part, *((NOT_LEADER, "the key index is being rebuilt") if log.open else log.why_ended))

    # -- consumer groups ----------------------------------------------------------------------------------------------

    def is_primary_group(self, part: Partition, name: str) -> bool:
        """Return whether this consumer group's jobs belong to another cluster, as in a standby or a frozen topic."""
        log = part.log
        return log.frozen or (log.mirror is not None and is_primary_group_in(self._host.groups[part.group], log, name))

    def check_own_group(self, part: Partition, name: str) -> None:
        """Raise CorgiError "topic-mirrored" or "topic-frozen" if ``is_primary_group`` holds."""
        if self.is_primary_group(part, name):
            raise refusal_of(part.log)

    def in_flight(self, topic: TopicId, partition: int, sets: Mapping[str, Settled]) -> int:
        """Return how many jobs of a partition are with workers. ``sets`` has the settled set of each consumer group.

        A session that has yet to report counts as one. A new leader knows such sessions only from the log.
        """
        part = self.partitions.get((topic, partition))
        works = {} if part is None else part.works
        count = sum([len(settled.workers) for name, settled in sets.items() if name not in works])
        for work in works.values():
            count += len(work.dispatch.in_flight.before(work.part.log.end)) + len(work.absent)
            count += len(continuing_jobs(work))
        return count

    def consumers_of(self, part: Partition, name: str, *, requested: bool = True) -> GroupConsumers:
        """Return the state of a consumer group, creating it on first use. Raises as ``check_own_group`` does.

        A request shows that clients reach this leader, so it starts the timeouts of the absent sessions.
        The node's own work passes ``requested=False``, which starts them only after RETURN_S.
        """
        work = part.works.get(name)
        now = self._host.clock.now()
        if work is None:
            self.check_own_group(part, name)
            settled = self.settled(part, name)
            key = SettledKey(name, part.log.topic, part.log.partition)
            self._host.groups[part.group].machine.settled.changed.forget(key)
            work = part.works[name] = GroupConsumers(part, name, settled)
            work.absent = {session: timeout_ms / 1000 for session, timeout_ms in settled.workers.items()}
            if work.absent:
                part.enlist(part.timed, work)
            for created in self.when_created:
                created(work)
        work.absent_from = min(work.absent_from, now if requested else now + RETURN_S)
        if not part.ended:
            self._resting.watch(work, now)
        return work

    def view_of(self, part: Partition, name: str, *, requested: bool = True) -> GroupConsumers:
        """Like ``consumers_of``, with the newest settled set. Nothing is kept for a group that does not exist."""
        key = SettledKey(name, part.log.topic, part.log.partition)
        if self._host.groups[part.group].machine.settled.find(key) is None:
            return GroupConsumers(part, name, self.settled(part, name))
        work = self.find_consumers(key)
        return self.consumers_of(part, name, requested=requested) if work is None or work.absent else work

    def settled(self, part: Partition, name: str) -> Settled:
        """Return a consumer group's settled set, as last applied."""
        return self._host.groups[part.group].machine.settled_set(name, part.log)

    def visible_set(self, part: Partition, name: str) -> Settled:
        """Like ``settled``, for counts and lists, which leave out the jobs of open transactions."""
        return self._host.groups[part.group].machine.visible_set(name, part.log)

    def undecided(self, part: Partition) -> list[Range]:
        """Return the offsets of the jobs in open transactions."""
        return self._host.groups[part.group].machine.queue_transactions.undecided_ranges(part.log)

    def retry_capacity(self, part: Partition) -> int:
        """Return how many entries a retry table of the partition can hold."""
        return tries_max(self._host.groups[part.group].machine.level)

    def steady_ms(self) -> int:
        """Return the time of the monotonic clock, so that a backoff is not affected when the wall clock steps."""
        return int(self._host.clock.now() * 1000)

    def write_settlement(self, part: Partition, group: str, settlement: Settlement, then: Answer | None = None) -> None:
        """Write a settlement for a consumer group. It fails with "not-leader" once the partition's ballot has ended."""
        if then is not None and group not in part.works and self.is_primary_group(part, group):
            refusal = refusal_of(part.log)
            then(refusal.kind.number, refusal.message)
            return

        def applied(outcome: Outcome) -> None:
            work = part.works.get(group)
            if work is not None:
                work.dispatch.settled = self.settled(part, group)
            if then is not None:
                then(outcome.error, outcome.detail)

        key = SettledKey(group, part.log.topic, part.log.partition)
        submit_settlement(self._host, part.group, key, settlement, applied, part.ballot)

    def write(self, part: Partition, group: str, settlement: Settlement) -> Future[None]:
        """Like ``write_settlement``, for a coroutine."""
        written: Future[None] = Future()
        self.write_settlement(part, group, settlement, written.finish)
        return written

    def find_consumers(self, key: SettledKey) -> GroupConsumers | None:
        """Return the state of a group, with its newest settled set, if this node dispatches for it."""
        part = self.partitions.get((key.topic, key.partition))
        work = None if part is None else part.works.get(key.group)
        if work is not None:
            work.dispatch.settled = self.settled(work.part, key.group)
        return work

    # -- events and time ----------------------------------------------------------------------------------------------

    @override
    def applied(self, group: PaxosGroup) -> None:
        changed = group.machine.settled.changed
        if changed.sets or changed.reset:
            self._update_dispatchers(group, changed)
        if changed.redeclared:
            self._report_takeovers(changed)
        while changed.restarted:
            if (part := self.partitions.get(changed.restarted.popitem()[0])) is not None:
                self._end(part, NOT_LEADER, "the topic was frozen or unfrozen")
        for refiltered in self.when_refiltered if changed.refiltered else ():
            refiltered(group)
        while changed.occupied:
            key, _ = changed.occupied.popitem()
            part = self.partitions.get((key.topic, key.partition))  # until it is current, the request may be an old one
            self._start_timeouts(group, key, requested=part is not None and part.current)
        if unkeyed := self._unkeyed.get(group.id):
            for part, end in list(unkeyed.items()):
                if not part.log.open:
                    self._end(part, *part.log.why_ended)
                elif part.log.end != end:
                    unkeyed[part] = part.log.end
                    part.grown()

    def _update_dispatchers(self, group: PaxosGroup, changed: Changes) -> None:
        for key in changed.sets:
            work = self.find_consumers(key)
            if work is not None and work.dispatch.settled.controls is not work.dispatch.throttle.controls:
                work.schedule()
        for work in filter(None, map(self.find_consumers, list(changed.reset))):
            for reset in self.when_reset:
                reset(work)
            work.dispatch.rechecks.reset()
            self._resting.watch(work, self._host.clock.now())  # it may have been deleted
        for key, offsets in changed.reopened:
            if work := self.find_consumers(key):
                for reopened in self.when_reopened:
                    reopened(work)
                work.dispatch.rechecks.reopen(offsets)
        for key, settlement in changed.unlocked:
            if work := self.find_consumers(key):
                for unlocked in self.when_unlocked:
                    unlocked(work, settlement)
        for settled in self.when_settled:
            settled(group, changed.sets)
        changed.sets.clear()
        changed.reset.clear()
        changed.reopened.clear()
        changed.unlocked.clear()

    def _report_takeovers(self, changed: Changes) -> None:
        while changed.redeclared:
            key, before = changed.redeclared.popitem()
            if work := self.find_consumers(key):
                for redeclared in self.when_redeclared:
                    redeclared(work, before)

    def _start_timeouts(self, group: PaxosGroup, key: SettledKey, *, requested: bool) -> None:
        """Start the timeouts of a consumer group's sessions and leases, which may be from an earlier leader."""

        def start(part: Partition) -> None:
            self.consumers_of(part, key.group, requested=requested)

        def try_later(_error: int, _text: str) -> None:
            self._unattended[key] = group.id
            self.wake()

        if group.replica.leading:
            self.with_partition(key.topic, key.partition, start, try_later)

    def _attend(self) -> None:
        """Start dispatchers where no consumer has, so that last attempts and the sessions of dead workers end."""
        unattended, self._unattended = self._unattended, {}
        led = {group.id: group for group in self._host.groups if group.replica.leading}

        def attend(key: SettledKey) -> int:
            group = led[unattended[key]]
            settled = group.machine.settled.find(key)
            if settled is not None and (settled.workers or settled.tries.has_last_attempts()):
                self._start_timeouts(group, key, requested=False)
            return START_WEIGHT

        self._host.steps.run(in_steps([key for key, number in unattended.items() if number in led], attend))

    @override
    def leader_changed(self, group: PaxosGroup) -> None:
        for part in [part for part in self.partitions.values() if part.group == group.id]:
            if not group.replica.leading or part.ballot != group.replica.ballot:
                self._end(part, NOT_LEADER, "another node leads the partition")
        for key, settled in group.machine.settled.items() if group.replica.leading else ():
            if settled.workers or settled.tries.has_last_attempts():
                self._unattended[key] = group.id
                self._restart_at = 0.0

    @override
    def stopping(self) -> None:
        for part in list(self.partitions.values()):
            self._end(part, NOT_LEADER, "the node is stopping")

    @override
    def advance(self, now: float) -> None:
        if self._unattended and now >= self._restart_at:
            self._restart_at = now + RESTART_S
            self._attend()
        if now < self._check_at or not self.partitions:
            return
        self._check_at = now + CHECK_S
        self._check_standbys()
        self._prune_active()
        for ticked in self.when_ticked:
            ticked(now)
        self._resting.check(now)
        ready = 0
        unpacked = self._resting.unpacked_count
        self._punctual = False
        for part in list(self.active):
            ready += sum([work.dispatch.ready_count for work in part.following])
            unpacked += sum([work.dispatch.unpacked_count for work in part.following])
            self._punctual |= bool(part.leasing)
            for work in list(part.timed):
                self._punctual = True
                part.scope.run(self._check, work, now)
        capacity = self._shared.capacity
        capacity.packing = unpacked >= UNPACKED_QUEUES_MAX
        was_crowded, capacity.crowded = capacity.crowded, ready >= READY_QUEUES_MAX
        if was_crowded and not capacity.crowded:
            for part in self.partitions.values():
                part.grown()

    def _prune_active(self) -> None:
        for part in [one for one in self.active if one.ended or not (one.following or one.timed or one.leasing)]:
            del self.active[part]

    def _check_standbys(self) -> None:
        for part in [one for one in self._copies if one.log.mirror is not None]:
            if any(self.is_primary_group(part, name) for name in part.works):  # the level or the selection has changed
                self._end(part, NOT_LEADER, "the mirror has taken over a consumer group")

    def _check(self, work: GroupConsumers, now: float) -> None:
        """Give up on absent workers, settle offsets that hold nothing to deliver, and end backoffs."""
        dispatch = work.dispatch
        if gone := [session for session, timeout_s in work.absent.items() if now >= work.absent_from + timeout_s]:
            for session in gone:
                del work.absent[session]
            if left := tuple([session for session in gone if session not in work.sessions]):  # the others have returned
                work.leaving.update(left)
                self.write_settlement(work.part, work.name, Settlement(left=left), partial(work.sessions_left, left))
        # Settling would end a lease on a deleted message.
        if dispatch.scanner.skipped and not dispatch.handover.unnamed(work.timed):
            ranges = union(dispatch.scanner.skipped[:RANGES_MAX], ())
            del dispatch.scanner.skipped[:RANGES_MAX]

            def written(error: int, _text: str) -> None:
                if error:
                    dispatch.scanner.skipped.extend(ranges)
                    work.part.enlist(work.part.timed, work)

            self.write_settlement(work.part, work.name, Settlement(ranges, cause=Cause.NOTHING_TO_DELIVER), written)
        due_ms = dispatch.next_ms
        if gone or (due_ms is not None and due_ms <= self.steady_ms()):
            work.schedule()
        elif due_ms is None and not (work.absent or dispatch.scanner.skipped):
            del work.part.timed[work]

    @override
    def next_deadline(self) -> float | None:
        """Without timers, the check runs with the heartbeats, so that it does not wake an idle node."""
        return self._check_at if self._punctual and self.partitions else None

    @property
    def cached_bytes(self) -> int:
        """The size of the batches and messages that are cached for delivery."""
        return self._shared.opened.bytes + self._shared.memory.bytes

    @override
    def gauges(self) -> dict[str, float]:
        parts = self.partitions.values()
        return {
            "queues_ready": sum(work.dispatch.ready_count for part in parts for work in part.following),
            "queues_in_memory": sum(len(part.in_memory) for part in parts),
            "queue_memory_bytes": self._shared.memory.bytes,
        }
