"""The ``Source`` for another Corgi cluster, over the native protocol. A lane is a Paxos group.

A partition loses acknowledged messages in only two ways. A restore or recovery starts a new incarnation, which is part
of each topic's ID here. And a topic with durability=memory can lose its end, which shows in the leader epochs.
"""

import asyncio
from collections.abc import Iterator, Mapping, Sequence

from corgi.base import errors
from corgi.base.batches.batch import HEADER_BYTES, parse_header
from corgi.base.cluster.incarnation import UPGRADED
from corgi.base.errors import CorgiError, error_from_number
from corgi.base.ids import RESERVED_NAMES, Offset, TopicId
from corgi.base.mirroring import handover, mirrors
from corgi.base.mirroring.mirrors import CopiedCursor
from corgi.client.admin.health import linked_nodes
from corgi.client.admin.mirrors import describe_handovers, unfreeze
from corgi.client.corgi import Corgi
from corgi.client.topics.api import COMPACTED, END, START
from corgi.client.transport import known_nodes
from corgi.client.transport.requests import ask_for, ask_for_payload
from corgi.mirror.job_feed import JobFeed
from corgi.mirror.source import (
    Acl,
    Bounds,
    Fetched,
    Freezer,
    Groups,
    JobSource,
    Leader,
    Place,
    Position,
    Settings,
    SourceTopic,
)
from corgi.mirror.user_directory import UserDirectory
from corgi.wire.group_messages import Cursors, CursorsReply, ListGroups, ListGroupsReply
from corgi.wire.messages import (
    AlterTopic,
    Fetch,
    FetchReply,
    ListOffsets,
    ListOffsetsReply,
    Metadata,
    MetadataReply,
    TopicInfo,
    TopicReply,
)
from corgi.wire.mirror_messages import DescribeMirror, DescribeMirrorReply, HandoverInfo
from corgi.wire.page_messages import ReadCursorPage, ReadCursorPageReply

PARTITIONS_PER_REQUEST = 1000


