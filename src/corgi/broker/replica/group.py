"""What one node holds of one Paxos group."""

from __future__ import annotations

from corgi.base import levels
from corgi.base.ids import GroupId, LeaderEpoch, NodeId, Slot
from corgi.base.levels import Level
from corgi.broker.replica.afar import Afar
from corgi.broker.replica.foreign import Foreign
from corgi.broker.replica.proposals import Proposals
from corgi.broker.replica.values import Values
from corgi.log.slots import SlotTable
from corgi.paxos.quorum import Members
from corgi.paxos.replica import Replica
from corgi.state.machine import Machine


class Group:
    """Consensus, state, own commands, and the commands that others forwarded to this leader."""

    __slots__ = ("afar", "foreign", "held", "id", "machine", "proposals", "replica", "slots", "told_to", "values")

    def __init__(
        self, group: GroupId, replica: Replica, machine: Machine, proposals: Proposals, values: Values
    ) -> None:
        self.id = group
        self.held = True  # it lies on this node
        self.replica = replica
        self.machine = machine
        self.proposals = proposals
        self.values = values
        self.slots: SlotTable = values.tables[group]
        self.foreign = Foreign(proposals.large_bytes)
        self.afar = Afar()
        self.told_to = Slot(0)  # up to this slot other nodes wait for outcomes

    @property
    def level(self) -> Level:
        return self.machine.level if self.held else levels.REPLICA_SETS

    @property
    def epoch(self) -> LeaderEpoch:
        return self.machine.epoch

    def look_at_set(self, first: tuple[NodeId, ...]) -> None:
        """The state was changed, or replaced, in a way that may tell of another replica set; ``first``: who votes as
        long as the log tells of none."""
        nodes = self.machine.replica_set.nodes
        members = Members(nodes, nodes[0]) if nodes else Members(first)
        self.replica.set_decided(members, self.machine.applied)

    @property
    def busy(self) -> bool:
        """Something waits for the next message. A memory group that stands still may do so for days."""
        if not self.held:
            return self.proposals.queued
        replica = self.replica
        stands = replica.acceptor.lazy and not replica.acceptor.voting
        return bool(replica.open_slots and not stands) or self.proposals.queued
