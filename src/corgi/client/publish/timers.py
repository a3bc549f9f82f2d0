"""Delayed messages. ``mq.publish(..., delay="2h")`` returns a Timer, and ``mq.timers`` controls them."""

from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import partial
from typing import override

import msgspec

from corgi.base.errors import CorgiError
from corgi.base.ids import Offset, TopicId
from corgi.base.jobs.origin_headers import (
    TIMER_NAME_BYTES_MAX,
    as_partition_id,
    is_named,
    named_timer_id,
    timer_name,
    without_key,
)
from corgi.base.limits import PARTITIONS_MAX
from corgi.base.records import Header, encode_batch
from corgi.client.arguments import (
    Duration,
    Time,
    as_datetime,
    between,
    milliseconds,
    moment,
    seconds,
    short_id,
    topic_name,
)
from corgi.client.core.routing import TopicRoute, choose_partition
from corgi.client.pages import Page, bad_cursor
from corgi.client.publish.call_order import lane_of
from corgi.client.publish.gathering import Gatherer, Item, marks_in
from corgi.client.topics.api import Topics
from corgi.client.transport.requests import ask_for, error_in, route_of, time_left
from corgi.client.transport.shell import Shell
from corgi.client.transport.write_calls import gather_writes, write_call
from corgi.wire.delay_bounds import LISTED_MAX
from corgi.wire.delay_messages import (
    CancelTimer,
    CancelTimerReply,
    ListTimers,
    ListTimersReply,
    PublishLater,
    TimerInfo,
)
from corgi.wire.steering_messages import FireTimers, FireTimersReply

ID_BYTES = 12  # random: long enough to be unique, and short because every replica keeps it in memory
NAME_ATTEMPTS_MAX = 10  # to act on a named timer that is being replaced
FIRE_S = 30.0  # for one request, which publishes many messages


@dataclass(slots=True)
class _Identity:
    """What the cluster recognises a timer by. The first attempt chooses both."""

    id: bytes = b""
    partition: int | None = None


_shared_identity: ContextVar[_Identity | None] = ContextVar("corgi_timer_identity", default=None)


@contextmanager
def same_timer() -> Iterator[None]:
    """Make the delayed publishes in the block attempts of one timer. They must have the same arguments."""
    token = _shared_identity.set(_Identity())
    try:
        yield
    finally:
        _shared_identity.reset(token)


class Timer:
    """A message that is stored, and will be published when it is due.

    A copy can cancel it too. An unpickled timer has no client, so use `mq.timers.cancel(timer.id)`.

    Attributes:
        id: The timer's id. Save it to cancel the message from another process with `mq.timers.cancel(id)`.
        topic: The topic that the message will be published to.
        partition: The partition that the message will be published to.
        due: The due time in milliseconds since 1970.
        duplicate: Nothing was stored, because an earlier publish had the same `dedup_id` or `timer_id`. This is the
            earlier one's timer.
    """

    __slots__ = ("_timers", "due", "duplicate", "id", "partition", "topic")

    def __init__(
        self, timers: Timers | None, id_: str, topic: str, partition: int, due: int, duplicate: bool = False
    ) -> None:
        self.duplicate = duplicate
        self._timers = timers
        self.id = id_
        self.topic = topic
        self.partition = partition
        self.due = due

    @override
    def __repr__(self) -> str:
        return f"Timer(id={self.id!r}, due={self.time.isoformat()})"

    @override
    def __reduce__(self) -> tuple[object, ...]:
        return Timer, (None, self.id, self.topic, self.partition, self.due, self.duplicate)

    def __copy__(self) -> Timer:
        return Timer(self._timers, self.id, self.topic, self.partition, self.due, self.duplicate)

    def __deepcopy__(self, _memo: object) -> Timer:
        return self.__copy__()

    @property
    def name(self) -> str | None:
        """The `timer_id` that it was published with, if any."""
        name = timer_name(without_key(timer_parts(self.id)[2]))
        return None if name is None else name.decode(errors="replace")

    @property
    def time(self) -> datetime:
        """The due time as an aware datetime."""
        return as_datetime(self.due)

    async def cancel(self) -> None:
        """Cancel the message. See `Timers.cancel`."""
        if self._timers is None:
            raise without_client()
        await self._timers.cancel(self.id)


