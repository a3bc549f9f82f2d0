"""Consuming topics with queues in a consumer group: by long poll, server-sent events or WebSocket."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Sequence
from typing import Annotated, Any

import msgspec
from litestar import WebSocket, get, post, websocket
from litestar.exceptions import WebSocketDisconnect
from litestar.params import JSONBody, QueryParameter
from litestar.types import Scope
from msgspec import Meta

from corgi import RETRY_FOR_A_DAY, CorgiError, Leased, Verdict
from corgi._internal import LeaseTerms, Lender, open_lender, receive_leases, start_task
from corgi.gateway.api.common import (
    DURATION_PATTERN,
    Client,
    Duration,
    Group,
    Key,
    KeyBase64,
    Limit,
    Shared,
    TopicPath,
    bytes_of,
    required_key,
    seconds_of,
)
from corgi.gateway.api.reading import IsRenewable, Wait, ready_event
from corgi.gateway.bodies import GatewayRequest, decode_json, plain_json
from corgi.gateway.callers import credentials_of, from_token
from corgi.gateway.context import Gateway
from corgi.gateway.limits import LEASE_S_MAX, PAGE_ITEMS_MAX, WAIT_S_MAX
from corgi.gateway.messages import StoredMessage, to_json
from corgi.gateway.problems import Problem, error_of, problem_of
from corgi.gateway.renewable import Renewable
from corgi.gateway.responses import KEEP_ALIVE_S, Encoded, EventStream, event
from corgi.gateway.streams import Stream
from corgi.integration import ATTEMPTS_MAX

DELAY_S_MAX = 30 * 86_400
LEASE_S_MIN = 0.1
SERVICE_RESTART = 1012  # WebSocket close code

Settle = Callable[[str, Sequence[Verdict]], Awaitable[list[CorgiError | None]]]
Lease = Annotated[
    str,
    QueryParameter(
        description="The time to settle each message before it is redelivered (the visibility timeout), at most `12h`.",
        pattern=DURATION_PATTERN,
    ),
]
ATTEMPTS = RETRY_FOR_A_DAY["attempts"]
Attempts = Annotated[
    int,
    QueryParameter(description="The number of attempts before a message becomes a dead letter.", ge=1, le=ATTEMPTS_MAX),
]
Prefetch = Annotated[
    int, QueryParameter(description="The maximum number of unsettled messages.", ge=1, le=PAGE_ITEMS_MAX)
]
ReceiptText = Annotated[str, Meta(max_length=2_000)]


class LeasedMessage(StoredMessage, kw_only=True):
    """A message that a consumer must settle.

    Attributes:
        attempt: The number of this attempt, starting at 1.
        receipt: Identifies this delivery when it is settled.
    """

    attempt: int
    receipt: str


class Received(msgspec.Struct):
    """The result of a long poll.

    Attributes:
        messages: The leased messages. The list is empty if the wait has ended without any.
    """

    messages: list[LeasedMessage]


class Retry(msgspec.Struct, forbid_unknown_fields=True):
    """A failed attempt. After the last attempt, the message becomes a dead letter.

    Attributes:
        receipt: The message's receipt.
        delay: The time until the next attempt, at most `30d`. By default 1 s, doubling up to 1 h.
        reason: The error, for the message's trace.
    """

    receipt: ReceiptText
    delay: Duration | None = None
    reason: str = "the HTTP consumer asked for a retry"


class Reject(msgspec.Struct, forbid_unknown_fields=True):
    """A message to move to the dead-letter topic.

    Attributes:
        receipt: The message's receipt.
        reason: The error, for the dead letter.
    """

    receipt: ReceiptText
    reason: str = "rejected"


class Extend(msgspec.Struct, forbid_unknown_fields=True):
    """A new end for a lease, which may be earlier. Messages of one key that were received together share it.

    Attributes:
        receipt: The message's receipt. It stays valid.
        lease: The time from now, at most `12h`.
    """

    receipt: ReceiptText
    lease: Duration


class Settlement(msgspec.Struct, forbid_unknown_fields=True):
    """The outcomes of received messages.

    Attributes:
        ack: The receipts of messages that are done.
        retry: Messages to deliver again.
        reject: Messages to give up on.
        extend: Leases to extend or shorten.
    """

    ack: Annotated[list[ReceiptText], Meta(max_length=PAGE_ITEMS_MAX)] = []
    retry: Annotated[list[Retry], Meta(max_length=PAGE_ITEMS_MAX)] = []
    reject: Annotated[list[Reject], Meta(max_length=PAGE_ITEMS_MAX)] = []
    extend: Annotated[list[Extend], Meta(max_length=PAGE_ITEMS_MAX)] = []


class Unsettled(msgspec.Struct):
    """A receipt that could not be settled.

    Attributes:
        receipt: The receipt.
        error: The reason.
    """

    receipt: str
    error: Problem


class Settled(msgspec.Struct):
    """The result of a settlement.

    Attributes:
        settled: How many outcomes are now stored durably.
        failed: The others.
    """

    settled: int
    failed: list[Unsettled]


@post("/topics/{topic:str}/receive", status_code=200)
async def receive_messages(
    request: GatewayRequest,
    gateway: Shared,
    mq: Client,
    topic: TopicPath,
    group: Group,
    limit: Limit = 1,
    wait: Wait = "20s",
    lease: Lease = "30s",
    attempts: Attempts = ATTEMPTS,
    key: Key = None,
    key_base64: KeyBase64 = None,
) -> Encoded[Received]:
    """Receive messages

    Leases messages of a topic with queues, one for each key unless `key_concurrency` allows more. With a key, it reads
    only that queue, and returns several of its messages in order.
    """
    wait_s = seconds_of(wait, "wait", WAIT_S_MAX)
    terms = LeaseTerms(group, bytes_of(key, key_base64, "key"), limit, _lease_s(lease), attempts)
    stream = gateway.open_stream(request.scope)
    taken = await receive_leases(mq.leases, topic, terms, wait_s, stream.running())
    return Encoded(Received([_leased_json(leased) for leased in taken]))


@post("/topics/{topic:str}/settle", status_code=200, opt={"partial": True})
async def settle_messages(mq: Client, topic: TopicPath, data: JSONBody[Settlement]) -> Encoded[Settled]:
    """Settle messages

    Acknowledges, retries or rejects messages by their receipts, or extends their leases, through any gateway. The
    status is 207 if only some were settled, and that of the first error if none was.
    """
    outcomes = await _settle(mq.leases.settle, topic, data)
    errors = [error for _, error in outcomes if error is not None]
    if errors and len(errors) == len(outcomes):
        raise errors[0]
    return Encoded(_summary(outcomes), 207 if errors else 200)


@get("/topics/{topic:str}/queue/stream", media_type="text/event-stream")
async def stream_queue(
    request: GatewayRequest,
    gateway: Shared,
    topic: TopicPath,
    group: Group,
    key: Key = None,
    key_base64: KeyBase64 = None,
    prefetch: Prefetch = 100,
    lease: Lease = "30s",
    attempts: Attempts = ATTEMPTS,
    renewable: IsRenewable = False,
) -> EventStream[LeasedMessage]:
    """Stream one queue

    Sends a `ready` event, the backlog of the queue with the given key, and then its new messages. A reconnect resumes
    at the first unacknowledged message. A newer reader of the queue ends this stream with a `problem` event.
    """
    terms = LeaseTerms(group, required_key(key, key_base64), prefetch, _lease_s(lease), attempts)
    stream = gateway.open_stream(request.scope)
    own = await gateway.renewable.open(stream, credentials_of(request.scope)) if renewable else None
    lender = await _attach(gateway, request.scope, topic, terms, stream, own)

    async def read(wait_s: float) -> bytes:
        taken = lender.take() if await lender.ready(wait_s) else []
        return b"".join([event(msgspec.json.encode(_leased_json(one)), b"%d" % one.message.offset) for one in taken])

    return EventStream(stream, ready_event(own), read)


@websocket("/topics/{topic:str}/socket")
async def consume_socket(
    socket: WebSocket[Any, Any, Any],
    gateway: Shared,
    topic: TopicPath,
    group: Group,
    key: Key = None,
    key_base64: KeyBase64 = None,
    prefetch: Prefetch = 100,
    lease: Lease = "30s",
    attempts: Attempts = ATTEMPTS,
    renewable: IsRenewable = False,
) -> None:
    """Send messages and accept settlements. Errors follow the handshake, because a browser cannot read a refusal."""
    with contextlib.suppress(WebSocketDisconnect, OSError):
        await socket.accept()
        try:
            terms = LeaseTerms(group, bytes_of(key, key_base64, "key"), prefetch, _lease_s(lease), attempts)
            stream = gateway.open_stream(socket.scope)
            own = await gateway.renewable.open(stream, credentials_of(socket.scope)) if renewable else None
            lender = await _attach(gateway, socket.scope, topic, terms, stream, own)
            await _Conversation(gateway, socket, stream, lender, own).run()
            await socket.close(SERVICE_RESTART)
        except CorgiError as error:
            problem = problem_of(error)
            await socket.send_text(msgspec.json.encode({"problem": problem}))
            await socket.close(4000 + problem.status, problem.code)


class _Frame(Settlement):
    """A client's frame: a settlement, or a newer token."""

    token: str = ""


