"""Failure detection, based on heartbeats, gossip and broken connections.

A neighbour is a peer that shares a Paxos group with this node. Neighbours are watched: they get heartbeats, and their
silence makes them suspect. The other peers are distant. They count as alive while their connection is up and gossip
does not report them dead. Two nodes may disagree on whether they are neighbours, so a node answers any heartbeats that
it receives, with replies that request none in return.

An idle peer may announce a pause before its next heartbeat (``heartbeat_pace``). The pause counts as contact while
this node is idle too, and afterwards only for the round trip that the peer needs to notice.

Safety does not depend on the detector: a false suspicion costs a round, never a message. Silence counts only while
this node's event loop is on time (``loop_lagged``). A peer that sends heartbeats but makes no progress counts as
unreachable too (``progress``). Repeated stalls of this node or of its peers make it more patient (``stalls``).
"""

from collections import deque
from math import inf

from corgi.base.cluster.impairments import Cause
from corgi.base.ids import Ballot, GroupId, NodeId, ballot_node
from corgi.base.limits import BUSY_SLACK_S, HEARTBEAT_S, IDLE_PAUSE_S
from corgi.base.ports import Clock
from corgi.broker.peers.data_link import DataLink
from corgi.broker.peers.stalls import Stalls
from corgi.broker.peers.store_reach import StoreReach
from corgi.core.paxos.node_messages import Flow, Gossip, Heartbeat, Lead, Vitals
from corgi.core.paxos.quorum import Members
from corgi.core.paxos.replica import Replica

NEVER = float("-inf")
INTERVAL_DECAY = 0.98  # per heartbeat: the half-life is 35 heartbeats, about a second
SYNC_DECAY = 0.998  # the same for the longest local write: the half-life is ten seconds
INTERVALS_FORGIVEN = 3.0
PATIENCE_MAX = 2.5  # in multiples of the suspicion time
SILENT_PATIENCE = 8.0  # in multiples of the patience; a pause of the peer loses no message
TRIP_LEARNED = 0.02  # how far one heartbeat moves the estimate towards a longer round trip
WATCH_S = 0.5  # heartbeats go to a distant peer for this long after either side last requested them
ROUND_MAX_S = 0.5
FIRST_HEARTBEAT_S = 0.5  # how long an election waits for that of a new connection


class PeerView:
    """This node's view of one peer. Times are local monotonic seconds."""

    __slots__ = (
        "acknowledged_at",
        "admitted",
        "avoided",
        "barred",
        "connected",
        "connected_at",
        "dead",
        "disk_age_ms",
        "disk_slow_at",
        "echo_sent_at",
        "echoed",
        "echoed_at",
        "flow",
        "full",
        "has_heartbeat",
        "heard_at",
        "heartbeat_at",
        "idle",
        "interval_s",
        "known",
        "lacking",
        "leads",
        "link",
        "memory_barred",
        "memory_unfit",
        "number",
        "patience_s",
        "pause_s",
        "slack_s",
        "steady_since",
        "trip_s",
        "unfit",
        "version",
        "vitals",
        "wants_until",
        "watched",
        "watched_until",
    )  # fmt: skip

    def __init__(self, patience_s: float) -> None:
        self.patience_s = patience_s  # silence longer than this is suspect
        self.watched = True  # this node requests heartbeats from it
        self.watched_until = NEVER  # how long it stays watched if it is distant
        self.wants_until = NEVER  # until when it requests heartbeats from this node
        self.dead = False  # according to gossip
        self.connected = False
        self.connected_at = NEVER
        self.steady_since = NEVER  # when it connected, or last ended a suspicious silence
        self.heard_at = NEVER
        self.heartbeat_at = NEVER
        self.has_heartbeat = False  # a heartbeat has arrived on the current connection
        self.number = 0  # highest heartbeat number received, echoed back
        self.echoed = 0  # highest number of our heartbeats that the peer has echoed
        self.echo_sent_at = NEVER  # when that heartbeat was sent
        self.echoed_at = NEVER  # the same, plus its pause and the usual round trip
        self.acknowledged_at = NEVER  # when communication last worked in both directions; pauses put it in the future
        self.idle = False  # it allows this node to pause
        self.pause_s = 0.0  # the pause that it has announced, which ``patience_s`` includes
        self.slack_s = 0.0  # the slack that it has announced, which ``patience_s`` does not include
        self.trip_s = 0.0  # the usual round-trip time of a heartbeat's echo
        self.disk_age_ms = 0
        self.disk_slow_at = float("-inf")
        self.interval_s = 0.0  # the longest recent pause between its heartbeats, decaying
        self.leads: dict[GroupId, Lead] = {}
        self.version = 0  # of ``leads``, or 0 if they cannot be amended
        self.known = 0  # the version of this node's entries that it has
        self.unfit = self.barred = self.memory_unfit = self.memory_barred = False
        self.full = False
        self.admitted = 0  # while ``full``, the highest use of disk space that its reserve admits
        self.lacking: tuple[GroupId, ...] = ()  # groups for which it is still missing values
        self.link = DataLink(patience_s)
        self.vitals: Vitals | None = None
        self.flow: Flow | None = None
        self.avoided: Cause | None = None  # why it counts as unreachable although it is heard


