"""The cluster's health and its nodes."""

from typing import Annotated, Any

import msgspec
from litestar import delete, get, post
from litestar.params import PathParameter

from corgi import ClusterNode, Plan
from corgi.gateway.api.common import After, Client, Limit, Page, page_of

NodePath = Annotated[int, PathParameter(description="The node's id.", ge=1, le=65_535)]


class SafeToStop(msgspec.Struct):
    """Whether a node can be stopped without losing a quorum.

    Attributes:
        safe: The verdict.
        reasons: Why not.
    """

    safe: bool
    reasons: list[str]


@get("/status")
async def check_status(mq: Client) -> dict[str, Any]:
    """Report the cluster's health

    Returns the document of `corgi status --output json`, also while the cluster has no quorum.
    """
    return await mq.health()


@get("/nodes")
async def list_nodes(mq: Client, after: After = None, limit: Limit = 100) -> Page[ClusterNode]:
    """List nodes"""
    return page_of(await mq.nodes.list(), lambda node: f"{node.node:05}", after, limit)


@get("/moves")
async def list_moves(mq: Client) -> Plan:
    """Show the replica placement and the pending moves"""
    return await mq.nodes.plan()


@get("/nodes/{node:int}/safe-to-stop")
async def check_safe_to_stop(mq: Client, node: NodePath) -> SafeToStop:
    """Check whether a node can be stopped"""
    found = await mq.nodes.safe_to_stop(node)
    return SafeToStop(found.safe, list(found.reasons))


@post("/nodes/{node:int}/drain", status_code=204)
async def drain_node(mq: Client, node: NodePath) -> None:
    """Start moving all replicas off a node"""
    await mq.nodes.drain(node)


@delete("/nodes/{node:int}/drain")
async def cancel_drain(mq: Client, node: NodePath) -> None:
    """Cancel the draining of a node"""
    await mq.nodes.drain(node, cancel=True)


@delete("/nodes/{node:int}")
async def remove_node(mq: Client, node: NodePath) -> None:
    """Remove a drained node"""
    await mq.nodes.remove(node)


HANDLERS = (check_status, list_nodes, list_moves, check_safe_to_stop, drain_node, cancel_drain, remove_node)
