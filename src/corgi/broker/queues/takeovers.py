"""Which declaration of a function is in force, as the leader of its partition 0 decides (ADR 92).

No clock can tell which code is newer. A declaration takes over when it is new, or when no worker of the one in force
remains. That covers a deploy, a rollback and a withdrawn canary, and a restarted old worker reverts nothing.

1. One write in partition 0 decides the takeover, and replaces the limits there.
2. The other partitions and the schedule follow.
3. A last write in partition 0 marks it as complete. Until then, any leader repeats it for a worker that declares it.

Invariant: a leader runs at most one takeover of a queue at a time.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from math import inf
from typing import Protocol, cast

from msgspec.structs import replace

from corgi.base import levels
from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.errors import OK, CorgiError
from corgi.base.ids import CHECKPOINTS
from corgi.base.jobs.declarations import Cron, Declaration, Declared, Takeover
from corgi.base.jobs.queue_controls import LIMITS
from corgi.base.ports import ClientSession
from corgi.broker.access.declarations import handles
from corgi.broker.access.entries import Entry, detail
from corgi.broker.access.permissions import consumes, manages
from corgi.broker.queues.leading import Leading
from corgi.broker.queues.led_partitions import LedPartitions
from corgi.broker.queues.partition import Partition
from corgi.broker.queues.sessions import WorkerSessions, index_of
from corgi.broker.queues.settlement.settlements import SUBMIT_S, settlement_batch
from corgi.broker.queues.workers import Attachment, Worker
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.service import Service
from corgi.broker.service.waits import Deadline, failure_of, write
from corgi.core.state.metadata.topics import Topic
from corgi.core.state.queues.settlement_records import SettledKey, Settlement
from corgi.wire.declaration_messages import Declare, DeclareReply, ListResultTypes, ListResultTypesReply

GRACE_S = 5.0  # for a worker of the declaration in force to attach, after its request or after the last one has left
RETRY_S = 2.0
CHECKS_AT_ONCE = 100


class Schedules(Protocol):
    """The schedules of functions (``broker.delays.schedule_requests``)."""

    async def differs(self, topic: Topic, cron: Cron | None, deadline: Deadline) -> bool: ...

    async def take_over(
        self, client: ClientSession, topic: Topic, cron: Cron | None, deadline: Deadline, *, was_stored: bool
    ) -> None: ...


@dataclass(slots=True, eq=False)
class _Queue:
    """A function's queue, while workers declare it at this leader.

    Attributes:
        awaited_until: A worker of the declaration in force has sent its request, and counts as attached until then.
        vacant_since: When this leader first found no worker of the declaration in force.
        is_disturbed: A worker without a declaration has attached.
    """

    part: Partition
    group: str
    is_busy: bool = False
    awaited_until: float = -inf
    vacant_since: float = inf
    is_disturbed: bool = False


class Takeovers(Service):
    """See the module. ``may_write`` returns whether a client may publish to a topic, as a schedule does for it."""

    def __init__(
        self,
        host: ServiceHost,
        led: LedPartitions,
        sessions: WorkerSessions,
        schedules: Schedules,
        may_write: Callable[[ClientSession, str], bool],
        audit: Callable[[ClientSession, Entry], None],
    ) -> None:
        self._audit = audit
        self._host = host
        self._led = led
        self._schedules = schedules
        self._may_write = may_write
        self._queues: dict[Partition, dict[str, _Queue]] = {}
        self._check_at: dict[_Queue, float] = {}
        sessions.when_changed.append(self._worker_changed)
        led.when_ticked.append(self._tick)
        led.when_ended.append(self._ended)

    @handles(Declare, permission=consumes)
    async def declare(self, client: ClientSession, message: Declare) -> DeclareReply:
        """Reply once the declaration is in force everywhere, or at once if it has to wait for other workers to stop."""
        async with self._led.leading(message.topic, message.partition) as part:
            index_of(part)
            if self._led.is_primary_group(part, message.group):
                return DeclareReply(OK)
            queue, declaration = self._queue_of(part, message.group), message.declaration
            if queue.is_busy:
                raise CorgiError("unsettled", "another declaration is being stored")
            if self._is_due(queue, client, declaration) or self._may_return(queue, declaration):
                failure = await failure_of(self._take_over(queue, client, declaration))
                if failure is not None and failure.code != "disk-full":  # the worker's jobs may free the space
                    raise failure
            elif not self._is_in_force(queue, declaration):
                return self._reply(queue, declaration)
            queue.awaited_until = self._host.clock.now() + GRACE_S
            self._check_at[queue] = queue.awaited_until
            topic, controls = self._topic_of(part), self._led.settled(part, queue.group).controls
            differs = any(getattr(controls, name) != declaration.limit(name) for name in LIMITS)
            differs = differs or await self._schedules.differs(topic, declaration.schedule, self._deadline())
            return self._reply(queue, declaration, differs=differs, may_schedule=self._may_write(client, topic.name))

    @handles(ListResultTypes, permission=manages)
    async def list_result_types(self, _client: ClientSession, message: ListResultTypes) -> ListResultTypesReply:
        """A deposed leader may lack the newest types, for which a flow then only waits."""
        async with self._led.leading(message.topic, message.partition) as part:
            index_of(part)
            declared = self._led.settled(part, message.group).declared or Declared()
            type_in_force = b"" if declared.in_force is None else declared.in_force.result_type
            return ListResultTypesReply(OK, "", declared.result_types, type_in_force)

    def _reply(
        self, queue: _Queue, own: Declaration, *, differs: bool = False, may_schedule: bool = True
    ) -> DeclareReply:
        declared = self._declared(queue)
        type_in_force = b"" if declared.in_force is None else declared.in_force.argument_type
        return DeclareReply(
            OK, "", differs, may_schedule, declared.types, type_in_force, own.result_type in declared.result_types
        )

    # -- deciding -----------------------------------------------------------------------------------------------------

    def _is_due(self, queue: _Queue, client: ClientSession, declaration: Declaration) -> bool:
        """Return whether a declaration is new, or is in force and has to be stored again."""
        declared = self._declared(queue)
        lacks_result_type = self._storable(queue, declaration).result_type not in (b"", *declared.result_types)
        if not self._is_in_force(queue, declaration):
            return declaration.fingerprint not in declared.known or (lacks_result_type and bool(declared.result_types))
        lacks_schedule = declaration.schedule is not None and not declared.scheduled
        may_add_it = lacks_schedule and self._may_write(client, self._topic_of(queue.part).name)
        return may_add_it or lacks_result_type or queue.is_disturbed or not declared.is_complete

    def _may_return(self, queue: _Queue, declaration: Declaration) -> bool:
        """Return whether an earlier declaration may take over, because no worker of the one in force remains."""
        if self._is_in_force(queue, declaration) or self._host.clock.now() < queue.awaited_until:
            return False
        if self._led.consumers_of(queue.part, queue.group).absent:  # they have yet to attach to this leader
            return False
        return not any(self._is_in_force(queue, one) for one, _ in self._declaring(queue))

    def _next_takeover(self, queue: _Queue, now: float) -> tuple[Declaration, Attachment] | None:
        """Return the attached worker whose declaration must be stored now. Plan the next check if one may be later."""
        declaring = self._declaring(queue)
        if due := [(one, worker) for one, worker in declaring if self._is_due(queue, worker.client, one)]:
            return due[0]
        if not declaring or any(self._is_in_force(queue, one) for one, _ in declaring):
            queue.vacant_since = inf
            # Until level 12: once it is active, the type of the running code must be stored before that of a deploy.
            if any(self._storable(queue, one) != one for one, _ in declaring):
                self._check_at[queue] = now + GRACE_S
            return None
        queue.vacant_since = min(queue.vacant_since, now)
        known = self._declared(queue).known
        newest = max(declaring, key=lambda pair: known.index(pair[0].fingerprint))
        if now >= queue.vacant_since + GRACE_S and self._may_return(queue, newest[0]):
            return newest
        self._check_at[queue] = now + GRACE_S
        return None

    def _declaring(self, queue: _Queue) -> list[tuple[Declaration, Attachment]]:
        work = queue.part.works.get(queue.group)
        workers = cast("Iterable[Worker]", () if work is None else work.workers.values())
        attachments = [worker.attachment for worker in workers if worker.queue is None]
        return [(one.declaration, one) for one in attachments if one.declaration is not None]

    def _declared(self, queue: _Queue) -> Declared:
        return self._led.settled(queue.part, queue.group).declared or Declared()

    def _is_in_force(self, queue: _Queue, declaration: Declaration) -> bool:
        in_force = self._declared(queue).in_force
        if in_force is None or in_force.fingerprint != declaration.fingerprint:
            return False
        return len({in_force.result_type, declaration.result_type} - {b""}) <= 1  # either may be unknown

    # -- storing ------------------------------------------------------------------------------------------------------

    async def _take_over(self, queue: _Queue, client: ClientSession, declaration: Declaration) -> None:
        part, topic, declared = queue.part, self._topic_of(queue.part), self._declared(queue)
        number, declaration = declared.number + 1, self._storable(queue, declaration)
        record = Settlement(takeover=Takeover(number, declaration, topic.partitions))
        queue.is_busy, queue.is_disturbed, queue.vacant_since = True, False, inf
        try:
            await self._led.write(part, queue.group, record)
            cron = declaration.schedule
            values = detail(cron=None if cron is None else cron.expression, **declaration.limits.limits)
            self._audit(client, ("declare-function", topic.name, values))
            await self._copy(topic, queue.group, record)
            scheduled = declared.scheduled
            if self._may_write(client, topic.name):
                await self._schedules.take_over(client, topic, cron, self._deadline(), was_stored=scheduled)
                scheduled = cron is not None
            completion = Takeover(number, declaration, topic.partitions, scheduled)
            await self._led.write(part, queue.group, Settlement(takeover=completion))
        finally:
            queue.is_busy = False
            if not part.ended:
                self._check_at[queue] = self._host.clock.now() + RETRY_S

    def _storable(self, queue: _Queue, declaration: Declaration) -> Declaration:
        # Until level 12: older nodes would drop the type of the result.
        level = self._host.groups[queue.part.group].level
        return declaration if level >= levels.RESULT_TYPES else replace(declaration, result_type=b"")

    async def _copy(self, topic: Topic, group: str, record: Settlement) -> None:
        """Write a takeover in the other partitions, whose leaders may be other nodes."""
        host, writes = self._host, []
        for partition in range(1, topic.partitions):
            home = topic.group_of(partition)
            batch = settlement_batch(host, home, SettledKey(group, topic.topic, partition), record)
            body = encode_data([(CHECKPOINTS, int(home), batch)])
            writes.append(write(host, home, CommandKind.DATA, body, timeout_s=SUBMIT_S, fence=Unfenced.GUARDED))
        for written in writes:
            await written

    def _topic_of(self, part: Partition) -> Topic:
        topic = self._host.meta.topics.by_id.get(part.log.topic)
        if topic is None:
            raise CorgiError("unsettled", "this node does not know the topic yet")
        return topic

    def _deadline(self) -> Deadline:
        return Deadline(self._host, SUBMIT_S)

    # -- events and time ----------------------------------------------------------------------------------------------

    def _queue_of(self, part: Partition, group: str) -> _Queue:
        return self._queues.setdefault(part, {}).setdefault(group, _Queue(part, group))

    def _worker_changed(self, worker: Worker) -> None:
        part, group, declaration = worker.at.part, worker.at.name, worker.attachment.declaration
        if part.log.partition or part.ended or worker.queue is not None:
            return
        if declaration is None and (worker.ended or group not in self._queues.get(part, ())):
            return
        queue = self._queue_of(part, group)
        if declaration is None:
            queue.is_disturbed = True
        elif not worker.ended and self._is_in_force(queue, declaration):
            queue.awaited_until = -inf
        self._check_at[queue] = -inf

    def _tick(self, now: float) -> None:
        if self._check_at:
            for queue in [queue for queue, at in self._check_at.items() if now >= at][:CHECKS_AT_ONCE]:
                self._check_at[queue] = now + RETRY_S
                if not queue.is_busy:
                    self._host.driver.spawn(self._check(queue, now))

    async def _check(self, queue: _Queue, now: float) -> None:
        async with Leading(self._host, queue.part):
            self._topic_of(queue.part)  # if this raises, the check stays planned
            del self._check_at[queue]
            if (found := self._next_takeover(queue, now)) is not None:
                self._check_at[queue] = now + RETRY_S
                await failure_of(self._take_over(queue, found[1].client, found[0]))
            elif not self._declaring(queue) and now >= queue.awaited_until:
                del self._queues[queue.part][queue.group]

    def _ended(self, part: Partition, _error: int, _text: str) -> None:
        for queue in self._queues.pop(part, {}).values():
            self._check_at.pop(queue, None)