class FailureDetector:
    """The liveness of all peers of the node ``me``."""

    def __init__(self, me: NodeId, members: tuple[NodeId, ...], suspicion_s: float, clock: Clock) -> None:
        self.me = me
        self.clock = clock
        self.suspicion_s = suspicion_s
        self.stalls = Stalls(suspicion_s)
        self.fresh_ms = 2000 * suspicion_s  # a leader whose last majority is older does not count as alive
        self.peers: dict[NodeId, PeerView] = {node: PeerView(suspicion_s) for node in members if node != me}
        self.neighbours = dict(self.peers)
        self.distant: frozenset[NodeId] = frozenset()
        self.full: set[NodeId] = set()  # peers that last reported a full disk
        self.memory_full: set[NodeId] = set()  # the same for memory; ``MemoryLimit`` adds this node
        self.store_reach = StoreReach(clock)
        self._temporary: dict[NodeId, PeerView] = {}  # distant peers that exchange heartbeats for a while
        self.own_disk_age_s = 0.0
        self.idle = False  # this node's last heartbeat allowed its peers to pause
        self.own_sync_s = 0.0  # the longest recent local write, decaying
        self._write_stalled_s = 0.0  # for how long the event loop was stalled during the current write
        self._number = 0
        self._sent: deque[tuple[int, float, float]] = deque(maxlen=512)  # number, time and pause of heartbeats

    @property
    def majority(self) -> int:
        """The majority of all nodes."""
        return (len(self.peers) + 1) // 2 + 1

    def add_peer(self, peer: NodeId) -> None:
        """Add a node that has joined the cluster."""
        if peer not in self.peers:
            self.peers[peer] = self.neighbours[peer] = PeerView(self.suspicion_s)

    def forget(self, peer: NodeId) -> None:
        """Drop a node that was removed from the cluster."""
        for views in (self.peers, self.neighbours, self._temporary):
            views.pop(peer, None)
        self.distant -= {peer}
        self.full.discard(peer)
        self.memory_full.discard(peer)
        self.store_reach.reports.pop(peer, None)

    def set_distant(self, distant: frozenset[NodeId]) -> None:
        """Set the peers that share no group with this node. All others are neighbours."""
        self.distant = distant
        self._temporary |= self.neighbours
        self.neighbours = {peer: view for peer, view in self.peers.items() if peer not in distant}
        for peer, view in self.neighbours.items():
            self._temporary.pop(peer, None)
            self._start_watching(view)

    def watch(self, peer: NodeId) -> None:
        """Request heartbeats from a peer for WATCH_S, even if it is distant."""
        if peer in self.distant:
            view = self._temporary[peer] = self.peers[peer]
            view.watched_until = self.clock.now() + WATCH_S
            self._start_watching(view)

    def listen(self, peer: NodeId) -> bool:
        """Like ``watch``. Return whether the peer is connected and not silent, even if its link is avoided.

        A peer whose disk hangs does not count, because it would report its answers as on the way for ever.
        """
        view = self.peers.get(peer)
        if view is None or not view.connected or view.avoided is Cause.DISK_HUNG:
            return False
        self.watch(peer)
        return self.clock.now() - view.heard_at <= SILENT_PATIENCE * view.patience_s

    def _start_watching(self, view: PeerView) -> None:
        """Start watching a peer. Its earlier silence means nothing, and its first heartbeat needs a round trip."""
        if not view.watched:
            view.watched = True
            view.patience_s = PATIENCE_MAX * self.suspicion_s
            if view.connected:
                view.heard_at = self.clock.now()

    def heartbeat_targets(self) -> dict[NodeId, PeerView]:
        """Return the peers to send a heartbeat to. A silent peer stays watched, because gossip may not know yet."""
        if not self._temporary:
            return self.neighbours
        now = self.clock.now()
        for peer, view in list(self._temporary.items()):
            if now >= view.watched_until and (self.linked(peer) or not view.connected):
                view.watched = False
            if not view.watched and now >= view.wants_until:
                del self._temporary[peer]
                view.has_heartbeat, view.leads, view.lacking, view.disk_age_ms = False, {}, (), 0
                view.version = view.known = 0
        return self.neighbours | self._temporary

    def on_gossip(self, peer: NodeId, message: Gossip) -> None:
        """Record the disk and memory state that a distant peer reports."""
        self._set_full(peer, full=message.full)
        (self.memory_full.add if message.memory_full else self.memory_full.discard)(peer)

    def _set_full(self, peer: NodeId, *, full: bool) -> None:
        self.peers[peer].full = full
        (self.full.add if full else self.full.discard)(peer)

    def status(self) -> list[tuple[NodeId, bool, float]]:
        """Return (node, connected, seconds of silence) for each peer.

        A distant peer shows as connected and not silent exactly while it is alive.
        """
        now = self.clock.now()
        found = []
        for peer, view in self.peers.items():
            distant = peer in self.distant
            up = self.linked(peer) if distant else view.connected
            silent_s = 0.0 if distant and up else min(now - view.heard_at, 1e9)
            found.append((peer, up, silent_s))
        return found

    def connected(self, peer: NodeId) -> None:
        view = self.peers[peer]
        view.connected = True
        view.has_heartbeat = view.idle = False
        view.version = view.known = 0
        view.link.reset()
        view.number = 0  # a restarted peer counts from zero; echoing its old numbers would be false proof
        view.heard_at = view.connected_at = view.steady_since = self.clock.now()
        if peer in self.distant:
            self._set_full(peer, full=False)  # if it is still full, it reports that immediately
            self.memory_full.discard(peer)

    def lost(self, peer: NodeId) -> None:
        self.store_reach.reports.pop(peer, None)
        view = self.peers[peer]
        view.connected = False
        view.leads = {}
        view.version = view.known = 0

    def heard(self, peer: NodeId) -> bool:
        """Record a message from the peer. Return whether it ends a suspicious silence."""
        view, now = self.peers[peer], self.clock.now()
        silence_s, view.heard_at = now - view.heard_at, now
        if silence_s > self.suspicion_s + view.pause_s and view.watched:
            self.stalls.peer(now, silence_s - view.pause_s)
            self._allow_for_stalls()
        if silence_s <= view.patience_s:
            return False
        if view.watched:
            view.steady_since = now
        return True

    def on_heartbeat(self, peer: NodeId, message: Heartbeat) -> bool:
        """Record a heartbeat. Return False if a newer one has overtaken it, or it amends entries that are not here."""
        view = self.peers[peer]
        self.heard(peer)
        now = view.heard_at
        if message.number <= view.number and view.has_heartbeat:
            return False
        if type(message) is Heartbeat:
            view.wants_until = now + WATCH_S
        if not view.watched:
            self._temporary[peer] = view
        view.known = message.known
        if message.since and not message.since <= view.version <= message.version:
            view.version = 0
            return False
        view.number = message.number
        interval = now - view.heartbeat_at - view.pause_s - view.slack_s if view.has_heartbeat else 0.0
        view.slack_s = min(message.slack_ms / 1000, BUSY_SLACK_S) if message.slack_ms > 0 else 0.0
        view.interval_s = max(interval, view.interval_s * INTERVAL_DECAY)
        view.idle = message.idle
        view.pause_s = 0.0
        if message.pause_ms > 0:
            view.pause_s = min(message.pause_ms / 1000, IDLE_PAUSE_S, inf if self.idle else view.trip_s)
        view.patience_s = self._patience_s(view.interval_s) + view.pause_s
        self._take_echo(view, message.echo, now)
        view.acknowledged_at = max(view.acknowledged_at, view.echoed_at + view.pause_s)
        view.heartbeat_at = now
        view.has_heartbeat = True
        view.disk_age_ms = message.disk_age_ms
        view.unfit = message.unfit
        view.admitted = message.admitted
        if view.full != message.full:
            self._set_full(peer, full=message.full)
        if message.memory_full:
            self.memory_full.add(peer)
        elif self.memory_full:
            self.memory_full.discard(peer)
        if message.store_reach or self.store_reach.reports:
            self.store_reach.report(peer, message.store_reach)
        view.barred = message.barred
        view.memory_unfit = message.memory_unfit
        view.memory_barred = message.barred or message.memory_barred
        if not message.since:
            view.leads = {}
        for lead in message.leads:
            view.leads[lead.group] = lead
        view.version = message.version
        view.lacking = message.lacking
        view.vitals = message.vitals
        view.flow = message.flow
        return True

    def _take_echo(self, view: PeerView, echo: int, now: float) -> None:
        """Record that the peer has received our heartbeat number ``echo``.

        Contact is dated to when that heartbeat was sent, plus the usual round trip. Without that allowance, no node
        could lead over links as slow as the suspicion time.
        """
        if echo <= view.echoed:
            return
        view.echoed = echo
        for number, sent_at, pause_s in reversed(self._sent):
            if number <= echo:
                view.echo_sent_at = sent_at
                if not pause_s:  # during a pause, an echo waits for much longer than a round trip
                    trip_s = now - sent_at
                    view.trip_s = min(trip_s, view.trip_s + TRIP_LEARNED * (trip_s - view.trip_s))
                view.echoed_at = sent_at + view.trip_s + (pause_s if self.idle else 0.0)
                return

    def end_idle(self) -> None:
        """Stop allowing pauses. The part of a peer's pause that has passed is not held against it."""
        self.idle = False
        now = self.clock.now()
        for view in self.peers.values():
            view.heard_at = min(view.heard_at + view.pause_s, now)
            view.heartbeat_at = min(view.heartbeat_at + view.pause_s, now)
            view.acknowledged_at = min(view.acknowledged_at, now)
            view.echoed_at = min(view.echoed_at, now)
            remaining_s = min(view.pause_s, view.trip_s)
            view.patience_s -= view.pause_s - remaining_s
            view.pause_s = remaining_s

    def acknowledged(self, peer: NodeId) -> None:
        """Record that the peer has answered a recent request."""
        self.peers[peer].acknowledged_at = self.clock.now()

    @property
    def heartbeats_sent(self) -> int:
        """The number of heartbeats sent, which is also the number of the newest."""
        return self._number

    @property
    def heartbeat_sent_at(self) -> float:
        """When the newest heartbeat was sent."""
        return self._sent[-1][1] if self._sent else NEVER

    def next_heartbeat(self, pause_s: float = 0.0) -> int:
        """Allocate the number of a heartbeat that is sent now and announces this pause."""
        self._number += 1
        self.own_sync_s *= SYNC_DECAY
        if self.stalls.margin_s or self._number % 32 == 0:
            self.stalls.forget_old(self.clock.now())
            self._allow_for_stalls()
        self._sent.append((self._number, self.clock.now(), pause_s))
        return self._number

    def own_disk(self, age_s: float) -> None:
        """Record how long the local disk's current write has taken; 0.0 if it is idle.

        A stalled event loop cannot see a write finish, so that time is not reported as the disk's.
        """
        if self._write_stalled_s:
            self._write_stalled_s = min(self._write_stalled_s, age_s)
        self.own_disk_age_s = age_s - self._write_stalled_s
        self.own_sync_s = max(self.own_sync_s, age_s)

    def round_s(self) -> float:
        """Estimate how long a vote takes: one write plus the round trip to the slowest neighbour.

        The time that an echo waits for the peer's next heartbeat is subtracted.
        """
        trip_s = max((view.trip_s for view in self.neighbours.values() if view.connected), default=0.0)
        return min(max(trip_s - HEARTBEAT_S, 0.0) + self.own_sync_s, ROUND_MAX_S)

    def loop_lagged(self, seconds: float) -> None:
        """Discount silence during a stall of this node's own event loop.

        No time is moved into the future.
        """
        now = self.clock.now()
        for view in self.peers.values():
            view.heard_at = min(view.heard_at + seconds, now)
            view.heartbeat_at = min(view.heartbeat_at + seconds, now)
            view.acknowledged_at = max(view.acknowledged_at, min(view.acknowledged_at + seconds, now))
        self._write_stalled_s += seconds
        self.stalls.own(now, seconds)
        self._allow_for_stalls()

    def _allow_for_stalls(self) -> None:
        self.fresh_ms = 2000 * self.suspicion_s + 1000 * self.stalls.margin_s

    def linked(self, peer: NodeId) -> bool:
        """Return whether the peer is connected, recently heard or alive by gossip, and not avoided."""
        view = self.peers.get(peer)
        if view is None or not view.connected:
            return False
        if self.clock.now() - view.heard_at > view.patience_s:
            return not (view.watched or view.dead)
        return view.avoided is None

    def prompt_peers(self, now: float) -> dict[NodeId, PeerView]:
        """Return the linked neighbours that have sent a heartbeat, and answered one, within the suspicion time."""
        since = now - self.suspicion_s
        prompt = {}
        for peer, view in self.neighbours.items():
            is_linked = view.connected and view.avoided is None and now - view.heard_at <= view.patience_s
            if is_linked and view.has_heartbeat and min(view.heartbeat_at + view.pause_s, view.acknowledged_at) > since:
                prompt[peer] = view
        return prompt

    def serves_clients(self, peer: NodeId) -> bool:
        """Return whether the peer is linked, or works with a majority although its link to this node is stalled."""
        if self.linked(peer):
            return True
        view = self.peers[peer]
        is_stalled = view.avoided is Cause.LINK_STALLED
        return is_stalled and any(self.fresh(lead.quorum_age_ms) for lead in view.leads.values())

    def _patience_s(self, interval_s: float) -> float:
        """Return the silence to tolerate. A peer that paused recently (a busy machine) gets more, up to a limit."""
        usual_s = min(max(self.suspicion_s, INTERVALS_FORGIVEN * interval_s), PATIENCE_MAX * self.suspicion_s)
        return max(usual_s, self.suspicion_s + self.stalls.margin_s)

    def quorum_age_s(self, members: Members | None = None) -> float:
        """Return the time since this node last had contact with a majority of ``members``, or of all nodes."""
        needed = (self.majority if members is None else members.majority) - 1
        if needed == 0:
            return 0.0
        peers = self.peers
        voters = peers if members is None else members.nodes
        views = [peers[peer] for peer in voters if peer in peers]
        latest = sorted(
            [view.acknowledged_at for view in views if view.avoided is not Cause.LINK_STALLED], reverse=True
        )
        return max(0.0, self.clock.now() - (latest[needed - 1] if len(latest) >= needed else NEVER))

    def quorum_age_ms(self, members: Members | None = None) -> int:
        """Return ``quorum_age_s`` in the form that heartbeats carry."""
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
        """Return the time since the leader of ``ballot`` had a majority, or -1 if it does not seem alive.

        ``members`` is the group's replica set. ``heard_at`` is when the leader first acted as such on its current
        connection. If later heartbeats report a lower ballot, the node has restarted and no longer leads.
        """
        leader = ballot_node(ballot)
        if leader == self.me:
            return self.quorum_age_ms(members) if self_leads else -1
        view = self.peers.get(leader)
        if view is None or not view.has_heartbeat or not self.linked(leader):
            return -1
        lead = view.leads.get(group)
        if lead is None or lead.ballot < ballot:
            return 0 if view.heartbeat_at < heard_at + 2 * HEARTBEAT_S else -1  # it won after its last heartbeat
        if lead.ballot > ballot or lead.quorum_age_ms < 0:
            return -1
        age_ms = lead.quorum_age_ms + int(max(0.0, self.clock.now() - view.heartbeat_at - view.pause_s) * 1000)
        return age_ms if age_ms < self.fresh_ms else -1

    def leader_age_of(self, replica: Replica) -> int:
        """Return ``leader_age_ms`` for the leader that ``replica`` follows."""
        leads, view = replica.proposer.tenure is not None, replica.view
        return self.leader_age_ms(
            replica.group, view.ballot, self_leads=leads, heard_at=view.heard_at, members=replica.members
        )

    def fresh(self, age_ms: int) -> bool:
        """Return whether a leader whose last majority is this old counts as alive. -1 means no leader."""
        return 0 <= age_ms < self.fresh_ms

    def reports_stale_quorum(self, leader: NodeId, group: GroupId, ballot: Ballot) -> bool:
        """Return whether the leader of ``ballot`` itself reports that its last majority is too old."""
        view = self.peers.get(leader)
        lead = view.leads.get(group) if view is not None and view.has_heartbeat else None
        return lead is not None and lead.ballot == ballot and lead.quorum_age_ms >= self.fresh_ms

    def doubt(self, leader: NodeId, group: GroupId, ballot: Ballot) -> tuple[str, str]:
        """Return why the leader of ``ballot`` is suspected, as a counter suffix and as text for the log."""
        view = self.peers.get(leader)
        if view is None or not view.connected:
            return "link", "whose connection broke"
        if not self.linked(leader):
            silent_ms = round((self.clock.now() - view.heard_at) * 1000)
            if view.avoided is Cause.DISK_HUNG:
                return "disk", f"whose disk has been writing for {view.disk_age_ms} ms"
            if view.avoided is not None:
                return "progress", f"which makes no progress: {view.avoided}"
            return "silence", f"silent for {silent_ms} ms"
        if self.reports_stale_quorum(leader, group, ballot):
            return "majority", f"without a majority for {view.leads[group].quorum_age_ms} ms"
        return "word", "which reports that it no longer leads"

    def relays(self, peer: NodeId, group: GroupId, ballot: Ballot) -> bool:
        if not self.linked(peer):
            return False
        lead = self.peers[peer].leads.get(group)
        return lead is not None and lead.ballot == ballot and self.fresh(lead.quorum_age_ms)

    def successors(self, *, memory: bool = False) -> list[NodeId]:
        """Return the peers that can take over the leadership of a durable group, or of a memory group."""
        able = [peer for peer, view in self.neighbours.items() if not (view.memory_unfit if memory else view.unfit)]
        return [peer for peer in able if self.linked(peer)]

    def has_all_heartbeats(self) -> bool:
        """Return whether every neighbour that has just connected has sent a heartbeat. One that hangs never will."""
        since = self.clock.now() - FIRST_HEARTBEAT_S
        new = [view for view in self.neighbours.values() if view.connected and view.connected_at > since]
        return all(view.has_heartbeat for view in new)
