"""``mq.queues``: inspecting, purging, reopening, pausing and limiting the queues of a topic."""

import asyncio
import re
from collections.abc import Callable, Iterable, Sequence
from itertools import dropwhile
from typing import Unpack

import msgspec

from corgi.base.errors import CorgiError
from corgi.base.ids import Offset
from corgi.base.jobs.queue_controls import ControlChange
from corgi.base.jobs.settlements import Cause
from corgi.client.admin.queue_controls import QueueLimits
from corgi.client.arguments import OFFSET_MAX, as_bytes, between, group_name, topic_name
from corgi.client.consume.options import check_queues
from corgi.client.core.routing import TopicRoute
from corgi.client.messages import Message
from corgi.client.transport.requests import ask_for, route_of
from corgi.client.transport.shell import Shell
from corgi.client.transport.write_calls import write_call
from corgi.wire.group_bounds import NAME_CHARS_MAX
from corgi.wire.queue_bounds import FOUND_MAX, HOT_MAX
from corgi.wire.queue_messages import (
    FindHotQueues,
    FindHotQueuesReply,
    FindQueues,
    FindQueuesReply,
    QueueInfo,
    SettleMessages,
    SettleMessagesReply,
)
lazy from corgi.client.admin.missing_results import ending_tasks
lazy from corgi.client.admin.queue_controls import GroupQueues, QueueControls, QueueStats, change_of, own_change_of
lazy from corgi.client.admin.unknown_groups import check_group
lazy from corgi.client.admin.worker_lists import WorkerDescription, worker_page
lazy from corgi.client.pages import Load, Page, PageBudget, bad_cursor
lazy from corgi.client.transport.fetching import FetchTarget, fetch_each

COUNTED_MS = 2_000  # a shorter period gives no meaningful rate
LIST_BUDGET_MS = 80  # how long a node counts queues before it estimates the rest
LOOKUP_FACTORS = (1, 4, 32, FOUND_MAX)  # a lookup may list deleted messages, and is then repeated with a higher limit
WORKERS_LISTED_MAX = 500
LIST_ATTEMPTS = 3  # a listing is repeated if the first message of a queue is deleted before it is fetched
ONE_BATCH = 1  # bytes; a fetch always returns at least one whole batch

_CURSOR = re.compile(r"([0-9]{1,9})-((?:[0-9a-f]{2}){0,32})")  # a partition, and a position in it


class QueueDescription(msgspec.Struct, frozen=True):
    """A queue as one consumer group sees it.

    Attributes:
        key: The key of the queue's messages. In a listing, None stands for a partition's messages without a key.
        partition: The partition that stores them.
        length: The number of unsettled messages.
        oldest_ms: The timestamp of the first of them, in milliseconds since 1970.
        attempts: How often the first message has failed.
        not_before_ms: When it is redelivered, or 0 if it is not waiting for a retry.
        worker: The worker that has messages of the queue in flight, or "".
    """

    key: bytes | None
    partition: int
    length: int
    oldest_ms: int
    attempts: int
    not_before_ms: int
    worker: str


class QueueList(msgspec.Struct, frozen=True):
    """The result of `mq.queues.list`.

    Attributes:
        total: The number of queues with unsettled messages.
        longest: The longest queues, longest first. Their lengths are always exact.
        exact: False if `total` is an estimate and `longest` may miss a queue.
    """

    total: int
    longest: tuple[QueueDescription, ...]
    exact: bool = True


class QueueRate(msgspec.Struct, frozen=True):
    """A busy queue.

    Attributes:
        key: The key of the queue's messages.
        partition: The partition that stores them.
        rate: Messages published per second.
        tier: Where its readers get messages from: "log", "memory" or "file".
    """

    key: bytes
    partition: int
    rate: float
    tier: str = "log"


