"""Requests that count, purge and control all queues of a partition for one consumer group.

They read the settled set and the timer table, never the key index, so their cost does not depend on the backlog. They
work before the group has had a worker. A purge or a control then creates its settled set, at the log start.
"""

from contextlib import nullcontext
from itertools import islice

import msgspec

from corgi.base.errors import OK, CorgiError
from corgi.base.ids import DELAY, Offset
from corgi.base.jobs.queue_controls import NO_CONTROLS, Controls, check_change, with_own_limits
from corgi.base.jobs.settlements import Cause
from corgi.base.ports import ClientSession
from corgi.broker.access.declarations import handles
from corgi.broker.access.permissions import consumes
from corgi.broker.queues import rules
from corgi.broker.queues.endings import Endings, Hold, Order, purging
from corgi.broker.queues.job_counts import count_delayed, count_succeeded, count_unsettled
from corgi.broker.queues.leading import Leading
from corgi.broker.queues.led_partitions import LedPartitions
from corgi.broker.queues.partition import GroupConsumers, Partition
from corgi.broker.queues.revocations import Revocations
from corgi.broker.queues.sessions import index_of
from corgi.broker.queues.settlement.leasing import Leasing, unlock_settled
from corgi.broker.queues.timer_purge import purge_timers
from corgi.broker.service.end_notices import EndNotices
from corgi.broker.service.futures import Future
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.service import Service
from corgi.core.state.consumers.group_uses import has_offsets, has_other_groups, has_workers_state
from corgi.core.state.queues.settlement_records import SettledKey, Settlement
from corgi.wire import queue_messages as q

LISTED_RANGES_MAX = 1_000  # of one reply