class CorgiSource:
    """A Corgi cluster, read through the client ``mq``, which the caller closes."""

    def __init__(self, mq: Corgi, address: str) -> None:
        self._address = address
        self._mq = mq
        self._shell = mq._shell
        self._infos: dict[str, TopicInfo] = {}
        self._deleted: set[str] = set()  # the origins of unlisted copies, so that each is asked for only once

    @property
    def address(self) -> str:
        """The given URL or, once all its nodes have been replaced, that of the current nodes."""
        known = known_nodes.lookup(self._mq.endpoint.addresses)
        if known is None or known.cluster != self._mq.cluster or not known.has_moved:
            return self._address
        scheme = self._address.partition("://")[0]
        return f"{scheme}://{','.join(map(str, sorted(known.addresses.values())))}"

    @property
    def jobs(self) -> JobSource:
        return self

    @property
    def freezer(self) -> Freezer:
        return self

    @property
    def history(self) -> str:
        return self._shell.core.routing.history

    def freeze_of(self, topic: SourceTopic) -> tuple[str, str]:
        settings = self._info(topic).settings
        return settings.freeze, settings.freeze_for

    async def freeze(self, topic: SourceTopic, stage: str, successor: str) -> None:
        if self._info(topic).settings.is_following:
            raise CorgiError("topic-mirrored", "the source's topic is itself a copy")
        self.check_same([topic])
        settings: dict[str, str | None] = {handover.FREEZE: stage, handover.FREEZE_FOR: successor}
        await ask_for(self._shell, AlterTopic(self._info(topic).name, 0, settings), TopicReply)

    async def unfreeze(self, topic: SourceTopic) -> None:
        await unfreeze(self._shell, self._info(topic).name)

    async def handovers(self, topics: Sequence[SourceTopic]) -> dict[Place, HandoverInfo]:
        names = {_number(topic): topic.name for topic in topics}
        found = await describe_handovers(self._shell, map(self._info, topics))
        return {(names[topic], partition): one for (topic, partition), one in found.items()}

    async def spooling_nodes(self, topics: Sequence[SourceTopic]) -> dict[int, int | None]:
        if not any(self._info(topic).settings.is_available for topic in topics):
            return {}
        found: dict[int, int | None] = dict.fromkeys(node.node for node in await linked_nodes(self._mq))
        found |= {reply.node: round(reply.counters.get("spool_messages", 0)) for reply in await self._mq.status()}
        return {node: count for node, count in found.items() if count != 0}

    async def resetting_groups(self) -> Sequence[str]:
        return (await ask_for(self._shell, ListGroups(), ListGroupsReply)).resetting

    async def busy_groups(self) -> list[str]:
        return [group.name for group in await self._mq.groups.list() if group.members and group.kind != "share"]

    async def has_deleted(self, copy: TopicInfo) -> bool:
        """A topic that the login may not see is not listed either, but a request by its id is denied."""
        number = mirrors.primary_topic_id(copy.config)
        if number is None:
            return False
        try:
            await ask_for(self._shell, DescribeMirror(((TopicId(number), 0),)), DescribeMirrorReply)
        except CorgiError as error:
            return error.code == "unknown-topic" and self._is_source_of(copy)
        return False

    async def hidden(self, copies: Sequence[TopicInfo]) -> list[str]:
        own = {copy.settings.mirror_origin: copy for copy in copies if self._is_source_of(copy)}
        deleted = self._deleted & own.keys()
        deleted |= {origin for origin, copy in own.items() if origin not in deleted and await self.has_deleted(copy)}
        self._deleted = deleted
        return [copy.name for origin, copy in own.items() if origin not in deleted]

    def _is_source_of(self, copy: TopicInfo) -> bool:
        return handover.source_history(copy.config) == self.history

    def _info(self, topic: SourceTopic) -> TopicInfo:
        info = self._infos.get(topic.name)
        if info is None or info.topic != _number(topic):
            raise CorgiError("unknown-topic", f"the source has deleted {topic.name}")
        return info

    def users(self) -> UserDirectory:
        return UserDirectory(self._shell)

    def job_feed(self, lane: int) -> JobFeed:
        return JobFeed(self._shell, lane)

    def topic_id(self, topic: SourceTopic) -> TopicId:
        return _number(topic)

    def deletes_settled(self, name: str) -> bool:
        info = self._infos.get(name)
        return info is not None and bool(info.settings.settling_groups)

    async def cleaned_ends(self, partitions: Sequence[Position]) -> dict[Place, int]:
        async def read(lane: int, some: Sequence[Position]) -> dict[Place, int]:
            starts, cleaned = await asyncio.gather(
                self._offsets(lane, some, START), self._offsets(lane, some, COMPACTED)
            )
            return {one.place: max(start, end) for one, start, end in zip(some, starts, cleaned, strict=True)}

        parts = await asyncio.gather(*[read(lane, some) for lane, some in _requests(partitions)])
        return {place: end for part in parts for place, end in part.items()}

    async def group_kinds(self) -> dict[str, str]:
        return {group.name: group.kind for group in await self._mq.groups.list()}

    def check_same(self, topics: Sequence[SourceTopic]) -> None:
        incarnation = self._shell.core.routing.incarnation
        if any(topic.id != _topic_id(_number(topic), incarnation) for topic in topics):
            raise CorgiError("mirror-source-failed", "the source cluster was replaced")

    async def topics(self) -> dict[str, SourceTopic]:
        reply = await ask_for(self._shell, Metadata(None, confirm=True), MetadataReply)
        self._infos = {info.name: info for info in reply.topics if not info.error and info.name not in RESERVED_NAMES}
        return {
            name: SourceTopic(
                name,
                handover.CORGI_CLUSTER + reply.cluster,  # its Kafka listener is another source, with other topic IDs
                _topic_id(info.topic, reply.incarnation),
                tuple(
                    [Leader(group, reply.groups[group].term if info.settings.in_memory else 0) for group in info.groups]
                ),
            )
            for name, info in self._infos.items()
        }

    async def settings(self, names: Sequence[str], replicas: int) -> Mapping[str, Settings]:
        return {name: _settings(self._infos[name], replicas) for name in names if name in self._infos}

    async def fetch(
        self, lane: int, positions: Sequence[Position], bytes_max: int, wait_s: float
    ) -> dict[Place, Fetched]:
        positions = positions[:PARTITIONS_PER_REQUEST]
        wanted = tuple([(_number(one.topic), one.partition, Offset(one.offset), bytes_max) for one in positions])
        answer, payload = await ask_for_payload(self._shell, Fetch(int(wait_s * 1000), 1, bytes_max, wanted), lane)
        if not isinstance(answer, FetchReply) or not len(wanted) == len(answer.partitions) == len(answer.stable):
            raise CorgiError("malformed-frame", "unexpected response to Fetch")
        incarnation = self._shell.core.routing.incarnation
        found, at = {}, 0
        for one, (error, end, start, lengths), onward, stable in zip(
            positions, answer.partitions, answer.onward, answer.stable, strict=True
        ):
            records, at = memoryview(payload)[at : at + sum(lengths)], at + sum(lengths)
            if one.topic.id != _topic_id(_number(one.topic), incarnation):
                found[one.place] = Fetched(problem="the source cluster was replaced")
            elif error:
                problem = f"the source answers {error_from_number(error).code}"
                found[one.place] = Fetched(problem=problem, out_of_range=error == errors.OFFSET_OUT_OF_RANGE)
            else:
                found[one.place] = Fetched(
                    Bounds(start, stable, end), records, (), onward if onward > one.offset else -1
                )
        return found

    async def bounds(self, partitions: Sequence[Position]) -> dict[Place, Bounds]:
        found = {}
        for lane, some in _requests(partitions):
            starts, ends = await self._offsets(lane, some, START), await self._offsets(lane, some, END)
            tails = await self.fetch(
                lane, [one._replace(offset=end) for one, end in zip(some, ends, strict=True)], 1, 0
            )
            for one, start, end in zip(some, starts, ends, strict=True):
                if tails[one.place].problem:
                    raise CorgiError("mirror-source-failed", tails[one.place].problem)
                found[one.place] = Bounds(start, min(end, tails[one.place].bounds.stable), end)
        return found

    async def truncated(self, positions: Sequence[Position]) -> dict[Place, bool]:
        found = {}
        for one in positions:
            info = self._infos.get(one.topic.name)
            found[one.place] = bool(info and info.settings.in_memory and one.epoch >= 0 and await self._lost_end(one))
        return found

    async def groups(self) -> Groups:
        """A share group can have offsets too, from members of another kind."""
        return Groups(sorted(group.name for group in await self._mq.groups.list()), [])

    async def cursors(self, group: str, *, stable: bool) -> list[tuple[Place, CopiedCursor]]:
        names = {info.topic: name for name, info in self._infos.items()}
        return [
            ((names[one.topic], one.partition), CopiedCursor(group, one.slice, one.offset, one.ranges, one.metadata))
            for one in (await ask_for(self._shell, Cursors(group), CursorsReply)).cursors
            if one.offset >= 0 and one.topic in names
        ]

    async def cursor_page(self, place: Place, cursor: CopiedCursor, name: str) -> bytes:
        topic, partition = place
        if (info := self._infos.get(topic)) is None:
            raise CorgiError("mirror-source-failed", f"the source no longer lists the topic {topic!r}")
        request = ReadCursorPage(cursor.group, info.topic, partition, cursor.slice, name)
        return (await ask_for(self._shell, request, ReadCursorPageReply, group=info.groups[partition])).page

    async def acls(self) -> list[Acl]:
        return [Acl(f"the user {user.name} and its permissions") for user in await self._mq.users.list()]

    async def _offsets(self, lane: int, partitions: Sequence[Position], time: int) -> list[int]:
        request = ListOffsets(tuple([(_number(one.topic), one.partition, time) for one in partitions]))
        reply = await ask_for(self._shell, request, ListOffsetsReply, group=lane)
        for error, _, _ in reply.partitions:
            if error:
                raise CorgiError("mirror-source-failed", f"the source answers {error_from_number(error).code}")
        return [offset for _, offset, _ in reply.partitions]

    async def _lost_end(self, position: Position) -> bool:
        """Return whether the last copied offset is gone, or now belongs to a batch of another leader."""
        bounds = (await self.bounds([position]))[position.place]
        if not bounds.start < position.offset <= bounds.end:
            return position.offset > bounds.end
        lane, last = position.topic.leaders[position.partition].lane, position._replace(offset=position.offset - 1)
        fetched = (await self.fetch(lane, [last], 1, 0))[position.place]
        if fetched.problem:
            raise CorgiError("mirror-source-failed", fetched.problem)
        if len(fetched.records) < HEADER_BYTES:
            return False
        header = parse_header(fetched.records)
        return header.base_offset < position.offset and header.leader_epoch != position.epoch


