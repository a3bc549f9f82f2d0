"""Recurring schedules: ``mq.schedules``."""

from collections.abc import Sequence
from datetime import datetime
from typing import Literal

import msgspec

from corgi.base.errors import CorgiError
from corgi.base.ids import TopicId
from corgi.base.jobs.cron import first_time_ms
from corgi.base.jobs.declarations import Origin
from corgi.base.jobs.job_headers import check_job_options
from corgi.base.jobs.origin_headers import SCHEDULE, SCHEDULED_AT
from corgi.base.records import Header, encode_batch
from corgi.client.arguments import Headers, as_bytes, as_datetime, between, header_list, one_of, topic_name
from corgi.client.job_ids import new_token
from corgi.client.messages import Receipt
from corgi.client.publish.job_options import job_headers
from corgi.client.publish.publishing import Key, Publisher, Value
from corgi.client.results.submitting import with_token
from corgi.client.topics.api import Topics
from corgi.client.transport.requests import ask_for, route_of
from corgi.client.transport.shell import Shell
from corgi.client.transport.write_calls import write_call
from corgi.wire import schedule_messages as s

Missed = Literal["once", "all", "skip"]


class Schedule(msgspec.Struct, frozen=True):
    """A recurring message.

    Attributes:
        name: Its name, which is unique within the topic.
        topic: The topic that it publishes to.
        partition: The partition that it publishes to.
        cron: The cron expression.
        zone: The time zone of the expression.
        missed: What happens to times that pass while the cluster is down.
        next: When it fires next, or None if the expression has no more times.
        last: The last time that was published, or None.
        key: The message's key.
        value: The message's value.
        headers: The message's headers.
        truncated: In a listing, a message above 512 bytes is shortened. `Schedules.get` returns all of it.
        owner: The user who last put it. None if none is recorded, or if it is another user and the caller may not
            describe the cluster.
        suspended: Why it publishes nothing, or None. Its owner was removed, or may no longer publish to the topic.
    """

    name: str
    topic: str
    partition: int
    cron: str
    zone: str
    missed: str
    next: datetime | None
    last: datetime | None
    key: bytes | None
    value: bytes | None
    headers: tuple[Header, ...]
    truncated: bool = False
    owner: str | None = None
    suspended: str | None = None


