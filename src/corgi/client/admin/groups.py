"""``mq.groups``: list, describe, create, reset and delete consumer groups, and set their filters."""

import asyncio
import builtins
from collections.abc import Collection, Container, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

import msgspec

from corgi.base.errors import CorgiError
from corgi.base.ids import Offset, TopicId
from corgi.base.support.offset_ranges import count_from
from corgi.client.arguments import (
    Duration,
    StartAt,
    between,
    group_name,
    partition_numbers,
    seconds,
    start_at,
    topic_name,
)
from corgi.client.consume.options import check_queues
from corgi.client.core.names import with_pattern_hint
from corgi.client.messages import Message
from corgi.client.topics.api import Topics
from corgi.client.transport.requests import ask_each_node, ask_for, info_of, read_before_write, route_of
from corgi.client.transport.shell import Shell
from corgi.client.transport.write_calls import write_call
from corgi.wire.filter_messages import SetFilter, SetFilterReply
from corgi.wire.group_messages import (
    CursorInfo,
    DeleteGroup,
    DeleteGroupReply,
    DeleteIdleGroup,
    DeleteIdleGroupReply,
    DescribeGroup,
    DescribeGroupReply,
    ListGroups,
    ListGroupsReply,
    ListIdleGroups,
    ListIdleGroupsReply,
    ResetGroup,
    ResetGroupReply,
    Sessions,
    SessionsReply,
    SettledInfo,
)
from corgi.wire.messages import Metadata, MetadataReply, TopicInfo, WireMessage
lazy from corgi.base.topics.filters import FilterRules, StoredRules, filter_of, filters_in
lazy from corgi.base.topics.part_names import continues_bookkeeping
lazy from corgi.client.admin.queue_controls import GroupQueues
lazy from corgi.client.transport.fetching import FetchTarget, Piece, fetch_first

ResetTo = StartAt
HIDDEN_MAX = 1_000  # a larger lag is not checked for invisible records
CHECKS_AT_ONCE = 20
LACKING_MAX = 20  # stop checking after this many partitions turn out to have real lag
CHECK_TIMEOUT_S = 1.0  # time limit for all those checks
OLDEST_MAX = 100
KEY_BYTES_MAX = 1_024


class GroupSummary(msgspec.Struct, frozen=True):
    """A consumer group, as returned by ``mq.groups.list``.

    Attributes:
        name: The group's name.
        members: The number of members.
        topics: The topics that it consumes.
        slices: The number of slices per partition.
        coordinator: The node that coordinates the group, or 0 if there is none at the moment.
        kind: "native"; "classic" or "share" for Kafka clients; or "queues" if messages are settled individually.
    """

    name: str
    members: int
    topics: tuple[str, ...]
    slices: int
    coordinator: int
    kind: str


class GroupMember(msgspec.Struct, frozen=True):
    """A live member of a consumer group. ``silent_ms`` is the time since its last heartbeat."""

    member: str
    instance: str
    client: str
    topics: tuple[str, ...]
    silent_ms: int


class GroupUnit(msgspec.Struct, frozen=True):
    """A consumer group's position in one partition, or in one slice of it.

    Attributes:
        member: The owner, or "" if unassigned.
        checkpoint: The committed offset, that of the next message to process. -1 before the first commit.
        ahead: The number of completed messages above the checkpoint.
        start: The partition's first offset.
        end: The partition's end offset.
        lag: The number of offsets not yet completed, without those that are `waiting`. With slices, it includes other
            slices' messages above the checkpoint.
        waiting: The jobs that are postponed and not due yet, such as suspended flows.
        backlog_from: All uncompleted messages before this offset are waiting. 0 if none is postponed.
    """

    topic: str
    partition: int
    slice: int
    member: str
    owner_epoch: int
    checkpoint: int
    ahead: int
    start: int
    end: int
    lag: int
    metadata: str
    committed_ms: int
    waiting: int = 0
    backlog_from: int = 0


class GroupDelivery(msgspec.Struct, frozen=True):
    """A member's delivery session on a node. ``mode`` is "push" at the tail and "pull" while catching up."""

    node: int
    member: str
    topic: str
    partition: int
    mode: str
    offset: int
    behind: int
    credit: int
    batches: int
    bytes: int
    switches: int