class _Conversation:
    """One WebSocket. Each frame is a JSON object, and each of the client's gets one answer, in order."""

    def __init__(
        self, gateway: Gateway, socket: WebSocket[Any, Any, Any], stream: Stream, lender: Lender, own: Renewable | None
    ) -> None:
        self._gateway = gateway
        self._own = own
        self._socket = socket
        self._stream = stream
        self._lender = lender

    async def run(self) -> None:
        """Return when the gateway stops. Raises WebSocketDisconnect or CorgiError."""
        await self._send({"ready": True})
        tasks = [start_task(self._deliver()), start_task(self._listen())]
        try:
            async with self._stream.running():
                await asyncio.gather(*tasks)
        except WebSocketDisconnect, OSError:
            raise
        except Exception as error:  # noqa: BLE001 - reported to the client
            raise error_of(error) from None
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _deliver(self) -> None:
        while True:
            if await self._lender.ready(KEEP_ALIVE_S):
                await self._send({"messages": [_leased_json(leased) for leased in self._lender.take()]})

    async def _listen(self) -> None:
        while True:
            frame: Any = await self._socket.receive()
            if frame["type"] == "websocket.disconnect":
                raise WebSocketDisconnect(detail="the client has disconnected")
            content = decode_json(plain_json(frame.get("bytes") or (frame.get("text") or "").encode()), _Frame)
            if content.token:
                await self._renew(content)
            else:
                await self._send({"result": _summary(await _settle(self._lender.settle, self._lender.topic, content))})

    async def _renew(self, frame: _Frame) -> None:
        """A refused token does not end the socket, whose old one may still be valid."""
        if self._own is None or frame != _Frame(token=frame.token):
            raise CorgiError("invalid-argument", "a token needs a frame of its own, on a socket with renewable=true")
        try:
            await self._gateway.renewable.renew(self._own.id, from_token(frame.token))
        except CorgiError as error:
            await self._send({"renewed": False, "error": problem_of(error)})
        else:
            await self._send({"renewed": True})

    async def _send(self, frame: dict[str, Any]) -> None:
        with self._stream.writing():
            await self._socket.send_text(msgspec.json.encode(frame))


