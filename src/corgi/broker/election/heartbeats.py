"""Sending and receiving heartbeats.

A heartbeat reports everything that a node needs in order to lead: a working disk, free space, and the age of its last
majority. It also carries the node's clock and date. Of the Paxos groups' entries, it has only those that have changed
(``lead_table``). A receiver applies the entries of its active groups with every heartbeat, changed or not.

Invariant: a heartbeat describes the node at the moment it is sent.
"""

from collections.abc import Sized

from corgi.base.ids import GroupId, NodeId
from corgi.base.limits import ECHO_APART_S
from corgi.broker.election.heartbeat_pace import HeartbeatPace
from corgi.broker.election.lead_table import LeadTable
from corgi.broker.election.leadership import Leadership
from corgi.broker.paxos_groups.context import NodeContext
from corgi.broker.paxos_groups.local_groups import LocalGroups
from corgi.broker.peers.failure_detector import NEVER, FailureDetector, PeerView
from corgi.broker.peers.progress import Progress
from corgi.broker.recovery.backfill import Backfill
from corgi.broker.recovery.identity import Identity
from corgi.broker.recovery.peer_disks import PeerDisks
from corgi.broker.storage.disk_space import DiskSpace
from corgi.broker.time.timekeeper import Timekeeper
from corgi.core.paxos.node_messages import Flow, Heartbeat, HeartbeatReply

BUSY_AFTER_S = 0.1  # a command that waits for less is answered before any timeout
CLOCK_VALID_S = 1.0  # for how long the clock in a heartbeat counts


