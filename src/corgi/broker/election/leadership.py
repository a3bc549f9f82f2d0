"""Leadership transfer: away from a node that should not lead, and back to a group's preferred leader.

Safety does not depend on this module. A handover is only a request, and the successor must still win its ballot.

Invariants, which ensure that a flapping node never receives a group:

- A group returns to its preferred leader only if that node has been heard for RETURN_AFTER_S without a break, is
  willing to lead, responds, is nearly caught up and does not rest after an impairment (``peers/progress``), and only
  while voting rounds are fast and nodes do not stall.
- At most one group is returned per RETURN_PAUSE_S.
- If a handover does not help, the group stays for RETURN_RETRY_S, unless its placement or replica set changes.
"""

from corgi.base.batches.objects import Reach
from corgi.base.ids import GroupId, NodeId
from corgi.broker.membership.roster import Roster
from corgi.broker.paxos_groups.context import META_GROUP, NodeContext
from corgi.broker.paxos_groups.group import Group
from corgi.broker.paxos_groups.local_groups import LocalGroups
from corgi.broker.peers.failure_detector import FailureDetector
from corgi.broker.peers.progress import Progress
from corgi.broker.recovery.identity import Identity
from corgi.broker.storage.disk_space import DiskSpace
from corgi.core.state.partitions.offloading import uses_objects

STOP_PATIENCE_S = 3.0  # default time limit of a graceful shutdown; a server passes its stop_timeout_ms
LACK_PATIENCE_S = 1.0  # how long a node with a full disk may lag in the group that hosts topic metadata
CATCH_UP_S = 2.0
RETURN_AFTER_S = 5.0
RETURN_PAUSE_S = 0.1
RETURN_CHECK_S = 0.5  # while no group can be returned
RETURN_RETRY_S = 30.0
RETURN_ROUND_S = 0.25  # a handover blocks writes for about three rounds, so it is skipped if rounds are slower
RETURN_LAG_SLOTS = 1024  # the prefix in the heartbeat of a spare follower may be 120 ms old


