"""Sends a JoinCluster request. It does not use the SDK, whose metadata requests need a user's permissions."""

from __future__ import annotations

import asyncio
import itertools
import ssl

from corgi.base.errors import CorgiError, error_from_number
from corgi.client.core.links import Address
from corgi.client.transport.addresses import parse_addresses
from corgi.tls.contexts import dialling_context
from corgi.tls.layer import explain
from corgi.tls.options import TlsOptions
from corgi.wire.client_session import CallerSession
from corgi.wire.messages import ErrorReply
from corgi.wire.node_messages import JoinCluster, JoinClusterReply
from corgi.wire.receiver import Scratch

JOIN_S = 30.0
REACH_S = 10.0  # how long all seeds may be unreachable
CONNECT_S = 3.0
ANSWER_S = 12.0  # a little more than the request's own timeout
RETRY_S = 0.1

_HINTS = {
    "authentication-failed": "create a new join token with: corgi node invite",
    "tls-required": "join with a certificate: corgi node invite --host HOST --ca DIR",
    "certificate-refused": "create a new invitation with: corgi node invite --host HOST --ca DIR",
}


async def send_join(seeds: str, request: JoinCluster, tls: TlsOptions) -> JoinClusterReply:
    """Try the seeds in turn until one admits or refuses the node. Repeating the request is safe.

    Raises CorgiError "unreachable", "tls-failed", or the cluster's error.
    """
    addresses = parse_addresses(seeds)
    context = dialling_context(tls.ca, tls.cert, tls.key) if tls.dials else None
    loop = asyncio.get_running_loop()
    began, errors = loop.time(), dict[Address, CorgiError]()
    answered: list[CorgiError] = []
    for address in itertools.cycle(addresses):
        try:
            return await _ask(address, request, context)
        except CorgiError as error:
            if not error.retryable:
                raise CorgiError(error.code, error.message, hint=_HINTS.get(error.code, error.hint)) from None
            errors[address] = error
        answered = [error for error in errors.values() if error.code != "unreachable"]
        if len(errors) == len(set(addresses)) and loop.time() - began > (JOIN_S if answered else REACH_S):
            break
        await asyncio.sleep(RETRY_S)
    reasons = "; ".join(f"{address}: {error.message}" for address, error in errors.items())
    raise answered[0] if answered else CorgiError("unreachable", f"no node can be reached: {reasons}")


async def _ask(address: Address, request: JoinCluster, context: ssl.SSLContext | None) -> JoinClusterReply:
    try:
        async with asyncio.timeout(CONNECT_S):
            reader, writer = await asyncio.open_connection(address.host, address.port, ssl=context)
        try:
            async with asyncio.timeout(ANSWER_S):
                return await _exchange(reader, writer, request)
        finally:
            writer.transport.abort()
    except ssl.SSLError as error:
        raise explain(error) from None
    except (OSError, UnicodeError) as error:
        raise CorgiError("unreachable", str(error) or "no answer") from None


async def _exchange(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, request: JoinCluster
) -> JoinClusterReply:
    session = CallerSession(Scratch())
    session.hello("corgi-join")
    session.request(request)
    writer.writelines(session.outbox.take())
    while session.failure is None:
        buffer = session.get_buffer()
        data = await reader.read(len(buffer))
        if not data:
            raise CorgiError("unreachable", "the connection was closed by the node")
        buffer[: len(data)] = data
        for _, message, _ in session.received(len(data)):
            if isinstance(message, ErrorReply | JoinClusterReply) and message.error:
                raise error_from_number(message.error, message.message)
            if isinstance(message, JoinClusterReply):
                return message
    raise session.failure