class GroupDescription(msgspec.Struct, frozen=True):
    """A consumer group, as returned by ``mq.groups.describe``.

    Attributes:
        kind: As in ``GroupSummary``.
        state: "empty", "stable", or "rebalancing" while a unit is moving to another member.
        epoch: The assignment epoch. For a classic group, its generation.
        members: The live members.
        units: The position in each partition or slice.
        deliveries: The members' delivery sessions.
    """

    name: str
    kind: str
    state: str
    epoch: int
    slices: int
    members: tuple[GroupMember, ...]
    units: tuple[GroupUnit, ...]
    deliveries: tuple[GroupDelivery, ...]

    @property
    def lag(self) -> int:
        """The total consumer lag: the sum over partitions of the lag of the slowest slice."""
        worst: dict[tuple[str, int], int] = {}
        for unit in self.units:
            place = (unit.topic, unit.partition)
            worst[place] = max(worst.get(place, 0), unit.lag)
        return sum(worst.values())

    @property
    def waiting(self) -> int:
        """The jobs that are postponed and not due yet. They are not part of the lag."""
        return sum(unit.waiting for unit in self.units)


class OldestMessage(NamedTuple):
    """The first message that a consumer group has not completed in one partition, and that is not waiting.

    Attributes:
        timestamp: The message's timestamp, in ms since the Unix epoch.
        key: Its key, or None if it has none or one of more than 1 KiB.
    """

    topic: str
    partition: int
    offset: int
    timestamp: int
    key: bytes | None


