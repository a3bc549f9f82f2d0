"""Receipts, and the settlement of messages by receipt.

A receipt holds everything that a settlement needs, so any gateway can perform it. It is not a credential: the nodes
check the caller's permissions as for any other settlement.
"""

from __future__ import annotations

import asyncio
import base64
from collections.abc import Awaitable, Sequence
from typing import Annotated, NamedTuple

import msgspec
from msgspec import Meta

from corgi.base.dead_letters import fits
from corgi.base.errors import CorgiError
from corgi.base.ids import Offset, TopicId
from corgi.base.limits import BATCH_BYTES_MAX
from corgi.base.records import encode_batch
from corgi.client.arguments import NAME_MAX
from corgi.client.consume.dead_letters import DeadLetterWriter
from corgi.client.consume.delivered import Delivered
from corgi.client.consume.retry_policy import ATTEMPTS_MAX, RetryPolicy
from corgi.client.core.routing import TopicRoute
from corgi.client.fetching import FetchTarget, fetch
from corgi.client.shell import Shell
from corgi.client.topics import ask_for, route_of
from corgi.wire.queue_bounds import REASON_MAX
from corgi.wire.queue_messages import SettleMessages, SettleMessagesReply

BACKOFF_S, BACKOFF_MAX_S = 0.1, 30.0  # as in the SDK
REJECTS_AT_ONCE = 16  # each holds a batch in memory
_Natural = Annotated[int, Meta(ge=0, lt=2**31)]
_Name = Annotated[str, Meta(min_length=1, max_length=NAME_MAX)]


