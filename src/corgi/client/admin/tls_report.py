"""The TLS state of a whole cluster: its problems, and the next step of a migration from plaintext."""

import time
from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from corgi.base.limits import CERTIFICATE_WARNING_S
from corgi.client.admin.health import Cluster, linked_nodes
from corgi.client.admin.trust import distrust
from corgi.wire.tls_messages import DescribeTlsReply

MODES = ("off", "allow", "prefer", "require")  # in the order of a migration; only neighbours can connect

NodeCheck = Callable[[DescribeTlsReply], list[str]]


async def check_tls(mq: Cluster, further: NodeCheck | None = None) -> dict[str, Any]:
    """Return the document of ``corgi cluster tls --output json``. ``further`` returns more problems of a node."""
    nodes = await linked_nodes(mq)
    return summarise([node.node for node in nodes], await mq.nodes.tls(), time.time(), further)


def summarise(
    members: Sequence[int],
    replies: Sequence[DescribeTlsReply],
    now_s: float,
    further: NodeCheck | None = None,
) -> dict[str, Any]:
    """Build the report from the replies of the nodes that answered."""
    answered = {reply.node for reply in replies}
    problems = [
        f"node {node} did not answer: it is down, or does not accept this client's TLS setting"
        for node in members
        if node not in answered
    ]
    problems += [problem for reply in replies for problem in _problems(reply, replies, now_s)]
    if further is not None:
        problems += [problem for reply in replies for problem in further(reply)]
    return {
        "ok": not problems,
        "problems": problems,
        "next": "fix the problems before the next step" if problems else _next_step(replies, now_s),
        "nodes": [msgspec.to_builtins(msgspec.structs.asdict(reply)) for reply in replies],
    }


def _problems(own: DescribeTlsReply, replies: Sequence[DescribeTlsReply], now_s: float) -> list[str]:
    problems = [f"node {own.node} still uses its previous certificates: {own.rejected}"] if own.rejected else []
    if 0 < own.expires_at_s < now_s:
        problems.append(f"the certificate of node {own.node} has expired: corgi cluster tls renew")
    for other in replies:
        if MODES.index(other.mode) - MODES.index(own.mode) > 1:
            problems.append(
                f"node {own.node} in mode {own.mode} cannot work with node {other.node} in mode {other.mode}"
            )
        problems += distrust(own, other)
    return problems


def _next_step(replies: Sequence[DescribeTlsReply], now_s: float) -> str:
    lowest = min(MODES.index(reply.mode) for reply in replies)
    behind = ", ".join(f"node {reply.node}" for reply in replies if reply.mode == MODES[lowest])
    if MODES[lowest] == "require":
        return _maintenance(replies, now_s)
    if all(reply.mode == "off" for reply in replies):
        return 'next: create certificates (corgi cluster tls init), and restart each node with tls_mode = "allow"'
    if MODES[lowest] == "prefer" and (hosts := sorted({host for reply in replies for host in reply.plaintext_hosts})):
        return f"next: move the clients to TLS; plaintext connections remain from {', '.join(hosts)}"
    return f'next: restart {behind} with tls_mode = "{MODES[lowest + 1]}", one at a time'


def _maintenance(replies: Sequence[DescribeTlsReply], now_s: float) -> str:
    if any(reply.expires_at_s - now_s < CERTIFICATE_WARNING_S for reply in replies):
        return "next: renew the certificates, which expire soon: corgi cluster tls renew"
    by_key = {frozenset(reply.trusted_ids) for reply in replies if reply.trusted_ids}
    if len(by_key) > 1 or len({frozenset(reply.trusted) for reply in replies}) > 1:
        return "next: copy the current ca.crt to all nodes; they trust different CAs"
    return "all connections use TLS"