class Heartbeats:
    """``at`` is the time of the next heartbeat."""

    def __init__(
        self,
        ctx: NodeContext,
        detector: FailureDetector,
        progress: Progress,
        timekeeper: Timekeeper,
        disk_space: DiskSpace,
        peer_disks: PeerDisks,
        local_groups: LocalGroups,
        identity: Identity,
        backfill: Backfill,
        leadership: Leadership,
        liveness: Sized,
    ) -> None:
        self._ctx = ctx
        self._detector = detector
        self._progress = progress
        self._timekeeper = timekeeper
        self._disk_space = disk_space
        self.admitted = 0  # the use of disk space that the last heartbeat has reported
        self._peer_disks = peer_disks
        self._identity = identity
        self._backfill = backfill
        self._leadership = leadership
        self._liveness = liveness
        self.pace = HeartbeatPace(ctx, detector)
        self.table = LeadTable(ctx, detector, local_groups, identity.unsynced_votes)
        self.at = ctx.clock.now()

    def active(self) -> None:
        """Record that the node has work, which ends the pauses of idle nodes."""
        self.pace.active = True
        if self._detector.idle:
            self._detector.end_idle()
            self._progress.due = self._ctx.clock.now()
            self.soon(0.0)

    def soon(self, apart_s: float) -> None:
        """Send the next heartbeat as soon as possible, but at least ``apart_s`` after the last one."""
        self.at = min(self.at, max(self._detector.heartbeat_sent_at + apart_s, self._ctx.clock.now()))
        self._ctx.wake_at(self.at)

    def send(self, now: float) -> None:
        """Send a heartbeat to each connected peer that is watched or that watches this node."""
        ctx = self._ctx
        detector = self._detector
        if now >= self._progress.due:
            self._progress.check(now)
        table = self.table
        table.refresh(now)
        barred = self._leadership.barred
        memory_barred = barred or self._identity.unsynced_votes.bars
        wall_ms, date_shift, confirmed_shift = self._timekeeper.report()
        if detector.full or self._disk_space.full or self._disk_space.restricted:
            self._disk_space.refresh()
        self.admitted = int(self._disk_space.admitted) if self._disk_space.full else 0
        lacking = tuple(self._backfill.lacking())
        targets = detector.heartbeat_targets()
        healthy = table.all_led and not (barred or lacking or self._progress.is_waiting)
        self.at = now + self.pace.decide(now, targets.values(), healthy=healthy)
        number = detector.next_heartbeat(self.pace.pause_s)
        durable_to = ctx.durable_to if not barred or self._identity.voting else 0
        asks = len(self._liveness) > 0
        port = ctx.network.port
        disk_s = ctx.unsynced.age_s(now)
        busy = self._busy_groups(now) if ctx.sending else ()
        for peer, view in targets.items():
            if not view.connected:
                continue
            since, leads = table.changes(view.known)
            flow = self._flow(peer, view, busy, disk_s, now)
            message = (Heartbeat if view.watched else HeartbeatReply)(
                number=number,
                echo=view.number,
                wall_ms=wall_ms,
                disk_age_ms=int(detector.own_disk_age_s * 1000),
                leads=leads,
                unfit=barred,
                durable_to=durable_to,
                full=self._disk_space.full,
                barred=barred,
                asks=asks,
                memory_unfit=memory_barred,
                memory_barred=memory_barred,
                lacking=lacking,
                idle=detector.idle,
                pause_ms=round(self.pace.pause_s * 1000),
                date_shift=date_shift,
                confirmed_shift=confirmed_shift,
                memory_full=detector.me in detector.memory_full,
                store_reach=detector.store_reach.of(detector.me) if detector.store_reach.reports else 0,
                vitals=self._progress.vitals,
                received=flow.received if port.is_reading(peer) else None,
                version=table.version,
                since=since,
                known=view.version,
                slack_ms=round(self.pace.slack_s * 1000),
                flow=flow,
                admitted=self.admitted,
            )
            port.beat(peer, message)

    def _busy_groups(self, now: float) -> tuple[GroupId, ...]:
        """Return the Paxos groups led here in which a command has waited for BUSY_AFTER_S."""
        groups = [self._ctx.groups[number] for number in sorted(self._ctx.sending)]
        since = now - BUSY_AFTER_S
        led = [group for group in groups if group.replica.proposer.tenure is not None]
        return tuple([group.id for group in led if min(group.forwarded.oldest_at, group.backlog.waiting_since) < since])

    def _flow(self, peer: NodeId, view: PeerView, busy: tuple[GroupId, ...], disk_s: float, now: float) -> Flow:
        """Describe the data link to a peer. An answer may wait for the disk, and then for the link."""
        link = self._ctx.network.to(peer)
        backlog_s = disk_s + link.backlog_s(now)
        lag_bytes = self._progress.lag.bytes_of(peer, view, self.table.version, now)
        received = self._ctx.network.port.bytes_received(peer)
        return Flow(received, int(1000 * backlog_s), busy, lag_bytes, int(link.budget.bytes_per_s))

    def received(self, peer: NodeId, message: Heartbeat) -> bool:
        """Process a heartbeat. Return whether the driver must ``flush`` and read the next deadline; usually not."""
        if peer not in self._detector.peers:
            return False
        news = not self._detector.linked(peer)
        view = self._detector.peers[peer]
        was_full = view.full
        previous_at = view.heartbeat_at
        is_taken = self._detector.on_heartbeat(peer, message)
        if is_taken:
            self._timekeeper.heard(peer, message, view.echo_sent_at if message.echo else NEVER, CLOCK_VALID_S)
            if message.flow is not None:
                news |= self._ctx.network.on_report(peer, message.flow, view.trip_s)
            queued = self._ctx.network.bytes_due(peer)
            view.link.on_report(queued, message.received, view.heartbeat_at - previous_at, view.trip_s)
            news |= self._take_leads(peer, view, message)
        if message.full != was_full:
            self._disk_space.refresh()
            news = True
        if self._peer_disks.on_heartbeat(peer, message.durable_to):
            news = True
        if message.asks or (self.pace.pause_s and not message.idle):
            self.soon(ECHO_APART_S)
            news = True
        return news

    def _take_leads(self, peer: NodeId, view: PeerView, message: Heartbeat) -> bool:
        """Pass the peer's entries to the replicas that they may concern. Return whether any was news."""
        ctx = self._ctx
        groups, fresh_ms, news = ctx.groups, self._detector.fresh_ms, False
        if not message.since or peer not in self.table.prompt:
            self.table.activate_all()
        for lead in message.leads:
            if 0 <= lead.group < len(groups):
                replica = groups[lead.group].replica
                if lead.quorum_age_ms or lead.ballot != replica.view.ballot or lead.prefix > replica.learner.prefix:
                    ctx.active.add(lead.group)
        for number in ctx.sending:
            news |= groups[number].proposals.queue.waiting > 0  # a leader that had lost its majority may be back
        for number in sorted(ctx.active & view.leads.keys()):
            lead, group = view.leads[number], groups[number]
            replica = group.replica
            if group.is_absent or (lead.learner and replica.acceptor.lazy):  # it may know slots that members gave up
                continue
            if replica.on_heartbeat_entry(peer, lead.ballot, lead.prefix, lives=0 <= lead.quorum_age_ms < fresh_ms):
                news = True
            if lead.quorum_age_ms < 0 and replica.leader == peer:
                news = True
                replica.leader_denies(peer, lead.ballot)
        return news