class Receipt(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """One delivery of a message to the worker named ``holder``."""

    topic_id: _Natural
    partition: _Natural
    offset: Annotated[int, Meta(ge=0, le=2**62)]
    group: _Name
    holder: _Name
    attempt: _Natural
    attempts: Annotated[int, Meta(ge=1, le=ATTEMPTS_MAX)]

    def __str__(self) -> str:
        return base64.urlsafe_b64encode(msgspec.msgpack.encode(self)).rstrip(b"=").decode()


_decode_receipt = msgspec.msgpack.Decoder(Receipt).decode


def parse_receipt(text: str) -> Receipt:
    """Raises CorgiError "invalid-argument"."""
    try:
        return _decode_receipt(base64.urlsafe_b64decode(text + "=="))
    except (ValueError, msgspec.DecodeError, RecursionError):
        raise CorgiError("invalid-argument", "the receipt is malformed", hint="send it unchanged") from None


class Verdict(NamedTuple):
    """What to do with a message. ``action`` is "ack", "retry" or "reject". Without a delay, a retry backs off."""

    receipt: Receipt
    action: str
    reason: str = ""
    delay_s: float | None = None


async def settle(shell: Shell, topic: str, verdicts: Sequence[Verdict]) -> list[CorgiError | None]:
    """Store the verdicts durably, and return the error of each, if any. Raises CorgiError if the topic is unknown."""
    route = await route_of(shell, topic)
    errors: list[CorgiError | None] = [None] * len(verdicts)
    rejecting = asyncio.Semaphore(REJECTS_AT_ONCE)

    async def record(indexes: list[int], request: Awaitable[tuple[int, ...]]) -> None:
        try:
            refused = await request
        except CorgiError as error:
            for index in indexes:
                errors[index] = error
        else:
            for index in [index for index in indexes if verdicts[index].receipt.offset in refused]:
                errors[index] = CorgiError("offset-out-of-range", "the receipt's message does not exist")

    requests = []
    together: dict[tuple[int, str, str], list[int]] = {}
    for index, verdict in enumerate(verdicts):
        receipt = verdict.receipt
        if receipt.topic_id != route.topic or receipt.partition >= route.partitions:
            errors[index] = CorgiError("invalid-argument", f"the receipt does not belong to the topic {topic!r}")
        elif verdict.action == "reject" or (verdict.action == "retry" and receipt.attempt >= receipt.attempts):
            requests.append(record([index], _give_up(shell, route, verdict, rejecting)))
        else:
            together.setdefault((receipt.partition, receipt.group, receipt.holder), []).append(index)
    requests += [record(some, _send(shell, route, [verdicts[at] for at in some])) for some in together.values()]
    await asyncio.gather(*requests)
    return errors


async def _send(shell: Shell, route: TopicRoute, verdicts: Sequence[Verdict]) -> tuple[int, ...]:
    """Acknowledge and retry messages of one partition and holder. Return the offsets that the leader refused."""
    done = {Offset(verdict.receipt.offset) for verdict in verdicts if verdict.action == "ack"}
    retries = {Offset(one.receipt.offset): one for one in verdicts if one.receipt.offset not in done}
    policy = RetryPolicy(ATTEMPTS_MAX, BACKOFF_S, BACKOFF_MAX_S, shell.chance)
    delays_s = {
        offset: policy.delay_s(min(max(one.receipt.attempt, 1), 30)) if one.delay_s is None else one.delay_s
        for offset, one in retries.items()
    }
    request = msgspec.structs.replace(
        _request(shell, verdicts[0].receipt),
        done=tuple(sorted(done)),
        again=tuple([(offset, int(delay_s * 1000)) for offset, delay_s in delays_s.items()]),
        reasons=tuple([(offset, one.reason[:REASON_MAX]) for offset, one in retries.items()]),
        attempts=tuple([(offset, one.receipt.attempt) for offset, one in retries.items()]),
    )
    return (await ask_for(shell, request, SettleMessagesReply, group=route.groups[request.partition])).refused


async def _give_up(shell: Shell, route: TopicRoute, verdict: Verdict, slots: asyncio.Semaphore) -> tuple[int, ...]:
    try:
        async with slots:
            await _dead_letter(shell, route, verdict)
    except CorgiError as error:
        if verdict.action == "reject" or error.code != "permission-denied":
            raise
        return await _send(shell, route, [verdict])  # a queue token cannot write dead letters, so retries continue
    return ()


async def _dead_letter(shell: Shell, route: TopicRoute, verdict: Verdict) -> None:
    """Copy the message to the dead-letter topic and acknowledge it, atomically if the topics are colocated."""
    receipt, home = verdict.receipt, route.groups[verdict.receipt.partition]
    target = FetchTarget(route.name, route.topic, receipt.partition, home)
    piece = await fetch(shell, target, receipt.offset, committed=False, bytes_max=1, wait_ms=0)
    if not piece.messages or piece.messages[0].offset != receipt.offset:
        raise CorgiError("offset-out-of-range", "the receipt's message is no longer stored", hint="acknowledge it")
    stored = piece.messages[0]
    message: Delivered[bytes] = Delivered(
        stored.topic, stored.partition, stored.offset, stored.timestamp, stored.key, stored.value, stored.headers,
        receipt.attempt, None, None, stored.value,
    )  # fmt: skip
    writer = DeadLetterWriter(shell, receipt.group)
    dead_topic, fields = writer.dead_letter(message, verdict.reason)
    placed = await writer.place(message, dead_topic, fields)
    batches = []
    if placed.group == home and fits(placed.fields, min(placed.batch_bytes_max, BATCH_BYTES_MAX)):
        batches.append(encode_batch([placed.fields]))
    else:
        await writer.publish(message, dead_topic, placed)
    request = msgspec.structs.replace(
        _request(shell, receipt),
        results=tuple([(placed.topic, placed.partition, len(batch)) for batch in batches]),
        reasons=((Offset(receipt.offset), verdict.reason[:REASON_MAX]),),
    )
    try:
        await ask_for(shell, request, SettleMessagesReply, group=home, payload=batches)
    except CorgiError as error:
        if error.code != "checkpoint-moved":  # the message was settled before
            raise


def _request(shell: Shell, receipt: Receipt) -> SettleMessages:
    return SettleMessages(
        TopicId(receipt.topic_id),
        receipt.partition,
        receipt.group,
        (Offset(receipt.offset),),
        worker=shell.process_name[:NAME_MAX],
        holder=receipt.holder,
    )