def without_client() -> CorgiError:
    """Return the error for cancelling an unpickled timer."""
    return CorgiError("invalid-argument", "an unpickled timer has no client", hint="use mq.timers.cancel(timer.id)")


class TimerList(msgspec.Struct, frozen=True):
    """The result of `Timers.list`.

    Attributes:
        total: The number of pending timers.
        next: The timers that are due first, in that order.
    """

    total: int
    next: tuple[Timer, ...]


class Timers:
    """Lists, cancels and fires delayed messages. Available as `mq.timers`."""

    def __init__(self, shell: Shell, gatherer: Gatherer | None = None) -> None:
        self._shell = shell
        self._find: Callable[[Shell, str], Awaitable[tuple[str, int]]] = _as_given  # ``SubmitApi`` replaces it
        self._gatherer = gatherer or Gatherer(shell)

    async def list(self, topic: str | None = None, *, limit: int = 100) -> TimerList:
        """List the pending timers that are due first.

        Args:
            topic: List only this topic's timers. By default, list those of all topics.
            limit: The maximum number of timers to return, from 1 to 10,000.

        Returns:
            The total number of pending timers, and the next ones in order of their due times.

        Raises:
            CorgiError: "unknown-topic" if the topic does not exist.
        """
        limit = between(limit, "limit", 1, LISTED_MAX)
        return (await self._list(topic, limit, None))[0]

    async def page(self, topic: str | None = None, *, after: str | None = None, limit: int = 100) -> Page[Timer]:
        """Return a page of `list`. Timers that fire or are cancelled meanwhile do not shift the later pages.

        Args:
            topic: List only this topic's timers.
            after: The `next` of the previous page.
            limit: The maximum number of timers, from 1 to 10,000.

        Raises:
            CorgiError: "unknown-topic".
        """
        try:
            position = bytes.fromhex(after or "")
        except TypeError, ValueError:
            raise bad_cursor(after) from None
        found, last = await self._list(topic, between(limit, "limit", 1, LISTED_MAX), position)
        return Page([*found.next], None if last is None else last.position.hex(), found.total)

    async def _list(self, topic: str | None, limit: int, after: bytes | None) -> tuple[TimerList, TimerInfo | None]:
        """Return the list and, if it has reached the limit, its last entry."""
        names = {} if topic is None else {(await route_of(self._shell, topic_name(topic))).topic: topic}
        reply = await ask_for(self._shell, ListTimers(tuple(names) or None, limit, after=after), ListTimersReply)
        if topic is None and reply.timers:
            names = {TopicId(one.id): one.name for one in await Topics(self._shell).list()}
        timers = [
            Timer(self, timer_id(name := names[one.topic], one.partition, one.id), name, one.partition, one.due_ms)
            for one in reply.timers
            if one.topic in names
        ]
        return TimerList(reply.total, tuple(timers)), reply.timers[-1] if len(reply.timers) == limit else None

    @write_call
    async def cancel(self, id: str, *, topic: str | None = None) -> None:
        """Cancel a delayed message. The call may be repeated for a minute, unless the message has a `timer_id`.

        Args:
            id: The `id` of a timer or of a submitted job or, with `topic`, the `timer_id` that it was published with.
                That cancels every pending message with the name, whatever its key.
            topic: The topic of a message that was published with a `timer_id`.

        Raises:
            CorgiError: "timer-over" if the message was published, or was cancelled more than a minute ago.
                For a message with a `timer_id`, whenever none with that name is pending.
        """
        if topic is not None:
            await self._cancel_named(topic_name(topic), short_id(id, "timer_id", TIMER_NAME_BYTES_MAX))
            return
        await cancel_timer(self._shell, *await self._find(self._shell, id))

    async def _cancel_named(self, topic: str, name: bytes) -> None:
        """Try each Paxos group of the topic, because the message's key may have chosen any partition."""
        route = await route_of(self._shell, topic)
        partitions = {int(group): partition for partition, group in enumerate(route.groups)}
        cancelled = False
        for partition in partitions.values():
            try:
                await _cancel(self._shell, route, partition, named_timer_id(route.topic, name))
                cancelled = True
            except CorgiError as error:
                if error.code != "timer-over":
                    raise
        if not cancelled:
            raise CorgiError("timer-over", f"{topic} has no pending timer {name.decode()!r}")

    @write_call
    async def fire(self, id: str, *, topic: str | None = None) -> None:
        """Publish a delayed message now, on any kind of topic. The arguments are those of `cancel`.

        Raises:
            CorgiError: "timer-over" if the message is no longer pending. For a message with a `timer_id`,
                "outcome-unknown" if a reply was lost and the leader has no record that this call published it.
        """
        if topic is None:
            timer, offset = await self._find(self._shell, id)
            topic, partition, id_ = timer_parts(timer)
            await fire_timer(self._shell, await _route_with(self._shell, topic, partition), partition, id_, offset)
            return
        name = short_id(id, "timer_id", TIMER_NAME_BYTES_MAX)
        route = await route_of(self._shell, topic_name(topic))
        id_ = named_timer_id(route.topic, name)
        fired = False
        failure = CorgiError("timer-over", f"{topic} has no pending timer {id!r}")
        for partition in range(route.partitions):
            try:
                await _fire_any(self._shell, route, partition, id_)
                fired = True
            except CorgiError as error:
                if error.code == "outcome-unknown":
                    failure = error
                elif error.code != "timer-over":
                    raise
        if not fired:
            raise failure

    @write_call
    async def fire_all(self, topic: str) -> int:
        """Publish all delayed messages of a topic now, in the order of their due times in each partition.

        Returns:
            The number of messages. It may be too low if a leader changed meanwhile.

        Raises:
            CorgiError: "unknown-topic".
        """
        return await fire_all_timers(self._shell, await route_of(self._shell, topic_name(topic)))

    @write_call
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
        """Store a delayed message. This implements `publish` with `delay` or `deliver_at`."""
        delay_ms, due_ms = due_time(delay, deliver_at)
        expected_ms = int(self._shell.wall() * 1000) + delay_ms if due_ms < 0 else due_ms
        time_ms = expected_ms if timestamp is None else milliseconds(timestamp)
        topic_name(topic)
        if partition is not None:
            between(partition, "partition", 0, PARTITIONS_MAX)
        batch = encode_batch([(key, value, headers, time_ms)])
        identity = _shared_identity.get() or _Identity()
        id_ = identity.id = identity.id or bytes.fromhex(self._shell.token() + self._shell.token())[:ID_BYTES]
        with self._gatherer.order.enter(lane_of(topic, key, partition, True)):
            began = self._shell.loop.time()
            route = await route_of(self._shell, topic, timeout_s)
            timeout_s = time_left(self._shell, timeout_s, began) or self._shell.options.publish_timeout_s
            if identity.partition is None:
                identity.partition = choose_partition(route, key, partition, self._shell.chance())
            partition = identity.partition
            message = PublishLater(id_, route.topic, partition, len(batch), due_ms, delay_ms)
            item = Item(message, batch, int(route.groups[partition]), route.batch_bytes_max, marks_in(headers))
            reply = await self._gatherer.send(item, timeout_s)
        return Timer(self, timer_id(topic, partition, id_), topic, partition, reply.due_ms)


