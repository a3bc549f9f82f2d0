"""The cluster that a mirror writes to."""

import asyncio
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import NamedTuple

import msgspec

from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError, error_from_number
from corgi.base.ids import TopicId
from corgi.base.limits import KIB, MIB
from corgi.base.mirroring import mirrors
from corgi.base.mirroring.job_state import JobEntry
from corgi.base.mirroring.mirrors import CopiedCursor, MirrorEntry
from corgi.client.admin.mirrors import describe_handovers, describe_partitions
from corgi.client.transport.requests import ask_for
from corgi.client.transport.shell import Shell
from corgi.mirror.denied_topics import write_apart_if_denied
from corgi.mirror.job_feed import JobFeed, write_entries
from corgi.mirror.user_directory import UserDirectory
from corgi.wire.group_messages import ListGroups, ListGroupsReply
from corgi.wire.messages import AlterTopic, CreateTopic, DeleteTopic, Metadata, MetadataReply, TopicInfo, TopicReply
from corgi.wire.mirror_messages import GROUPS_MAX, MirrorInfo, WriteMirror, WriteMirrorReply
from corgi.wire.page_messages import StoreCursorPage, StoreCursorPageReply

REQUEST_BYTES = 2 * MIB  # of batches, unless one entry has more
TABLE_BYTES = 512 * KIB  # of encoded entries


class Write(NamedTuple):
    """An entry, the Paxos group of its partition, and its batches with their number and that of their records."""

    group: int
    entry: MirrorEntry
    data: Buffer = b""
    batches: int = 0
    records: int = 0


