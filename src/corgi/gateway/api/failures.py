"""Dead letters and traces."""

from __future__ import annotations

import asyncio
from typing import Annotated, Literal

import msgspec
from litestar import get, post
from litestar.params import JSONBody, QueryParameter
from msgspec import Meta

from corgi.base import dead_letters
from corgi.base.errors import CorgiError
from corgi.client.consume.redrive import Letter, error_of, unwrapped
from corgi.client.inspection import Inspector
from corgi.client.trace.model import TraceEvent
from corgi.client.trace.search import Traces
from corgi.gateway.api.common import (
    DURATION_PATTERN,
    After,
    Client,
    Group,
    Key,
    KeyBase64,
    Limit,
    Page,
    TopicPath,
    bytes_of,
    numbers_in,
    seconds_of,
)
from corgi.gateway.limits import BODY_BYTES_MAX, PAGE_ITEMS_MAX
from corgi.gateway.messages import StoredMessage, to_json

FETCH_BYTES = 128 * 1024
_POSITION = r"^[0-9]{1,9}-[0-9]{1,18}$"


class DeadLetter(StoredMessage, kw_only=True):
    """A message that a consumer group gave up on. Its `corgi-` headers say where it came from.

    Attributes:
        id: Identifies the letter in its dead-letter topic.
        error: The reason.
    """

    id: str
    error: str


class Resolution(msgspec.Struct, forbid_unknown_fields=True):
    """What to do with dead letters. Without `ids` and `error`, it applies to all of them.

    Attributes:
        action: `retry` redelivers the original to this group only, `replay` publishes it again, `drop` discards it.
        ids: Only these letters.
        error: Only letters whose error contains this text.
    """

    action: Literal["retry", "replay", "drop"]
    ids: Annotated[list[str], Meta(max_length=PAGE_ITEMS_MAX)] | None = None
    error: str | None = None


class Resolved(msgspec.Struct):
    """The result of resolving dead letters.

    Attributes:
        resolved: How many are no longer listed.
        remaining: How many of the selected ones could not be resolved, for example because the original is gone.
    """

    resolved: int
    remaining: int


class Trace(msgspec.Struct):
    """The history of one message.

    Attributes:
        message: The message.
        events: What happened to it, oldest first.
    """

    message: StoredMessage
    events: list[TraceEvent]


@get("/topics/{topic:str}/dead-letters")
async def list_dead_letters(
    mq: Client, topic: TopicPath, group: Group, after: After = None, limit: Limit = 100
) -> Page[DeadLetter]:
    """List unresolved dead letters"""
    last = (-1, -1) if after is None else _position(after, "after")
    backlogs = await mq.open_dead_letters(topic, group).backlog()
    if not backlogs:
        return Page([], None)
    dead, inspector = await mq.topics.describe(dead_letters.dead_topic(topic, group)), Inspector(mq._shell)
    items: list[DeadLetter] = []
    size = 0
    for partition, first, end in [(one.partition, *span) for one in backlogs for span in one.ranges]:
        offset = first if partition > last[0] else max(first, last[1] + 1) if partition == last[0] else end
        while offset < end:
            piece = await inspector.read(dead, partition, offset, bytes_max=FETCH_BYTES)
            for letter in [unwrapped(message) for message in piece.messages if message.offset < end]:
                if len(items) == limit or size > BODY_BYTES_MAX:
                    return Page(items, items[-1].id)
                items.append(to_json(letter, DeadLetter, id=_id_of(letter), error=error_of(letter)))
                size += dead_letters.size_of((letter.key, letter.value, list(letter.headers), 0))
            offset = piece.onward if piece.onward > offset else end
    return Page(items, None)


@post("/topics/{topic:str}/dead-letters/resolve", status_code=200)
async def resolve_dead_letters(mq: Client, topic: TopicPath, group: Group, data: JSONBody[Resolution]) -> Resolved:
    """Retry, replay or drop dead letters"""
    ids = None if data.ids is None else set(data.ids)

    def selected(letter: Letter) -> bool:
        return (ids is None or _id_of(letter) in ids) and (data.error is None or data.error in error_of(letter))

    letters = mq.open_dead_letters(topic, group)
    action = {"retry": letters.retry, "replay": letters.replay, "drop": letters.drop}[data.action]
    return Resolved(*await action(None if ids is None and data.error is None else selected))


@get("/topics/{topic:str}/traces")
async def find_traces(
    mq: Client,
    topic: TopicPath,
    at: Annotated[
        str | None, QueryParameter(description="One message, as `PARTITION-OFFSET`.", pattern=_POSITION)
    ] = None,
    key: Key = None,
    key_base64: KeyBase64 = None,
    header: Annotated[str | None, QueryParameter(description="`NAME:TEXT`: a header that contains the text.")] = None,
    since: Annotated[str, QueryParameter(description="How far back to search.", pattern=DURATION_PATTERN)] = "1h",
    after: After = None,
    limit: Limit = 20,
) -> Page[Trace]:
    """Find messages and their histories

    Returns the newest matches first.
    """
    name, _, text = (header or "").partition(":")
    before = None if after is None else numbers_in(after, after.count("-") + 1)
    try:
        async with asyncio.timeout(3 * mq._shell.options.request_timeout_s):
            if at is not None:
                found, before = await mq.trace(topic, at=_position(at, "at")), None
            else:
                found, before = await Traces(mq._shell).page(
                    topic,
                    before,
                    key=bytes_of(key, key_base64, "key"),
                    header=None if header is None else (name, text),
                    since=seconds_of(since, "since"),
                    limit=limit,
                )
    except TimeoutError:
        raise CorgiError("timeout", "the search took too long", hint="give a shorter time in since") from None
    items = [Trace(to_json(one.message, StoredMessage), list(one.events)) for one in found]
    return Page(items, None if before is None else "-".join(map(str, before)))


def _id_of(letter: Letter) -> str:
    return f"{letter.partition}-{letter.offset}"


def _position(text: str, name: str) -> tuple[int, int]:
    partition, _, offset = text.partition("-")
    if not (text.isascii() and partition.isdigit() and offset.isdigit() and len(text) < 30):
        raise CorgiError("invalid-argument", f"{name} must be PARTITION-OFFSET, not {text[:100]!r}")
    return int(partition), int(offset)


HANDLERS = (list_dead_letters, resolve_dead_letters, find_traces)