async def _as_given(_: Shell, id_: str) -> tuple[str, int]:
    """Return the ID of the timer that an ID names, and its offset in `__delay` or -1."""
    return id_, -1


async def cancel_timer(shell: Shell, id_: str, offset: int = -1) -> None:
    """Cancel a timer by its id. A name means its current timer, unless the ``offset`` in `__delay` is given."""
    topic, partition, name = timer_parts(id_)
    route = await _route_with(shell, topic, partition)
    if is_named(name):
        name = as_partition_id(name)  # an id from an earlier level would also mean the timers of other partitions
    await _cancel(shell, route, partition, name, offset)


async def _route_with(shell: Shell, topic: str, partition: int) -> TopicRoute:
    route = await route_of(shell, topic)
    if partition >= route.partitions:
        raise CorgiError("unknown-partition", f"{topic} has partitions 0 to {route.partitions - 1}")
    return route


async def fire_all_timers(shell: Shell, route: TopicRoute, group: str = "") -> int:
    """Fire a topic's timers, and return their number. A ``group`` makes the nodes check the right to it first."""
    partitions = {home: partition for partition, home in enumerate(route.groups)}.values()
    return sum(await gather_writes([_fire(shell, route, one, None, group) for one in partitions]))


async def fire_timer(shell: Shell, route: TopicRoute, partition: int, id_: bytes, offset: int = -1) -> None:
    """Fire one timer. ``offset`` is as for ``cancel_timer``."""
    await _fire_any(shell, route, partition, as_partition_id(id_) if is_named(id_) else id_, offset)


