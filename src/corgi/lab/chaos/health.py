"""Cluster health, as reported by the nodes to a client that bypasses the broken links."""

import asyncio
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from corgi.base.errors import CorgiError
from corgi.client.corgi import Corgi
from corgi.wire.messages import GroupStatus, StatusReply

POLL_S = 0.05
RECEIVED = ("snapshot_bytes_received", "learned_bytes", "repaired_bytes")
PATIENCE_MAX = 20
LAG_SLOTS_MAX = 200  # under load a follower always lags a little


@dataclass(frozen=True, slots=True)
class Healed:
    """The seconds until every node voted and until every node held all data, and the status replies at that time."""

    voting_s: float
    whole_s: float
    replies: Sequence[StatusReply]

    def received_bytes(self, node: int) -> int:
        """Return the bytes of snapshots and values that the node has fetched to catch up since it started."""
        return sum(
            int(reply.counters.get(name, 0)) for reply in self.replies if reply.node == node for name in RECEIVED
        )


def complaints(replies: Sequence[StatusReply], nodes: int) -> list[str]:
    """Describe every problem except missing values.

    The list is empty when every node responds, votes, is connected to all others and has caught up, every Paxos group
    has a leader, and every spool is empty.
    """
    problems = [f"{nodes - len(replies)} nodes do not answer"] if len(replies) < nodes else []
    problems += [f"node {reply.node} does not vote" for reply in replies if not reply.voting]
    problems += [
        f"node {reply.node} has messages in its spool" for reply in replies if reply.counters.get("spool_bytes")
    ]
    problems += [
        f"node {reply.node} has no link to node {peer}"
        for reply in replies
        for peer, connected, _, _ in reply.peers
        if not connected
    ]
    applied: dict[int, list[int]] = {}
    led = set()
    for reply in replies:
        for group in reply.groups:
            if _is_member(reply, group):
                applied.setdefault(group.group, []).append(group.applied)
            if group.leader == reply.node:
                led.add(group.group)
    problems += [f"group {group} has no leader" for group in sorted(set(applied) - led)]
    problems += [
        f"in group {group} a node lags by {max(slots) - min(slots)} slots"
        for group, slots in sorted(applied.items())
        if max(slots) - min(slots) > LAG_SLOTS_MAX
    ]
    return problems


def missing(replies: Sequence[StatusReply]) -> list[str]:
    """Describe missing data: damaged values, values that a snapshot refers to, and replicas that are still moving
    back."""
    return [
        f"node {reply.node} has no replica of group {group.group}"
        for reply in replies
        for group in reply.groups
        if not _is_member(reply, group)
    ] + [
        f"node {reply.node} misses {count:.0f} values"
        for reply in replies
        if (count := max(reply.counters.get(name, 0.0) for name in ("values_missing", "values_to_come")))
    ]


def _is_member(reply: StatusReply, group: GroupStatus) -> bool:
    return not group.replicas or reply.node in group.replicas


async def wait_healthy(mq: Corgi, nodes: int, timeout_s: float) -> Healed:
    """Wait until the cluster is healthy. Raises CorgiError "timeout" with a list of the problems.

    Nodes have ``timeout_s`` to vote and catch up. The deadline is extended while missing values keep arriving, but at
    most PATIENCE_MAX times, because the same values may be repaired repeatedly.
    """
    began = time.monotonic()
    deadline = began + timeout_s
    voting_s: float | None = None
    most = 0.0  # the highest total of repaired values; the total drops while a node does not respond
    while True:
        replies = await mq.status()
        problems, missed = complaints(replies, nodes), missing(replies)
        passed_s = time.monotonic() - began
        if voting_s is None and len(replies) == nodes and all(reply.voting for reply in replies):
            voting_s = passed_s
        if not problems and not missed:
            return Healed(passed_s if voting_s is None else voting_s, passed_s, replies)
        come = sum(reply.counters.get("repaired_values", 0.0) for reply in replies)
        if not problems and come > most:
            deadline = min(time.monotonic() + timeout_s, began + PATIENCE_MAX * timeout_s)
        most = max(most, come)
        if time.monotonic() > deadline:
            raise CorgiError("timeout", f"{passed_s:.0f} s after the last fault: {'; '.join(problems + missed)}")
        await asyncio.sleep(POLL_S)


async def busiest(mq: Corgi) -> int:
    """Return the node that leads the most Paxos groups, or 0 if there is no leader."""
    led: Counter[int] = Counter()
    for reply in await mq.status():
        led[reply.node] += sum(group.leader == reply.node for group in reply.groups)
    if not led or not max(led.values()):
        return 0
    return max(led, key=lambda node: (led[node], -node))


async def leadership_changes(mq: Corgi) -> dict[int, int]:
    """Return the highest number of leadership changes that any node reports for each Paxos group."""
    counts: dict[int, int] = {}
    for reply in await mq.status():
        for group in reply.groups:
            counts[group.group] = max(counts.get(group.group, 0), group.leadership_changes)
    return counts
