"""Spare followers, and the hedge against needing them after all.

A majority does not need every follower. Those whose votes came too late last time are spares. They get a small value
only once it is chosen, so that it can share a frame and a sync with others. If it is not chosen within HEDGE_S, because
another replica is slow, they are asked to vote after all, and a spare whose vote is needed stops being one.
"""

from collections.abc import Mapping

from corgi.base.cluster.command import Buffer
from corgi.base.ids import GroupId, NodeId, Slot
from corgi.base.limits import HEDGE_S
from corgi.core.paxos.host import Host
from corgi.core.paxos.leader import Tenure
from corgi.core.paxos.messages import Accept
from corgi.core.paxos.progress import Follower


class Spares:
    """The values that one Paxos group's leader withholds from its spares. ``Host.spares`` names them for all groups.

    Attributes:
        tenure: The leader's current tenure.
        withheld: The open slots, and the spares that count as having been sent them. ``Followers.proposed`` adds them,
            and starts the group's timer in ``Host.hedges``.
    """

    def __init__(self, group: GroupId, host: Host, followers: Mapping[NodeId, Follower], tenure: Tenure) -> None:
        self.tenure = tenure
        self.withheld: dict[Slot, list[NodeId]] = {}
        self._group = group
        self._host = host
        self._followers = followers

    def chosen(self, voters: int) -> None:
        """Note which followers were needed, given the mask of the members that have chosen a slot."""
        spares = self._host.spares
        for peer, follower in self._followers.items():
            if follower.bit & voters:
                spares.discard(peer)
            elif follower.bit:
                spares.add(peer)

    def decided(self, slot: Slot, value: Buffer) -> None:
        """Send a slot to the spares. It is chosen in this ballot, and all earlier slots are chosen."""
        spared = self.withheld.pop(slot, None)
        if spared is None:
            return
        host = self._host
        message = Accept(self._group, self.tenure.ballot, slot, slot)
        for peer in spared:
            host.send_accept(peer, message, value)
        if self.withheld:
            host.hedges[self._group] = host.now() + HEDGE_S
        else:
            del host.hedges[self._group]

    def hedge(self, commit: Slot) -> None:
        """Ask the spares to vote in the open slots."""
        withheld = list(self.withheld.items())
        self.forget()
        for slot, spared in withheld:
            flight = self.tenure.flights.get(slot)
            if flight is None:  # it was learned from a peer
                continue
            self._host.count("hedged_slots")
            for peer in spared:
                self._host.send_accept(peer, Accept(self._group, self.tenure.ballot, slot, commit), flight.value)

    def forget(self) -> None:
        """Drop the withheld Accepts, which are then lost like those on a broken link."""
        self.withheld.clear()
        self._host.hedges.pop(self._group, None)
