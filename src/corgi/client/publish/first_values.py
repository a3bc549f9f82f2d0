"""Publishing the first messages of keys without reading those, for the adapters' results."""

import asyncio
from collections.abc import Sequence
from itertools import batched

from corgi.base.errors import CorgiError
from corgi.base.limits import KIB
from corgi.base.records import Header, encode_batch
from corgi.client.topics.api import Topics
from corgi.client.trace_context import with_current_trace
from corgi.client.transport.requests import ask
from corgi.client.transport.write_calls import write_call
from corgi.wire.lookup_messages import PublishFirst, PublishFirstReply

VALUE_BYTES_MAX = 16 * KIB  # a refused value is sent again


@write_call
async def publish_first(
    topics: Topics, topic: str, items: Sequence[tuple[bytes, bytes]], headers: Sequence[Header]
) -> set[int]:
    """Store keys and values in a compacted topic if its leaders can tell at once that the keys are new.

    Pass `mq.topics`. The items of a partition share a request, which stores all of them or none.

    Returns:
        The indexes of the items that are not known to be stored. Read their keys to find out.

    Raises:
        CorgiError: A retryable error, if no node has answered. Each message may be stored or not.
    """
    shell, failed = topics._shell, set(range(len(items)))
    route = shell.core.routing.topics.get(topic)
    if route is None:
        return failed
    rest = with_current_trace(list(headers)) or (), int(shell.wall() * 1000)

    async def send(partition: int, indexes: Sequence[int]) -> None:
        batch = encode_batch([(*items[index], *rest) for index in indexes], codec=shell.options.compression)
        request = PublishFirst(route.topic, partition, len(batch))
        try:
            reply, _ = await ask(shell, request, group=int(route.groups[partition]), payload=(batch,))
        except CorgiError as error:
            if error.retryable:
                raise
            return
        if isinstance(reply, PublishFirstReply) and not reply.error:
            failed.difference_update(indexes)

    by_partition: dict[int, dict[bytes, int]] = {}
    for index, (key, value) in enumerate(items):
        if len(value) <= VALUE_BYTES_MAX:
            by_partition.setdefault(route.keyed[key], {}).setdefault(key, index)
    sends = [
        send(partition, indexes)
        for partition, by_key in by_partition.items()
        for indexes in batched(by_key.values(), PublishFirst.MESSAGES_MAX, strict=False)
    ]
    await (sends[0] if len(sends) == 1 else asyncio.gather(*sends))
    return failed