class Leadership:
    """Checks at every heartbeat whether this node should keep the groups that it leads."""

    def __init__(
        self,
        ctx: NodeContext,
        detector: FailureDetector,
        progress: Progress,
        disk_space: DiskSpace,
        local_groups: LocalGroups,
        identity: Identity,
        roster: Roster,
    ) -> None:
        self._ctx = ctx
        self._detector = detector
        self._progress = progress
        self._disk_space = disk_space
        self._local_groups = local_groups
        self._identity = identity
        self._roster = roster
        self._lacking_since: float | None = None  # since when it lags in the topic metadata
        self._stop_until = 0.0
        self._return_at = 0.0
        self._watch = ctx.changes.watch()
        self._checked_placement: object = None
        self._return_again: dict[GroupId, tuple[float, object]] = {}  # when, and the situation of the last attempt

    @property
    def barred(self) -> bool:
        """Whether this node may not lead, even the groups for which it has all data.

        A node with a full disk leads only if too few others can, and only while it can still store topic changes: a
        leader must know those in order to free space.
        """
        ctx = self._ctx
        has_space = not self._disk_space.full or (
            bool(self._disk_space.restricted) and self._disk_space.any and not self._lacks(ctx.clock.now())
        )
        return ctx.stopping or not has_space or not self._identity.voting

    def successors_of(self, group: Group) -> list[NodeId]:
        """Implement ``Host.successors``. A node that lags or has just reconnected comes last."""
        peers, since = self._detector.peers, self._ctx.clock.now() - CATCH_UP_S
        able = self._successors(memory=self._is_memory(group.id), to_full=True)
        successors = [node for node in group.replica.replicas if node in able]
        return sorted(successors, key=lambda node: peers[node].connected_at > since or not self._progress.is_fit(node))

    def _is_memory(self, group: GroupId) -> bool:
        return self._ctx.options.is_memory(group)

    def stop(self, timeout_s: float) -> None:
        """Start handing over all groups, and wait at most ``timeout_s`` for successors."""
        self._stop_until = self._ctx.clock.now() + timeout_s

    def check(self, now: float) -> None:
        """Hand groups over if the node is stopping, impaired or has a full disk; else return them if due."""
        ctx = self._ctx
        if self._disk_space.full and self._behind():
            self._lacking_since = now if self._lacking_since is None else self._lacking_since
        else:
            self._lacking_since = None
        if ctx.stopping or self._disk_space.full:
            self._give_away(now, to_full=ctx.stopping or self._lacks(now))
        elif self._progress.vitals.resting and self._progress.is_impaired:
            self._give_to_fit_peers()
        elif now >= self._return_at:
            self._return_to_preferred(now)
        if self._detector.store_reach.reports:
            self._follow_the_store()

    def _give_to_fit_peers(self) -> None:
        """Hand over the groups of this impaired node. It keeps those for which no other replica is better."""
        for group in self._local_groups.here:
            if group.replica.leading and group.replica.proposing:
                able = self._successors(memory=self._is_memory(group.id), to_full=False)
                fit = [node for node in able if node in group.replica.members.bit and self._progress.is_fit(node)]
                if fit:
                    group.replica.handover(fit[group.id % len(fit)])

    def _follow_the_store(self) -> None:
        """Hand the groups that use object storage to a replica that can reach it, if this node cannot."""
        reach = self._detector.store_reach
        if not reach.is_steadily(self._ctx.options.node, Reach.FAILING):
            return
        successors = self._successors(memory=False, to_full=False)
        fit = filter(self._progress.is_fit, successors)  # an impaired node would hand the groups back
        reaching = [successor for successor in fit if reach.is_steadily(successor, Reach.CONFIRMED)]
        for group in self._local_groups.here if reaching else ():
            able = [successor for successor in reaching if successor in group.replica.members.bit]
            if able and group.replica.leading and uses_objects(group.machine):
                group.replica.handover(able[group.id % len(able)])

    def _lacks(self, now: float) -> bool:
        return self._lacking_since is not None and now - self._lacking_since > LACK_PATIENCE_S

    def _behind(self) -> bool:
        """Return whether a peer is ahead of this node in the group that hosts topic metadata."""
        ctx = self._ctx
        if not ctx.groups[META_GROUP].is_serving:
            return False
        leads = [
            view.leads.get(META_GROUP) for peer, view in self._detector.peers.items() if self._detector.linked(peer)
        ]
        return any(lead is not None and lead.prefix > ctx.groups[META_GROUP].replica.prefix for lead in leads)

    def _give_away(self, now: float, *, to_full: bool) -> None:
        """Hand over the groups led here. With ``to_full``, a successor with a full disk is better than none."""
        ctx = self._ctx
        led = [group for group in ctx.groups if group.replica.proposer.tenure is not None]
        successors = {memory: self._successors(memory=memory, to_full=to_full) for memory in (False, True)}
        going = False
        for group in led:
            able = [
                successor
                for successor in successors[self._is_memory(group.id)]
                if successor in group.replica.members.bit
            ]
            able = list(filter(self._progress.is_fit, able)) or able
            if able:
                group.replica.handover(able[group.id % len(able)])
                going = True
        if ctx.stopping:
            idle = not any(len(group.proposals) for group in ctx.groups)
            ctx.stopped = (idle and not going) or now > self._stop_until

    def _successors(self, *, memory: bool, to_full: bool) -> list[NodeId]:
        """Return the peers that may take over durable groups, or memory groups."""
        detector = self._detector
        successors = detector.successors(memory=memory)
        with_space = [successor for successor in successors if not detector.peers[successor].full]
        return with_space if with_space or not to_full else successors

    def _leads_for_another(self, group: Group) -> bool:
        return group.replica.proposer.tenure is not None and self._roster.preferred(group) != self._ctx.options.node

    def _return_to_preferred(self, now: float) -> None:
        """Hand over the first group whose preferred leader is ready."""
        self._return_at = now + RETURN_CHECK_S
        placement = (self._roster.places, self._ctx.options)
        if placement != self._checked_placement:
            self._checked_placement = placement
            self._watch.reset()
        for group in self._watch.select(self._leads_for_another):
            replica = group.replica
            preferred = self._roster.preferred(group)
            if not (replica.leading and replica.proposing):
                continue
            situation = self._roster.places.get(group.id), group.machine.replica_set.slot
            again_at, attempted_in = self._return_again.get(group.id, (0.0, None))
            if (now >= again_at or situation != attempted_in) and self._ready(preferred, group, now):
                self._return_at = now + RETURN_PAUSE_S
                self._return_again[group.id] = now + RETURN_RETRY_S, situation
                self._ctx.count("sent_home")
                replica.handover(preferred)
                return

    def _ready(self, preferred: NodeId, group: Group, now: float) -> bool:
        detector = self._detector
        view = detector.peers.get(preferred)
        if view is None:
            return False
        lead = view.leads.get(group.id)
        return (
            detector.linked(preferred)
            and self._progress.is_fit(preferred)
            and detector.round_s() < RETURN_ROUND_S
            and not detector.stalls.repeated
            and not (view.memory_unfit if self._is_memory(group.id) else view.unfit)
            and not view.full
            and not (detector.store_reach.of(preferred) == Reach.FAILING and uses_objects(group.machine))
            and now - view.steady_since >= RETURN_AFTER_S
            and now - view.acknowledged_at < detector.suspicion_s
            and lead is not None
            and not lead.learner
            and lead.prefix + RETURN_LAG_SLOTS >= group.replica.prefix
            and (view.vitals is None or view.vitals.lag_ms < 1000 * RETURN_ROUND_S)
        )