class Schedules:
    """Messages that the cluster publishes at the times of a cron expression. Available as `mq.schedules`."""

    def __init__(self, shell: Shell, origin: Origin = Origin.OPERATOR) -> None:
        self._shell = shell
        self._origin = origin

    @write_call
    async def put(
        self,
        name: str,
        topic: str,
        value: Value,
        *,
        cron: str,
        zone: str = "UTC",
        missed: Missed = "once",
        key: Key = None,
        headers: Headers | None = None,
        priority: int | None = None,
    ) -> Schedule:
        """Create or replace a schedule. An unchanged expression keeps its next time, so you can call this at startup.

        The caller becomes its owner. It publishes only while that user exists and may publish to the topic.

        Args:
            name: Up to 200 printable characters, unique within the topic.
            topic: The topic to publish to.
            value: The message's value. With key and headers it may have at most 64 KiB.
            cron: Five fields (minute, hour, day, month, weekday), six with seconds first, or an alias like `"@daily"`.
            zone: The IANA time zone of the expression.
            missed: After an outage, publish the latest missed time `"once"`, `"all"` of them, or `"skip"` a time that
                is more than a minute ago.
            key: The message's key.
            headers: The message's headers.
            priority: The message's priority, in a topic that has priorities.

        Raises:
            CorgiError: `invalid-argument`, `unknown-topic`, `record-too-large` or `too-many-schedules`.
        """
        s.check_schedule_name(name)
        one_of(missed, "missed", s.MISSED)
        for argument, text in (("cron", cron), ("zone", zone)):
            if type(text) is not str:
                raise CorgiError("invalid-argument", f"{argument} must be text, not {text!r}")
        first_time_ms(cron, zone, int(self._shell.wall() * 1000))
        key, value = as_bytes(key, "key"), as_bytes(value, "value")
        route = await route_of(self._shell, topic_name(topic))
        if priority is not None:
            headers = job_headers(headers, priority, None)
            check_job_options(topic, route.info.settings, priority, expires=False)
        batch = encode_batch([(key, value, header_list(headers or ()), 0)])
        partition = route.keyed[name.encode() if key is None else key]
        request = s.ChangeSchedule(route.topic, partition, name, len(batch), cron, zone, missed, origin=self._origin)
        request.check()
        group = int(route.groups[partition])
        reply = await ask_for(self._shell, request, s.ChangeScheduleReply, group=group, payload=(batch,))
        if reply.schedule is None:
            raise CorgiError("malformed-frame", "the response contains no schedule")
        return _schedule(reply.schedule, topic)

    async def get(self, name: str, topic: str | None = None) -> Schedule:
        """Return a schedule with its whole message. `topic` is needed only if several topics use the name.

        A caller who may publish to the topic but not read it gets another user's schedule without its message.

        Raises:
            CorgiError: `unknown-schedule`, or `invalid-argument` if the name is ambiguous.
        """
        s.check_schedule_name(name)
        schedule = _only(await self._find(topic, name, s.LISTED_MAX), name)
        return await self.get(name, schedule.topic) if schedule.truncated else schedule

    async def list(self, topic: str | None = None, *, limit: int = 1000) -> Sequence[Schedule]:
        """Return up to `limit` (at most 10,000) schedules of one topic or of all, in the order in which they fire."""
        return await self._find(topic, "", between(limit, "limit", 1, s.LISTED_MAX))

    @write_call
    async def delete(self, name: str, topic: str | None = None) -> None:
        """Delete a schedule. The arguments and errors are those of `get`."""
        s.check_schedule_name(name)
        found = await self._find(topic, name, s.LISTED_MAX)
        _only(found, name)
        await self._delete(found[0])
        await self._delete_copies(found[1:])

    async def fire(self, name: str, topic: str | None = None) -> Receipt:
        """Publish a schedule's message once, now. Its times do not change. The arguments are those of `get`.

        The message has the headers of a scheduled one. The caller needs the rights to read the topic and to publish.

        Raises:
            CorgiError: As for `get`, or `permission-denied`.
        """
        schedule = await self.get(name, topic)
        await self.list(schedule.topic, limit=1)  # it needs Read, without which `get` may have omitted the message
        now_ms = int(self._shell.wall() * 1000)
        headers = [*schedule.headers, (SCHEDULE, name.encode()), (SCHEDULED_AT, b"%d" % now_ms)]
        if (await route_of(self._shell, schedule.topic)).settings.results_group:
            headers = with_token(headers, new_token(self._shell))
        return await Publisher(self._shell).publish(
            schedule.topic, schedule.value, key=schedule.key, headers=headers, partition=schedule.partition
        )

    async def _delete_copies(self, copies: Sequence[Schedule]) -> None:
        for copy in copies:
            try:
                await self._delete(copy)
            except CorgiError as error:
                if error.code != "unknown-schedule":
                    raise

    async def _delete(self, schedule: Schedule) -> None:
        route = await route_of(self._shell, schedule.topic)
        await ask_for(
            self._shell, s.ChangeSchedule(route.topic, schedule.partition, schedule.name), s.ChangeScheduleReply,
            group=int(route.groups[schedule.partition]), ok_if_repeated="unknown-schedule",
        )  # fmt: skip

    async def _find(self, topic: str | None, name: str, limit: int) -> Sequence[Schedule]:
        names = {} if topic is None else {(await route_of(self._shell, topic_name(topic))).topic: topic}
        request = s.ListSchedules(tuple(names) or None, name, limit)
        found = (await ask_for(self._shell, request, s.ListSchedulesReply)).schedules
        if topic is None and found:
            names = {TopicId(one.id): one.name for one in await Topics(self._shell).list()}
        return [_schedule(one, names[one.topic]) for one in found if one.topic in names]


def _schedule(one: s.ScheduleInfo, topic: str) -> Schedule:
    return Schedule(
        one.name, topic, one.partition, one.cron, one.zone, one.missed, _time(one.next_ms), _time(one.last_ms),
        one.key, one.value, one.headers, one.truncated, one.owner.user if one.owner else None, one.suspended or None,
    )  # fmt: skip


def _only(found: Sequence[Schedule], name: str) -> Schedule:
    topics = sorted({one.topic for one in found})
    if not topics:
        raise CorgiError("unknown-schedule", f"there is no schedule {name!r}")
    if len(topics) > 1:
        text = f"several topics have a schedule {name!r}: {', '.join(topics[:10])}"
        raise CorgiError("invalid-argument", text, hint="name the topic")
    return found[0]


def _time(ms: int) -> datetime | None:
    return None if ms < 0 else as_datetime(ms)
