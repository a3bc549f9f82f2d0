"""Consuming in a group by iteration: messages, or batches of them, that the user settles.

async with mq.subscribe("orders", group="billing") as orders:
    async for m in orders:
        async with m:        # acknowledged when the block ends well, tried again later when it raises
            ...
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable
from types import TracebackType
from typing import Generic, NamedTuple, Self, TypeVar

from corgi.base.errors import CorgiError
from corgi.client.arguments import Duration, StartAt, Time
from corgi.client.consume.delivered import AssignedUnit, Delivered
from corgi.client.consume.failures import FailureHandler
from corgi.client.consume.iteration import GroupIteration
from corgi.client.consume.options import ConsumeOptions, consume_options
from corgi.client.consume.retry_policy import RetryPolicy
from corgi.client.messages import Message
from corgi.client.shell import Shell
from corgi.client.topics import Topics, ask_for
from corgi.wire.group_messages import DescribeGroup, DescribeGroupReply

V = TypeVar("V")
LOOK_S = 0.02


class GroupStatistics(NamedTuple):
    """A snapshot. ``units``: topic, partition, slice, owner epoch and checkpoint of what is held."""

    member: str
    units: tuple[tuple[str, int, int, int, int], ...]
    handovers: int
    lost_units: int
    commits: int
    retried: int
    dead: int


class Batch(list[Delivered[V]], Generic[V]):
    """Messages of one unit, in order. ``ack()`` or ``async with batch:`` settles them all."""

    def ack(self) -> None:
        """All of them are done. Raises "not-delivered" if some are not held any more; the others are acknowledged."""
        touched: dict[AssignedUnit, None] = {}
        missing = 0
        for message in self:
            unit: AssignedUnit = message.held
            if message.verdict is not None:
                continue
            if unit.progress.open.pop(message.offset, None) is None:
                missing += not unit.keeper.at_most_once
            else:
                unit.running -= 1
                touched[unit] = None
        for unit in touched:
            unit.keeper.finished(unit)
        if missing:
            raise CorgiError(
                "not-delivered", f"{missing} of {len(self)} messages are not held by this consumer any more"
            )

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        if error is None:
            self.ack()
            return False
        if not isinstance(error, Exception):
            return False
        for message in self:
            if message.verdict is None and message.offset in message.held.progress.open:
                message.held.keeper.failed(message, error)
        return True


class GroupSubscription(Generic[V]):
    """A consumer of a group. Use ``async with``, or await ``close()``: it stores what is done and gives back the rest.

    What is handed out and never settled is delivered again, to whoever holds its partition next. A consumer that is not
    held any more leaves the group when what it has handed out is settled.
    """

    def __init__(
        self,
        shell: Shell,
        options: ConsumeOptions,
        failures: FailureHandler,
        decode: Callable[[Message[bytes]], Message[V]] | None,
    ) -> None:
        self.topics = options.member.topics
        self._shell = shell
        self._failures = failures
        self._iteration = GroupIteration(shell, options, failures, decode)
        self._consumption = self._iteration.consumption

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Delivered[V]:
        iteration = self._iteration
        while True:
            while iteration.waiting:
                message: Delivered[V] = iteration.waiting.popleft()
                if iteration.begin(message):
                    return message
            if not await iteration.more():
                raise StopAsyncIteration

    async def batches(self) -> AsyncIterator[Batch[V]]:
        """Batches of messages, each of one partition and in order."""
        iteration = self._iteration
        while True:
            if iteration.waiting:
                unit: AssignedUnit = iteration.waiting[0].held
                batch: Batch[V] = Batch()
                while iteration.waiting and iteration.waiting[0].held is unit:
                    message = iteration.waiting.popleft()
                    if iteration.begin(message):
                        batch.append(message)
                if batch:
                    yield batch
            elif not await iteration.more():
                return

    async def ready(self) -> None:
        """Wait until this consumer is a member of its group and streams what it was given: what is published from here
        on is delivered to the group."""
        while True:
            if self._consumption.error is not None:
                raise self._consumption.error
            if not self._consumption.streaming:
                await self._iteration.wait()
            elif self._consumption.units or await self._shared_out():
                return

    async def seek(self, at: Time | str, *, partition: int | None = None, topic: str | None = None) -> None:
        """Go on at "earliest", "latest", a time or an offset, in one partition or in all that this consumer holds.

        What is unsettled there is given up, and the checkpoint is set there. Raises "not-delivered" for a partition
        that this consumer does not hold.
        """
        for name in self.topics if topic is None else (topic,):
            assigned = {one.partition for one in self._consumption.units.values() if one.topic == name}
            wanted = assigned if partition is None else {partition}
            if type(at) is int:
                offsets = dict.fromkeys(wanted, at)
            else:
                offsets = await Topics(self._shell).offsets(name, at)
            for number in wanted:
                self._consumption.seek(name, number, offsets.get(number, 0))

    def pause(self, partitions: Iterable[int] | None = None) -> None:
        """Hand out nothing more of these partitions, or of all, until ``resume``; they stay this consumer's."""
        self._consumption.pause(partitions)

    def resume(self, partitions: Iterable[int] | None = None) -> None:
        self._consumption.resume(partitions)

    def statistics(self) -> GroupStatistics:
        consumption = self._consumption
        units = [
            (
                unit.topic,
                unit.partition,
                unit.slice,
                unit.owner_epoch,
                -1 if unit.committed is None else unit.committed[0],
            )
            for unit in consumption.units.values()
        ]
        return GroupStatistics(
            consumption.membership.member,
            tuple(sorted(units)),
            consumption.handovers,
            consumption.lost_units,
            consumption.committer.commits,
            self._failures.retried,
            self._failures.dead,
        )

    async def close(self) -> None:
        """Store the checkpoints and leave the group; an iteration under way stops."""
        await self._iteration.close()

    def __del__(self) -> None:
        iteration: GroupIteration | None = self.__dict__.get("_iteration")  # not there if it was refused
        if iteration is not None and not self._shell.loop.is_closed():
            self._shell.loop.call_soon_threadsafe(iteration.abandon)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def _shared_out(self) -> bool:
        """Is nothing on its way to a consumer that holds nothing? The group may be at rest while the coordinator's word
        of what it gave is not here yet."""
        question = DescribeGroup(self._consumption.options.member.group)
        coordinator = self._shell.core.routing.home(question.group)
        told = await ask_for(self._shell, question, DescribeGroupReply, group=coordinator)
        mine = any(cursor.member == self._consumption.membership.member for cursor in told.cursors)
        if told.state != "stable" or mine:
            await asyncio.sleep(LOOK_S)
            return False
        return not self._consumption.units


