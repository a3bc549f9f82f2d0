"""Messages that are published later: ``mq.publish(..., delay="2h")`` gives a Timer, ``mq.timers`` knows all of them."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime, timedelta

import msgspec

from corgi.base.errors import CorgiError
from corgi.base.ids import TopicId
from corgi.base.limits import PARTITIONS_MAX
from corgi.base.records import Header, encode_batch
from corgi.client.arguments import Duration, Time, as_datetime, between, milliseconds, moment, seconds, topic_name
from corgi.client.shell import Shell
from corgi.client.topics import Topics, ask_for, route_of
from corgi.wire.delay_bounds import LISTED_MAX
from corgi.wire.delay_messages import (
    CancelTimer,
    CancelTimerReply,
    ListTimers,
    ListTimersReply,
    PublishLater,
    PublishLaterReply,
)

ID_BYTES = 12  # by chance: nobody meets the same twice, and each node keeps it in memory


class Timer:
    """A message that is stored, and published when it is due. ``id`` names it: a program that notes it can cancel the
    message another day, with ``mq.timers.cancel(id)``. ``due``: ms since 1970."""

    __slots__ = ("_timers", "due", "id", "partition", "topic")

    def __init__(self, timers: Timers, id_: str, topic: str, partition: int, due: int) -> None:
        self._timers = timers
        self.id = id_
        self.topic = topic
        self.partition = partition
        self.due = due

    def __repr__(self) -> str:
        return f"Timer(id={self.id!r}, due={self.time.isoformat()})"

    @property
    def time(self) -> datetime:
        """``due`` as an aware datetime."""
        return as_datetime(self.due)

    async def cancel(self) -> None:
        """Do not publish the message. May be repeated; raises "timer-over" if it is published already."""
        await self._timers.cancel(self.id)


class TimerList(msgspec.Struct, frozen=True):
    """``total``: how many messages are to come; ``next``: the first of them."""

    total: int
    next: tuple[Timer, ...]


class Timers:
    """``mq.timers``."""

    def __init__(self, shell: Shell) -> None:
        self._shell = shell

    async def list(self, topic: str | None = None, *, most: int = 100) -> TimerList:
        """What is to be published, the next one first: in one topic or in all. Raises "unknown-topic"."""
        between(most, "most", 1, LISTED_MAX)
        if topic is None:
            names = {TopicId(one.id): one.name for one in await Topics(self._shell).list()}
        else:
            names = {(await route_of(self._shell, topic_name(topic))).topic: topic}
        wanted = None if topic is None else tuple(names)
        reply = await ask_for(self._shell, ListTimers(wanted, most), ListTimersReply)
        told = [one for one in reply.timers if one.topic in names]
        return TimerList(
            reply.total,
            tuple([
                Timer(self, timer_id(name := names[one.topic], one.partition, one.id), name, one.partition, one.due_ms)
                for one in told
            ]),
        )  # fmt: skip

    async def cancel(self, id: str) -> None:
        """Do not publish a message; ``id`` is its timer's. May be repeated; raises "timer-over" if it is published
        already, or was cancelled more than a minute ago."""
        topic, partition, name = timer_parts(id)
        route = await route_of(self._shell, topic)
        if partition >= route.partitions:
            raise CorgiError("unknown-partition", f"{topic} has partitions 0 to {route.partitions - 1}")
        message = CancelTimer(name, route.topic, partition)
        group = int(route.groups[partition])
        await ask_for(self._shell, message, CancelTimerReply, group=group)

    async def start(
        self,
        topic: str,
        value: bytes | None,
        key: bytes | None,
        headers: Sequence[Header],
        timestamp: Time | None,
        partition: int | None,
        *,
        delay: Duration | None,
        deliver_at: Time | None,
        timeout_s: float,
    ) -> Timer:
        """What ``publish`` does with a message that is to come later."""
        delay_ms, due_ms = _due(delay, deliver_at)
        expected_ms = int(self._shell.wall() * 1000) + delay_ms if due_ms < 0 else due_ms
        time_ms = expected_ms if timestamp is None else milliseconds(timestamp)
        route = await route_of(self._shell, topic_name(topic))
        if key is None and route.needs_key:
            raise route.keyless()
        if partition is None:
            partition = int(self._shell.chance() * route.partitions) if key is None else route.keyed[key]
        between(partition, "partition", 0, PARTITIONS_MAX)
        if partition >= route.partitions:
            raise CorgiError("unknown-partition", f"{topic} has partitions 0 to {route.partitions - 1}")
        if key is not None:
            route.check_place(key, partition)
        batch = encode_batch([(key, value, headers, time_ms)])
        id_ = bytes.fromhex(self._shell.token() + self._shell.token())[:ID_BYTES]
        message = PublishLater(id_, route.topic, partition, len(batch), due_ms, delay_ms)
        group = int(route.groups[partition])
        reply = await ask_for(
            self._shell, message, PublishLaterReply, group=group, payload=(batch,), timeout_s=timeout_s
        )
        return Timer(self, timer_id(topic, partition, id_), topic, partition, reply.due_ms)


def _due(delay: Duration | None, deliver_at: Time | None) -> tuple[int, int]:
    """As the request has it: in how many ms, or (not -1) when. Raises "invalid-argument"."""
    if deliver_at is not None:
        if delay is not None:
            raise CorgiError("invalid-argument", "a message has a delay, or a time to be delivered at, not both")
        return 0, moment(deliver_at, "deliver_at")
    if delay is None or (type(delay) in (int, float, timedelta) and not delay):
        return 0, -1
    return int(seconds(delay, "delay") * 1000), -1


def timer_id(topic: str, partition: int, id_: bytes) -> str:
    return f"{topic}/{partition}/{id_.hex()}"


def timer_parts(id_: str) -> tuple[str, int, bytes]:
    said: object = id_
    try:
        topic, partition, name = id_.split("/")
        return topic_name(topic), between(int(partition), "partition", 0, PARTITIONS_MAX), bytes.fromhex(name)
    except (AttributeError, ValueError, CorgiError):
        raise CorgiError("invalid-argument", f"{said!r} does not name a timer", hint="see: corgi timer ls") from None