class Target:
    """The requests of a mirror. Every method raises CorgiError unless it says otherwise."""

    def __init__(self, shell: Shell) -> None:
        self._shell = shell
        self.replicas = 1  # as of the last call to ``topics``

    async def topics(self) -> dict[str, TopicInfo]:
        reply = await ask_for(self._shell, Metadata(None, confirm=True), MetadataReply)
        self.replicas = len(reply.groups[0].replicas)
        return {info.name: info for info in reply.topics if not info.error}

    @property
    def history(self) -> str:
        """The name of this cluster's history, once a request has succeeded."""
        return self._shell.core.routing.history

    async def delete_copy(self, copy: TopicInfo) -> None:
        """Delete a topic, unless it has been promoted or replaced since it was listed."""
        await ask_for(self._shell, DeleteTopic(copy.name, copy=copy.topic), TopicReply)

    async def store_page(self, topic: TopicInfo, partition: int, cursor: CopiedCursor, page: bytes) -> None:
        """Store a page of a cursor that is about to be written."""
        unit = topic.topic, partition, cursor.slice
        request = StoreCursorPage(cursor.group, *unit, cursor.owner_epoch, page, is_copy=True)
        await ask_for(self._shell, request, StoreCursorPageReply, group=topic.groups[partition])

    async def promoted_ends(self, topics: Sequence[TopicInfo]) -> dict[tuple[str, int], int]:
        """Return the end offset of each partition at its promotion, where that is recorded."""
        names = {info.topic: info.name for info in topics}
        found = await describe_handovers(self._shell, topics)
        return {(names[topic], p): one.promoted_at for (topic, p), one in found.items() if one.promoted_at >= 0}

    async def create(self, name: str, partitions: int, settings: Mapping[str, str], anchor: int) -> None:
        """Create a topic, unless it exists."""
        try:
            await ask_for(self._shell, CreateTopic(name, partitions, dict(settings), anchor=anchor), TopicReply)
        except CorgiError as error:
            if error.code != "topic-exists":
                raise

    async def alter(self, name: str, partitions: int, settings: Mapping[str, str | None]) -> None:
        await ask_for(self._shell, AlterTopic(name, partitions, dict(settings)), TopicReply)

    async def describe(
        self, partitions: Iterable[tuple[TopicInfo, int]], groups: Sequence[str] = ()
    ) -> dict[tuple[TopicId, int], MirrorInfo]:
        """Return those of the partitions that are mirrored, with the cursors of the consumer groups ``groups``."""
        partitions = list(partitions)
        found = await describe_partitions(self._shell, partitions, groups[:GROUPS_MAX])
        for at in range(GROUPS_MAX, len(groups), GROUPS_MAX):
            for key, more in (await describe_partitions(self._shell, partitions, groups[at : at + GROUPS_MAX])).items():
                if (info := found.get(key)) is not None:
                    found[key] = msgspec.structs.replace(
                        info, cursors=info.cursors + more.cursors, local=info.local + more.local
                    )
        return found

    async def groups(self) -> list[str]:
        """Return the names of the consumer groups, in order."""
        reply = await ask_for(self._shell, ListGroups(), ListGroupsReply)
        return sorted(group.name for group in reply.groups)

    async def active_groups(self) -> set[str]:
        """Return the consumer groups that have members."""
        reply = await ask_for(self._shell, ListGroups(), ListGroupsReply)
        return {group.name for group in reply.groups if group.members}

    async def write(self, writes: Sequence[Write]) -> list[CorgiError | None]:
        """Apply the writes, in order within each Paxos group, and return the error of each. This never raises."""
        results: list[CorgiError | None] = [None] * len(writes)
        by_group: dict[int, list[int]] = {}
        for i, write in enumerate(writes):
            by_group.setdefault(write.group, []).append(i)

        async def send(group: int, indexes: list[int]) -> None:
            for some in _requests(writes, indexes):
                request = [writes[i] for i in some]
                topics = [write.entry.topic for write in request]
                errors = await write_apart_if_denied(request, topics, partial(self._send, group))
                for i, error in zip(some, errors, strict=True):
                    results[i] = error

        await asyncio.gather(*(send(group, indexes) for group, indexes in by_group.items()))
        return results

    def users(self) -> UserDirectory:
        return UserDirectory(self._shell)

    def wall_ms(self) -> int:
        """Return this machine's date."""
        return int(self._shell.wall() * 1000)

    def new_writer(self) -> int:
        """Return a number that identifies a writer of job state."""
        return int(self._shell.chance() * 2**53)

    def job_feed(self, group: int) -> JobFeed:
        return JobFeed(self._shell, group)

    async def write_jobs(self, group: int, entries: Sequence[JobEntry]) -> list[CorgiError | None]:
        """Apply entries in one Paxos group, and return the error of each. This never raises."""
        topics = [entry.topic for entry in entries]
        return await write_apart_if_denied(entries, topics, partial(write_entries, self._shell, group))

    async def _send(self, group: int, writes: Sequence[Write]) -> Sequence[CorgiError | None]:
        message = WriteMirror(tuple([write.entry for write in writes]))
        payload = [write.data for write in writes if write.data]
        try:
            reply = await ask_for(self._shell, message, WriteMirrorReply, group=group, payload=payload, patient=True)
        except CorgiError as error:
            payload.clear()
            return [error.copy()] * len(writes)
        payload.clear()  # the finished request is in a reference cycle, which would keep the batches for a long time
        return [error_from_number(number) if number else None for number, _ in reply.results]


def _requests(writes: Sequence[Write], indexes: list[int]) -> Iterator[list[int]]:
    """Divide the indexes into runs that fit in one request."""
    limits = (mirrors.ENTRIES_MAX, mirrors.BATCHES_MAX, mirrors.CURSORS_MAX, REQUEST_BYTES, TABLE_BYTES)
    some: list[int] = []
    used = [0] * len(limits)
    for i in indexes:
        _, entry, data, batches, _ = writes[i]
        needs = [1, batches, len(entry.cursors), len(data), len(msgspec.msgpack.encode(entry))]
        used = [before + more for before, more in zip(used, needs, strict=True)]
        if some and any(amount > limit for amount, limit in zip(used, limits, strict=True)):
            yield some
            some, used = [], needs
        some.append(i)
    yield some
