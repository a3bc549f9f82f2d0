"""Reading by key: ``mq.get`` and ``mq.history``.

One request usually answers. The node replies with the key's places instead if it has found the key outside its
partition, or does not host the whole table. ``key_places`` then decides.
"""

import asyncio
from collections.abc import Sequence
from contextvars import ContextVar
from functools import partial
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from corgi.base.errors import CorgiError
from corgi.client.arguments import Duration, between, seconds, topic_name
from corgi.client.consume.key_places import merged_history, newest_place
from corgi.client.core.links import Answer
from corgi.client.core.requests import PendingRequest
from corgi.client.core.routing import TopicRoute
from corgi.client.messages import Message
from corgi.client.transport.requests import error_in, route_of
from corgi.client.transport.shell import Shell
from corgi.wire.lookup_messages import HISTORY_MAX, TRANSACTION_WAIT_S, KeyPlace, KeyRecord, LookUpKey, LookUpKeyReply
from corgi.wire.queue_bounds import KEY_BYTES_MAX

POLL_S = 10.0  # the longest wait of one request, which bounds how long an isolated node can hide a new message
_TIMER_S = 0.001  # waits are sent in whole milliseconds
_ALL = 2**62
_decode_records = msgspec.msgpack.Decoder(list[KeyRecord]).decode
_decode_places = msgspec.msgpack.Decoder(list[KeyPlace]).decode
in_handler: ContextVar[bool] = ContextVar("corgi_in_handler", default=False)
in_exactly_once: ContextVar[bool] = ContextVar("corgi_in_exactly_once", default=False)  # of the running handler


class _Answer(NamedTuple):
    """A reply, and its payload, which is either ``records`` or ``places``."""

    reply: LookUpKeyReply
    records: Sequence[KeyRecord] = ()
    places: Sequence[KeyPlace] = ()


async def look_up(
    shell: Shell, topic: str, key: bytes | None, after: int, limit: int, wait: Duration | None
) -> list[Message[bytes]]:
    """Return up to ``limit`` of a key's oldest messages above ``after``, or with limit 0 its newest value."""
    if key is None or len(key) > KEY_BYTES_MAX:
        raise CorgiError("invalid-argument", f"the key must be text or bytes of at most {KEY_BYTES_MAX} bytes")
    between(after, "after", -1, 2**62)
    until = shell.loop.time() + (seconds(wait, "wait") if wait else 0)
    seen = None
    while True:
        route = await route_of(shell, topic_name(topic))
        if in_handler.get():  # without a timeout, or a full output topic would use up the message's attempts
            for until_stored in list(shell.before_lookup):
                await until_stored(route.topic, key)
        wait_s = min(max(until - shell.loop.time(), 0), POLL_S)
        request = LookUpKey(
            route.topic, route.keyed[key], key, after, min(limit, HISTORY_MAX), int(wait_s * 1000),
            everywhere=True, seen=seen, after_transactions=in_exactly_once.get(),
        )  # fmt: skip
        group = int(route.groups[request.partition])
        answer = await _ask(shell, request, group)
        if not answer.reply.has_places:
            if answer.records or wait_s < POLL_S:
                return await _continue(shell, topic, request, group, answer, limit)
            continue
        seen = tuple([(place.partition, place.last.offset) for place in answer.places])
        found = await _from_places(shell, route, request, answer, limit)
        if found or until - shell.loop.time() < _TIMER_S:
            return found


async def look_up_in(shell: Shell, topic: str, partition: int, key: bytes) -> KeyRecord | None:
    """Return the newest message of a key in a partition that its publisher has chosen."""
    route = await route_of(shell, topic)
    answer = await _ask(shell, LookUpKey(route.topic, partition, key), int(route.groups[partition]))
    return next(iter(answer.records), None)


async def _continue(
    shell: Shell, topic: str, request: LookUpKey, group: int, answer: _Answer, limit: int
) -> list[Message[bytes]]:
    """Return the messages of an answer, and the following ones in that partition up to ``limit``."""
    found: list[Message[bytes]] = []
    while True:
        found += [_message(topic, request.partition, request.key, one) for one in answer.records]
        if len(found) >= limit or not (answer.reply.more or len(answer.records) == request.limit):
            return found
        wanted = min(limit - len(found), HISTORY_MAX)
        request = LookUpKey(request.topic, request.partition, request.key, found[-1].offset, wanted)
        answer = await _ask(shell, request, group)


async def _from_places(
    shell: Shell, route: TopicRoute, request: LookUpKey, answer: _Answer, limit: int
) -> list[Message[bytes]]:
    """Complete an answer with the places on other nodes, and return the messages that the request asks for."""
    places, since_ms = list(answer.places), answer.reply.tombstones_since_ms
    while missing := dict(answer.reply.missing):
        group, partition = next(iter(missing.items()))
        rest = replace(request, partition=partition, wait_ms=0, groups=tuple(missing), seen=None)
        answer = await _ask(shell, rest, group)
        places += answer.places
        since_ms = max(since_ms, answer.reply.tombstones_since_ms)
    if not limit:
        newest = newest_place(places, request.after, since_ms)
        return [] if newest is None else [_message(route.name, newest.partition, request.key, newest.last)]
    if len(places) == 1:
        return await _history_in(shell, route.name, places[0].partition, request, limit)
    whole = replace(request, after=-1)
    histories = [await _history_in(shell, route.name, place.partition, whole, _ALL) for place in places]
    return merged_history(histories, request.after)[:limit] if places else []


async def _history_in(shell: Shell, topic: str, partition: int, asked: LookUpKey, limit: int) -> list[Message[bytes]]:
    request = LookUpKey(asked.topic, partition, asked.key, asked.after, min(limit, HISTORY_MAX))
    group = shell.core.routing.group_of(topic, partition)
    return await _continue(shell, topic, request, group, await _ask(shell, request, group), limit)


def _message(topic: str, partition: int, key: bytes, record: KeyRecord) -> Message[bytes]:
    return Message(topic, partition, record.offset, record.timestamp, key, record.value, record.headers)


async def _ask(shell: Shell, request: LookUpKey, group: int) -> _Answer:
    """Send a request, and again for as long as it waits for a transaction."""
    while True:
        answered: asyncio.Future[_Answer] = shell.loop.create_future()
        timeout_s = request.wait_ms / 1000 + shell.options.request_timeout_s
        timeout_s += TRANSACTION_WAIT_S if request.after_transactions else 0
        shell.core.ask(request, partial(_resolve, answered), group=group, judge=error_in, timeout_s=timeout_s)
        answer = await answered
        if not answer.reply.in_transaction:
            return answer


def _resolve(future: asyncio.Future[_Answer], _: PendingRequest, answer: Answer, payload: memoryview) -> None:
    if future.done():
        return
    if not isinstance(answer, LookUpKeyReply):
        future.set_exception(answer if isinstance(answer, CorgiError) else CorgiError("malformed-frame"))
        return
    try:
        if answer.has_places:
            future.set_result(_Answer(answer, places=_decode_places(payload)))
        else:
            future.set_result(_Answer(answer, _decode_records(payload)))
    except msgspec.DecodeError, UnicodeDecodeError:
        future.set_exception(CorgiError("malformed-frame", "the messages of a key do not decode"))