class QueueRates(msgspec.Struct, frozen=True):
    """The result of `mq.queues.top`.

    Attributes:
        total: Messages published per second to the whole topic.
        highest: The busiest queues, busiest first.
    """

    total: float
    highest: tuple[QueueRate, ...]


class Queues:
    """`mq.queues`. Every method raises "unknown-topic", or "invalid-argument" for a topic without queues.

    A pause, a purge or a reopening raises "unknown-group" unless the consumer group exists in the topic.
    """

    def __init__(self, shell: Shell) -> None:
        self._shell = shell

    async def list(self, topic: str, *, group: str, limit: int = 20, exact: bool = False) -> QueueList:
        """List the queues with the most unsettled messages.

        Args:
            topic: The topic.
            group: The consumer group whose backlog is counted.
            limit: The maximum number of queues to return, from 1 to 1,000.
            exact: Count every message, however long that takes. By default, a partition with more than about 250,000
                unsettled messages is counted for 80 ms and the rest is estimated.

        Returns:
            The number of non-empty queues, and the longest ones.
        """
        limit = between(limit, "limit", 1, FOUND_MAX)
        route, budget_ms = await self._route(topic), 0 if exact else LIST_BUDGET_MS
        attempts = 0
        while True:
            attempts += 1
            replies = await asyncio.gather(
                *[self._find(route, partition, group, limit, None, budget_ms) for partition in range(route.partitions)]
            )
            found = [(info, partition) for partition, reply in enumerate(replies) for info in reply.found]
            found.sort(key=lambda one: -one[0].count)
            longest = await self._describe_all(route, found[:limit])
            if len(longest) == len(found[:limit]) or attempts == LIST_ATTEMPTS:
                return QueueList(sum(reply.queues for reply in replies), longest, all(one.exact for one in replies))

    async def top(self, topic: str, *, limit: int = 20) -> QueueRates:
        """List the queues that received the most messages in the last five to ten seconds.

        If nobody has used the topic's queues yet, the call takes two seconds to count.

        Args:
            topic: The topic.
            limit: The maximum number of queues to return, from 1 to 100.

        Returns:
            The topic's message rate, and the busiest queues. Queues with a queue file are listed even when idle.
        """
        limit = between(limit, "limit", 1, HOT_MAX)
        route = await self._route(topic)
        replies = await self._hot(route, limit)
        missing_ms = COUNTED_MS - min(reply.over_ms for reply in replies)
        if missing_ms > 0:
            await asyncio.sleep(missing_ms / 1000)
            replies = await self._hot(route, limit)
        rates = [
            QueueRate(one.key, partition, one.count * 1000 / max(reply.over_ms, 1), one.tier)
            for partition, reply in enumerate(replies)
            for one in reply.found
        ]
        rates.sort(key=lambda one: (-one.rate, one.key))
        total = sum(reply.total * 1000 / max(reply.over_ms, 1) for reply in replies)
        return QueueRates(total, tuple(rates[:limit]))

    async def describe(self, topic: str, key: str | bytes, *, group: str) -> QueueDescription:
        """Describe one queue.

        Args:
            topic: The topic.
            key: The queue's key.
            group: The consumer group.

        Returns:
            The description. At most 1,000 messages are counted, and an empty queue has length 0.
        """
        route, partition, name = await self._queue(topic, key)
        for info in (await self._find(route, partition, group, FOUND_MAX, name)).found:
            if first := (await self._messages(route, [(partition, info.first)]))[0]:
                return _described(info, first)
            for first in await self.peek(topic, key, group=group, limit=1):  # the head has been deleted
                length = len(list(dropwhile(first.offset.__ne__, info.offsets))) or 1
                return QueueDescription(name, partition, length, first.timestamp, 0, 0, info.worker)
        return QueueDescription(name, partition, 0, 0, 0, 0, "")

    async def peek(self, topic: str, key: str | bytes, *, group: str, limit: int = 10) -> Sequence[Message[bytes]]:
        """Return the next messages of a queue without consuming them, up to about 4 MiB.

        Args:
            topic: The topic.
            key: The queue's key.
            group: The consumer group.
            limit: The maximum number of messages to return, from 1 to 1,000.
        """
        limit = between(limit, "limit", 1, FOUND_MAX)
        route, partition, name = await self._queue(topic, key)
        stored: Sequence[Message[bytes]] = ()
        for factor in LOOKUP_FACTORS:
            reply = await self._find(route, partition, group, min(factor * limit, FOUND_MAX), name)
            messages = await self._first_messages(route, [(partition, at) for one in reply.found for at in one.offsets])
            stored = [message for message in messages if message is not None]
            if len(stored) >= min(limit, len(messages)):
                break
        return stored[:limit]

    async def stats(self, topic: str, *, group: str) -> QueueStats:
        """Count a consumer group's messages in the whole topic. The cost does not depend on the backlog.

        Args:
            topic: The topic.
            group: The consumer group. It need not exist yet.
        """
        return await (await self._of(topic, group)).stats()

    async def workers(
        self, topic: str, *, group: str, after: str | None = None, limit: int = 100
    ) -> Page[WorkerDescription]:
        """Return a page of the workers that are attached to a topic, sorted by name.

        Consumers that poll for timed leases are not attached: those of `mq.leases`, SQS and Kafka's share groups.
        After a change of leader, a worker is missing until it has attached again.

        Args:
            topic: The topic.
            group: The consumer group.
            after: The `next` of the previous page.
            limit: The maximum number of workers, up to 500.
        """
        between(limit, "limit", 1, WORKERS_LISTED_MAX)
        return await worker_page(self._shell, await self._route(topic), group_name(group), after, limit)

    @write_call
    async def pause(self, topic: str, *, group: str, key: str | bytes | None = None) -> None:
        """Stop delivering messages to a consumer group until `resume`. Messages in flight are not affected.

        Args:
            topic: The topic.
            group: The consumer group. Before its first worker, create it with `mq.groups.create`.
            key: Pause only this queue. By default, pause the whole group.
        """
        change = ControlChange(paused=True, key=as_bytes(key, "key"))
        await (await self._existing(topic, group)).change(change)

    @write_call
    async def resume(self, topic: str, *, group: str, key: str | bytes | None = None) -> None:
        """Undo `pause` with the same arguments. Resuming the group does not resume its paused keys."""
        change = ControlChange(paused=False, key=as_bytes(key, "key"))
        await (await self._existing(topic, group)).change(change)

    @write_call
    async def configure(
        self, topic: str, *, group: str, key: str | bytes | None = None, **limits: Unpack[QueueLimits]
    ) -> QueueControls:
        """Set a consumer group's concurrency and rate limits. They apply to all of its workers together.

        Args:
            topic: The topic.
            group: The consumer group. It need not exist yet.
            key: Give only this key its own `key_concurrency` or `key_rate`, higher or lower than the group's. Its
                default is the group's limit. At most 1,000 keys of a partition can have their own.
            **limits: See `QueueLimits`. A limit that is omitted stays as it is, and None restores its default.

        Returns:
            The group's controls after the change.

        Raises:
            CorgiError: "invalid-argument" for an invalid limit, in which case nothing has changed.
        """
        name = as_bytes(key, "key")
        change = change_of(limits) if name is None else own_change_of(name, limits)
        queues = await self._existing(topic, group, may_be_new=True)
        if change.limits:
            await (queues.change(change) if isinstance(change, ControlChange) else queues.change_key(change))
        return await queues.controls()

    async def controls(self, topic: str, *, group: str) -> QueueControls:
        """Return a consumer group's pauses and limits.

        Args:
            topic: The topic.
            group: The consumer group.
        """
        return await (await self._of(topic, group)).controls()

    @write_call
    async def purge_all(self, topic: str, *, group: str, delayed: bool = True) -> int:
        """Settle every message of a topic for one consumer group, except those that a worker has started.

        Messages with timed leases are not delivered again, and are not counted.

        Args:
            topic: The topic.
            group: The consumer group that will not receive the messages.
            delayed: Also cancel the topic's delayed messages.

        Returns:
            The number of messages purged, including delayed ones. It may be too low if a leader changed meanwhile.

        Raises:
            CorgiError: "invalid-argument" if other consumer groups would lose delayed messages. Nothing is purged.
        """
        queues = await self._existing(topic, group)
        async with ending_tasks(self._shell, await self._route(topic), group):
            return await queues.purge(delayed=delayed)

    @write_call
    async def purge(self, topic: str, key: str | bytes, *, group: str, until: int | None = None) -> int:
        """Settle the messages of one queue for one consumer group.

        A message that is counted never starts afterwards. A running handler finishes, and is not retried. Messages
        with timed leases are not delivered again, and those of a worker that does not answer stay. Neither count.

        Args:
            topic: The topic.
            key: The queue's key.
            group: The consumer group that will not receive the messages.
            until: The offset of the last message to purge. By default, all are purged.

        Returns:
            The number of messages purged.
        """
        end = OFFSET_MAX if until is None else between(until, "until", 0, OFFSET_MAX)
        route, partition, name = await self._queue(topic, key)
        await check_group(self._shell, route, group_name(group), partition)
        async with ending_tasks(self._shell, route, group):
            return await self._purge(route, partition, name, group, end)

    async def _purge(self, route: TopicRoute, partition: int, name: bytes, group: str, end: int) -> int:
        by = self._shell.process_name[:NAME_CHARS_MAX]
        count, last, kept = 0, set[int](), set[int]()
        while True:
            reply = await self._find(route, partition, group, FOUND_MAX, name, stored=False)
            offsets = tuple([at for info in reply.found for at in info.offsets if at not in last and at <= end])
            if not offsets:
                return count
            request = SettleMessages(route.topic, partition, group_name(group), offsets, worker=by, cause=Cause.PURGE)
            stale = (await self._settle(route, request)).stale or ()
            count += len(offsets) - len(stale)
            kept.update(stale)
            last = kept.union(offsets)

    @write_call
    async def reopen(self, topic: str, partition: int, offsets: Sequence[int], *, group: str) -> None:
        """Deliver settled or dead-lettered messages again, to one consumer group only.

        Args:
            topic: The topic.
            partition: The partition of the messages.
            offsets: Their offsets.
            group: The consumer group.

        Raises:
            CorgiError: "offset-out-of-range" if some messages are not stored. The others have been reopened.
        """
        route = await self._route(topic)
        between(partition, "partition", 0, route.partitions - 1)
        given: object = offsets
        if isinstance(given, str | bytes) or not isinstance(given, Iterable):
            raise CorgiError("invalid-argument", f"offsets must be a list of integers, not {offsets!r:.100}")
        wanted = sorted({Offset(between(offset, "an offset", 0, OFFSET_MAX)) for offset in offsets})
        await check_group(self._shell, route, group_name(group), partition)
        await self._reopen(route, partition, wanted, group)

    async def _reopen(self, route: TopicRoute, partition: int, wanted: Sequence[Offset], group: str) -> None:
        refused: list[int] = []
        for at in range(0, len(wanted), FOUND_MAX):
            some, token = tuple(wanted[at : at + FOUND_MAX]), self._shell.token().encode()
            try:
                refused += (await self._reopen_once(route, partition, some, group, token)).refused
            except CorgiError as error:
                if error.code != "offset-out-of-range":
                    raise
                refused += some
        if refused:
            place = f"{route.name}/{partition}"
            text = f"{len(refused)} of {len(wanted)} messages are not stored in {place}, from {refused[0]} on"
            raise CorgiError("offset-out-of-range", text, hint="publish them again, for example with: corgi dlq replay")

    async def _reopen_once(
        self, route: TopicRoute, partition: int, offsets: tuple[Offset, ...], group: str, token: bytes
    ) -> SettleMessagesReply:
        by = self._shell.process_name[:NAME_CHARS_MAX]
        request = SettleMessages(
            route.topic, partition, group, (), reopened=offsets, worker=by, token=token, cause=Cause.CONSUMER
        )
        return await self._settle(route, request)

    async def page(
        self, topic: str, *, group: str, after: str | None = None, limit: int = 100
    ) -> Page[QueueDescription]:
        """Return a page of all queues with unsettled messages, in no particular order.

        After a change of leader, the queues of one partition can be listed again. In a topic with priorities, a key is
        listed once for each of its priorities.

        Args:
            topic: A topic with queues.
            group: The consumer group.
            after: The `next` of the previous page.
            limit: The maximum number of queues, up to 1,000.

        Raises:
            CorgiError: "unknown-topic".
        """
        between(limit, "limit", 1, FOUND_MAX)
        if (start := _CURSOR.fullmatch(str(after or "0-"))) is None:
            raise bad_cursor(after)
        route, partition, position = await self._route(topic), int(start[1]), bytes.fromhex(start[2])

        async def read(count: int, load: Load) -> Page[QueueDescription]:
            attempts = 0
            while True:
                attempts += 1
                found, following = await self._find_page(route, group, partition, position, count)
                described = await self._describe_all(route, found, load)
                if len(described) == len(found) or attempts == LIST_ATTEMPTS:
                    return Page([*described], following)

        return (await PageBudget().fit(limit, read))[1]

    async def _find_page(
        self, route: TopicRoute, group: str, partition: int, position: bytes, limit: int
    ) -> tuple[Sequence[tuple[QueueInfo, int]], str | None]:
        """Return the queues from a position on, each with its partition, and the cursor of the next page."""
        found: Sequence[tuple[QueueInfo, int]] = ()
        while partition < route.partitions and len(found) < limit:
            message = FindQueues(
                route.topic, partition, group_name(group), limit - len(found), after=position, stored=True
            )
            reply = await ask_for(self._shell, message, FindQueuesReply, group=int(route.groups[partition]))
            found = [*found, *[(info, partition) for info in reply.found]]
            partition, position = partition if reply.resume else partition + 1, reply.resume or b""
        return found, f"{partition}-{position.hex()}" if partition < route.partitions else None

    async def _describe_all(
        self, route: TopicRoute, found: Sequence[tuple[QueueInfo, int]], load: Load | None = None
    ) -> tuple[QueueDescription, ...]:
        firsts = await self._messages(route, [(partition, info.first) for info, partition in found], load, 0)
        return tuple([_described(info, first) for (info, _), first in zip(found, firsts, strict=True) if first])

    async def _route(self, topic: str) -> TopicRoute:
        route = await route_of(self._shell, topic_name(topic))
        check_queues(route.info.config, topic)
        return route

    async def _of(self, topic: str, group: str) -> GroupQueues:
        return GroupQueues(self._shell, group_name(group), await self._route(topic))

    async def _existing(self, topic: str, group: str, *, may_be_new: bool = False) -> GroupQueues:
        group = group_name(group)
        route = await self._route(topic)
        await check_group(self._shell, route, group, may_be_new=may_be_new)
        return GroupQueues(self._shell, group, route)

    async def _queue(self, topic: str, key: str | bytes) -> tuple[TopicRoute, int, bytes]:
        name = as_bytes(key, "key")
        if name is None:
            raise CorgiError("invalid-argument", "the key of a queue cannot be None")
        route = await self._route(topic)
        return route, route.keyed[name], name

    async def _settle(self, route: TopicRoute, message: SettleMessages) -> SettleMessagesReply:
        return await ask_for(self._shell, message, SettleMessagesReply, group=int(route.groups[message.partition]))

    async def _hot(self, route: TopicRoute, limit: int) -> Sequence[FindHotQueuesReply]:
        return await asyncio.gather(*[
            ask_for(self._shell, FindHotQueues(route.topic, partition, limit), FindHotQueuesReply, group=int(group))
            for partition, group in enumerate(route.groups)
        ])  # fmt: skip

    async def _find(
        self,
        route: TopicRoute,
        partition: int,
        group: str,
        limit: int,
        queue: bytes | None,
        budget_ms: int = 0,
        *,
        stored: bool = True,
    ) -> FindQueuesReply:
        message = FindQueues(
            route.topic, partition, group_name(group), limit, queue, budget_ms=budget_ms, stored=stored
        )
        return await ask_for(self._shell, message, FindQueuesReply, group=int(route.groups[partition]))

    async def _first_messages(
        self, route: TopicRoute, wanted: Sequence[tuple[int, int]]
    ) -> Sequence[Message[bytes] | None]:
        """Like ``_messages``, for as many as fit into a page."""
        fitted = await PageBudget().fit(len(wanted), lambda count, load: self._messages(route, wanted[:count], load))
        return fitted[1]

    async def _messages(
        self,
        route: TopicRoute,
        wanted: Sequence[tuple[int, int]],
        load: Load | None = None,
        value_bytes_max: int | None = None,
    ) -> Sequence[Message[bytes] | None]:
        """Fetch messages by (partition, offset), each batch once. A message that has been deleted is None."""
        found = await fetch_each(
            self._shell,
            lambda n: FetchTarget(route.name, route.topic, n, int(route.groups[n])),
            wanted,
            bytes_max=ONE_BATCH,
            committed=False,
            load=load,
            value_bytes_max=value_bytes_max,
        )
        return [found[place] for place in wanted]


