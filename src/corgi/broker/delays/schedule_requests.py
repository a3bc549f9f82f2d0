"""Requests that change and list recurring schedules. Any node accepts them."""

from collections import Counter
from collections.abc import Iterator
from heapq import nsmallest
from typing import cast

import msgspec
from msgspec.structs import replace

from corgi.base.auth.access import Operation
from corgi.base.errors import OK, CorgiError
from corgi.base.ids import TopicId
from corgi.base.jobs.cron import first_time_ms
from corgi.base.jobs.declarations import ARGUMENT_TYPE, Cron, Origin
from corgi.base.jobs.job_results import SUPPLEMENT
from corgi.base.jobs.origin_headers import scheduled_batch
from corgi.base.ports import ClientSession
from corgi.base.records import encode_batch, read_batch
from corgi.broker.access.declarations import handles
from corgi.broker.access.permissions import on_topic
from corgi.broker.delays import rules
from corgi.broker.delays.schedule_moves import ScheduleMoves, ScheduleName, winner_of
from corgi.broker.delays.scheduler import Owners
from corgi.broker.service.answers import QueryKind
from corgi.broker.service.bounds import timeout_s
from corgi.broker.service.dates import required
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.queries import Queries
from corgi.broker.service.router import PartitionRoute, PartitionRouter
from corgi.broker.service.service import Service
from corgi.broker.service.validation import check_not_mirrored, check_plain_batch, check_writable
from corgi.broker.service.waits import Deadline
from corgi.core.state.delays.schedules import Deleted, Missed, Schedule
from corgi.core.state.metadata.topics import Topic
from corgi.wire import schedule_messages as s


class ScheduleRequests(Service):
    """Creates, deletes and lists schedules."""

    def __init__(self, host: ServiceHost, router: PartitionRouter, queries: Queries, owners: Owners) -> None:
        self._host = host
        self._owners = owners
        self._router = router
        self._queries = queries
        self._moves = ScheduleMoves(host, queries)

    @handles(
        s.ChangeSchedule,
        permission=on_topic(Operation.WRITE),
        audit=rules.audit_schedule,
    )
    async def change(
        self, client: ClientSession, message: s.ChangeSchedule, payload: memoryview
    ) -> s.ChangeScheduleReply:
        find_route = self._router.to_publish if payload else self._router.to_write
        route = find_route(message.topic, message.partition)
        check_not_mirrored(route)
        record = self._schedule_of(client, route, message, payload) if payload else Deleted(message.topic, message.name)
        deadline = Deadline(self._host, timeout_s(message.timeout_ms))
        if isinstance(record, Schedule):
            stored = await self._moves.put(route.group, replace(record, origin=message.origin), deadline)
            return s.ChangeScheduleReply(OK, "", self._judged(_info(stored, whole=True)))
        await self._moves.delete(ScheduleName(message.topic, message.name), deadline)
        return s.ChangeScheduleReply(OK, "")

    def _schedule_of(
        self, client: ClientSession, route: PartitionRoute, message: s.ChangeSchedule, payload: memoryview
    ) -> Schedule:
        header = check_plain_batch(payload)
        if header.attributes or len(read_batch(payload, checked=True)) != 1:
            raise CorgiError("invalid-argument", "a schedule needs an uncompressed batch of one message")
        date_ms = required(self._host.timekeeper.date_ms())
        next_ms = first_time_ms(message.cron, message.zone, date_ms)
        batch = bytes(payload)
        check_writable(route.due_at(next_ms), memoryview(scheduled_batch(message.name, batch, next_ms)))
        missed = cast("Missed", message.missed)
        return Schedule(
            message.topic, message.name, message.partition, message.cron, message.zone, missed, batch, next_ms,
            owner=self._owners.owner_for(client, message.topic),
        )  # fmt: skip

    # ``takeovers.Schedules``

    async def differs(self, topic: Topic, cron: Cron | None, deadline: Deadline) -> bool:
        """Return whether a function's stored schedule is not the declared one, or is suspended."""
        copies = await self._moves.read(ScheduleName(topic.topic, topic.name), deadline)
        return not self._is_as_declared(next(iter(copies.values()), None), cron)

    async def take_over(
        self, client: ClientSession, topic: Topic, cron: Cron | None, deadline: Deadline, *, was_stored: bool
    ) -> None:
        """Store or delete a function's schedule, unless an operator has put it, or deleted one that ``was_stored``."""
        copies = await self._moves.complete(ScheduleName(topic.topic, topic.name), deadline)
        stored = next(iter(copies.values()), None)
        if stored is None:
            is_left = was_stored
        elif stored.origin is Origin.UNKNOWN:
            is_left = not _agrees(stored, cron)
        else:
            is_left = stored.origin is Origin.OPERATOR or self._is_as_declared(stored, cron)
        if is_left:
            return
        if cron is None:
            if not await self._moves.delete_copies(copies, deadline):
                raise CorgiError("unsettled", "the schedule has changed meanwhile")
            return
        partition = 0 if stored is None else stored.partition
        batch = encode_batch([(None, cron.value, cron.headers, 0)])
        message = s.ChangeSchedule(topic.topic, partition, topic.name, len(batch), cron.expression, cron.zone)
        message.check()
        route = self._router.to_publish(topic.topic, partition)
        record = self._schedule_of(client, route, message, memoryview(batch))
        await self._moves.put(route.group, replace(record, origin=Origin.TAKEOVER), deadline)

    def _is_as_declared(self, stored: Schedule | None, cron: Cron | None) -> bool:
        if stored is None:
            return cron is None
        if cron is not None and tuple(read_batch(stored.batch, checked=True)[0].headers) != cron.headers:
            return False
        return _agrees(stored, cron) and not (stored.owner and self._owners.why_suspended(stored.owner, stored.topic))

    @handles(s.ListSchedules, permission=rules.may_list, reply_filter=rules.visible_schedules)
    async def list_schedules(self, client: ClientSession, message: s.ListSchedules) -> s.ListSchedulesReply:
        query = ScheduleQuery(message.topics, message.name, message.limit)
        schedules = await self._queries.query_all(client, SCHEDULES, query, timeout_s(message.timeout_ms))
        schedules.check()
        current = await self._without_replaced(
            list(schedules.all()), Deadline(self._host, timeout_s(message.timeout_ms))
        )
        first = nsmallest(message.limit, current, key=_order)
        return s.ListSchedulesReply(OK, "", tuple(map(self._judged, first)))

    async def _without_replaced(self, found: list[s.ScheduleInfo], deadline: Deadline) -> list[s.ScheduleInfo]:
        """Keep only the winning copy of each schedule that is moving. Copies from before level 8 all fire, and stay."""
        winners: dict[tuple[TopicId, str], int] = {}
        for key, count in Counter([(one.topic, one.name) for one in found]).items():
            if count > 1:
                copies = await self._moves.read(ScheduleName(*key), deadline)
                winner = winner_of(copies)
                if winner is not None and copies[winner].generation:
                    winners[key] = copies[winner].partition
        kept = [one for one in found if winners.get((one.topic, one.name), one.partition) == one.partition]
        if winners and winners.keys() - {(one.topic, one.name) for one in kept}:
            raise CorgiError("unsettled", "a schedule has moved while it was listed")
        return kept

    def _judged(self, info: s.ScheduleInfo) -> s.ScheduleInfo:
        why = "" if info.owner is None else self._owners.why_suspended(info.owner, info.topic)
        return replace(info, suspended=why) if why else info


