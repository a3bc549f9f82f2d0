"""Publishing the first message of a key in one request, for the adapters' results."""

from __future__ import annotations

from collections.abc import Sequence

from corgi.base.errors import CorgiError
from corgi.base.limits import KIB
from corgi.base.records import Header, encode_batch
from corgi.client.admin.topics import Topics
from corgi.client.trace_context import with_current_trace
from corgi.client.transport.requests import ask
from corgi.client.transport.write_calls import write_call
from corgi.wire.lookup_messages import PublishFirst, PublishFirstReply

VALUE_BYTES_MAX = 16 * KIB  # a refused value is sent again


@write_call
async def publish_first(topics: Topics, topic: str, key: bytes, value: bytes, headers: Sequence[Header]) -> bool:
    """Store a message in a compacted topic if its leader can tell at once that the key is new. Pass `mq.topics`.

    Returns:
        Whether the message is known to be stored. If not, read the key to find out.

    Raises:
        CorgiError: A retryable error, if no node has answered. The message may be stored or not.
    """
    shell = topics._shell
    route = shell.core.routing.topics.get(topic)
    if route is None or len(value) > VALUE_BYTES_MAX:
        return False
    record = key, value, with_current_trace(list(headers)) or (), int(shell.wall() * 1000)
    batch = encode_batch([record], codec=shell.options.compression)
    partition = route.keyed[key]
    request = PublishFirst(route.topic, partition, len(batch))
    try:
        reply, _ = await ask(shell, request, group=int(route.groups[partition]), payload=(batch,))
    except CorgiError as error:
        if error.retryable:
            raise
        return False
    return isinstance(reply, PublishFirstReply) and not reply.error
