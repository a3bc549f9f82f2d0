"""The safe-to-stop check of the SDK. Without TLS it uses only status replies, which every release sends."""

from collections.abc import Collection, Sequence

import msgspec

from corgi.base.cluster.stop_check import (
    CATCHING_UP,
    LAG_S_MAX,
    LAG_SLOTS_MAX,
    UNREACHABLE,
    certificate_blockers,
    stop_blockers,
)
from corgi.client.admin.progress_findings import reported_impairments
from corgi.client.admin.trust import distrust
from corgi.wire.messages import GroupStatus, StatusReply
from corgi.wire.tls_messages import DescribeTlsReply


class StopCheck(msgspec.Struct, frozen=True):
    """The result of ``mq.nodes.safe_to_stop``. It is true if stopping is safe.

    Attributes:
        safe: Whether each Paxos group of the nodes would keep a majority of healthy replicas, and their
            certificates would let them return.
        reasons: Why it is not safe.
    """

    safe: bool
    reasons: tuple[str, ...] = ()

    def __bool__(self) -> bool:
        return self.safe


def check_stop(
    stopping: Collection[int],
    members: Collection[int],
    replies: Sequence[StatusReply],
    tls: Sequence[DescribeTlsReply] = (),
    now_s: float = 0.0,
) -> StopCheck:
    """Decide whether ``stopping`` can be stopped, given the status and TLS state of the ``members`` that replied."""
    if not replies:
        return StopCheck(False, ("no node reported its status",))
    by_node: dict[int, StatusReply] = {reply.node: reply for reply in replies}
    views: dict[int, dict[int, GroupStatus]] = {}
    for reply in replies:
        for status in reply.groups:
            views.setdefault(status.group, {})[reply.node] = status
    newest = {group: max(found.values(), key=lambda view: (view.prefix, view.term)) for group, found in views.items()}
    unused = _unused_memory_groups(replies)
    replicas = {group: view.replicas or members for group, view in newest.items() if group not in unused}

    def trouble(node: int, group: int) -> str:
        if node not in by_node:
            return UNREACHABLE
        return _trouble(by_node[node], views[group].get(node), newest[group].prefix)

    reasons = stop_blockers(stopping, replicas, trouble, reported_impairments(replies))
    secured = [one for one in tls if one.expires_at_s]
    reasons += [why for own in secured if own.node in stopping for why in _return_blockers(own, secured, now_s)]
    return StopCheck(not reasons, tuple(dict.fromkeys(reasons)))


def _return_blockers(own: DescribeTlsReply, nodes: Sequence[DescribeTlsReply], now_s: float) -> list[str]:
    """Return why a node could not start or reconnect. Its present links prove nothing: they were verified once."""
    reasons = certificate_blockers(own.node, own.expires_at_s - now_s, rejected=bool(own.rejected))
    for other in nodes:
        if other is not own:
            expired = [f"the certificate of node {other.node} has expired"] if other.expires_at_s < now_s else []
            causes = distrust(other, own) + distrust(own, other) + expired
            reasons += [f"node {own.node} could not reconnect to node {other.node}: {cause}" for cause in causes[:1]]
    return reasons


def _trouble(reply: StatusReply, view: GroupStatus | None, newest: int) -> str:
    counters = reply.counters
    if view is not None and view.role == "recovering":
        return "is recovering"
    if counters.get("disk_full"):
        return "is out of disk space"
    if counters.get("replica_lag_s", 0) > LAG_S_MAX or counters.get("replica_lag_unknown"):
        return CATCHING_UP
    missing = counters.get("values_to_come", 0) > counters.get("values_moving", 0)
    incomplete = missing or counters.get("values_counting")
    if view is None or view.role in ("absent", "learner") or incomplete or newest - view.applied > LAG_SLOTS_MAX:
        return CATCHING_UP
    return ""


def _unused_memory_groups(replies: Sequence[StatusReply]) -> range:
    if any(reply.counters.get("memory_topics") for reply in replies):
        return range(0)
    counters = replies[0].counters
    end = len(replies[0].groups) - round(counters.get("groups_further", 0))
    return range(end - round(counters.get("memory_groups", 0)), end)
