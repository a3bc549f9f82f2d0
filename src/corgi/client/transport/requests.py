"""Requests as coroutines, and the lookup of topic metadata. Every API of the client sends its requests with these."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import cast

from corgi.base.cluster.command import Buffer
from corgi.base.errors import BY_CODE, TOPIC_FULL, CorgiError, error_from_number
from corgi.client.core.links import Answer
from corgi.client.core.requests import ErrorExtractor, PendingRequest
from corgi.client.core.routing import TopicRoute
from corgi.client.transport.shell import Shell
from corgi.client.transport.write_calls import current_call
from corgi.wire.catalog import REQUESTS
from corgi.wire.codec import Codec
from corgi.wire.frame import Frame, encode_header, size_error
from corgi.wire.messages import Metadata, MetadataReply, ProduceReply, TopicInfo, WireMessage
from corgi.wire.writes import is_write

LOOKUP_S_MIN = 0.8  # a write with a shorter timeout may still need this long to look its topic up
WRITE_S_MIN = 0.1  # a write gets this long, however slow its lookup was
EACH_NODE_S = 2.0  # timeout of a request sent to every node
_REQUESTS = Codec(REQUESTS)


async def ask(
    shell: Shell,
    message: WireMessage,
    *,
    group: int = 0,
    judge: ErrorExtractor = lambda _: None,
    timeout_s: float = 0.0,
    payload: Sequence[Buffer] = (),
    beside: Sequence[int] = (),
    patient: bool = False,
) -> tuple[WireMessage, PendingRequest]:
    """Send a request with retries and await the response. See ``client.core.requests`` for ``beside`` and ``patient``.

    Raises the final error, or "invalid-argument" if the request cannot be encoded.
    """
    shell.check_loop()
    try:
        header = memoryview(encode_header(message))
        _ = _REQUESTS.decode(Frame(message.TYPE, 0, header, header[:0]))
    except (OverflowError, TypeError, UnicodeEncodeError) as error:
        raise CorgiError("invalid-argument", f"the request cannot be encoded: {error}") from None
    except CorgiError as error:  # a node would close the connection, failing all other requests on it
        raise CorgiError("invalid-argument", f"invalid {type(message).__name__} request: {error.message}") from None
    future: asyncio.Future[None] = shell.loop.create_future()
    outcome: list[tuple[Answer, PendingRequest]] = []  # the request refers to this list, so it must not stay in it

    def done(asked: PendingRequest, answer: Answer, _: memoryview) -> None:
        if not future.done():
            outcome.append((answer, asked))
            future.set_result(None)

    call = current_call() if is_write(message, payload) else None
    if call is not None:
        call.unfinished += 1
    shell.core.ask(
        message, done, group=group, judge=judge, timeout_s=timeout_s, payload=payload, beside=beside, patient=patient
    )
    await future
    answer, asked = outcome.pop()
    if call is not None:
        call.finished(asked, answer, answer if isinstance(answer, CorgiError) else error_in(answer))
    if isinstance(answer, CorgiError):
        try:
            raise answer
        finally:
            del answer  # its traceback refers to this frame, which has the request
    return answer, asked


def error_in(answer: WireMessage) -> CorgiError | None:
    """Return the error in a response's ``error`` and ``message`` fields, or in a Produce's only batch."""
    if isinstance(answer, ProduceReply):
        number = TOPIC_FULL if answer.full else answer.results[0][0]
    else:
        number = getattr(answer, "error", 0)
    return error_from_number(number, getattr(answer, "message", "")) if number else None


def retryable_error(answer: WireMessage) -> CorgiError | None:
    """Return the error in a reply if sending the request again may help."""
    error = error_in(answer)
    return error if error is not None and error.retryable else None


async def ask_for_payload(
    shell: Shell, message: WireMessage, group: int, judge: ErrorExtractor = lambda _: None
) -> tuple[WireMessage, bytes]:
    """Send a request to a Paxos group's leader, and return the reply and its payload. Raises CorgiError."""
    future: asyncio.Future[tuple[Answer, bytes]] = shell.loop.create_future()

    def done(_: PendingRequest, answer: Answer, payload: memoryview) -> None:
        if not future.done():
            future.set_result((answer, bytes(payload)))

    shell.core.ask(message, done, group=group, judge=judge)
    answer, payload = await future
    if isinstance(answer, CorgiError):
        raise answer
    return answer, payload


