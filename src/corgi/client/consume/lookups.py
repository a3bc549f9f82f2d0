"""Reading by key: ``mq.get`` and ``mq.history``."""

from __future__ import annotations

import asyncio
from contextvars import ContextVar
from functools import partial

import msgspec

from corgi.base.errors import CorgiError
from corgi.client.arguments import Duration, between, seconds, topic_name
from corgi.client.core.links import Answer
from corgi.client.core.requests import PendingRequest
from corgi.client.messages import Message
from corgi.client.transport.requests import error_in, route_of
from corgi.client.transport.shell import Shell
from corgi.wire.lookup_messages import HISTORY_MAX, KeyRecord, LookUpKey, LookUpKeyReply
from corgi.wire.queue_bounds import KEY_BYTES_MAX

POLL_S = 10.0  # the longest wait of one request, which bounds how long an isolated node can hide a new message
_decode = msgspec.msgpack.Decoder(list[KeyRecord]).decode
in_handler: ContextVar[bool] = ContextVar("corgi_in_handler", default=False)


async def look_up(
    shell: Shell, topic: str, key: bytes | None, after: int, limit: int, wait: Duration | None
) -> list[Message[bytes]]:
    """Return up to ``limit`` of a key's oldest messages above ``after``, or with limit 0 its newest value."""
    if key is None or len(key) > KEY_BYTES_MAX:
        raise CorgiError("invalid-argument", f"the key must be text or bytes of at most {KEY_BYTES_MAX} bytes")
    between(after, "after", -1, 2**62)
    until = shell.loop.time() + (seconds(wait, "wait") if wait else 0)
    found: list[Message[bytes]] = []
    while True:
        route = await route_of(shell, topic_name(topic))
        if in_handler.get():  # without a timeout, or a full output topic would use up the message's attempts
            for until_stored in list(shell.before_lookup):
                await until_stored(route.topic, key)
        partition = route.keyed[key]
        wait_s = 0 if found else min(max(until - shell.loop.time(), 0), POLL_S)
        wanted = min(limit - len(found), HISTORY_MAX)
        request = LookUpKey(route.topic, partition, key, after, wanted, int(wait_s * 1000))
        answered: asyncio.Future[tuple[list[KeyRecord], bool]] = shell.loop.create_future()
        shell.core.ask(
            request, partial(_resolve, answered), group=int(route.groups[partition]), judge=error_in,
            timeout_s=wait_s + shell.options.request_timeout_s,
        )  # fmt: skip
        records, more = await answered
        found += [Message(topic, partition, one.offset, one.timestamp, key, one.value, one.headers) for one in records]
        if found and (len(found) >= limit or not (more or len(records) == wanted)):
            return found
        if found:
            after = found[-1].offset
        elif wait_s < POLL_S:
            return found


async def look_up_in(shell: Shell, topic: str, partition: int, key: bytes) -> KeyRecord | None:
    """Return the newest message of a key in a partition that its publisher has chosen."""
    route = await route_of(shell, topic)
    answered: asyncio.Future[tuple[list[KeyRecord], bool]] = shell.loop.create_future()
    request = LookUpKey(route.topic, partition, key)
    shell.core.ask(request, partial(_resolve, answered), group=int(route.groups[partition]), judge=error_in)
    records, _ = await answered
    return records[0] if records else None


def _resolve(
    future: asyncio.Future[tuple[list[KeyRecord], bool]], _: PendingRequest, answer: Answer, payload: memoryview
) -> None:
    if future.done():
        return
    if not isinstance(answer, LookUpKeyReply):
        future.set_exception(answer if isinstance(answer, CorgiError) else CorgiError("malformed-frame"))
        return
    try:
        future.set_result((_decode(payload), answer.more))
    except msgspec.DecodeError, UnicodeDecodeError:
        future.set_exception(CorgiError("malformed-frame", "the messages of a key do not decode"))
