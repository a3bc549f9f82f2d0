"""The heartbeats of a node: when they leave, and what they tell the others of it.

They vouch for all that a leader needs: its disk, its clock, its room, and how long ago it had a majority. Invariant:
what is told is so at the moment in which it leaves.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from corgi.base.ids import NodeId, Slot, ballot_node
from corgi.base.limits import BUSY_HEARTBEAT_S, HEARTBEAT_S
from corgi.paxos.messages import Heartbeat, HeartbeatReply, Lead

if TYPE_CHECKING:
    from corgi.broker.node import Node
    from corgi.broker.replication.group import Group

QUICK_NEIGHBOURS_MAX = 2  # to more of them, the quicker heartbeats of a busy node cost as much as a light load does


class Beats:
    """``at``: when the next one leaves."""

    __slots__ = ("_node", "at")

    def __init__(self, node: Node) -> None:
        self._node = node
        self.at = node.clock.now()

    def soon(self, apart_s: float) -> None:
        """Let the next one leave now, or when the last one was sent so long ago."""
        self.at = min(self.at, max(self._node.detector.beat_sent_at + apart_s, self._node.clock.now()))

    def send(self, now: float) -> None:
        """One to every connected peer that is watched, or that watches this node."""
        node = self._node
        detector = node.detector
        ages_ms: dict[tuple[NodeId, ...], int] = {}
        here = node.holdings.here
        leads = tuple([self._lead(group, ages_ms) for group in here])
        number = detector.next_beat()
        disk_age_ms = int(detector.own_disk_age_s * 1000)
        leadership = node.leadership
        unfit, barred = not leadership.fit, leadership.barred
        wall_ms = node.clock.wall_ms()
        durable_to = node.durable_to if node.identity.voting else 0
        node.room.look()
        memory = (not leadership.memory_fit, leadership.memory_barred)
        asks = len(node.services.liveness) > 0
        lacking = tuple(node.backfill.lacking())
        facts = (disk_age_ms, leads, unfit, durable_to, node.room.full, barred, asks, *memory, lacking)
        for peer, view in detector.beating().items():
            if view.connected:
                kind = Heartbeat if view.watched else HeartbeatReply
                node.network.beat(peer, kind(number, view.number, wall_ms, *facts))
        many = node.announcements.spread and len(node.holdings.neighbours) > QUICK_NEIGHBOURS_MAX
        busy = not many and any(group.busy for group in here)
        self.at = now + min(BUSY_HEARTBEAT_S if busy else HEARTBEAT_S, node.options.suspicion_s / 5)

    def _lead(self, group: Group, ages_ms: dict[tuple[NodeId, ...], int]) -> Lead:
        """What this node knows of who leads a group; ``ages_ms`` keeps how long ago it had a majority of each set."""
        replica = group.replica
        prefix = replica.learner.prefix if self._node.identity.unsynced_votes.tells(group.id) else Slot(0)
        ballot = replica.view.ballot
        if replica.proposer.candidate is not None and replica.proposer.renewing:
            return Lead(group.id, ballot, Slot(0), 0)  # it goes on leading, and tells nothing chosen in the old ballot
        if replica.proposer.tenure is not None and ballot_node(ballot) == self._node.options.node:
            own_age_ms = ages_ms.get(replica.members.nodes)
            if own_age_ms is None:
                own_age_ms = ages_ms[replica.members.nodes] = self._node.detector.quorum_age_ms(replica.members)
            return Lead(group.id, ballot, prefix, own_age_ms)
        return Lead(group.id, ballot, prefix, self._node.leader_age_ms(group) if ballot else -1, not group.held)