async def ask_for[R: WireMessage](
    shell: Shell,
    message: WireMessage,
    kind: type[R],
    *,
    group: int = 0,
    timeout_s: float = 0.0,
    payload: Sequence[Buffer] = (),
    beside: Sequence[int] = (),
    ok_if_repeated: str = "",
    unknown_if_repeated: str = "",
    error_of: Callable[[R], CorgiError | None] = error_in,
    patient: bool = False,
) -> R:
    """Like ``ask``, but expect a response of type ``kind`` and raise the error that ``error_of`` finds in it.

    ``ok_if_repeated`` is an error code that counts as success if an earlier attempt's response was lost.
    ``unknown_if_repeated`` is one that then becomes "outcome-unknown".
    """

    answer, asked = await ask(
        shell,
        message,
        group=group,
        judge=retryable_error,
        timeout_s=timeout_s,
        payload=payload,
        beside=beside,
        patient=patient,
    )
    if not isinstance(answer, kind):
        raise CorgiError("malformed-frame", f"unexpected response of type {type(answer).__name__}")
    error = error_of(answer)
    if error is not None and asked.repeated and error.code == unknown_if_repeated:
        text = f"an earlier attempt may have succeeded, and its repetition was refused: {error.message}"
        raise CorgiError("outcome-unknown", text, hint=error.hint)
    if error is not None and not (asked.repeated and error.code == ok_if_repeated):
        raise error
    return answer


async def read_before_write[T](shell: Shell, read: Awaitable[T], timeout_s: float) -> T:
    """Await a read that prepares a write, within that write's timeout. With 0, only ``request_timeout`` applies."""
    if not 0 < timeout_s < shell.options.request_timeout_s:
        return await read
    try:
        async with asyncio.timeout(max(timeout_s, LOOKUP_S_MIN)):
            return await read
    except TimeoutError:
        if not shell.core.routing.links:
            raise shell.core.unreachable() from None
        raise CorgiError("timeout", f"no answer within {timeout_s:g} s; nothing was changed", in_doubt=False) from None


def time_left(shell: Shell, timeout_s: float, began: float) -> float:
    """Return the timeout for a write whose call has waited since the loop's time ``began``. The default, 0, stays.

    A short wait costs nothing, so the usual write has exactly the timeout that its caller gave.
    """
    overrun_s = max(shell.loop.time() - began - LOOKUP_S_MIN, 0.0)
    return max(timeout_s - overrun_s, min(timeout_s, WRITE_S_MIN))


async def route_of(shell: Shell, topic: str, timeout_s: float = 0.0) -> TopicRoute:
    """Return a topic's cached route, fetching it if necessary, within a write's timeout. Raises "unknown-topic"."""
    shell.check_loop()
    if (route := shell.core.routing.topics.get(topic)) is not None:
        return route
    if timeout_s:
        return await read_before_write(shell, route_of(shell, topic), timeout_s)
    responses: list[CorgiError | None] = []

    def register(done: Callable[[], None]) -> None:
        def known(error: CorgiError | None) -> None:
            responses.append(error)
            done()

        shell.core.when_topic(topic, known)

    await shell.until(register)
    if responses[0] is not None:
        raise cast("CorgiError", responses.pop())  # its traceback refers to this frame, and so to the list
    return shell.core.routing.topics[topic]


async def ask_each_node[R: WireMessage](shell: Shell, message: WireMessage, kind: type[R]) -> list[R]:
    """Send a request to every connected node. Return the responses of type ``kind`` that arrive in time.

    Raises "permission-denied" if a node denies it, so that the node is not mistaken for one that is down.
    """
    if refusal := size_error(message, 0):
        raise refusal
    responses: list[R] = []
    denials: list[CorgiError] = []
    links = list(shell.core.routing.links.values())
    open_answers = len(links)
    future: asyncio.Future[None] = shell.loop.create_future()

    def done(answer: Answer, _: memoryview) -> None:
        nonlocal open_answers
        open_answers -= 1
        if isinstance(answer, kind):
            responses.append(answer)
        elif (
            error := answer if isinstance(answer, CorgiError) else error_in(answer)
        ) and error.code == "permission-denied":
            denials.append(error)
        if not open_answers and not future.done():
            future.set_result(None)

    for link in links:
        link.request(message, (), done)
    if links:
        shell.wake()
        await asyncio.wait((future,), timeout=EACH_NODE_S)
    if denials:
        raise denials[0]
    return responses


async def info_of(shell: Shell, topic: str) -> TopicInfo:
    """Fetch a topic's current metadata. Raises "unknown-topic"."""
    reply = await ask_for(shell, Metadata((topic,)), MetadataReply)
    info = next((info for info in reply.topics if info.name == topic and not info.error), None)
    if info is None:
        if any(one.error == BY_CODE["permission-denied"].number for one in reply.topics):
            raise CorgiError("permission-denied", f"the user lacks the permission describe on the topic {topic!r}")
        raise CorgiError("unknown-topic", f"the topic {topic!r} does not exist")
    return info
