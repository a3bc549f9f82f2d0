"""The rule for whether nodes can be stopped without making a Paxos group unavailable.

A node applies it to its peers' heartbeats (``broker/node/probes``), and the SDK to the nodes' status replies.
"""

from collections.abc import Callable, Collection, Mapping

from corgi.base.cluster.impairments import Impairment, why_blocked, why_cut_off

LAG_S_MAX = 2.0  # a node that needs longer for the values that it lacks does not count as caught up
LAG_SLOTS_MAX = 1000  # the same for values that it has yet to apply, and for releases that report no lag
CERTIFICATE_LEFT_S_MIN = 300  # a certificate must outlast the restart of a machine

UNREACHABLE = "is unreachable"
CATCHING_UP = "is catching up"


def stop_blockers(
    stopping: Collection[int],
    replicas: Mapping[int, Collection[int]],
    trouble: Callable[[int, int], str],
    impairments: Collection[Impairment] = (),
) -> list[str]:
    """Return why stopping the nodes is unsafe, or nothing if each of their groups keeps a healthy majority.

    Args:
        stopping: The nodes to stop.
        replicas: The voters of each Paxos group.
        trouble: Given a node and a group, returns why that replica cannot be relied on, or "".
        impairments: What the nodes report about their progress.
    """
    affected: dict[str, list[int]] = {}
    for group, nodes in sorted(replicas.items()):
        staying = [node for node in sorted(nodes) if node not in stopping]
        whys = {node: why_blocked(node, impairments) or trouble(node, group) for node in staying}
        working = [node for node in staying if not whys[node]]
        whys |= {node: why_cut_off(node, working, len(nodes), impairments) for node in working}
        troubles = [f"node {node} {why}" for node, why in whys.items() if why]
        healthy = len(staying) - len(troubles)
        if len(staying) < len(nodes) and 2 * healthy <= len(nodes):
            cause = f" ({'; '.join(troubles)})" if troubles else ""
            affected.setdefault(f"only {healthy} of {len(nodes)} replicas would remain{cause}", []).append(group)
    return [
        f"Paxos group {', '.join(map(str, groups))} would have no majority: {why}" for why, groups in affected.items()
    ]


def certificate_blockers(node: int, left_s: float, *, rejected: bool) -> list[str]:
    """Return why a node could not start again with its certificate files, or nothing if it could.

    Args:
        node: The node to stop.
        left_s: The time until the certificate in use expires.
        rejected: Whether the node has rejected the current contents of the files.
    """
    if rejected:
        return [f"node {node} has rejected its certificate files, and a restart would read them: see corgi cluster tls"]
    if left_s < CERTIFICATE_LEFT_S_MIN:
        when = f"expires within {CERTIFICATE_LEFT_S_MIN // 60} minutes" if left_s > 0 else "has expired"
        return [f"the certificate of node {node} {when}, so it could not start again: corgi cluster tls renew"]
    return []