class Management(Service):
    """See the module."""

    def __init__(
        self, host: ServiceHost, led: LedPartitions, revocations: Revocations, endings: Endings, notices: EndNotices
    ) -> None:
        self._endings = endings
        self._notices = notices
        self._host = host
        self._led = led
        self._revocations = revocations
        led.when_redeclared.append(lambda work, before: host.driver.spawn(self._apply_declared_limits(work, before)))

    @handles(q.CountQueues, permission=rules.may_count)
    async def count(self, client: ClientSession, message: q.CountQueues) -> q.CountQueuesReply:
        async with self._led.leading(message.topic, message.partition) as part:
            index_of(part)
            await self._led.barrier(part)
            log = part.log
            settled = self._led.visible_set(part, message.group)
            unsettled = count_unsettled(log, settled, part.works.get(message.group), self._host.elapsed_ms(part.group))
            postponed = unsettled.waiting + unsettled.due
            delayed = count_delayed(self._host.groups[part.group], log.topic)
            controls = settled.controls
            if not message.paused_keys:
                controls = msgspec.structs.replace(controls, paused_keys=(), key_limits=())
            ranges = settled.open_ranges(max(message.list_from, log.start), log.end if message.list_from >= 0 else 0)
            machine, key = self._host.groups[part.group].machine, SettledKey(message.group, log.topic, log.partition)
            listed = tuple(islice(ranges, LISTED_RANGES_MAX))
            return q.CountQueuesReply(
                OK,
                "",
                unsettled.ready - unsettled.due,
                unsettled.running,
                unsettled.retrying + postponed,
                delayed,
                controls,
                listed,
                any(ranges),
                postponed,
                has_workers_state(machine.settled, key) or settled.controls != NO_CONTROLS,  # as after a restore
                has_offsets(machine.cursors, key),
                has_other_groups(machine.settled, machine.cursors, log, message.group),
                unsettled.due,
                count_succeeded(machine, log, message.group) if message.succeeded else None,
            )

    @handles(
        q.ControlQueues,
        permission=consumes,
        audit=rules.audit_control,
    )
    async def control(self, client: ClientSession, message: q.ControlQueues) -> q.ControlQueuesReply:
        """Reply once the change is in force. For a pause or a limit, workers first return their prefetched jobs."""
        async with self._led.leading(message.topic, message.partition) as part:
            index_of(part)
            topic = self._host.meta.topics.by_id.get(message.topic)
            if topic is None:
                raise CorgiError("unsettled", "this node does not know the topic yet")
            change = msgspec.structs.replace(message.change, partitions=topic.partitions)
            check_change(change)
            before = self._led.settled(part, message.group).controls
            settlement = Settlement(by=message.by, controls=change, origin=message.origin)
            await self._led.write(part, message.group, settlement)
            consumers = part.works.get(message.group)
            if change.limits and self._led.settled(part, message.group).workers:
                await self._apply_limits(self._led.consumers_of(part, message.group), before)
            elif consumers is not None and change.paused:
                await self._revocations.revoke(consumers, None)
            return q.ControlQueuesReply(OK)

    @handles(q.LimitKey, permission=consumes, audit=rules.audit_key_limit)
    async def limit_key(self, client: ClientSession, message: q.LimitKey) -> q.LimitKeyReply:
        """Like ``control``, for the limits of one key."""
        async with self._led.leading(message.topic, message.partition) as part:
            index_of(part)
            before = self._led.settled(part, message.group).controls
            with_own_limits(before, message.change)  # a refusal by the log would have no text
            await self._led.write(part, message.group, Settlement(by=message.by, own_limits=message.change))
            if self._led.settled(part, message.group).workers:
                await self._apply_limits(self._led.consumers_of(part, message.group), before)
            return q.LimitKeyReply(OK)

    async def _apply_declared_limits(self, consumers: GroupConsumers, before: Controls) -> None:
        if consumers.workers:
            async with Leading(self._host, consumers.part):
                await self._apply_limits(consumers, before)

    async def _apply_limits(self, consumers: GroupConsumers, before: Controls) -> None:
        """Revoke the prefetched jobs, even if no limit differs: an earlier leader may have died after the write.

        A new rate begins once they are back. Otherwise their refunds would cancel the charges for new deliveries.
        """
        consumers.reconfigured = True
        after = consumers.dispatch.settled.controls
        with purging(consumers) if _rates_in(after) != _rates_in(before) else nullcontext():
            await self._revocations.revoke(consumers, None)

    # -- purging ------------------------------------------------------------------------------------------------------

    @handles(q.PurgeQueues, permission=rules.may_purge, audit=rules.audit_purge)
    async def purge(self, client: ClientSession, message: q.PurgeQueues) -> q.PurgeQueuesReply:
        async with self._led.leading(message.topic, message.partition) as part:
            index_of(part)
            self._led.check_own_group(part, message.group)
            if message.before < 0:
                await self._led.barrier(part)
                return q.PurgeQueuesReply(OK, before=end_of(self._host, part, timers=message.timers), more=True)
            if message.timers and part.log.mirror is not None:  # they are the primary's
                return q.PurgeQueuesReply(OK, before=message.before)
            if message.timers:
                cancelled, more = await purge_timers(self._host, self._notices, part, message.group, message.before)
                return q.PurgeQueuesReply(OK, "", cancelled, message.before, more)
            consumers = self._led.consumers_of(part, message.group)
            consumers.require_reports()
            if self._notices.are_wanted(message.topic, message.group):  # filtered messages get no notice
                consumers.require_examined(message.before)
            return await self._purge_messages(consumers, message)

    async def _end_cancelled_leases(self, consumers: GroupConsumers) -> None:
        cancelled = list(filter(consumers.dispatch.settled.has, consumers.timed.leases))
        unlocked: Future[None] = Future()
        unlock_settled(self._led, consumers, cancelled, unlocked.finish)
        await unlocked
        Leasing.drop(consumers, cancelled)

    async def _purge_messages(self, consumers: GroupConsumers, message: q.PurgeQueues) -> q.PurgeQueuesReply:
        """Settle the messages that wait. Those that workers run stay, so that their handlers may still retry them."""
        before = min(message.before, consumers.part.log.end)
        jobs = range(consumers.part.log.start, before)
        order = Order(Cause.PURGE, message.by, Hold.TIMED, ends_leases=message.leased, is_bulk=True)
        if not message.leased:
            ended = await self._endings.end(consumers, jobs, order)
            return q.PurgeQueuesReply(OK, "", ended.waiting, before, ended.more)
        with purging(consumers):
            await self._end_cancelled_leases(consumers)
            try:
                ended = await self._endings.end(consumers, jobs, order)
            finally:  # a write that has timed out may have been applied
                if not consumers.part.ended:
                    timed = {*consumers.timed.leases, *consumers.timed.out}
                    Leasing.drop(consumers, list(filter(consumers.dispatch.settled.has, timed)))
                    consumers.dispatch.rechecks.purged()
        return q.PurgeQueuesReply(OK, "", ended.waiting + len(ended.held), before, ended.more)


def end_of(host: ServiceHost, part: Partition, *, timers: bool) -> Offset:
    """Return the offset of the partition's next message, or of the next timer in its Paxos group."""
    if timers:
        return host.groups[part.group].machine.partitions[DELAY, int(part.group)].end
    return part.log.end


def _rates_in(controls: Controls) -> tuple[str, str, dict[bytes, str]]:
    return controls.rate, controls.key_rate, {own.key: own.key_rate for own in controls.key_limits if own.key_rate}