async def _attach(
    gateway: Gateway, scope: Scope, topic: str, terms: LeaseTerms, stream: Stream, own: Renewable | None
) -> Lender:
    """Return the confirmed lender of an event stream or a WebSocket. It lasts as long as the stream."""
    credentials, pool = credentials_of(scope), gateway.pool
    if own is not None or terms.key is None or pool.uses_full_client(credentials, (topic, terms.key)):
        mq = (await gateway.caller(scope)).mq if own is None else own.mq
        lender = await open_lender(mq.leases, topic, terms)
        stream.cleanups.append(lender.close)
    else:
        lender, close = await pool.connect_to_queue(credentials, topic, terms)
        stream.cleanups.append(close)
    await lender.confirm(gateway.options.timeout_s)
    return lender


def _lease_s(text: str) -> float:
    return max(seconds_of(text, "lease", LEASE_S_MAX), LEASE_S_MIN)


def _leased_json(leased: Leased) -> LeasedMessage:
    return to_json(leased.message, LeasedMessage, attempt=leased.attempt, receipt=leased.receipt)


async def _settle(settling: Settle, topic: str, settlement: Settlement) -> list[tuple[str, CorgiError | None]]:
    """Return each receipt with its error. An invalid entry does not affect the others."""
    entries = [Verdict(receipt, "ack") for receipt in settlement.ack]
    entries += [Verdict(one.receipt, "retry", one.delay, one.reason) for one in settlement.retry]
    entries += [Verdict(one.receipt, "reject", None, one.reason) for one in settlement.reject]
    entries += [Verdict(one.receipt, "extend", one.lease) for one in settlement.extend]
    invalid: list[tuple[str, CorgiError | None]] = []
    verdicts = []
    for entry in entries:
        name, limit_s = ("lease", LEASE_S_MAX) if entry.action == "extend" else ("delay", DELAY_S_MAX)
        try:
            verdicts.append(entry._replace(after=seconds_of(str(entry.after), name, limit_s)) if entry.after else entry)
        except CorgiError as error:
            invalid.append((entry.receipt, error))
    return [*invalid, *zip([verdict.receipt for verdict in verdicts], await settling(topic, verdicts), strict=True)]


def _summary(outcomes: list[tuple[str, CorgiError | None]]) -> Settled:
    failed = [Unsettled(text, problem_of(error)) for text, error in outcomes if error is not None]
    return Settled(len(outcomes) - len(failed), failed)


HANDLERS = (receive_messages, settle_messages, stream_queue, consume_socket)
