"""Replica sets and majorities.

Votes are bit masks over member indexes, so counting is one instruction and duplicate votes count once.
"""

from collections.abc import Callable, Iterable

from corgi.base.errors import check
from corgi.base.ids import GroupId, NodeId

NOBODY = NodeId(0)


class Members:
    """The replica set of a group, in ring order.

    ``home`` is the preferred leader. It is 0 in a set that has never changed, where ``preferred`` derives one from the
    group id. ``fewest`` is the smallest number of members that may have chosen a value. After a change by one node it
    is below ``majority``, because the value may come from a ballot of the previous set.
    """

    __slots__ = ("bit", "fewest", "home", "majority", "nodes")

    def __init__(self, nodes: Iterable[NodeId], home: NodeId = NOBODY) -> None:
        self.home = home
        self.nodes: tuple[NodeId, ...] = tuple(sorted(set(nodes)))
        check(bool(self.nodes), "a replica set has at least one member")
        self.majority = len(self.nodes) // 2 + 1
        self.fewest = max(1, self.majority - 1) if home else self.majority
        self.bit: dict[NodeId, int] = {node: 1 << i for i, node in enumerate(self.nodes)}

    def has_everybody(self, mask: int, removed: Callable[[NodeId], bool]) -> bool:
        """Return whether ``mask`` is a majority with every member that is still in the cluster.

        A removed node never returns, so nothing that only it knows can reappear. Votes for a change of the members are
        synced, so the majority reports any that was chosen.
        """
        return self.has_majority(mask) and all(mask & bit or removed(node) for node, bit in self.bit.items())

    def has_majority(self, mask: int) -> bool:
        return mask.bit_count() >= self.majority

    def others(self, me: NodeId) -> tuple[NodeId, ...]:
        return tuple(node for node in self.nodes if node != me)

    def succession(self, after: NodeId) -> tuple[NodeId, ...]:
        """Return the members in the order in which they take over from ``after``, which comes last."""
        at = self.nodes.index(after) + 1 if after in self.bit else 0
        return self.nodes[at:] + self.nodes[:at]

    def before(self, node: NodeId) -> NodeId:
        """Return the member whose first successor is ``node``."""
        return self.nodes[self.nodes.index(node) - 1]

    def preferred(self, group: GroupId) -> NodeId:
        """Return the preferred leader of ``group``. This spreads leadership over the nodes."""
        return self.home or self.nodes[group % len(self.nodes)]

    def order(self, group: GroupId) -> tuple[NodeId, ...]:
        """Return the members in ring order, starting with the preferred leader of ``group``."""
        at = self.nodes.index(self.preferred(group))
        return self.nodes[at:] + self.nodes[:at]
