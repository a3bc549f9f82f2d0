"""Counts, purges, pauses and limits of one consumer group in a topic with queues. ``mq.queues`` is their API."""

import asyncio
from collections.abc import Iterable, Sequence
from typing import Any, TypedDict, cast

import msgspec

from corgi.base.errors import CorgiError
from corgi.base.ids import Offset
from corgi.base.jobs.declarations import Origin
from corgi.base.topics import part_names
from corgi.client.arguments import between
from corgi.wire import queue_messages as q
lazy from corgi.base.jobs.queue_controls import (
    CONCURRENCY_MAX,
    KEY_LIMITS,
    NO_CONTROLS,
    ControlChange,
    OwnLimitsChange,
    check_change,
    check_own_limits,
    interval_ms,
)
lazy from corgi.client.admin.redriven_letters import redrive_route
lazy from corgi.client.core.routing import TopicRoute
lazy from corgi.client.transport.letter_cursors import letter_cursors, letter_route
lazy from corgi.client.transport.requests import ask_for
lazy from corgi.client.transport.shell import Shell
lazy from corgi.client.transport.write_calls import gather_writes
lazy from corgi.wire.group_bounds import NAME_CHARS_MAX


class QueueStats(msgspec.Struct, frozen=True):
    """The messages of a topic with queues, as one consumer group sees them.

    Attributes:
        ready: Messages that are due and have not failed, also behind others of their key, a pause or a limit.
        running: Messages in flight, including those that workers have prefetched, unless they are suspects.
        retrying: Messages that wait for redelivery after a failure or the death of their consumer.
        delayed: The topic's pending timers.
        dead: Dead letters that have not been retried, replayed or dropped. With a `redrive_topic`, all unsettled
            messages of that topic, or 0 if the user may not see it.
        paused: Whether the whole group is paused.
        waiting: Messages that their handlers have postponed, and that are not due yet, such as suspended flows.
    """

    ready: int
    running: int
    retrying: int
    delayed: int
    dead: int
    paused: bool
    waiting: int = 0

    @property
    def unsettled(self) -> int:
        """The messages that are ready, running, retrying or waiting."""
        return self.ready + self.running + self.retrying + self.waiting

    @property
    def failing(self) -> int:
        """The retrying messages."""
        return self.retrying

    @property
    def postponed(self) -> int:
        """The waiting messages."""
        return self.waiting


class QueueLimits(TypedDict, total=False):
    """The limits of a consumer group. A rate is text such as "10/s", "100/m", "3/5m", "50/h" or "1/d".

    Attributes:
        key_concurrency: How many messages of one key may run at once. The default is 1; more gives up their order.
        key_rate: The rate at which the messages of each key are delivered.
        concurrency: How many messages the whole group may have in flight.
        rate: The rate at which the whole group receives messages.
    """

    key_concurrency: int | None
    key_rate: str | None
    concurrency: int | None
    rate: str | None


class KeyLimits(msgspec.Struct, frozen=True):
    """The limits that one key has instead of those in `QueueLimits`. With None, the consumer group's applies."""

    key: bytes
    key_concurrency: int | None
    key_rate: str | None


class QueueControls(msgspec.Struct, frozen=True):
    """The pauses and limits of a consumer group. See `QueueLimits`; None means no limit.

    Attributes:
        paused: Whether the whole group is paused.
        paused_keys: The keys that are paused on their own, sorted.
        key_limits: The keys that have limits of their own, sorted.
    """

    paused: bool
    paused_keys: tuple[bytes, ...]
    key_concurrency: int
    key_rate: str | None
    concurrency: int | None
    rate: str | None
    key_limits: tuple[KeyLimits, ...] = ()


def change_of(limits: QueueLimits) -> ControlChange:
    """Convert the arguments of ``configure``. Raises "invalid-argument"."""
    values: dict[str, Any] = {}
    for name, value in limits.items():
        if name in ("key_concurrency", "concurrency"):
            default = int(name == "key_concurrency")
            values[name] = default if value is None else between(cast("int", value), name, 1, CONCURRENCY_MAX)
        elif name not in ("key_rate", "rate"):
            text = f"there is no limit {name!r}; the limits are {', '.join(QueueLimits.__annotations__)}"
            raise CorgiError("invalid-argument", text)
        elif value is None:
            values[name] = ""
        elif isinstance(value, str):
            interval_ms(value, name)
            values[name] = value
        else:
            raise CorgiError("invalid-argument", f"{name} must be text such as '10/s', not {value!r}")
    return ControlChange(**values)


def own_change_of(key: bytes, limits: QueueLimits) -> OwnLimitsChange:
    """Convert the arguments of ``configure`` for one key. Raises "invalid-argument"."""
    values = change_of(limits).limits
    if shared := [name for name in values if name not in KEY_LIMITS]:
        text = f"{shared[0]} limits the whole consumer group, so it cannot be set for a key"
        raise CorgiError("invalid-argument", text, hint=f"use key_{shared[0]}")
    if limits.get("key_concurrency", 1) is None:
        values["key_concurrency"] = 0
    change = msgspec.structs.replace(OwnLimitsChange(key), **values)
    check_own_limits(change)
    return change


