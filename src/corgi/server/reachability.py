"""Checks against the other members: whether any is reachable, and whether they have removed this node."""

import asyncio
import contextlib
from collections.abc import Iterable

from corgi.base.cluster.address import Address
from corgi.base.errors import CorgiError
from corgi.server.config import ServerConfig
lazy from corgi.client.corgi import connect

REACH_S = 0.7
ASK_S = 3.0


async def alone(config: ServerConfig) -> str:
    """Return the connection error of each other member if none is reachable, else ""."""
    others = [member for member in config.everyone if member.node != config.node]
    found = await asyncio.gather(*[_connect_error(member.peer_address) for member in others])
    if not all(found):
        return ""
    results = zip(others, found, strict=True)
    return ", ".join(f"node {member.node} at {member.address}: {why}" for member, why in results)


async def majority_listens(config: ServerConfig) -> bool:
    """Return whether this node and the members that accept connections form a majority."""
    others = [member for member in config.everyone if member.node != config.node]
    errors = await asyncio.gather(*[_connect_error(member.peer_address) for member in others])
    return 2 * (1 + errors.count("")) > len(config.everyone)


async def was_removed(node: int, cluster: bytes, others: Iterable[Address]) -> bool:
    """Return whether the cluster has removed ``node``. It asks as a client, since peers refuse a removed node."""
    with contextlib.suppress(CorgiError, TimeoutError):
        async with asyncio.timeout(ASK_S), connect(",".join(map(str, others))) as mq:
            nodes = await mq.nodes.list()
            return mq.cluster == cluster.hex() and all(one.node != node for one in nodes)
    return False


async def _connect_error(address: Address) -> str:
    """Return why a connection to ``address`` fails, or "" if it succeeds."""
    try:
        async with asyncio.timeout(REACH_S):
            _, writer = await asyncio.open_connection(address.host, address.port)
    except TimeoutError:
        return "no answer"
    except OSError as error:
        return "refused" if isinstance(error, ConnectionRefusedError) else error.strerror or str(error)
    writer.close()
    with contextlib.suppress(OSError):
        await writer.wait_closed()
    return ""