def _requests(partitions: Sequence[Position]) -> Iterator[tuple[int, list[Position]]]:
    """Divide partitions into those of one request each, and yield them with their lane."""
    lanes: dict[int, list[Position]] = {}
    for one in partitions:
        lanes.setdefault(one.topic.leaders[one.partition].lane, []).append(one)
    for lane, every in lanes.items():
        for at in range(0, len(every), PARTITIONS_PER_REQUEST):
            yield lane, every[at : at + PARTITIONS_PER_REQUEST]


def _topic_id(topic: TopicId, incarnation: str | None) -> str:
    """Return an ID that stays the same when a cluster of an earlier release acquires its incarnation."""
    return f"{topic}.{'' if not incarnation or incarnation.startswith(UPGRADED) else incarnation}"


def _number(topic: SourceTopic) -> TopicId:
    return TopicId(int(topic.id.partition(".")[0]))


def _settings(info: TopicInfo, replicas: int) -> Settings:
    of_its_mirror = (mirrors.STATE, *mirrors.LINK, *mirrors.LABELS, handover.HANDOVER, *handover.SETTINGS)
    values = {key: value for key, value in info.config.items() if key not in of_its_mirror}
    own = values.pop("replicas", None)
    dropped = () if own is None else (f"replicas={own}: the copy has this cluster's {replicas} replicas",)
    return Settings(values, dropped, anchor=info.groups[0])