def group_subscription(
    shell: Shell,
    topics: str | Iterable[str],
    group: str,
    decode: Callable[[Message[bytes]], Message[V]] | None,
    *,
    start: StartAt = "latest",
    prefetch_bytes: int = 0,
    semantics: str = "at_least_once",
    sharing: str = "partition",
    slices: int = 0,
    instance: str = "",
    mode: str = "cluster",
    attempts: int = 5,
    backoff: Duration = "100ms",
    backoff_max: Duration = "30s",
    session_timeout: Duration = "10s",
    rebalance_timeout: Duration = "30s",
    commit_interval: Duration = "100ms",
    read: str = "committed",
) -> GroupSubscription[V]:
    """See ``Corgi.subscribe``. Raises "invalid-argument", "invalid-topic-name"."""
    if semantics == "exactly_once":
        raise CorgiError("invalid-argument", "exactly_once needs a handler that returns results", hint="mq.run(...)")
    options = consume_options(
        shell,
        topics,
        group,
        start=start,
        semantics=semantics,
        sharing=sharing,
        slices=slices,
        instance=instance,
        mode=mode,
        session_timeout=session_timeout,
        rebalance_timeout=rebalance_timeout,
        commit_interval=commit_interval,
        prefetch_bytes=prefetch_bytes,
        read=read,
    )
    policy = RetryPolicy.from_arguments(attempts, backoff, backoff_max, shell.chance)
    failures = FailureHandler(shell, options.member.group, policy)
    return GroupSubscription(shell, options, failures, decode)