class Groups:
    """Administration of consumer groups, available as ``mq.groups``. Each ``timeout`` includes retries."""

    def __init__(self, shell: Shell, topics: Topics) -> None:
        self._shell = shell
        self._topics = topics
        self._topic_names: dict[int, str] = {}  # by id, as of the last request for all topics

    async def list(self, *, timeout: Duration = "10s") -> builtins.list[GroupSummary]:
        """Return all consumer groups, sorted by name.

        Args:
            timeout: How long to wait for the cluster's answer.
        """
        timeout_s = seconds(timeout, "timeout")
        message = ListGroups(int(timeout_s * 1000))
        reply = await ask_for(self._shell, message, ListGroupsReply, timeout_s=timeout_s)
        found = {group.name: group for group in reply.groups}
        if any(group.kind in ("queues", "share") for group in reply.groups):
            for response in await ask_each_node(self._shell, message, ListGroupsReply):
                # Only the coordinator knows the members of a share group.
                found.update(
                    {group.name: group for group in response.groups if group.kind == "share" and group.members}
                )
        return [GroupSummary(g.name, g.members, g.topics, g.slices, int(g.coordinator), g.kind) for g in found.values()]

    async def describe(self, name: str, *, timeout: Duration = "10s") -> GroupDescription:
        """Return a group's members, committed offsets, lag and delivery sessions.

        Args:
            name: The consumer group.
            timeout: How long to wait for the cluster.

        Raises:
            CorgiError: "unknown-group".
        """
        group_name(name)
        timeout_s = seconds(timeout, "timeout")
        message = DescribeGroup(name, int(timeout_s * 1000))
        reply = await ask_for(
            self._shell,
            message,
            DescribeGroupReply,
            group=self._shell.core.routing.home(name),
            timeout_s=timeout_s,
        )
        sessions = await ask_each_node(self._shell, Sessions(name), SessionsReply)
        topics = await self._topics_by_id(_topic_ids(reply, sessions))
        names = {topic: info.name for topic, info in topics.items()}
        living = {m.member for m in reply.members}
        members = [GroupMember(m.member, m.instance, m.client, m.topics, m.silent_ms) for m in reply.members]
        units = [_unit(cursor, names, living) for cursor in reply.cursors]
        units = [unit for unit in units if not continues_bookkeeping(name, unit.topic, unit.slice)]
        units += [_settled(one, names) for one in reply.settled]
        hidden = await self._hidden(units, {info.name: info for info in topics.values()})
        units = [msgspec.structs.replace(unit, lag=0) if unit in hidden else unit for unit in units]
        deliveries = [
            GroupDelivery(
                int(response.node), s.member, names.get(s.topic, str(s.topic)), s.partition, s.mode, s.offset, s.behind,
                s.credit, s.batches, s.bytes, s.switches,
            )
            for response in sessions
            for s in response.sessions
        ]  # fmt: skip
        return GroupDescription(
            name,
            reply.kind,
            reply.state,
            reply.epoch,
            reply.slices,
            tuple(members),
            tuple(sorted(units, key=lambda unit: (unit.topic, unit.partition, unit.slice))),
            tuple(sorted(deliveries, key=lambda one: (one.topic, one.partition, one.member, one.node))),
        )

    async def oldest(
        self, group: str | GroupDescription, *, limit: int = OLDEST_MAX, known: Iterable[OldestMessage] = ()
    ) -> builtins.list[OldestMessage]:
        """Return the first uncompleted message of each partition that lags, oldest first.

        Partitions that the user may not read, or that an open transaction blocks, are left out.

        Args:
            group: The group's name, or its description.
            limit: Examine only this many partitions, those with the highest lag. At most 100.
            known: An earlier result. Messages that are in it are not read again.

        Raises:
            CorgiError: "unknown-group".
        """
        between(limit, "limit", 1, OLDEST_MAX)
        described = group if isinstance(group, GroupDescription) else await self.describe(group)
        late = sorted([unit for unit in described.units if unit.lag], key=lambda unit: -unit.lag)[:limit]
        cached = {one[:3]: one for one in known}
        units = {(unit.topic, unit.partition, _first_offset(unit)): unit for unit in late}
        found = {cached[place] for place in units if place in cached}
        if unread := [unit for place, unit in units.items() if place not in cached]:
            reply = await ask_for(self._shell, Metadata(tuple({unit.topic for unit in unread})), MetadataReply)
            topics = {info.name: info for info in reply.topics if not info.error}
            pieces = await asyncio.gather(*[self._first(u, topics[u.topic]) for u in unread if u.topic in topics])
            found.update([_oldest(piece.messages[0]) for piece in pieces if piece.messages])
        return sorted(found, key=lambda one: (one.timestamp, one[:3]))

    @write_call
    async def reset(
        self,
        name: str,
        topic: str,
        to: ResetTo,
        *,
        partitions: Iterable[int] | None = None,
        timeout: Duration = "10s",
    ) -> dict[int, int]:
        """Reset a group's committed offsets in a topic.

        This works while members are consuming: they lose their partitions and get them back after the reset. A classic
        group must be empty, because Kafka clients would not notice the reset.

        Args:
            name: The consumer group.
            topic: The topic.
            to: "earliest", "latest", an aware datetime, an offset, or {partition: offset}. An offset must be between 0
                and the partition's end.
            partitions: The partitions to reset. Defaults to all, or to the keys of ``to``.
            timeout: How long to wait for the cluster.

        Returns:
            The new offset of each partition.

        Raises:
            CorgiError: "unknown-group", "unknown-topic", "unknown-partition", "offset-out-of-range" or
                "group-not-empty". After "timeout" or "outcome-unknown", the reset may still take effect.
        """
        group_name(name)
        timeout_s = seconds(timeout, "timeout")
        info = await read_before_write(self._shell, info_of(self._shell, topic_name(topic)), timeout_s)
        offsets = await read_before_write(self._shell, self._resolve_offsets(info, to, partitions), timeout_s)
        entries = tuple([(TopicId(info.topic), number, Offset(offset)) for number, offset in offsets.items()])
        message = ResetGroup(name, entries, int(timeout_s * 1000), self._shell.token())
        await ask_for(
            self._shell, message, ResetGroupReply, group=self._shell.core.routing.home(name), timeout_s=timeout_s
        )
        return offsets

    async def idle(self, idle_for: Duration, *, timeout: Duration = "10s") -> dict[str, int]:
        """Return the groups that have had no members and no commits for some time, each with its idle time in ms.

        A group is never idle if it consumes queues, has a filter, or has offsets in a retry topic, a dead-letter topic,
        a mirror's copy or a frozen topic.

        Args:
            idle_for: The minimum idle time, such as "30d".
            timeout: How long to wait for the cluster.
        """
        timeout_s = seconds(timeout, "timeout")
        message = ListIdleGroups(_idle_ms(idle_for, "idle_for"), int(timeout_s * 1000))
        reply = await ask_for(self._shell, message, ListIdleGroupsReply, timeout_s=timeout_s)
        return dict(sorted([(group.name, group.idle_ms) for group in reply.groups]))

    @write_call
    async def delete(self, name: str, *, if_idle_for: Duration | None = None, timeout: Duration = "10s") -> None:
        """Delete a group that has no members, along with its committed offsets and its filters.

        Args:
            name: The consumer group.
            if_idle_for: Raise "group-not-empty" unless the group has been `idle` for so long.
            timeout: How long to wait for the cluster.

        Raises:
            CorgiError: "unknown-group" or "group-not-empty". After "outcome-unknown", offsets may have been deleted.
        """
        group_name(name)
        timeout_s = seconds(timeout, "timeout")
        timeout_ms = int(timeout_s * 1000)
        message: DeleteGroup | DeleteIdleGroup = DeleteGroup(name, timeout_ms)
        reply_type: type[WireMessage] = DeleteGroupReply
        if if_idle_for is not None:
            message = DeleteIdleGroup(name, _idle_ms(if_idle_for, "if_idle_for"), timeout_ms)
            reply_type = DeleteIdleGroupReply
        await ask_for(
            self._shell,
            message,
            reply_type,
            group=self._shell.core.routing.home(name),
            timeout_s=timeout_s,
            ok_if_repeated="unknown-group",
            unknown_if_repeated="group-not-empty",
        )

    @write_call
    async def create(self, name: str, topic: str) -> None:
        """Create a group of queue workers in a topic, so that you can pause or purge it before its first worker.

        Its backlog is every stored message. Nothing changes if the group exists there.

        Args:
            name: The consumer group.
            topic: A topic with queues.

        Raises:
            CorgiError: "unknown-topic", or "invalid-argument" for a topic without queues.
        """
        name, route = group_name(name), await route_of(self._shell, topic_name(topic))
        check_queues(route.info.config, topic)
        await GroupQueues(self._shell, name, route).create()

    @write_call
    async def set_filter(self, name: str, topic: str, filter: FilterRules, *, timeout: Duration = "10s") -> None:
        """Give a group only the messages of a topic whose headers match, and replace any filter that it has there.

        The group need not exist yet. A first filter also applies to the group's backlog, and a changed one to the
        messages that follow. The group never receives what a filter has left out, unless it is reset.

        Args:
            name: The consumer group.
            topic: The topic.
            filter: The values that each header may have, such as ``{"type": ["order.paid", "refund.*"]}``. Every
                header must match. A final ``*`` makes a prefix; ``{"exact": "5*"}`` and ``{"prefix": "5*"}`` take
                their text literally. The limit is 1,024 bytes of JSON.
            timeout: How long to wait for the cluster.

        Raises:
            CorgiError: "invalid-argument", "unknown-topic" or "topic-mirrored".
        """
        await self._store_filter(name, topic, filter_of(filter).text, timeout)

    @write_call
    async def remove_filter(self, name: str, topic: str, *, timeout: Duration = "10s") -> None:
        """Give a group all further messages of a topic. This succeeds also if it has no filter there.

        Args:
            name: The consumer group.
            topic: The topic.
            timeout: How long to wait for the cluster.

        Raises:
            CorgiError: "unknown-topic" or "topic-mirrored".
        """
        await self._store_filter(name, topic, None, timeout)

    async def get_filter(self, name: str, topic: str, *, timeout: Duration = "10s") -> StoredRules | None:
        """Return a group's filter in a topic, with a list of values for each header, or None if it has none.

        Args:
            name: The consumer group.
            topic: The topic.
            timeout: How long to wait for the cluster.

        Raises:
            CorgiError: "unknown-topic".
        """
        group_name(name)
        message = Metadata((topic_name(topic),), confirm=True)
        reply = await ask_for(self._shell, message, MetadataReply, timeout_s=seconds(timeout, "timeout"))
        info = next((info for info in reply.topics if not info.error), None) or await info_of(self._shell, topic)
        found = filters_in(info.config).get(name)
        return None if found is None else found.rules

    async def filters(self, name: str, *, timeout: Duration = "10s") -> dict[str, StoredRules]:
        """Return all filters of a group, by topic.

        Args:
            name: The consumer group.
            timeout: How long to wait for the cluster.
        """
        group_name(name)
        message = Metadata(None, confirm=True)
        reply = await ask_for(self._shell, message, MetadataReply, timeout_s=seconds(timeout, "timeout"))
        return {info.name: found.rules for info in reply.topics if (found := filters_in(info.config).get(name))}

    async def _store_filter(self, name: str, topic: str, text: str | None, timeout: Duration) -> None:
        """The coordinator gets the request, so that it knows the filter if the group is deleted next."""
        group_name(name)
        timeout_s = seconds(timeout, "timeout")
        message = SetFilter(name, topic_name(topic), text, int(timeout_s * 1000))
        home = self._shell.core.routing.home(name)
        try:
            await ask_for(self._shell, message, SetFilterReply, group=home, timeout_s=timeout_s)
        except CorgiError as error:
            raise with_pattern_hint(error, topic) from None

    async def _topics_by_id(self, wanted: Collection[int]) -> dict[int, TopicInfo]:
        """Return the metadata of these topics. All topics are requested only if a name is not known yet."""
        if all(topic in self._topic_names for topic in wanted):
            reply = await ask_for(self._shell, Metadata(tuple([self._topic_names[t] for t in wanted])), MetadataReply)
        else:
            reply = await ask_for(self._shell, Metadata(None), MetadataReply)
            self._topic_names = {int(info.topic): info.name for info in reply.topics if not info.error}
        return {int(info.topic): info for info in reply.topics if not info.error and info.topic in wanted}

    async def _hidden(self, units: Sequence[GroupUnit], topics: Mapping[str, TopicInfo]) -> set[GroupUnit]:
        """Return the units whose lag consists only of transaction markers and aborted records.

        Checking a unit with real lag costs one fetched batch, so the number of checks is limited.
        """
        small = [unit for unit in units if 0 < unit.lag <= HIDDEN_MAX and not unit.ahead and unit.topic in topics]
        small.sort(key=lambda unit: unit.lag)
        found: set[GroupUnit] = set()
        with suppress(TimeoutError):
            async with asyncio.timeout(CHECK_TIMEOUT_S):
                for at in range(0, len(small), CHECKS_AT_ONCE):
                    if at - len(found) >= LACKING_MAX:
                        break
                    some = small[at : at + CHECKS_AT_ONCE]
                    verdicts = await asyncio.gather(*[self._is_hidden(unit, topics[unit.topic]) for unit in some])
                    found.update([unit for unit, hidden in zip(some, verdicts, strict=True) if hidden])
        return found

    async def _is_hidden(self, unit: GroupUnit, info: TopicInfo) -> bool:
        """Return whether all offsets after the checkpoint are invisible to consumers."""
        try:
            piece = await self._first(unit, info)
        except CorgiError:
            return False
        return not piece.messages and piece.onward >= unit.end

    async def _first(self, unit: GroupUnit, info: TopicInfo) -> Piece:
        """Read from the checkpoint up to the first visible message. Raises only retryable errors."""
        place = FetchTarget(info.name, TopicId(info.topic), unit.partition, int(info.groups[unit.partition]))
        return await fetch_first(self._shell, place, _first_offset(unit), unit.end)

    async def _resolve_offsets(self, info: TopicInfo, to: ResetTo, partitions: Iterable[int] | None) -> dict[int, int]:
        """Resolve ``to`` into an offset per partition. Raises "invalid-argument" or "unknown-partition"."""
        numbers = range(len(info.groups)) if partitions is None else partition_numbers(partitions)
        if isinstance(to, Mapping):
            if partitions is not None and set(to) != set(numbers):
                raise CorgiError("invalid-argument", "the partitions in 'to' differ from those in 'partitions'")
            numbers = partition_numbers(to, "to")
        for number in numbers:
            if not 0 <= number < len(info.groups):
                problem = f"the topic {info.name!r} has partitions 0 to {len(info.groups) - 1}, not {number}"
                raise CorgiError("unknown-partition", problem)
        start_at(to)  # validation only
        if isinstance(to, Mapping):
            return {number: to[number] for number in numbers}
        if isinstance(to, int):
            return dict.fromkeys(numbers, to)
        found = await self._topics.offsets(info.name, to)
        return {number: found[number] for number in numbers}


