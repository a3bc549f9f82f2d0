"""Validation of node administration requests."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from corgi.base.errors import CorgiError
from corgi.base.limits import GROUPS_MAX, NODES_MAX
from corgi.base.replica_sets import REPLICAS_MAX
from corgi.wire import node_messages as n
from corgi.wire.messages import WireMessage
from corgi.wire.ranges import TIMEOUT_MS_MAX, check_range, check_text

VALID_MS_MAX = 30 * 86_400_000
HOST_MAX = 300
LISTENERS_MAX = 20


def _timeout(message: Any) -> None:
    check_range("timeout_ms", message.timeout_ms, 1, TIMEOUT_MS_MAX)


def _node(message: Any) -> None:
    check_range("node", message.node, 1, 65535)
    _timeout(message)


def _list(message: n.ListNodes) -> None:
    check_range("nodes to drain", len(message.drain), 0, NODES_MAX)
    _timeout(message)


def _invite(message: n.InviteNode) -> None:
    if len(message.digest) != 64 or not set(message.digest) <= set("0123456789abcdef"):
        raise CorgiError("invalid-argument", "the digest of a join token must be a SHA-256 of 64 hex digits")
    check_range("valid_ms", message.valid_ms, 1, VALID_MS_MAX)
    check_range("replaces", message.replaces, 0, 65535)
    check_range("count", message.count, 1, 1 if message.replaces else NODES_MAX)
    _timeout(message)


def _join(message: n.JoinCluster) -> None:
    for host, port in (message.place, message.advertised, *message.kafka.values()):
        check_range("port", port, 1, 65535)
        check_range("the length of a host name", len(host), 1, HOST_MAX)
    check_range("listeners", len(message.kafka), 0, LISTENERS_MAX)
    check_range("the length of an incarnation", len(message.incarnation), 16, 16)
    for text in (message.word, message.label, *message.kafka):
        check_text("a name", text)
    _timeout(message)


def _replicas(message: n.SetReplicas) -> None:
    check_range("replicas", message.replicas, 1, REPLICAS_MAX - 1)
    _timeout(message)


def _groups(message: n.SetGroups) -> None:
    check_range("groups", message.groups, 1, GROUPS_MAX)
    _timeout(message)


NODE_CHECKS: dict[type[WireMessage], Callable[[Any], None]] = {
    n.ListNodes: _list,
    n.InviteNode: _invite,
    n.JoinCluster: _join,
    n.DrainNode: _node,
    n.RemoveNode: _node,
    n.SetReplicas: _replicas,
    n.SetGroups: _groups,
    n.PauseMoves: _timeout,
    n.ConfigureCluster: _timeout,
}