async def _fire_any(shell: Shell, route: TopicRoute, partition: int, id_: bytes, offset: int = -1) -> None:
    """Fire the timer with an id or, for a topic's id, those of all keys in the partition."""
    ask = partial(ask_for, shell, kind=FireTimersReply, group=int(route.groups[partition]), timeout_s=FIRE_S)

    async def find() -> int:
        reply = await ask(FireTimers(route.topic, partition, id_))
        return reply.before - 1

    async def fire(up_to: int) -> None:
        request = FireTimers(route.topic, partition, id_, Offset(up_to + 1), token=shell.token().encode())
        await ask(request, error_of=_error_unless_fired, unknown_if_repeated="timer-over")

    if not is_named(id_):
        await _fire(shell, route, partition, id_)
    elif offset < 0:
        await _follow_name(find, fire)
    else:
        await fire(offset)


def _error_unless_fired(reply: FireTimersReply) -> CorgiError | None:
    """A node does not remember how a named timer has ended, and only reports that it has fired none."""
    if reply.error or reply.count:
        return error_in(reply)
    return CorgiError("timer-over", "the delayed message is no longer pending")


async def _fire(shell: Shell, route: TopicRoute, partition: int, id_: bytes | None, group: str = "") -> int:
    """Fire one timer, or all of the topic in this partition's Paxos group. Return their number."""
    count, before, more = 0, Offset(-1), True
    while more:
        request = FireTimers(route.topic, partition, id_, before, group)
        reply = await ask_for(shell, request, FireTimersReply, group=int(route.groups[partition]), timeout_s=FIRE_S)
        count, before, more = count + reply.count, reply.before, reply.more
    return count


async def _cancel(shell: Shell, route: TopicRoute, partition: int, id_: bytes, offset: int = -1) -> None:
    async def send(at: int, *, find: bool = False) -> int:
        request = CancelTimer(id_, route.topic, partition, find=find, offset=at, audited=True)
        reply = await ask_for(shell, request, CancelTimerReply, group=int(route.groups[partition]))
        return reply.offset

    if is_named(id_) and offset < 0:
        await _follow_name(partial(send, -1, find=True), send)
    else:
        await send(offset)


async def _follow_name(find: Callable[[], Awaitable[int]], act: Callable[[int], Awaitable[object]]) -> None:
    """Find the timer that has a name, and act on it. If it has ended in between, a replacement may have the name."""
    for _ in range(NAME_ATTEMPTS_MAX):
        offset = await find()
        try:
            await act(offset)
        except CorgiError as error:
            if error.code != "timer-over":
                raise
        else:
            return
    raise CorgiError("unsettled", f"the timer was replaced {NAME_ATTEMPTS_MAX} times during the call")


def due_time(delay: Duration | None, deliver_at: Time | None) -> tuple[int, int]:
    """Return the request's ``delay_ms`` and ``due_ms``, which is -1 for a delay. Raises "invalid-argument"."""
    if deliver_at is not None:
        if delay is not None:
            raise CorgiError("invalid-argument", "pass either delay or deliver_at, not both")
        return 0, moment(deliver_at, "deliver_at")
    if delay is None or (type(delay) in (int, float, timedelta) and not delay):
        return 0, -1
    return int(seconds(delay, "delay") * 1000), -1


def timer_id(topic: str, partition: int, id_: bytes) -> str:
    return f"{topic}/{partition}/{id_.hex()}"


def timer_parts(id_: str) -> tuple[str, int, bytes]:
    given: object = id_
    try:
        topic, partition, name = id_.split("/")
        return topic_name(topic), between(int(partition), "partition", 0, PARTITIONS_MAX), bytes.fromhex(name)
    except AttributeError, ValueError, CorgiError:
        raise CorgiError("invalid-argument", f"{given!r} is not a timer id", hint="see: corgi timer list") from None
