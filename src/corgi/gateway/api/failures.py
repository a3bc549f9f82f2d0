"""The routes for dead letters and message traces."""

import asyncio
from typing import Annotated, Literal

import msgspec
from litestar import get, post
from litestar.params import JSONBody, QueryParameter
from msgspec import Meta

import corgi
from corgi import TraceEvent
from corgi._internal import LetterIds
from corgi.base.errors import CorgiError
from corgi.gateway.api.common import (
    DURATION_PATTERN,
    After,
    Client,
    Group,
    Key,
    KeyBase64,
    Limit,
    Page,
    Shared,
    TopicPath,
    bytes_of,
    seconds_of,
)
from corgi.gateway.limits import PAGE_ITEMS_MAX
from corgi.gateway.messages import StoredMessage, to_json

_POSITION = r"^[0-9]{1,9}-[0-9]{1,18}$"


class DeadLetter(StoredMessage, kw_only=True):
    """A message that a consumer group rejected or failed to process. Its `corgi-` headers identify the original.

    Attributes:
        id: The ID of the dead letter within its dead-letter topic.
        error: The last error, or the reason for the rejection.
        error_kind: An ID that is the same for errors that differ only in values such as IDs and amounts.
        traceback: The traceback of the last attempt, or empty.
    """

    id: str
    error: str
    error_kind: str
    traceback: str


class Resolution(msgspec.Struct, forbid_unknown_fields=True):
    """An action on dead letters. Without `ids`, `error` and `error_kind`, it applies to all unresolved ones.

    Attributes:
        action: `retry` redelivers the original message to this consumer group only. `replay` publishes it again.
            `drop` discards it.
        ids: Select only the dead letters with these IDs, or of these submitted jobs.
        error: Select only the dead letters whose error contains this text.
        unverified: For `replay`, trust a dead letter with the header `corgi-unverified` whose original is gone.
        error_kind: Select only the dead letters with this kind of error.
    """

    action: Literal["retry", "replay", "drop"]
    ids: Annotated[list[str], Meta(max_length=PAGE_ITEMS_MAX)] | None = None
    error: str | None = None
    unverified: bool = False
    error_kind: str | None = None


class Resolved(msgspec.Struct):
    """The result of resolving dead letters.

    Attributes:
        resolved: The number of dead letters that were resolved.
        remaining: The number of selected dead letters that could not be resolved, for example because the original
            message was deleted.
    """

    resolved: int
    remaining: int


class Trace(msgspec.Struct):
    """The trace of one message.

    Attributes:
        message: The message.
        events: The events of the message, oldest first.
    """

    message: StoredMessage
    events: list[TraceEvent]


@get("/topics/{topic:str}/dead-letters")
async def list_dead_letters(
    mq: Client, topic: TopicPath, group: Group, after: After = None, limit: Limit = 100
) -> Page[DeadLetter]:
    """List unresolved dead letters"""
    page = await mq.dead_letters(topic, group=group).page(after=after, limit=limit)
    items = [
        to_json(one, DeadLetter, id=one.id, error=one.error, error_kind=one.error_kind, traceback=one.traceback)
        for one in page.items
    ]
    return Page(items, page.next)


@post("/topics/{topic:str}/dead-letters/resolve", status_code=200)
async def resolve_dead_letters(mq: Client, topic: TopicPath, group: Group, data: JSONBody[Resolution]) -> Resolved:
    """Retry, replay or drop dead letters"""
    ids = None if data.ids is None else LetterIds.of(data.ids)

    def selected(letter: corgi.DeadLetter) -> bool:
        return (
            (ids is None or bool(ids.naming(letter)))
            and (data.error is None or data.error in letter.error)
            and (data.error_kind is None or data.error_kind == letter.error_kind)
        )

    letters = mq.dead_letters(topic, group=group)
    select = None if ids is None and data.error is None and data.error_kind is None else selected
    chosen = select if ids is None else ids.selection(selected)
    if data.action == "replay":
        return Resolved(*await letters.replay(chosen, unverified=data.unverified))
    return Resolved(*await (letters.retry if data.action == "retry" else letters.drop)(chosen))


@get("/topics/{topic:str}/traces")
async def find_traces(
    mq: Client,
    gateway: Shared,
    topic: TopicPath,
    at: Annotated[
        str | None, QueryParameter(description="One message, as `PARTITION-OFFSET`.", pattern=_POSITION)
    ] = None,
    job: Annotated[str | None, QueryParameter(description="One submitted job, by its ID.", max_length=1_000)] = None,
    key: Key = None,
    key_base64: KeyBase64 = None,
    header: Annotated[str | None, QueryParameter(description="`NAME:TEXT`: a header that contains the text.")] = None,
    since: Annotated[
        str, QueryParameter(description="The maximum age of the messages.", pattern=DURATION_PATTERN)
    ] = "1h",
    after: After = None,
    limit: Limit = 20,
) -> Page[Trace]:
    """Find messages and their traces

    Returns the newest matches first.
    """
    name, _, text = (header or "").partition(":")
    try:
        async with asyncio.timeout(3 * gateway.options.timeout_s):
            if job is not None:
                traces = await mq.trace(mq.job(job).id)
                found = corgi.Page([one for one in reversed(traces) if one.message.topic == topic], None)
            elif at is not None:
                partition, _, offset = at.partition("-")
                found = corgi.Page(await mq.trace(topic, at=(int(partition), int(offset))), None)
            else:
                found = await mq.trace_page(
                    topic,
                    key=bytes_of(key, key_base64, "key"),
                    header=None if header is None else (name, text),
                    since=seconds_of(since, "since"),
                    after=after,
                    limit=limit,
                )
    except TimeoutError:
        raise CorgiError("timeout", "the search took too long", hint="set since to a shorter duration") from None
    return Page([Trace(to_json(one.message, StoredMessage), list(one.events)) for one in found.items], found.next)


HANDLERS = (list_dead_letters, resolve_dead_letters, find_traces)
