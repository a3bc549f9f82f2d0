"""Reading a topic without a consumer group: pages with long polling, and server-sent events."""

from typing import Annotated

import msgspec
from litestar import get, post
from litestar.params import HeaderParameter, PathParameter, QueryParameter

from corgi.gateway.api.common import (
    DURATION_PATTERN,
    Client,
    Key,
    KeyBase64,
    Limit,
    Shared,
    TopicPath,
    bytes_of,
    seconds_of,
)
from corgi.gateway.bodies import GatewayRequest
from corgi.gateway.callers import credentials_of
from corgi.gateway.limits import WAIT_S_MAX
from corgi.gateway.messages import StoredMessage
from corgi.gateway.readers import Run, TopicReader
from corgi.gateway.renewable import Renewable
from corgi.gateway.responses import Encoded, EventStream, event

EVENTS_AT_ONCE = 1_000
ID_OFFSETS_AT_ONCE = 64_000  # each event's ID has an offset for each partition

Start = Annotated[str, QueryParameter(description="`earliest`, `latest`, an RFC 3339 time, or a cursor.")]
Wait = Annotated[
    str, QueryParameter(description="How long to wait for a message, at most `60s`.", pattern=DURATION_PATTERN)
]
IsRenewable = Annotated[
    bool, QueryParameter(description="Allow the identity provider's token to be replaced while the stream is open.")
]


class Messages(msgspec.Struct):
    """Messages of a topic.

    Attributes:
        messages: The messages. Those of one partition are in order.
        cursor: The `start` of the next request.
    """

    messages: list[StoredMessage]
    cursor: str


@get("/topics/{topic:str}/messages")
async def read_messages(
    request: GatewayRequest,
    gateway: Shared,
    mq: Client,
    topic: TopicPath,
    start: Start = "earliest",
    limit: Limit = 100,
    wait: Wait = "0s",
    key: Key = None,
    key_base64: KeyBase64 = None,
) -> Encoded[Messages]:
    """Read messages

    Reads committed messages, optionally only those with one key, and changes no consumer group. With a key, a page can
    be empty although more follow: continue until the cursor no longer changes.
    """
    wait_s = seconds_of(wait, "wait", WAIT_S_MAX)
    stream = gateway.open_stream(request.scope)
    reader = TopicReader(mq, gateway.feeds, topic, bytes_of(key, key_base64, "key"))
    stream.cleanups.append(reader.close)
    await reader.seek(start)
    runs: list[Run] = []
    async with stream.running():
        runs = await reader.read(limit, wait_s)
    messages = [msgspec.Raw(entry.document) for run in runs for entry in run.entries]
    return Encoded({"messages": messages, "cursor": reader.cursor})


@get("/topics/{topic:str}/stream", media_type="text/event-stream")
async def stream_topic(
    request: GatewayRequest,
    gateway: Shared,
    topic: TopicPath,
    start: Start = "latest",
    key: Key = None,
    key_base64: KeyBase64 = None,
    renewable: IsRenewable = False,
    last_event_id: Annotated[
        str | None,
        HeaderParameter(name="Last-Event-ID", description="The cursor to resume from. It overrides `start`."),
    ] = None,
) -> EventStream[StoredMessage]:
    """Stream a topic

    Sends a `ready` event, then one event for each message, optionally only for one key. An event's ID is a cursor,
    which any gateway can resume from. An error ends the stream with a `problem` event.
    """
    stream = gateway.open_stream(request.scope)
    own = await gateway.renewable.open(stream, credentials_of(request.scope)) if renewable else None
    mq = await gateway.client(request) if own is None else own.mq
    reader = TopicReader(mq, gateway.feeds, topic, bytes_of(key, key_base64, "key"))
    stream.cleanups.append(reader.close)
    await reader.seek(last_event_id or start)
    await reader.follow()

    async def read(wait_s: float) -> bytes:
        before = list(reader.offsets)
        limit = min(EVENTS_AT_ONCE, ID_OFFSETS_AT_ONCE // len(before))
        runs = await reader.read(limit, wait_s)
        if not runs:
            return b"" if reader.offsets == before else b"id: %b\n\n" % reader.cursor.encode()
        return _events(reader, before + [0] * (len(reader.offsets) - len(before)), runs)

    return EventStream(stream, ready_event(own, reader.cursor.encode()), read)


@post("/streams/{stream:str}/renew", status_code=204)
async def renew_stream(
    request: GatewayRequest,
    gateway: Shared,
    stream: Annotated[str, PathParameter(description="The `stream` in the `ready` event.", max_length=64)],
) -> None:
    """Renew a stream's token

    Continues a stream that was opened with `renewable=true` with the token of this request, which must have the same
    subject. The status is 404 if the stream has ended, or if another gateway serves it.
    """
    await gateway.renewable.renew(stream, credentials_of(request.scope))


def ready_event(renewable: Renewable | None, event_id: bytes = b"") -> bytes:
    """Encode the first event of a stream."""
    document = {} if renewable is None else {"stream": renewable.id}
    return event(msgspec.json.encode(document), event_id, name=b"ready")


def _events(reader: TopicReader, offsets: list[int], runs: list[Run]) -> bytes:
    """Encode messages, each with the cursor that follows it. ``offsets`` is the position before them."""
    position = list(map(str, offsets))
    events = []
    for partition, entries in runs:
        for entry in entries:
            position[partition] = str(entry.offset + 1)
            events.append(event(entry.document, reader.cursor_at(position).encode()))
    return b"".join(events)


HANDLERS = (read_messages, stream_topic, renew_stream)