def _first_offset(unit: GroupUnit) -> int:
    return max(unit.checkpoint, unit.start, unit.backlog_from)


def _oldest(message: Message[bytes]) -> OldestMessage:
    key = message.key if len(message.key or b"") <= KEY_BYTES_MAX else None
    return OldestMessage(message.topic, message.partition, message.offset, message.timestamp, key)


def _idle_ms(duration: Duration, name: str) -> int:
    return max(round(seconds(duration, name) * 1000), 1)


def _topic_ids(reply: DescribeGroupReply, sessions: Sequence[SessionsReply]) -> set[int]:
    delivered = {session.topic for response in sessions for session in response.sessions}
    return {*delivered, *[one.topic for one in reply.cursors], *[one.topic for one in reply.settled]}


def _settled(one: SettledInfo, names: Mapping[int, str]) -> GroupUnit:
    """Describe a partition whose messages are settled individually."""
    ahead = int(one.end) - int(one.done_to) - one.left
    return GroupUnit(
        names.get(one.topic, str(one.topic)), one.partition, 0, ", ".join(one.workers), 0, int(one.done_to), ahead,
        int(one.start), int(one.end), one.left - one.waiting, "", 0, one.waiting, int(one.backlog_from),
    )  # fmt: skip


def _unit(cursor: CursorInfo, names: Mapping[int, str], living: Container[str]) -> GroupUnit:
    ahead = count_from(cursor.ranges, cursor.start)
    done_to = max(cursor.offset, cursor.start)
    return GroupUnit(
        names.get(cursor.topic, str(cursor.topic)),
        cursor.partition,
        cursor.slice,
        cursor.member if cursor.member in living else "",
        cursor.owner_epoch,
        int(cursor.offset),
        ahead,
        int(cursor.start),
        int(cursor.end),
        max(int(cursor.end) - done_to - ahead, 0),
        cursor.metadata,
        cursor.log_time_ms,
    )
