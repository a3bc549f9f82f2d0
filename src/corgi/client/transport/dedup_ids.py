"""Freeing deduplication IDs, and choosing their partitions."""

from zlib import crc32

from msgspec.structs import replace

from corgi.base.limits import PARTITIONS_MAX
from corgi.client.arguments import between
from corgi.client.core.routing import TopicRoute, choose_partition
from corgi.client.transport.requests import ask_for
from corgi.client.transport.shell import Shell
from corgi.wire.dedup_messages import FreeDedupId, FreeDedupIdReply


def partition_of_id(route: TopicRoute, id_: bytes, key: bytes | None, partition: int | None) -> int:
    """Return the partition of a message with this deduplication ID or timer name. Raises CorgiError."""
    if partition is not None:
        between(partition, "partition", 0, PARTITIONS_MAX)
    return choose_partition(route, key, partition, crc32(id_) / 2**32)


async def free_id(shell: Shell, route: TopicRoute, partition: int, id_: bytes, key: bytes | None) -> bool:
    """Free an ID, and return whether it was in use. Raises CorgiError.

    The second request names the publish that holds the ID, so a late copy of it cannot free a replacement's ID.
    """
    request, paxos_group = FreeDedupId(route.topic, partition, id_, key=key), int(route.groups[partition])
    reply = await ask_for(shell, request, FreeDedupIdReply, group=paxos_group)
    if reply.holder is None:
        return False
    await ask_for(shell, replace(request, holder=reply.holder), FreeDedupIdReply, group=paxos_group)
    return True
