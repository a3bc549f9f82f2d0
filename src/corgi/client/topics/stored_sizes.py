"""The stored sizes of topics, summed over their Paxos groups."""

import asyncio
from collections import Counter
from collections.abc import Sequence

import msgspec

from corgi.base.errors import CorgiError
from corgi.base.ids import FIRST_USER_TOPIC, GroupId, TopicId
from corgi.client.messages import TopicDescription
from corgi.client.transport.requests import ask_for
from corgi.client.transport.shell import Shell
from corgi.wire.size_messages import TOPICS_MAX, DescribeSizes, DescribeSizesReply


class StoredSize(msgspec.Struct, frozen=True):
    """The size of a topic's stored messages. Both sizes are None if that of any partition is unknown.

    Attributes:
        topic: The topic's name.
        disk_bytes: The bytes on disk, counted once. Each replica stores that much.
        object_bytes: The bytes in the object store.
    """

    topic: str
    disk_bytes: int | None = None
    object_bytes: int | None = None


async def measure(shell: Shell, topics: Sequence[TopicDescription], timeout_s: float) -> dict[str, StoredSize]:
    """Return the size of each topic by its name. See ``Topics.sizes``."""
    by_group: dict[int, list[TopicId]] = {}
    for topic_id, topic in {topic.id: topic for topic in topics if topic.id >= FIRST_USER_TOPIC}.items():
        for group in {partition.group for partition in topic.partitions}:
            by_group.setdefault(group, []).append(TopicId(topic_id))
    on_disk: Counter[int] = Counter()
    in_objects: Counter[int] = Counter()
    unknown: set[int] = set()

    async def add(group: int, ids: list[TopicId]) -> None:
        for at in range(0, len(ids), TOPICS_MAX):
            request = DescribeSizes(GroupId(group), tuple(ids[at : at + TOPICS_MAX]), max(int(timeout_s * 1000), 1))
            try:
                reply = await ask_for(shell, request, DescribeSizesReply, group=group, timeout_s=timeout_s)
            except CorgiError as error:
                if not error.retryable:
                    raise
                unknown.update(ids[at:])
                return
            for topic, (disk_bytes, object_bytes) in zip(request.topics, reply.sizes, strict=True):
                on_disk[topic] += disk_bytes
                in_objects[topic] += object_bytes

    await asyncio.gather(*[add(group, ids) for group, ids in by_group.items()])
    known = on_disk.keys() - unknown
    return {
        one.name: StoredSize(one.name, on_disk[one.id], in_objects[one.id]) if one.id in known else StoredSize(one.name)
        for one in topics
    }


def largest_first(size: StoredSize) -> int:
    """Return a sort key by the size on disk. Unknown sizes come last."""
    return 1 if size.disk_bytes is None else -size.disk_bytes
