"""The request with which a gateway claims the renewal of a console session. It needs no login."""

import asyncio
import ssl
from functools import partial

from corgi.base.errors import CorgiError
from corgi.client.core.links import Address
from corgi.client.transport import known_nodes
from corgi.client.transport.endpoint import Endpoint
from corgi.client.transport.known_nodes import KnownNodes
from corgi.client.transport.single_request import exchange
from corgi.wire.tls.contexts import dialling_context
from corgi.wire.user_messages import ClaimRenewal, ClaimRenewalReply

NODE_S = 2.0  # for each node that is tried


async def claim_renewal(endpoint: Endpoint, token: str, session: bytes, gateway: bytes, hold_s: float) -> bool:
    """Return whether the first node that answers grants the claim. Raises CorgiError."""
    request = ClaimRenewal(token.encode(), session, gateway, round(hold_s * 1000))
    return await known_nodes.follow(endpoint.addresses, partial(_ask_in_turn, endpoint, request))


async def _ask_in_turn(endpoint: Endpoint, request: ClaimRenewal, known: KnownNodes | None) -> bool:
    tls = None if endpoint.tls is None else endpoint.tls.settings()
    context = None if tls is None else await asyncio.to_thread(dialling_context, tls.get("ca", ""), "", "")
    cluster, nodes = ("", ()) if known is None else (known.cluster, known.addresses.values())
    failure = CorgiError("unreachable")
    for address in dict.fromkeys((*nodes, *endpoint.addresses)):
        name = None if tls is None else tls.get("server_name") or address.host.rstrip(".")
        try:
            return await _ask(address, context, name, cluster, request)
        except OSError, UnicodeError:
            continue
        except CorgiError as error:
            if error.code == "wrong-cluster":
                failure = error
            elif not error.retryable:
                raise
    raise failure


async def _ask(
    address: Address, context: ssl.SSLContext | None, name: str | None, cluster: str, request: ClaimRenewal
) -> bool:
    async with asyncio.timeout(NODE_S):
        reader, writer = await asyncio.open_connection(address.host, address.port, ssl=context, server_hostname=name)
        try:
            return (await exchange(reader, writer, "corgi-gateway", request, ClaimRenewalReply, cluster)).granted
        finally:
            writer.transport.abort()