async def count_messages(queues: Queues, topic: str, group: str) -> QueueStats:
    """Return `mq.queues.stats` without counting dead letters, which needs further permissions. Pass `mq.queues`."""
    return await (await queues._of(topic, group)).counts()


async def count_succeeded(queues: Queues, topic: str, group: str) -> tuple[int, bool] | None:
    """See ``GroupQueues.succeeded``. Pass `mq.queues`."""
    return await (await queues._of(topic, group)).succeeded()


async def checked_stats(queues: Queues, topic: str, group: str) -> tuple[QueueStats, bool]:
    """Return `mq.queues.stats`, and whether the user may count its dead letters. Pass `mq.queues`."""
    return await (await queues._of(topic, group)).checked_stats()


async def pause_check(queues: Queues, topic: str, group: str) -> Callable[[bytes | None], bool]:
    """Return a test of whether a key or its whole consumer group is paused. Pass `mq.queues`.

    A user who may list jobs can still be denied Describe on the group. Nothing counts as paused then.
    """
    try:
        controls = await queues.controls(topic, group=group)
    except CorgiError as error:
        if error.code != "permission-denied":
            raise
        return lambda _: False
    keys = frozenset(controls.paused_keys)
    return lambda key: controls.paused or key in keys


async def reopen_once(shell: Shell, topic: str, partition: int, offset: int, group: str, token: bytes) -> None:
    """Like `mq.queues.reopen` for one message. Later calls with this token do nothing, for a day."""
    queues = Queues(shell)
    await queues._reopen_once(await queues._route(topic), partition, (Offset(offset),), group, token)


@write_call
async def purge_with_leases(queues: Queues, topic: str, group: str, *, delayed: bool = True) -> int:
    """Like `mq.queues.purge_all`, but also purge the messages with timed leases. Pass `mq.queues`."""
    return await (await queues._of(topic, group)).purge(delayed=delayed, leased=True)


def _described(info: QueueInfo, first: Message[bytes]) -> QueueDescription:
    return QueueDescription(
        first.key, first.partition, info.count, first.timestamp, info.attempts, info.not_before_ms, info.worker
    )
