"""Cancelling all waiting tasks of one name, a bounded portion for each request.

The leader reads the portion's jobs to find the name. It then ends those that have it (``endings``).

Invariant: a job that is counted never starts afterwards. One that a consumer holds is left alone.
"""

from collections.abc import Iterator
from itertools import islice

from corgi.base.errors import OK
from corgi.base.ids import DELAY, Offset
from corgi.base.jobs.dead_letters import size_of
from corgi.base.jobs.end_notices import CANCELLED
from corgi.base.jobs.job_headers import TASK_NAME
from corgi.base.jobs.settlements import Cause
from corgi.base.limits import MIB
from corgi.base.ports import ClientSession
from corgi.base.records import RecordFields
from corgi.broker.access.declarations import handles
from corgi.broker.queues import rules
from corgi.broker.queues.endings import Endings, Order
from corgi.broker.queues.led_partitions import LedPartitions
from corgi.broker.queues.management import end_of
from corgi.broker.queues.partition import GroupConsumers, Partition
from corgi.broker.queues.sessions import index_of
from corgi.broker.queues.timer_purge import (
    CANCELLED_TOGETHER,
    TIMERS_PER_STEP,
    PendingTimer,
    cancel_timers,
    check_only_group,
)
from corgi.broker.service.end_notices import EndNotices, Notice
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.job_reader import JobReader, TimerReader
from corgi.broker.service.service import Service
from corgi.broker.service.waits import stepwise
from corgi.core.delivery.ports import ReadValue
from corgi.wire.steering_messages import CancelTasks, CancelTasksReply

EXAMINED_MAX = 2_000  # jobs or timers, in one request
EXAMINED_BYTES = 16 * MIB  # a request examines no further job after this


class BulkCancellations(Service):
    """Serves CancelTasks."""

    def __init__(
        self, host: ServiceHost, led: LedPartitions, endings: Endings, notices: EndNotices, read: ReadValue
    ) -> None:
        self._host = host
        self._led = led
        self._endings = endings
        self._notices = notices
        self._read = read

    @handles(
        CancelTasks,
        permission=rules.may_cancel_tasks,
        audit=rules.audit_cancel_tasks,
    )
    async def cancel(self, client: ClientSession, message: CancelTasks) -> CancelTasksReply:
        async with self._led.leading(message.topic, message.partition) as part:
            index_of(part)
            self._led.check_own_group(part, message.group)
            await self._led.barrier(part)
            if message.before < 0:
                return CancelTasksReply(OK, before=end_of(self._host, part, timers=message.timers), more=True)
            if not message.timers:
                return await self._cancel_stored(self._led.consumers_of(part, message.group), message)
            if part.log.mirror is not None:  # the timers are the primary's
                return CancelTasksReply(OK, before=message.before)
            return await self._cancel_delayed(part, message)

    async def _cancel_stored(self, consumers: GroupConsumers, message: CancelTasks) -> CancelTasksReply:
        part = consumers.part
        consumers.require_holders()
        consumers.require_examined(message.before)  # filtered messages are not this consumer group's jobs
        before = min(message.before, part.log.end)
        first = max(message.first, part.log.start)
        offsets = list(islice(self._led.visible_set(part, consumers.name).open_in(first, before), EXAMINED_MAX))
        if not offsets:
            return CancelTasksReply(OK, before=message.before)
        reader = JobReader(self._host, self._read, part.group, part.log)
        named: list[Offset] = []
        examined_bytes = 0
        for offset in map(Offset, offsets):
            job = await reader.record_at(offset)
            if job is not None:
                examined_bytes += size_of(job)
                if _has_name(job, message.name):
                    named.append(offset)
            if examined_bytes >= EXAMINED_BYTES:
                break
        consumers = self._led.consumers_of(part, consumers.name)  # an unused dispatcher may have been removed meanwhile
        count = 0
        if named:
            order = Order(Cause.CANCELLATION, message.by, is_bulk=True)
            count = (await self._endings.end(consumers, set(named), order)).waiting
        return CancelTasksReply(OK, "", count, message.before, more=True, first=Offset(offset + 1))

    async def _cancel_delayed(self, part: Partition, message: CancelTasks) -> CancelTasksReply:
        timers: list[tuple[bytes, PendingTimer]] = []
        await stepwise(self._host, self._collect(part, message, timers))
        if not timers:
            return CancelTasksReply(OK, before=message.before)
        log = self._host.groups[part.group].machine.partitions[DELAY, int(part.group)]
        reader = TimerReader(self._host, self._read, part.group, log, part.log.topic)
        named: list[PendingTimer] = []
        examined_bytes = 0
        after = message.after
        for after, timer in timers:  # noqa: B007 - the last one is the position of the next request
            stored = await reader.timer_at(timer.offset, timer.id)
            jobs = [] if stored is None else stored.jobs
            examined_bytes += sum(map(size_of, jobs))
            if jobs and all(_has_name(job, message.name) for job in jobs):
                named.append(timer)
            if examined_bytes >= EXAMINED_BYTES or len(named) >= CANCELLED_TOGETHER:
                break
        if named:
            check_only_group(self._host, part, message.group)
        count = await cancel_timers(
            self._host, self._notices, part, named, Notice(CANCELLED, is_bulk=True), message.before
        )
        if count is None:
            return CancelTasksReply(OK, "", 0, message.before, more=True, after=message.after)
        return CancelTasksReply(OK, "", count, message.before, more=True, after=after)

    def _collect(
        self, part: Partition, message: CancelTasks, timers: list[tuple[bytes, PendingTimer]]
    ) -> Iterator[None]:
        """Add the next timers to ``timers``, each with its position in the order of due times."""
        frozen = self._host.groups[part.group].machine.timers.by_id.freeze()
        for seen, key in enumerate(frozen.in_order((part.log.topic,), message.after)):
            if key is not None:
                id_, timer = frozen.decode(key)
                if timer.offset < message.before:
                    timers.append((key, PendingTimer(id_, timer.offset)))
            if len(timers) >= EXAMINED_MAX:
                return
            if key is None or not seen % TIMERS_PER_STEP:
                yield


def _has_name(job: RecordFields, name: bytes) -> bool:
    _, _, headers, _ = job
    return dict(headers).get(TASK_NAME) == name
