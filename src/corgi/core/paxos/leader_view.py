"""A node's view of one Paxos group's leader: its id, its ballot and the route to it.

The view may be stale, since only a quorum knows the leader. It affects only command routing and takeover attempts,
never safety.
"""

from corgi.base.ids import Ballot, GroupId, NodeId
from corgi.core.paxos.host import Host
from corgi.core.paxos.messages import Prepare
from corgi.core.paxos.takeover import Takeover

UNHEARD = float("-inf")


class LeaderView:
    """``leader`` is 0 if unknown. ``changes`` counts changes of leader or ballot."""

    __slots__ = ("_group", "_host", "_me", "_takeover", "ballot", "changes", "declined", "heard_at", "leader", "relay")

    def __init__(self, group: GroupId, me: NodeId, host: Host, takeover: Takeover) -> None:
        self.leader, self.ballot = NodeId(0), Ballot(0)
        self.heard_at = UNHEARD  # when the leader first acted as leader on its current link
        self.relay = NodeId(0)  # a peer that hears the leader when this node does not
        self.declined: tuple[NodeId, Prepare] | None = None  # the Prepare last declined because the leader was alive
        self.changes = 0
        self._group, self._me, self._host = group, me, host
        self._takeover = takeover

    def set(self, leader: NodeId, ballot: Ballot) -> None:
        """Record the leader and cancel any planned takeover."""
        if leader != self.leader or ballot != self.ballot:
            self.changes += 1
            self.heard_at = UNHEARD
        self._host.active.add(self._group)
        self.leader = leader
        self.ballot = ballot
        self.relay = NodeId(0)
        self.declined = None
        self._takeover.drop()

    def route(self) -> NodeId:
        """Return the node to forward commands to: the leader, a relay, or 0 if there is neither."""
        if self.leader == 0 or self.leader == self._me:
            return NodeId(0)
        if self.heard_at > UNHEARD and self._host.serves(self.leader, self._group, self.ballot):
            return self.leader
        if self.relay and self._host.relays(self.relay, self._group, self.ballot):
            return self.relay
        return NodeId(0)
