"""Requests that count, purge and control all queues of a partition for one consumer group.

They read the settled set and the timer table, never the key index, so their cost does not depend on the backlog. They
work before the group has had a worker. A purge or a control then creates its settled set, at the log start.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice

import msgspec

from corgi.base import levels, settled_by
from corgi.base.command import CommandKind, encode_data
from corgi.base.errors import NOT_LEADER, OK, UNSETTLED
from corgi.base.ids import DELAY, Offset
from corgi.base.origin_headers import is_named
from corgi.base.ports import ClientSession
from corgi.base.queue_controls import check_change
from corgi.broker.access.declarations import Feature, handles
from corgi.broker.access.permissions import (
    consumes,
)
from corgi.broker.queues import rules
from corgi.broker.queues.job_counts import count_delayed, count_unsettled
from corgi.broker.queues.led_partitions import Answer, LedPartitions, replier
from corgi.broker.queues.partition import GroupConsumers, Partition
from corgi.broker.queues.revocations import Revocations
from corgi.broker.queues.sessions import index_of
from corgi.broker.queues.settlement.leasing import Leasing
from corgi.broker.queues.settlement.settlements import SUBMIT_S
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.service import Service
from corgi.state.commands import guard_timers_at
from corgi.state.outcomes import Outcome
from corgi.state.settled import Settlement
from corgi.state.timers import encode_ended
from corgi.wire import queue_messages as q

PURGE_RANGES_MAX = 5_000  # of one request; each message in flight splits a range
LISTED_RANGES_MAX = 1_000  # of one reply
CANCELLED_TOGETHER = 500  # timers in one command
CANCELLED_MAX = 20_000  # timers in one request
TIMERS_PER_STEP = 500


class Management(Service):
    """See the module."""

    def __init__(self, host: ServiceHost, led: LedPartitions, revocations: Revocations) -> None:
        self._host = host
        self._led = led
        self._revocations = revocations

    @handles(q.CountQueues, permission=rules.may_count)
    def count(self, client: ClientSession, correlation: int, message: q.CountQueues) -> None:
        answer = replier(client, correlation, q.CountQueuesReply)

        def go(part: Partition) -> None:
            index_of(part)
            self._led.after_barrier(part, partial(count, part), answer)

        def count(part: Partition) -> None:
            log, settled, work = part.log, self._led.settled(part, message.group), part.works.get(message.group)
            unsettled = count_unsettled(log, settled, work, self._host.elapsed_ms(part.group))
            controls = settled.controls
            if not message.paused_keys:
                controls = msgspec.structs.replace(controls, paused_keys=())
            counts = *unsettled, count_delayed(self._host.groups[part.group], log.topic)
            ranges = settled.open_ranges(max(message.list_from, log.start), log.end if message.list_from >= 0 else 0)
            listed = tuple(islice(ranges, LISTED_RANGES_MAX))
            answer(OK, "", *counts, controls, listed, any(ranges))

        self._led.with_partition(message.topic, message.partition, go, answer)

    @handles(
        q.ControlQueues,
        permission=consumes,
        feature=Feature(levels.JOB_QUEUES, "queue controls"),
        audit=rules.audit_control,
    )
    def control(self, client: ClientSession, correlation: int, message: q.ControlQueues) -> None:
        """Reply once the change is in force. After a pause, workers first return what they have not started."""
        answer = replier(client, correlation, q.ControlQueuesReply)

        def go(part: Partition) -> None:
            index_of(part)
            topic = self._host.meta.topics.by_id.get(message.topic)
            if topic is None:
                answer(UNSETTLED, "this node does not know the topic yet")
                return
            change = msgspec.structs.replace(message.change, partitions=topic.partitions)
            check_change(change)
            settlement = Settlement(by=settled_by.worker_label(message.by), controls=change)
            self._led.write_settlement(part, message.group, settlement, partial(written, part))

        def written(part: Partition, error: int, text: str) -> None:
            work = part.works.get(message.group)
            if error or work is None or not message.change.paused:
                answer(error, text)
            else:
                self._revocations.revoke(work, None, lambda _: answer(NOT_LEADER if part.ended else OK, ""))

        self._led.with_partition(message.topic, message.partition, go, answer)

    # -- purging ------------------------------------------------------------------------------------------------------

    @handles(q.PurgeQueues, permission=rules.may_purge, audit=rules.audit_purge)
    def purge(self, client: ClientSession, correlation: int, message: q.PurgeQueues) -> None:
        answer = replier(client, correlation, q.PurgeQueuesReply)

        def done(count: int, before: int, more: bool) -> None:
            answer(OK, "", count, before, more)

        def go(part: Partition) -> None:
            index_of(part)
            self._led.check_own_group(part, message.group)
            if message.before < 0:
                self._led.after_barrier(part, lambda: done(0, self._end_of(part, timers=message.timers), True), answer)
            elif message.timers and part.log.mirror is not None:  # they are the primary's
                done(0, message.before, False)
            elif message.timers:
                self._host.steps.run(_TimerPurge(self._host, part, message.before, done, answer).find())
            else:
                self._revoke_and_purge(self._led.consumers_of(part, message.group), message, done, answer)

        self._led.with_partition(message.topic, message.partition, go, answer)

    def _end_of(self, part: Partition, *, timers: bool) -> Offset:
        return (self._host.groups[part.group].machine.partitions[DELAY, int(part.group)] if timers else part.log).end

    def _revoke_and_purge(self, work: GroupConsumers, message: q.PurgeQueues, done: _Purged, answer: Answer) -> None:
        def revoked(_unconfirmed: set[int]) -> None:
            work.dispatch.delivery.purging -= 1
            if work.part.ended:
                answer(NOT_LEADER, "")
                return
            self._purge_messages(work, message, done, answer)
            work.schedule()

        work.require_reports()
        work.dispatch.delivery.purging += 1
        self._revocations.revoke(work, None, revoked)

    def _purge_messages(self, work: GroupConsumers, message: q.PurgeQueues, done: _Purged, answer: Answer) -> None:
        """Settle the messages that wait. Those in flight stay, so that their handlers may still retry them."""
        log, dispatch = work.part.log, work.dispatch
        before = min(message.before, log.end)
        first, ranges = dispatch.settled.next_open(log.start), []
        timed = {*work.timed.leases, *work.timed.out} if message.leased else set()
        staying = [offset for offset in dispatch.in_flight.before(before) if offset not in timed]
        for offset in (*staying, before):
            if first < offset:
                ranges.append((first, offset))
            if first <= offset:
                first = dispatch.settled.next_open(offset + 1)
        more, ranges = len(ranges) > PURGE_RANGES_MAX, ranges[:PURGE_RANGES_MAX]
        if not ranges:
            done(0, before, False)
            return
        end = ranges[-1][1]
        running = [offset for offset in staying if log.start <= offset < end]
        count = dispatch.settled.count_open(log.start, end) - len(running) + sum(map(dispatch.settled.has, running))
        dispatch.delivery.purging += 1

        def written(error: int, text: str) -> None:
            dispatch.delivery.purging -= 1
            if not work.part.ended:
                Leasing.drop(work, list(filter(dispatch.settled.has, timed)))
                dispatch.rechecks.purged()
            if error:
                answer(error, text)
            else:
                done(count, before, more)

        by = f"{settled_by.PURGE}:{message.by}"
        self._led.write_settlement(work.part, work.name, Settlement(tuple(ranges), by=by), written)


_Purged = Callable[[int, int, bool], None]  # the fields of a PurgeQueuesReply: count, before, more


class _TimerPurge:
    """Cancels a topic's timers in one Paxos group. ``before`` is an offset in `__delay`."""

    def __init__(self, host: ServiceHost, part: Partition, before: int, done: _Purged, answer: Answer) -> None:
        self._host = host
        self._part = part
        self._done = done
        self._answer = answer
        self._before = before
        self._frozen = host.groups[part.group].machine.timers.by_id.freeze()
        self._timers: list[tuple[bytes, Offset]] = []
        self._more = False
        self._cancelled = 0

    def find(self) -> Iterator[None]:
        """Collect the timers that are due first, and start cancelling them."""
        for seen, key in enumerate(self._frozen.in_order((self._part.log.topic,))):
            if key is not None:
                id_, timer = self._frozen.decode(key)
                if timer.offset < self._before:
                    self._timers.append((id_, timer.offset))
            if len(self._timers) >= CANCELLED_MAX:
                self._more = True
                break
            if key is None or not seen % TIMERS_PER_STEP:
                yield
        self._cancel_next()

    def _cancel_next(self) -> None:
        group = self._host.groups[self._part.group]
        if self._part.ended or not group.held:
            self._answer(NOT_LEADER, "another node leads the partition")
            return
        pending, timers = group.machine.timers.by_id, list[tuple[bytes, Offset]]()
        while self._timers and not timers:
            timers = [timer for timer in self._timers[:CANCELLED_TOGETHER] if timer[0] in pending]
            del self._timers[:CANCELLED_TOGETHER]
        if not timers:
            self._done(self._cancelled, self._before, self._more)
            return
        ids, named = [id_ for id_, _ in timers], [timer for timer in timers if is_named(timer[0])]
        ended = encode_ended(ids, self._host.wall_ms(), cancelled=True)
        guards = [guard_timers_at(named)] if named else []  # a name may have been used again
        body = encode_data([(DELAY, int(self._part.group), ended)], guards)
        self._host.submit(
            self._part.group,
            CommandKind.DATA,
            body,
            partial(self._applied, ids),
            timeout_s=SUBMIT_S,
            fence=self._part.ballot,
        )

    def _applied(self, ids: list[bytes], outcome: Outcome) -> None:
        error = outcome.appends[0].error if outcome.appends else outcome.error
        if error == UNSETTLED:  # one of them has fired, which refuses the batch; the next request finds the others
            self._more = True
        elif error:
            self._answer(error, outcome.detail)
            return
        else:
            self._cancelled += len(ids)
        self._cancel_next()
