"""What this node knows of the other nodes' liveness, from heartbeats, gossip and broken links.

Neighbours, which share a Paxos group with this node, are watched: they are sent heartbeats, and their silence counts.
The others are distant, and live while their link is up and gossip does not call them dead. Two nodes may disagree on
that, so whoever is sent heartbeats sends replies, which ask for none.

It suspects, it decides nothing: a wrong suspicion costs a round, never a message. A peer's disk is suspected only while
this node's own disk moves, and silence only after this node's own loop was punctual (``loop_lagged``). On a busy
machine a sync takes hundreds of milliseconds: a disk is suspected when it is out of order, not when it is slow.
"""

from __future__ import annotations

from collections import deque

from corgi.base.ids import Ballot, GroupId, NodeId, ballot_node
from corgi.base.limits import CLOCK_SKEW_MS_MAX, HEARTBEAT_S
from corgi.base.ports import Clock
from corgi.paxos.messages import Gossip, Heartbeat, Lead
from corgi.paxos.quorum import Members
from corgi.paxos.replica import Replica

NEVER = float("-inf")
GAP_DECAY = 0.98  # per heartbeat: half forgotten after 35 of them, about a second
SYNC_DECAY = 0.998  # as much, of the longest write of the own disk: half forgotten after ten seconds
GAPS_FORGIVEN = 3.0
PATIENCE_MAX = 2.5  # times the suspicion time
TRIP_LEARNED = 0.02  # per heartbeat, of a trip that is longer than usual
WATCH_S = 0.5  # heartbeats go to a distant peer for so long after this node, or the peer, last wanted them
CLOCKS_MIN = 2  # of others, to outvote the own one: a node with fewer neighbours …
DISTANT_CLOCKS = 4  # … looks at so many that gossip has told last
ROUND_MAX_S = 0.5
DISK_PATIENCE = 8.0  # times the suspicion time, for one write: meanwhile the votes of the others choose values


class PeerView:
    """One peer as seen from here. Times are this node's monotonic seconds."""

    __slots__ = (
        "acknowledged_at",
        "barred",
        "clock_ms",
        "connected",
        "connected_at",
        "dead",
        "disk_age_ms",
        "echoed",
        "full",
        "gap_s",
        "has_heartbeat",
        "heard_at",
        "heartbeat_at",
        "lacking",
        "leads",
        "memory_barred",
        "memory_unfit",
        "number",
        "patience_s",
        "trip_s",
        "unfit",
        "wants_until",
        "watched",
        "watched_until",
    )  # fmt: skip

    def __init__(self, patience_s: float) -> None:
        self.patience_s = patience_s  # silence that makes suspicious
        self.watched = True  # it is asked for heartbeats
        self.watched_until = NEVER  # although it is distant
        self.wants_until = NEVER  # it asks for heartbeats
        self.dead = False  # by gossip
        self.connected = False
        self.connected_at = NEVER
        self.heard_at = NEVER
        self.heartbeat_at = NEVER
        self.has_heartbeat = False  # a heartbeat came since the connection came up
        self.number = 0  # highest heartbeat number received, echoed back
        self.echoed = 0  # highest number of our heartbeats that the peer has echoed
        self.acknowledged_at = NEVER  # when it was last known to hear us and be heard
        self.trip_s = 0.0  # what the echo of a heartbeat usually takes
        self.clock_ms = 0  # what its wall clock showed when this node's monotonic clock was at 0
        self.disk_age_ms = 0
        self.gap_s = 0.0  # the longest recent pause between its heartbeats, decaying
        self.leads: dict[GroupId, Lead] = {}
        self.unfit = self.barred = self.memory_unfit = self.memory_barred = False
        self.full = False
        self.lacking: tuple[GroupId, ...] = ()  # groups of which it does not hold all values yet


