"""Sends a JoinCluster request. It does not use the SDK, whose metadata requests need a user's permissions."""

import asyncio
import itertools
import ssl

from corgi.base.errors import CorgiError
from corgi.client.core.links import Address
from corgi.client.transport.addresses import parse_addresses
from corgi.client.transport.single_request import exchange
from corgi.wire.node_messages import JoinCluster, JoinClusterReply
from corgi.wire.tls.contexts import dialling_context
from corgi.wire.tls.layer import explain
from corgi.wire.tls.options import TlsOptions

JOIN_S = 30.0
REACH_S = 10.0  # how long all seeds may be unreachable
CONNECT_S = 3.0
ANSWER_S = 12.0  # a little more than the request's own timeout
RETRY_S = 0.1

REPLACE_HINT = (
    "a joined node that has lost its disk needs corgi node replace ID, which prints a token for --join and --token, "
    "or with --host writes a file for corgi node join"
)
_HINTS = {
    "authentication-failed": f"create a new join token with: corgi node invite; {REPLACE_HINT}",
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
                return await exchange(reader, writer, "corgi-join", request, JoinClusterReply)
        finally:
            writer.transport.abort()
    except ssl.SSLError as error:
        raise explain(error) from None
    except (OSError, UnicodeError) as error:
        raise CorgiError("unreachable", str(error) or "no answer") from None