class ScheduleQuery(msgspec.Struct, frozen=True, array_like=True, gc=False):
    topics: tuple[TopicId, ...] | None
    name: str
    limit: int


def _schedules(group: PaxosGroup, query: ScheduleQuery) -> Iterator[s.ScheduleInfo]:
    topics = None if query.topics is None else frozenset(query.topics)
    matching = [
        one
        for one in group.machine.schedules.by_key.values()
        if (topics is None or one.topic in topics) and query.name in ("", one.name)
    ]
    whole = bool(query.name) and topics is not None and len(topics) == 1
    for one in nsmallest(query.limit, matching, key=_order):
        yield _info(one, whole=whole)


def _info(one: Schedule, *, whole: bool) -> s.ScheduleInfo:
    record = read_batch(one.batch, checked=True)[0]
    key, value, headers = record.key, record.value, tuple(record.headers)
    truncated = not whole and len(one.batch) > 2 * s.PREVIEW_BYTES
    if truncated:
        key, value, headers = key and key[: s.PREVIEW_BYTES], value and value[: s.PREVIEW_BYTES], ()
    return s.ScheduleInfo(
        one.topic, one.partition, one.name, one.cron, one.zone, one.missed, one.next_ms, one.last_ms,
        key, value, headers, truncated, one.owner,
    )  # fmt: skip


def _agrees(stored: Schedule, cron: Cron | None) -> bool:
    """``corgi schedule put`` stores an omitted value as an empty one."""
    if cron is None or (stored.cron, stored.zone, stored.missed) != (cron.expression, cron.zone, "once"):
        return False
    record = read_batch(stored.batch, checked=True)[0]
    has_headers = any(name not in (ARGUMENT_TYPE, SUPPLEMENT) for name, _ in record.headers)
    return record.key is None and not has_headers and (record.value or b"") == (cron.value or b"")


def _order(one: Schedule | s.ScheduleInfo) -> tuple[bool, int, TopicId, str]:
    return one.next_ms < 0, one.next_ms, one.topic, one.name


SCHEDULES = QueryKind(31, ScheduleQuery, s.ScheduleInfo, _schedules)
