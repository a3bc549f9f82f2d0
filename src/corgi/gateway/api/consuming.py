"""Consuming topics with queues in a consumer group: by long poll, server-sent events or WebSocket."""

from __future__ import annotations

import asyncio
import contextlib
from functools import partial
from typing import Annotated, Any

import msgspec
from litestar import WebSocket, get, post, websocket
from litestar.exceptions import WebSocketDisconnect
from litestar.params import JSONBody, QueryParameter
from litestar.types import Scope
from msgspec import Meta

from corgi.base.errors import CorgiError
from corgi.client.consume.queue_reader import check_queues
from corgi.client.consume.retry_policy import ATTEMPTS_MAX
from corgi.client.core.routing import TopicRoute
from corgi.client.queue_client import QueueClient
from corgi.client.topics import route_of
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
from corgi.gateway.api.reading import Wait
from corgi.gateway.bodies import GatewayRequest, decode_json
from corgi.gateway.callers import credentials_of
from corgi.gateway.context import Gateway
from corgi.gateway.leases import Core, Leased, Settle, Terms, Worker
from corgi.gateway.limits import LEASE_S_MAX, PAGE_ITEMS_MAX, WAIT_S_MAX
from corgi.gateway.messages import StoredMessage, to_json
from corgi.gateway.problems import Problem, error_of, problem_of
from corgi.gateway.receipts import Verdict, parse_receipt, settle
from corgi.gateway.responses import KEEP_ALIVE_S, Encoded, EventStream, event
from corgi.gateway.streams import Stream
from corgi.wire.queue_bounds import DELAY_MS_MAX

WAIT_S_MIN = 0.2  # a leader does not report that it has nothing, so even a short poll waits
STRAGGLERS_S = 0.05  # how long a poll that has messages waits for the other partitions
LEASE_S_MIN = 0.1
SERVICE_RESTART = 1012  # WebSocket close code

Lease = Annotated[
    str,
    QueryParameter(
        description="The time to settle each message before it is redelivered (the visibility timeout), at most `12h`.",
        pattern=DURATION_PATTERN,
    ),
]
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
        delay: The time until the next attempt, at most `30d`. By default 100 ms, doubling up to 30 s.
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


class Settlement(msgspec.Struct, forbid_unknown_fields=True):
    """The outcomes of received messages.

    Attributes:
        ack: The receipts of messages that are done.
        retry: Messages to deliver again.
        reject: Messages to give up on.
    """

    ack: Annotated[list[ReceiptText], Meta(max_length=PAGE_ITEMS_MAX)] = []
    retry: Annotated[list[Retry], Meta(max_length=PAGE_ITEMS_MAX)] = []
    reject: Annotated[list[Reject], Meta(max_length=PAGE_ITEMS_MAX)] = []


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
    attempts: Attempts = 5,
    key: Key = None,
    key_base64: KeyBase64 = None,
) -> Encoded[Received]:
    """Receive messages

    Leases messages of a topic with queues, at most one for each key. With a key, it reads only that queue, and returns
    several of its messages in order.
    """
    wait_s = max(seconds_of(wait, "wait", WAIT_S_MAX), WAIT_S_MIN)
    terms = Terms(group, bytes_of(key, key_base64, "key"), limit, _lease_s(lease), attempts)
    stream = gateway.open_stream(request.scope)
    route = await route_of(mq._shell, topic)
    worker = _start(mq._shell.core, partial(settle, mq._shell), route, terms, stream, shares=1)
    taken: list[Leased] = []
    async with stream.running():
        if await worker.ready(wait_s) or (await _confirm(worker, gateway.options.timeout_s) and await worker.ready(0)):
            if limit > 1:
                await worker.attached(STRAGGLERS_S)
            taken = worker.take()
    if taken:
        stream.cleanups.remove(worker.close)
        gateway.adopt(worker, await gateway.caller(request.scope))
        worker.freeze()
        await worker.attached(gateway.options.timeout_s)  # an earlier settlement would not reach the worker
    return Encoded(Received([_leased_json(leased) for leased in taken]))


@post("/topics/{topic:str}/settle", status_code=200, opt={"partial": True})
async def settle_messages(mq: Client, topic: TopicPath, data: JSONBody[Settlement]) -> Encoded[Settled]:
    """Settle messages

    Acknowledges, retries or rejects messages by their receipts, through any gateway. The status is 207 if only some
    were settled, and that of the first error if none was.
    """
    outcomes = await _settle(partial(settle, mq._shell), topic, data)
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
    attempts: Attempts = 5,
) -> EventStream[LeasedMessage]:
    """Stream one queue

    Sends a `ready` event, the backlog of the queue with the given key, and then its new messages. A reconnect resumes
    at the first unacknowledged message. A newer reader of the queue ends this stream with a `problem` event.
    """
    terms = Terms(group, required_key(key, key_base64), prefetch, _lease_s(lease), attempts)
    stream = gateway.open_stream(request.scope)
    worker = await _attach(gateway, request.scope, topic, terms, stream)

    async def read(wait_s: float) -> bytes:
        taken = worker.take() if await worker.ready(wait_s) else []
        return b"".join([event(msgspec.json.encode(_leased_json(one)), b"%d" % one.message.offset) for one in taken])

    return EventStream(stream, event(b"{}", name=b"ready"), read)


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
    attempts: Attempts = 5,
) -> None:
    """Send messages and accept settlements. Errors follow the handshake, because a browser cannot read a refusal."""
    with contextlib.suppress(WebSocketDisconnect, OSError):
        await socket.accept()
        try:
            terms = Terms(group, bytes_of(key, key_base64, "key"), prefetch, _lease_s(lease), attempts)
            stream = gateway.open_stream(socket.scope)
            worker = await _attach(gateway, socket.scope, topic, terms, stream)
            await _Conversation(socket, stream, worker).run()
            await socket.close(SERVICE_RESTART)
        except CorgiError as error:
            problem = problem_of(error)
            await socket.send_text(msgspec.json.encode({"problem": problem}))
            await socket.close(4000 + problem.status, problem.code)


