"""The one calculation of which nodes and links make durable progress (ADR 49).

Leadership, the status, the probes and the stop checks all use its result. Each node measures itself and its outgoing
links, and reports its impairments in heartbeats. They have three effects:

- A peer is *avoided*, which means that the failure detector treats it as unreachable, if its disk hangs, its proposals
  are stuck, or the link to it is stalled. The ordinary takeover and relay rules do the rest.
- A node that is only slow hands its Paxos groups over.
- A node *rests* after any of these, for longer after each relapse. Leadership is not returned to it meanwhile.
  It also rests during its warm-up, in which clients may still have its old address.

Invariant: each effect needs evidence that a majority without the impaired node or link does better. Safety does not
depend on this module.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from corgi.base.cluster.impairments import Cause, Impairment
from corgi.base.cluster.stop_check import LAG_S_MAX
from corgi.base.ids import GroupId, NodeId
from corgi.broker.paxos_groups.context import NodeContext
from corgi.broker.paxos_groups.group import Group
from corgi.broker.peers.failure_detector import FailureDetector, PeerView
from corgi.broker.peers.lag import UNKNOWN, Lag
from corgi.broker.peers.speed import Speedometer
from corgi.broker.peers.stuck_proposals import StuckProposals
from corgi.broker.service.peer_handlers import PeerHandlers
from corgi.core.paxos.node_messages import LinkProbe, Vitals

CHECK_S = 0.1
IDLE_CHECK_S = 0.5
PATIENCE = 8.0  # suspicion times for a write, a proposal or an echo. A busy machine can take a large part of that
REST_S = 5.0
REST_GROWTH = 6  # for each relapse
REST_MAX_S = 900.0
RELAPSE_S = 900.0  # a node that stays well for this long after a rest starts again with REST_S

_NO_VITALS = Vitals()
_UNREACHABLE = (Cause.LINK_SILENT, Cause.NAME_UNRESOLVED)


class MachineReading(NamedTuple):
    """What the runtime knows about the process.

    Attributes:
        cpu_share: The CPU time that it has used recently, in cores.
        out_of_files: It cannot open a file.
        unresolved: The peers whose host names it cannot resolve.
        output: The gauges of its log output.
    """

    cpu_share: float = 0.0
    out_of_files: bool = False
    unresolved: frozenset[NodeId] = frozenset()
    output: Mapping[str, float] = frozendict()


class Progress:
    """``vitals`` is this node's report. ``hosted`` returns the Paxos groups on this node."""

    def __init__(self, ctx: NodeContext, detector: FailureDetector, hosted: Callable[[], Sequence[Group]]) -> None:
        self._ctx = ctx
        self._detector = detector
        self._hosted = hosted
        self._patience_s = PATIENCE * detector.suspicion_s
        self._slow_disk_ms = 1000 * self._patience_s / 2
        self._checked_at = ctx.clock.now()
        self._speedometer = Speedometer(detector.suspicion_s, self._checked_at)
        self._stuck = StuckProposals()
        self._rest_s = 0.0
        self._rest_until = float("-inf")
        self._was_unwell = False
        self.warm_at = self._checked_at + ctx.options.warm_up_s
        self.lag = Lag(ctx, detector)
        self.machine = MachineReading()
        self.vitals = _NO_VITALS
        self.is_waiting = False  # for a late vote or a link, so heartbeats keep their normal interval
        self.due = self._checked_at  # of the next check, which runs before a heartbeat

    def peer_handlers(self) -> PeerHandlers:
        return {LinkProbe: lambda *_: None}  # only its arrival matters

    @property
    def is_impaired(self) -> bool:
        """Whether something is wrong with this node itself, so that it should not lead."""
        return _has_own_fault(self.vitals)

    @property
    def strands_clients(self) -> bool:
        """Whether clients should use other nodes, because this one is cut off or alone in having no descriptors.

        Peers that have crashed do not cut a node off.
        """
        neighbours = self._detector.neighbours
        if self.machine.out_of_files:
            fit = [peer for peer in neighbours if self._detector.linked(peer) and self.is_fit(peer)]
            return 2 * len(fit) > len(neighbours) + 1
        lost = {peer for _, cause, peer in self.vitals.impairments if cause in _UNREACHABLE}
        lost |= {peer for peer, view in neighbours.items() if view.avoided is Cause.LINK_STALLED}
        return 2 * len(lost) > len(neighbours)

    def is_fit(self, peer: NodeId) -> bool:
        """Return whether a peer is not impaired, resting or lagging, and its disk has not lately come near to hanging.

        The age of an overloaded disk's oldest write drops at each sync, so the latest report does not suffice.
        """
        view = self._detector.peers[peer]
        vitals = view.vitals or _NO_VITALS
        is_ready = not vitals.resting and 0 <= vitals.lag_ms <= 1000 * LAG_S_MAX
        was_slow = self._checked_at < view.disk_slow_at + self._patience_s
        return is_ready and not was_slow and view.disk_age_ms < self._slow_disk_ms

    def impairments(self) -> list[Impairment]:
        """Return the impairments of this node, and those that its neighbours report."""
        return [impairment for vitals in self._reports().values() for impairment in vitals.impairments]

    def gauges(self) -> dict[str, float]:
        """Return the remaining rest of a node that is well again, its speed, lag and queues, and its log output."""
        now = self._ctx.clock.now()
        own = {
            "rest_s": 0.0 if self._was_unwell else max(self._rest_until - now, 0.0),
            "late_percent": self.vitals.speed.late_percent,
            "lasting_sync_s": self._speedometer.lasting_sync_s,
            "groups_throttled": sum([now < group.backlog.limited_until for group in self._ctx.groups]),
        }
        return {**own, **self.lag.gauges(), **self._ctx.network.gauges(), **self.machine.output}

    def check(self, now: float) -> None:
        """Measure this node, decide which peers to avoid, and renew ``vitals``."""
        ctx, detector = self._ctx, self._detector
        elapsed_s = min(now - self._checked_at, max(detector.suspicion_s, 2 * CHECK_S))  # a local stall does not count
        self._checked_at = now
        late_s = detector.stalls.own_total_s
        self._speedometer.measure(now, late_s, ctx.wal.sync_totals(), ctx.wal.synced_position, self.machine.cpu_share)
        impairments = (*self._own_faults(now, elapsed_s), *self._link_faults(now))
        self._log_changes(impairments)
        self.lag.refresh(now)
        self.vitals = self._describe(impairments)
        reports = self._reports()
        stalls = _stalled_links(reports)
        self._test_links(reports if stalls else {})
        cut_off = False
        for peer, view in detector.peers.items():
            if view.disk_age_ms >= self._slow_disk_ms:
                view.disk_slow_at = now
            view.avoided = self._reason_to_avoid(peer, view, reports, stalls) if peer in reports else None
            cut_off |= view.avoided is Cause.LINK_STALLED and self._is_to_blame(peer, stalls)
        resting = self._rests(now, unwell=cut_off or self.is_impaired) or now < self.warm_at
        if resting != self.vitals.resting:
            self.vitals = replace(self.vitals, resting=resting)
        self.is_waiting = bool(stalls) or self._stuck.is_any_late or self.vitals.congested
        self.due = now if stalls else now + (IDLE_CHECK_S if detector.idle else CHECK_S)

    def _describe(self, impairments: tuple[Impairment, ...]) -> Vitals:
        proven = []
        stalled_bytes = 0
        congested = False
        for peer, view in self._detector.neighbours.items():
            link = view.link
            if link.stalled:
                stalled_bytes = max(stalled_bytes, link.stalled_bytes)
            elif link.proven and view.connected:
                proven.append(peer)
            congested |= link.congested and view.connected
        speed = self._speedometer.speed
        lag_ms = int(1000 * self.lag.seconds) if self.lag.is_known else UNKNOWN
        return Vitals(speed, impairments, tuple(proven), stalled_bytes, congested, self.vitals.resting, lag_ms)

    def _reports(self) -> dict[NodeId, Vitals]:
        """Return the vitals of this node and of the neighbours that it hears."""
        now = self._ctx.clock.now()
        reports = {self._detector.me: self.vitals}
        for peer, view in self._detector.neighbours.items():
            if view.has_heartbeat and now - view.heartbeat_at <= self._patience_s:
                reports[peer] = view.vitals or _NO_VITALS
        return reports

    # -- this node ------------------------------------------------------------------------------------------------

    def _own_faults(self, now: float, elapsed_s: float) -> list[Impairment]:
        detector = self._detector
        causes = []
        if self.machine.out_of_files:
            causes.append(Cause.OUT_OF_FILES)
        elif detector.own_disk_age_s > self._patience_s:  # the log also waits if it cannot open a segment
            causes.append(Cause.DISK_HUNG)
        active = [self._ctx.groups[number] for number in sorted(self._ctx.active)]
        if self._stuck.longest_s(active, elapsed_s, self._others_could_vote) > self._patience_s:
            causes.append(Cause.PROPOSALS_STUCK)
        views = detector.neighbours.values()
        speeds = [view.vitals.speed for view in views if view.vitals and view.connected and not view.avoided]
        slowness = self._speedometer.slowness(now, speeds, majority=(len(views) + 1) // 2 + 1)
        if slowness is not None and not causes:
            causes.append(slowness)
        return [Impairment(detector.me, cause) for cause in causes]

    def _others_could_vote(self, group: Group) -> bool:
        """Return whether a majority without this node has no known reason to delay its votes."""
        members = group.replica.members
        is_memory = self._ctx.options.is_memory(group.id)
        able = 0
        for peer in filter(self._detector.linked, members.nodes):
            view = self._detector.peers[peer]
            vitals = view.vitals
            if vitals is None or vitals.resting or vitals.congested or view.link.congested:
                continue
            refuses = view.full or (view.memory_barred if is_memory else view.barred)
            if not refuses and view.disk_age_ms < 1000 * self._detector.suspicion_s:
                able += 1
        return able >= members.majority

    def _link_faults(self, now: float) -> list[Impairment]:
        detector = self._detector
        silence_max_s = self._patience_s + detector.stalls.margin_s
        faults = []
        for peer, view in detector.neighbours.items():
            if view.connected and now - max(view.acknowledged_at, view.connected_at) > silence_max_s:
                faults.append(Impairment(detector.me, Cause.LINK_SILENT, peer))
            elif view.link.stalled and (view.connected or now - view.heartbeat_at <= view.patience_s):
                faults.append(Impairment(detector.me, Cause.LINK_STALLED, peer))
            elif not view.connected:
                cause = Cause.NAME_UNRESOLVED if peer in self.machine.unresolved else Cause.LINK_DOWN
                faults.append(Impairment(detector.me, cause, peer))
        return faults

    def _rests(self, now: float, *, unwell: bool) -> bool:
        """Return whether this node is unwell, or has not been well for long enough since."""
        if unwell and now >= self._rest_until:
            relapsed = now < self._rest_until + RELAPSE_S
            self._rest_s = min(self._rest_s * REST_GROWTH, REST_MAX_S) if relapsed else REST_S
        if unwell or self._was_unwell:
            self._rest_until = now + self._rest_s
        self._was_unwell = unwell
        return now < self._rest_until

    def _log_changes(self, impairments: Sequence[Impairment]) -> None:
        before = self.vitals.impairments
        if impairments == before:
            return
        for event, changed in (("impaired", {*impairments} - {*before}), ("unimpaired", {*before} - {*impairments})):
            for _, cause, peer in sorted(changed):
                if cause != Cause.LINK_DOWN:  # connections are logged already
                    self._ctx.note(event, GroupId(0), f"{cause}, to node {peer}" if peer else cause)

    # -- peers and links ------------------------------------------------------------------------------------------

    def _test_links(self, reports: dict[NodeId, Vitals]) -> None:
        """Probe all links, to learn whether others are better than the stalled ones. Without ``reports``, stop."""
        network = self._ctx.network
        if not reports:
            for view in self._detector.neighbours.values():
                if view.link.proof_bytes:
                    view.link.end_test()
            return
        stalled_bytes = max([vitals.stalled_bytes for vitals in reports.values()])
        for peer, view in self._detector.neighbours.items():
            if peer not in reports or not view.connected or view.vitals is None:
                continue
            link = view.link
            link.begin_test(stalled_bytes)
            if link.is_dead:
                link.reset()
                network.port.reconnect(peer)
            elif link.needs_probe():
                self._ctx.count("link_probes")
                network.send(peer, LinkProbe(), bytes(link.proof_bytes))
                link.probe_sent(network.bytes_due(peer))

    def _is_to_blame(self, peer: NodeId, stalls: set[tuple[int, int]]) -> bool:
        """Return whether this node has more stalled links than the peer. A single link costs no node its lead."""

        def count(node: int) -> int:
            return len({frozenset(link) for link in stalls if node in link})

        return count(self._detector.me) > count(peer)

    def _reason_to_avoid(
        self, peer: NodeId, view: PeerView, reports: dict[NodeId, Vitals], stalls: set[tuple[int, int]]
    ) -> Cause | None:
        me = self._detector.me
        disk_age_s = view.disk_age_ms / 1000
        if disk_age_s > self._patience_s and self._detector.own_sync_s < disk_age_s / 2:
            return Cause.DISK_HUNG
        if Impairment(peer, Cause.PROPOSALS_STUCK) in reports[peer].impairments:
            return Cause.PROPOSALS_STUCK
        if (me, peer) not in stalls and (peer, me) not in stalls:
            return None
        shared = {group.replica.members.nodes for group in self._hosted() if peer in group.replica.members.bit}
        return Cause.LINK_STALLED if all(_has_proven_majority(nodes, reports) for nodes in shared) else None


def _stalled_links(reports: dict[NodeId, Vitals]) -> set[tuple[int, int]]:
    """Return the sender and the receiver of each stalled link."""
    impairments = [impairment for vitals in reports.values() for impairment in vitals.impairments]
    return {(node, peer) for node, cause, peer in impairments if cause == Cause.LINK_STALLED}


def _has_own_fault(vitals: Vitals) -> bool:
    return bool(vitals.impairments) and any(not impairment.peer for impairment in vitals.impairments)


def _has_proven_majority(nodes: Sequence[NodeId], reports: dict[NodeId, Vitals]) -> bool:
    """Return whether one of these replicas has links to a majority that are proven in both directions."""
    proven = {node: reports[node].proven for node in nodes if node in reports and not _has_own_fault(reports[node])}
    for node, targets in proven.items():
        partners = [peer for peer in targets if node in proven.get(peer, ())]
        if 2 * (1 + len(partners)) > len(nodes):
            return True
    return False