class GroupQueues:
    """Sends a request to the leader of each partition, and combines the replies."""

    def __init__(self, shell: Shell, group: str, route: TopicRoute, origin: Origin = Origin.OPERATOR) -> None:
        self._shell = shell
        self._origin = origin
        self._group = group
        self._route = route
        self._by = shell.process_name[: NAME_CHARS_MAX - 10]
        self._one_per_paxos_group = {group: partition for partition, group in enumerate(route.groups)}.values()

    async def stats(self) -> QueueStats:
        return (await self.checked_stats())[0]

    async def checked_stats(self) -> tuple[QueueStats, bool]:
        """Return the statistics, and whether the dead letters could be counted."""
        counts, dead = await asyncio.gather(self.counts(), self._count_dead())
        return msgspec.structs.replace(counts, dead=dead or 0), dead is not None

    async def counts(self) -> QueueStats:
        """Return the statistics without the dead letters."""
        counts = await self._count(paused_keys=False)
        return QueueStats(
            sum(one.ready + one.due for one in counts),
            sum(one.running for one in counts),
            sum(one.retrying - one.postponed for one in counts),
            sum(counts[partition].delayed for partition in self._one_per_paxos_group),
            0,
            any(one.controls is not None and one.controls.paused for one in counts),
            sum(one.postponed - one.due for one in counts),
        )

    async def succeeded(self) -> tuple[int, bool] | None:
        """Return how many jobs have ever succeeded and whether that is exact, or None if the nodes do not know."""
        route = self._route
        requests = [q.CountQueues(route.topic, one, self._group, succeeded=True) for one in range(route.partitions)]
        replies = await asyncio.gather(*[self._ask(request, q.CountQueuesReply) for request in requests])
        counts = [reply.succeeded for reply in replies if reply.succeeded is not None]
        if len(counts) < len(replies):
            return None
        return sum(count for count, _ in counts), all(is_exact for _, is_exact in counts)

    async def controls(self) -> QueueControls:
        stored = [reply.controls or NO_CONTROLS for reply in await self._count(paused_keys=True)]
        keys, first = sorted([key for one in stored for key in one.paused_keys]), stored[0]
        owns = sorted([own for one in stored for own in one.key_limits], key=lambda own: own.key)
        key_limits = [KeyLimits(own.key, own.key_concurrency or None, own.key_rate or None) for own in owns]
        return QueueControls(
            any(one.paused for one in stored), tuple(keys), first.key_concurrency, first.key_rate or None,
            first.concurrency or None, first.rate or None, tuple(key_limits),
        )  # fmt: skip

    async def create(self) -> None:
        await self._change_in(range(self._route.partitions), ControlChange())

    async def change(self, change: ControlChange) -> None:
        """Change the controls. If calls race, the one that partition 0 has applied last wins in all partitions."""
        route = self._route
        check_change(msgspec.structs.replace(change, partitions=route.partitions))
        partitions = list(range(route.partitions)) if change.key is None else [route.keyed[change.key]]
        await self._change_in(partitions, change)
        if len(partitions) == 1:
            return
        names = [*change.limits] if change.paused is None else [*change.limits, "paused"]
        while partitions:
            stored = [reply.controls or NO_CONTROLS for reply in await self._count(paused_keys=False)]
            values = [{name: getattr(controls, name) for name in names} for controls in stored]
            partitions = [partition for partition, found in enumerate(values) if found != values[0]]
            await self._change_in(partitions, ControlChange(**values[0]))

    async def change_key(self, change: OwnLimitsChange) -> None:
        request = q.LimitKey(self._route.topic, self._route.keyed[change.key], self._group, change, self._by)
        await self._ask(request, q.LimitKeyReply)

    async def _change_in(self, partitions: Iterable[int], change: ControlChange) -> None:
        route = self._route
        requests = [
            q.ControlQueues(route.topic, one, self._group, change, self._by, self._origin) for one in partitions
        ]
        await gather_writes([self._ask(request, q.ControlQueuesReply) for request in requests])

    async def purge(self, *, delayed: bool, leased: bool = False) -> int:
        """Cancel the timers first, so that one that fires meanwhile is purged as a message."""
        cancelled = await self._purge_all(self._one_per_paxos_group, timers=True) if delayed else 0
        return cancelled + await self._purge_all(range(self._route.partitions), timers=False, leased=leased)

    async def _purge_all(self, partitions: Iterable[int], *, timers: bool, leased: bool = False) -> int:
        async def purge(partition: int) -> int:
            count, before, more = 0, Offset(-1), True
            while more:
                request = q.PurgeQueues(self._route.topic, partition, self._group, timers, before, self._by, leased)
                reply = await self._ask(request, q.PurgeQueuesReply)
                count, before, more = count + reply.count, reply.before, reply.more
            return count

        return sum(await gather_writes(map(purge, partitions)))

    async def _count(self, *, paused_keys: bool) -> Sequence[q.CountQueuesReply]:
        route = self._route
        requests = [q.CountQueues(route.topic, number, self._group, paused_keys) for number in range(route.partitions)]
        return await asyncio.gather(*[self._ask(request, q.CountQueuesReply) for request in requests])

    async def _count_dead(self) -> int | None:
        try:
            if (route := await redrive_route(self._shell, self._route.name, self._group)) is not None:
                return (await GroupQueues(self._shell, self._group, route).counts()).unsettled
        except CorgiError as error:
            if error.code != "permission-denied":  # consumers need no right to a redrive topic
                raise
            return None
        try:
            name = part_names.dead_topic(self._route.name, self._group)
            route = await letter_route(self._shell, name, self._group)
            partitions = await letter_cursors(self._shell, self._group, route.topic, range(route.partitions))
        except CorgiError as error:
            if error.code != "unknown-topic":
                raise
            return 0
        return sum(end - first for cursors in partitions for first, end in cursors.unresolved)

    async def _ask[R: (q.CountQueuesReply, q.PurgeQueuesReply, q.ControlQueuesReply, q.LimitKeyReply)](
        self, request: q.CountQueues | q.PurgeQueues | q.ControlQueues | q.LimitKey, kind: type[R]
    ) -> R:
        return await ask_for(self._shell, request, kind, group=int(self._route.groups[request.partition]))