class _Conversation:
    """One WebSocket. Each frame is a JSON object, and each settlement gets one ``result``, in order."""

    def __init__(self, socket: WebSocket[Any, Any, Any], stream: Stream, worker: Worker) -> None:
        self._socket = socket
        self._stream = stream
        self._worker = worker

    async def run(self) -> None:
        """Return when the gateway stops. Raises WebSocketDisconnect or CorgiError."""
        await self._send({"ready": True})
        tasks = [asyncio.create_task(self._deliver()), asyncio.create_task(self._listen())]
        try:
            async with self._stream.running():
                await asyncio.gather(*tasks)
        except (WebSocketDisconnect, OSError):
            raise
        except Exception as error:  # noqa: BLE001 - reported to the client
            raise error_of(error) from None
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _deliver(self) -> None:
        while True:
            if await self._worker.ready(KEEP_ALIVE_S):
                await self._send({"messages": [_leased_json(leased) for leased in self._worker.take()]})

    async def _listen(self) -> None:
        while True:
            frame: Any = await self._socket.receive()
            if frame["type"] == "websocket.disconnect":
                raise WebSocketDisconnect(detail="the client has disconnected")
            settlement = decode_json(frame.get("bytes") or (frame.get("text") or "").encode(), Settlement)
            await self._send({"result": _summary(await _settle(self._worker.settle, self._worker.topic, settlement))})

    async def _send(self, frame: dict[str, Any]) -> None:
        with self._stream.writing():
            await self._socket.send_text(msgspec.json.encode(frame))


def _start(core: Core, settling: Settle, route: TopicRoute, terms: Terms, stream: Stream, *, shares: int) -> Worker:
    """Start a worker that lasts as long as the stream. Each partition gets one of ``shares`` parts of its limit."""
    check_queues(route.info.config, route.name)
    worker = Worker(
        core, settling, route, terms, credit=-(-terms.limit // shares), claims=not isinstance(core, QueueClient)
    )
    stream.cleanups.insert(0, worker.close)
    return worker


async def _attach(gateway: Gateway, scope: Scope, topic: str, terms: Terms, stream: Stream) -> Worker:
    """Return the confirmed worker of an event stream or a WebSocket."""
    credentials, pool = credentials_of(scope), gateway.pool
    if terms.key is None or pool.uses_full_client(credentials, (topic, terms.key)):
        shell = (await gateway.caller(scope)).mq._shell
        route = await route_of(shell, topic)
        shares = route.partitions if terms.key is None else 1
        worker = _start(shell.core, partial(settle, shell), route, terms, stream, shares=shares)
    else:
        client, route, close = await pool.connect_to_queue(credentials.token, (topic, terms.key))
        stream.cleanups.append(close)
        worker = _start(client, partial(pool.settle, credentials), route, terms, stream, shares=1)
    await _confirm(worker, gateway.options.timeout_s)
    return worker


async def _confirm(worker: Worker, timeout_s: float) -> bool:
    """Raise an error if no partition accepts the worker, so that an outage does not look like an empty queue."""
    if not (await worker.attached(0) or await worker.attached(timeout_s)):
        routing = worker.core.routing
        no_quorum = routing.no_majority(routing.group_of(worker.topic, 0), "no message was received")
        if no_quorum is not None and not isinstance(worker.core, QueueClient):  # that connects to one node only
            raise no_quorum
        raise CorgiError("timeout", f"no leader of {worker.topic!r} has answered", hint="try again")
    return True


def _lease_s(text: str) -> float:
    return max(seconds_of(text, "lease", LEASE_S_MAX), LEASE_S_MIN)


def _leased_json(leased: Leased) -> LeasedMessage:
    return to_json(leased.message, LeasedMessage, attempt=leased.receipt.attempt, receipt=str(leased.receipt))


async def _settle(settling: Settle, topic: str, settlement: Settlement) -> list[tuple[str, CorgiError | None]]:
    """Return each receipt with its error. An invalid entry does not affect the others."""
    entries: list[tuple[str, str, str, str | None]] = [(text, "ack", "", None) for text in settlement.ack]
    entries += [(one.receipt, "retry", one.reason, one.delay) for one in settlement.retry]
    entries += [(one.receipt, "reject", one.reason, None) for one in settlement.reject]
    invalid: list[tuple[str, CorgiError | None]] = []
    texts, verdicts = [], []
    for text, action, reason, delay in entries:
        try:
            delay_s = None if delay is None else seconds_of(delay, "delay", DELAY_MS_MAX / 1000)
            verdicts.append(Verdict(parse_receipt(text), action, reason, delay_s))
            texts.append(text)
        except CorgiError as error:
            invalid.append((text, error))
    return [*invalid, *zip(texts, await settling(topic, verdicts), strict=True)]


def _summary(outcomes: list[tuple[str, CorgiError | None]]) -> Settled:
    failed = [Unsettled(text, problem_of(error)) for text, error in outcomes if error is not None]
    return Settled(len(outcomes) - len(failed), failed)


HANDLERS = (receive_messages, settle_messages, stream_queue, consume_socket)
