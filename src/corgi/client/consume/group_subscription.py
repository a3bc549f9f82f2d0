"""``mq.subscribe`` in a consumer group: iteration over messages or batches that the application settles."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable
from types import TracebackType
from typing import Any, NamedTuple, Self, cast

from corgi.base.errors import CorgiError
from corgi.client.arguments import Duration, Time
from corgi.client.consume.delivered import Delivered
from corgi.client.consume.failures import FailureHandler
from corgi.client.consume.options import ConsumeOptions, GroupOptions, consume_options
from corgi.client.consume.partitions.iteration import GroupIteration
from corgi.client.consume.partitions.units import AssignedUnit, UnitMessage
from corgi.client.consume.retry_policy import ATTEMPTS, BACKOFF, BACKOFF_MAX, RetryPolicy
from corgi.client.consume.verdicts import Action, Decision
from corgi.client.messages import Message
from corgi.client.topics.api import Topics
from corgi.client.transport.requests import ask_for
from corgi.client.transport.shell import Shell
from corgi.wire.group_messages import DescribeGroup, DescribeGroupReply

POLL_S = 0.02


class GroupStatistics(NamedTuple):
    """A snapshot of a member. Each of `units` is a topic, partition, slice, owner epoch and committed offset."""

    member: str
    units: tuple[tuple[str, int, int, int, int], ...]
    handovers: int
    lost_units: int
    commits: int
    retried: int
    dead: int


class Batch[V](list[Delivered[V]]):
    """Messages of one partition, in order. `ack()` or `async with batch:` settles all that are not settled yet."""

    def ack(self) -> None:
        """Acknowledge the messages that were not settled individually.

        Raises:
            CorgiError: `not-delivered` if this consumer has lost some of them. The others are acknowledged.
        """
        touched: dict[AssignedUnit, None] = {}
        missing = 0
        for message in cast("list[UnitMessage]", self):
            unit = message.held
            if message.verdict is not None:
                continue
            if message.offset in unit.counts.by_offset and message.offset in unit.progress.open:
                message.ack()
            elif unit.progress.open.pop(message.offset, None) is None:
                missing += not unit.keeper.at_most_once
            else:
                unit.running -= 1
                touched[unit] = None
        for unit in touched:
            unit.keeper.finished(unit)
        if missing:
            raise CorgiError("not-delivered", f"{missing} of {len(self)} messages are no longer held by this consumer")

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
        for message in cast("list[UnitMessage]", self):
            if message.verdict is None and message.offset in message.held.progress.open:
                message.held.keeper.settle(message, Decision(Action.FAIL, error=error))
        return True


class GroupSubscription[V]:
    """A member of a consumer group, returned by `Corgi.subscribe`. Use it with `async with`, or await `close()`.

    Messages that are never settled are redelivered to the partition's next owner. A subscription that is
    garbage-collected leaves the group once its delivered messages are settled.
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
        self._member = self._iteration.member

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Delivered[V]:
        iteration = self._iteration
        while (message := iteration.take()) is None:
            if not await iteration.more():
                raise StopAsyncIteration
        return message

    async def batches(self) -> AsyncIterator[Batch[V]]:
        """Yield batches of messages, each from one partition and in order."""
        iteration = self._iteration
        while True:
            if messages := iteration.take_batch():
                yield Batch(messages)
            elif not await iteration.more():
                return

    async def ready(self) -> None:
        """Wait until this consumer has joined and streams its partitions. Later messages then reach the group."""
        while True:
            if self._member.error is not None:
                raise self._member.error
            if not self._member.streaming:
                await self._iteration.wait()
            elif self._member.units or await self._is_spare():
                return

    async def seek(self, at: Time | str, *, partition: int | None = None, topic: str | None = None) -> None:
        """Move to another position, abandon the unsettled messages, and commit the position.

        Args:
            at: `"earliest"`, `"latest"`, an aware datetime or an offset.
            partition: The partition. By default, all that are assigned to this consumer.
            topic: The topic. By default, all of the subscription's topics.

        Raises:
            CorgiError: `not-delivered` if the partition is not assigned to this consumer.
        """
        for name in self.topics if topic is None else (topic,):
            assigned = {one.partition for one in self._member.units.values() if one.topic == name}
            wanted = assigned if partition is None else {partition}
            if type(at) is int:
                offsets = dict.fromkeys(wanted, at)
            else:
                offsets = await Topics(self._shell).offsets(name, at)
            for number in wanted:
                self._member.seek(name, number, offsets.get(number, 0))

    def pause(self, partitions: Iterable[int] | None = None) -> None:
        """Stop delivery until `resume` is called. The partitions stay assigned to this member.

        Args:
            partitions: The partitions to pause, or None for all.
        """
        self._member.pause(partitions)

    def resume(self, partitions: Iterable[int] | None = None) -> None:
        """Resume delivery after `pause`.

        Args:
            partitions: The partitions to resume, or None for all.
        """
        self._member.resume(partitions)

    def statistics(self) -> GroupStatistics:
        """Return the current assignment and counters."""
        member = self._member
        units = [
            (
                unit.topic,
                unit.partition,
                unit.slice,
                unit.owner_epoch,
                -1 if unit.committed is None else unit.committed[0],
            )
            for unit in member.units.values()
        ]
        return GroupStatistics(
            member.membership.member,
            tuple(sorted(units)),
            member.handovers,
            member.lost_units,
            member.committer.commits,
            self._failures.retried,
            self._failures.dead,
        )

    async def close(self) -> None:
        """Commit the offsets, leave the group and end the iteration."""
        await self._iteration.close()

    def __del__(self) -> None:
        iteration: GroupIteration | None = self.__dict__.get("_iteration")  # missing if the constructor raised
        if iteration is not None and not self._shell.loop.is_closed():
            self._shell.loop.call_soon_threadsafe(iteration.abandon)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def _is_spare(self) -> bool:
        """Return whether the assignment is complete and leaves this member without units.

        The group can be stable while this member's assignment is still in flight.
        """
        request = DescribeGroup(self._member.options.member.group)
        coordinator = self._shell.core.routing.home(request.group)
        described = await ask_for(self._shell, request, DescribeGroupReply, group=coordinator)
        mine = any(cursor.member == self._member.membership.member for cursor in described.cursors)
        if described.state != "stable" or mine:
            await asyncio.sleep(POLL_S)
            return False
        return not self._member.units


def group_subscription[V](
    shell: Shell,
    topics: str | Iterable[str],
    group: str,
    decode: Callable[[Message[bytes]], Message[V]] | None,
    *,
    attempts: int = ATTEMPTS,
    backoff: Duration = BACKOFF,
    backoff_max: Duration = BACKOFF_MAX,
    **member_options: Any,
) -> GroupSubscription[V]:
    """Implement ``Corgi.subscribe`` with a group. ``member_options`` are passed to ``consume_options``."""
    if unknown := sorted(member_options.keys() - GroupOptions.__optional_keys__):
        raise TypeError(f"subscribe() got an unexpected keyword argument {unknown[0]!r}")
    if member_options.get("semantics") == "exactly_once":
        raise CorgiError("invalid-argument", "exactly_once requires a handler that returns results", hint="mq.run(...)")
    options = consume_options(shell, topics, group, **member_options)
    policy = RetryPolicy.from_arguments(attempts, backoff, backoff_max, shell.chance)
    failures = FailureHandler(shell, options.member.group, policy)
    return GroupSubscription(shell, options, failures, decode)