class FailureDetector:
    """Liveness of all peers of ``me``."""

    def __init__(self, me: NodeId, members: tuple[NodeId, ...], suspicion_s: float, clock: Clock) -> None:
        self.me = me
        self.clock = clock
        self.suspicion_s = suspicion_s
        self.peers: dict[NodeId, PeerView] = {node: PeerView(suspicion_s) for node in members if node != me}
        self.neighbours = dict(self.peers)
        self.distant: frozenset[NodeId] = frozenset()
        self.full: set[NodeId] = set()  # peers whose disks were full when they were last heard
        self._temporary: dict[NodeId, PeerView] = {}  # distant peers with which heartbeats are exchanged for a while
        self._gossiped: dict[NodeId, PeerView] = {}  # the distant peers that were heard last
        self.own_disk_age_s = 0.0
        self._own_sync_s = 0.0  # the longest recent write, decaying
        self._number = 0
        self._sent: deque[tuple[int, float]] = deque(maxlen=512)

    @property
    def majority(self) -> int:
        """Of all nodes."""
        return (len(self.peers) + 1) // 2 + 1

    def meet(self, peer: NodeId) -> None:
        """A node has joined the cluster."""
        if peer not in self.peers:
            self.peers[peer] = self.neighbours[peer] = PeerView(self.suspicion_s)

    def forget(self, peer: NodeId) -> None:
        """It was removed."""
        for views in (self.peers, self.neighbours, self._temporary, self._gossiped):
            views.pop(peer, None)
        self.distant -= {peer}
        self.full.discard(peer)

    def set_distant(self, distant: frozenset[NodeId]) -> None:
        """These peers share no group with this node; all others are its neighbours."""
        self.distant = distant
        self._temporary |= self.neighbours
        self.neighbours = {peer: view for peer, view in self.peers.items() if peer not in distant}
        for peer, view in self.neighbours.items():
            self._temporary.pop(peer, None)
            self._gossiped.pop(peer, None)
            self._begin_to_watch(view)

    def watch(self, peer: NodeId) -> None:
        """Ask a peer for heartbeats for a moment, also if it is distant."""
        if peer in self.distant:
            view = self._temporary[peer] = self.peers[peer]
            view.watched_until = self.clock.now() + WATCH_S
            self._begin_to_watch(view)

    def _begin_to_watch(self, view: PeerView) -> None:
        """Its silence until now proves nothing, and its first heartbeat takes a way there and back."""
        if not view.watched:
            view.watched = True
            view.patience_s = PATIENCE_MAX * self.suspicion_s
            if view.connected:
                view.heard_at = self.clock.now()

    def heartbeat_targets(self) -> dict[NodeId, PeerView]:
        """Who is to be sent a heartbeat now. Who has fallen silent stays watched: gossip may not know yet."""
        if not self._temporary:
            return self.neighbours
        now = self.clock.now()
        for peer, view in list(self._temporary.items()):
            if now >= view.watched_until and (self.linked(peer) or not view.connected):
                view.watched = False
            if not view.watched and now >= view.wants_until:
                del self._temporary[peer]
                view.has_heartbeat, view.leads, view.lacking, view.disk_age_ms = False, {}, (), 0
        return self.neighbours | self._temporary

    def on_gossip(self, peer: NodeId, message: Gossip) -> None:
        """Take what a distant peer says of itself."""
        self._gossiped.pop(peer, None)
        view = self._gossiped[peer] = self.peers[peer]
        if len(self._gossiped) > DISTANT_CLOCKS:
            del self._gossiped[next(iter(self._gossiped))]
        view.clock_ms = message.wall_ms - int(self.clock.now() * 1000)
        self._set_full(peer, full=message.full)

    def _set_full(self, peer: NodeId, *, full: bool) -> None:
        self.peers[peer].full = full
        (self.full.add if full else self.full.discard)(peer)

    def status(self) -> list[tuple[NodeId, bool, float, float]]:
        """As ``Node.peer_status``. A distant peer is neither silent while it lives, nor connected while it does not."""
        now, own_ms = self.clock.now(), self._own_clock_ms()
        found = []
        for peer, view in self.peers.items():
            distant = peer in self.distant
            up = self.linked(peer) if distant else view.connected
            silent_s = 0.0 if distant and up else min(now - view.heard_at, 1e9)
            has_clock = view.has_heartbeat or (distant and view.clock_ms != 0)
            found.append((peer, up, silent_s, float(view.clock_ms - own_ms if has_clock else 0)))
        return found

    def connected(self, peer: NodeId) -> None:
        view = self.peers[peer]
        view.connected = True
        view.has_heartbeat = False
        view.number = 0  # a peer that has restarted counts anew: an echo of its last life would prove what is not true
        view.heard_at = view.connected_at = self.clock.now()
        if peer in self.distant:
            self._set_full(peer, full=False)  # or it says so at once

    def lost(self, peer: NodeId) -> None:
        view = self.peers[peer]
        view.connected = False
        view.leads = {}
        self._gossiped.pop(peer, None)

    def heard(self, peer: NodeId) -> None:
        self.peers[peer].heard_at = self.clock.now()

    def on_heartbeat(self, peer: NodeId, message: Heartbeat) -> None:
        """Take a heartbeat; an old one that was overtaken is ignored."""
        view = self.peers[peer]
        now = self.clock.now()
        view.heard_at = now
        if message.number <= view.number and view.has_heartbeat:
            return
        if type(message) is Heartbeat:
            view.wants_until = now + WATCH_S
        if not view.watched:
            self._temporary[peer] = view
        view.number = message.number
        self._take_echo(view, message.echo, now)
        gap = now - view.heartbeat_at if view.has_heartbeat else 0.0
        view.gap_s = max(gap, view.gap_s * GAP_DECAY)
        view.patience_s = self._patience_s(view.gap_s)
        view.heartbeat_at = now
        view.has_heartbeat = True
        view.disk_age_ms = message.disk_age_ms
        view.unfit = message.unfit
        if view.full != message.full:
            self._set_full(peer, full=message.full)
        view.barred = message.barred
        view.memory_unfit = message.memory_unfit
        view.memory_barred = message.barred or message.memory_barred
        view.clock_ms = message.wall_ms - int(now * 1000)
        view.leads = {lead.group: lead for lead in message.leads}
        view.lacking = message.lacking

    def _take_echo(self, view: PeerView, echo: int, now: float) -> None:
        """The peer has heard the heartbeat ``echo``. It was in touch when that was sent, or later if the way is always
        that long: else nobody could lead over links as slow as the suspicion time."""
        if echo <= view.echoed:
            return
        view.echoed = echo
        sent_at = next((sent_at for number, sent_at in reversed(self._sent) if number <= echo), NEVER)
        if sent_at == NEVER:
            return
        trip_s = now - sent_at
        view.trip_s = min(trip_s, view.trip_s + TRIP_LEARNED * (trip_s - view.trip_s))
        view.acknowledged_at = max(view.acknowledged_at, sent_at + view.trip_s)

    def acknowledged(self, peer: NodeId) -> None:
        """The peer answered something that was asked just now."""
        self.peers[peer].acknowledged_at = self.clock.now()

    @property
    def heartbeats_sent(self) -> int:
        """How many heartbeats this node has sent: the number of the newest."""
        return self._number

    @property
    def heartbeat_sent_at(self) -> float:
        """When the newest heartbeat was sent."""
        return self._sent[-1][1] if self._sent else NEVER

    def next_heartbeat(self) -> int:
        """The number of the heartbeat that is sent now."""
        self._number += 1
        self._own_sync_s *= SYNC_DECAY
        self._sent.append((self._number, self.clock.now()))
        return self._number

    def own_disk(self, age_s: float) -> None:
        """For how long this node's own disk has been at its present write; 0.0: it is idle."""
        self.own_disk_age_s = age_s
        self._own_sync_s = max(self._own_sync_s, age_s)

    def round_s(self) -> float:
        """How long a vote takes that is asked for now: the way to the slowest neighbour and back, without its wait for
        the next heartbeat, and a write."""
        trip_s = max((view.trip_s for view in self.neighbours.values() if view.connected), default=0.0)
        return min(max(trip_s - HEARTBEAT_S, 0.0) + self._own_sync_s, ROUND_MAX_S)

    def loop_lagged(self, seconds: float) -> None:
        """This node's own loop stood still until now: what it did not hear meanwhile proves nothing.

        Nobody was heard in the future, though: a majority that is still to come counts as none.
        """
        now = self.clock.now()
        for view in self.peers.values():
            view.heard_at = min(view.heard_at + seconds, now)
            view.heartbeat_at = min(view.heartbeat_at + seconds, now)
            view.acknowledged_at = min(view.acknowledged_at + seconds, now)

    def linked(self, peer: NodeId) -> bool:
        """Connected, heard within the suspicion time or alive by gossip, and its disk moves as far as one can tell."""
        view = self.peers.get(peer)
        if view is None or not view.connected:
            return False
        if self.clock.now() - view.heard_at > view.patience_s:
            return not (view.watched or view.dead)
        return view.disk_age_ms == 0 or not self._disk_stuck(view.disk_age_ms)

    def _patience_s(self, gap_s: float) -> float:
        """Silence that makes suspicious: a peer that lately paused (a busy machine) gets more time, within bounds."""
        return min(max(self.suspicion_s, GAPS_FORGIVEN * gap_s), PATIENCE_MAX * self.suspicion_s)

    def _disk_stuck(self, age_ms: int) -> bool:
        age_s = age_ms / 1000
        return age_s > DISK_PATIENCE * self.suspicion_s and self.own_disk_age_s < age_s / 2

    def quorum_age_s(self, members: Members | None = None) -> float:
        """How long ago a majority of a replica set, or of all nodes, this one included, was last in touch."""
        needed = (self.majority if members is None else members.majority) - 1
        if needed == 0:
            return 0.0
        peers = self.peers
        voters = peers if members is None else members.nodes
        latest = sorted([peers[peer].acknowledged_at for peer in voters if peer in peers], reverse=True)
        return self.clock.now() - (latest[needed - 1] if len(latest) >= needed else NEVER)

    def quorum_age_ms(self, members: Members | None = None) -> int:
        """The same, as heartbeats tell it."""
        return int(min(self.quorum_age_s(members), 1e6) * 1000)

    def leader_age_ms(
        self,
        group: GroupId,
        ballot: Ballot,
        *,
        self_leads: bool,
        heard_at: float = float("inf"),
        members: Members | None = None,
    ) -> int:
        """How long ago the leader of ``ballot`` had a quorum, as far as this node knows; -1: not alive from here.

        ``members`` are the group's. ``heard_at`` is when it first spoke as such on its present link: heartbeats since
        then that tell of a lower ballot are those of a node that has restarted and does not lead any more.
        """
        leader = ballot_node(ballot)
        if leader == self.me:
            return self.quorum_age_ms(members) if self_leads else -1
        view = self.peers.get(leader)
        if view is None or not view.has_heartbeat or not self.linked(leader):
            return -1
        lead = view.leads.get(group)
        since_heartbeat = self.clock.now() - view.heartbeat_at
        if lead is None or lead.ballot < ballot:
            return 0 if view.heartbeat_at < heard_at + 2 * HEARTBEAT_S else -1  # it won after its last heartbeat
        if lead.ballot > ballot or lead.quorum_age_ms < 0:
            return -1
        age_ms = lead.quorum_age_ms + int(since_heartbeat * 1000)
        return age_ms if self.fresh(age_ms) else -1

    def leader_age_of(self, replica: Replica) -> int:
        """Return ``leader_age_ms`` for the leader that ``replica`` follows."""
        leads, heard_at = replica.tenure is not None, replica.leader_heard_at
        return self.leader_age_ms(
            replica.group, replica.ballot, self_leads=leads, heard_at=heard_at, members=replica.members
        )

    def fresh(self, age_ms: int) -> bool:
        """Whether a leader that had its last majority so long ago counts as alive; -1 is no leader."""
        return 0 <= age_ms < 2000 * self.suspicion_s

    def out_of_touch(self, leader: NodeId, group: GroupId, ballot: Ballot) -> bool:
        """The leader of ``ballot`` itself tells that it has had no majority for too long to count as alive."""
        view = self.peers.get(leader)
        lead = view.leads.get(group) if view is not None and view.has_heartbeat else None
        return (
            lead is not None
            and lead.ballot == ballot
            and lead.quorum_age_ms >= 0
            and not self.fresh(lead.quorum_age_ms)
        )

    def doubt(self, leader: NodeId, group: GroupId, ballot: Ballot) -> tuple[str, str]:
        """Why the leader of ``ballot`` does not count as alive: in a word for a counter, and in words."""
        view = self.peers.get(leader)
        if view is None or not view.connected:
            return "link", "whose link broke"
        if not self.linked(leader):
            silent_ms = round((self.clock.now() - view.heard_at) * 1000)
            if self._disk_stuck(view.disk_age_ms):
                return "disk", f"whose disk has been writing for {view.disk_age_ms} ms"
            return "silence", f"silent for {silent_ms} ms"
        if self.out_of_touch(leader, group, ballot):
            return "majority", f"without a majority for {view.leads[group].quorum_age_ms} ms"
        return "word", "which leads no more by its own word"

    def relays(self, peer: NodeId, group: GroupId, ballot: Ballot) -> bool:
        if not self.linked(peer):
            return False
        lead = self.peers[peer].leads.get(group)
        return lead is not None and lead.ballot == ballot and self.fresh(lead.quorum_age_ms)

    def successors(self, *, memory: bool = False) -> list[NodeId]:
        """Peers that the leadership of a group, or of a memory group, can be handed to."""
        able = [peer for peer, view in self.neighbours.items() if not (view.memory_unfit if memory else view.unfit)]
        return [peer for peer in able if self.linked(peer)]

    def heard_all(self) -> bool:
        return all(view.has_heartbeat for view in self.neighbours.values() if view.connected)

    def median_clock_ms(self, own_ms: int) -> int:
        """The median of the wall clocks in sight, each as what it showed when this node's monotonic clock was at 0;
        ``own_ms`` is this node's. Of two in the middle the earlier one: what is late can be made good."""
        clocks = [view.clock_ms for view in self.neighbours.values() if view.connected and view.has_heartbeat]
        if len(clocks) < CLOCKS_MIN:
            clocks += [view.clock_ms for view in self._gossiped.values()]
        clocks = sorted((own_ms, *clocks))
        return clocks[(len(clocks) - 1) // 2]

    def clock_trusted(self, *, memory: bool = False) -> bool:
        """This node's clock is within 5 s of the median of all that it sees, its own included, or nearer to it than
        that of any other that may lead. ``memory``: that may lead memory groups.

        So of any set of nodes that see each other somebody is trusted, however far their clocks are apart.
        """
        own_ms = self._own_clock_ms()
        seen = [view for view in self.neighbours.values() if view.connected and view.has_heartbeat]
        if all(abs(view.clock_ms - own_ms) <= CLOCK_SKEW_MS_MAX for view in seen):
            return True  # the median is one of them
        clocks = sorted((own_ms, *(view.clock_ms for view in seen)))
        median = clocks[len(clocks) // 2]
        others = [abs(view.clock_ms - median) for view in seen if not (view.memory_barred if memory else view.barred)]
        apart_ms = abs(median - own_ms)
        return apart_ms <= max(CLOCK_SKEW_MS_MAX, min(others, default=apart_ms))

    def _own_clock_ms(self) -> int:
        return self.clock.wall_ms() - int(self.clock.now() * 1000)
