"""Adding and dropping this node's replicas of Paxos groups, as their leaders announce.

Dropping a group (rule 29, a group that was given up comes back like a lost disk):

1. Its leader names this node as neither member nor learner, and the members have all its data. No promise to keep
   the copy is in force (``promised_copies``).
2. The state is discarded. From here on the node does not vote, learn or answer for the group.
3. A record after everything that the group has written becomes durable.
4. An empty snapshot marks the log before that record as void. After a crash before this step, the group is found as it
   was.

Adding a group:

1. Its leader names this node.
2. ``identity`` has the leader prepare a fresh ballot.
3. A snapshot taken after that ballot's epoch record is installed.
4. The node follows the log, and fetches older values in the background.
5. The leader adds the node to the replica set.

Invariant: a node does not vote, learn or answer for an absent group.
"""

from collections.abc import Callable
from functools import partial

from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, NodeId, Position, ballot_node
from corgi.broker.membership.meta_sync import MetaSync
from corgi.broker.membership.promised_copies import PromisedCopies
from corgi.broker.paxos_groups.context import META_GROUP, NodeContext
from corgi.broker.paxos_groups.group import Group
from corgi.broker.paxos_groups.local_groups import LocalGroups
from corgi.broker.paxos_groups.values import Values
from corgi.broker.recovery.identity import Identity
from corgi.broker.recovery.replay import Replay
from corgi.broker.replication.applier import Applier
from corgi.broker.service.peer_handlers import PeerHandlers
from corgi.broker.storage.repair import Repairs
from corgi.broker.storage.snapshots import Snapshotter
from corgi.core.paxos.messages import Learn
from corgi.core.paxos.node_messages import Announce, Announcement

CHECK_S = 0.1


class Migration:
    """Acts on the announcements of leaders: routes commands to them, and adds or drops local replicas."""

    def __init__(
        self,
        ctx: NodeContext,
        values: Values,
        applier: Applier,
        snapshots: Snapshotter,
        repairs: Repairs,
        local_groups: LocalGroups,
        replay: Replay,
        identity: Identity,
        meta_sync: MetaSync,
        promises: PromisedCopies,
        leader_changed: Callable[[Group], None],
    ) -> None:
        self._ctx = ctx
        self._values = values
        self._applier = applier
        self._snapshots = snapshots
        self._repairs = repairs
        self._local_groups = local_groups
        self._replay = replay
        self._identity = identity
        self._meta_sync = meta_sync
        self._promises = promises
        self._leader_changed = leader_changed
        self._check_at = 0.0

    def peer_handlers(self) -> PeerHandlers:
        return {Announce: lambda sender, m, _: self.on_announce(sender, m)}

    def on_announce(self, sender: NodeId, message: Announce) -> None:
        """Process a peer's announcements. Raises CorgiError "malformed-frame"."""
        ctx = self._ctx
        ctx.spread = True
        self._meta_sync.on_peer_meta_end(sender, message.meta_end)
        for announcement in message.groups:
            if (
                ballot_node(announcement.ballot) != sender
                or sender not in announcement.members.nodes
                or announcement.group < 0
            ):
                raise CorgiError("malformed-frame", "a node announced a group that it cannot lead")
            if announcement.group < len(ctx.groups):
                self._take(ctx.groups[announcement.group], announcement)

    def _take(self, group: Group, announcement: Announcement) -> None:
        _ctx, before = self._ctx, group.announced
        if before is not None and announcement.ballot < before.ballot:
            return
        if announcement != before:
            group.announce(announcement)
            self.reconcile(group)
            self._local_groups.update_neighbours()
        if group.is_serving:
            return
        if group.id == META_GROUP and announcement.level > self._ctx.meta.level:
            # Raising the level changes nothing in `__meta`, so no MetaUpdate reports it.
            self._ctx.meta.level = announcement.level
            self._applier.meta_changed()
        self.follow(group)
        if before is None or announcement.ballot > before.ballot:
            group.proposals.new_leader(announcement.ballot)
            self._leader_changed(group)

    def follow(self, group: Group) -> None:
        """Route commands and queries to the node that last announced the group."""
        announcement, view = group.announced, group.replica.view
        if (
            announcement is None
            or announcement.ballot < view.ballot
            or ballot_node(announcement.ballot) == self._ctx.options.node
        ):
            return
        if announcement.lives:
            view.set(ballot_node(announcement.ballot), announcement.ballot)
            view.heard_at = self._ctx.clock.now()
        elif group.is_absent:
            view.leader = NodeId(0)

    def advance(self, now: float) -> None:
        """Reconcile all groups. Called with the heartbeats, if groups are not on all nodes."""
        if now < self._check_at:
            return
        self._check_at = now + CHECK_S
        for group in self._ctx.groups:
            self.reconcile(group)
        self._local_groups.update_neighbours()

    def reconcile(self, group: Group) -> None:
        """Drop or fetch the group, as its last announcement requires."""
        if not group.is_absent:
            if not group.is_serving and self._should_drop(group):
                self._give_up(group)
        elif group.wanted and not self._snapshots.is_leaving(group.id):
            self._identity.arrive(group.id)
            self._ask_for_snapshot(group)

    def _should_drop(self, group: Group) -> bool:
        announcement, snapshots = group.announced, self._snapshots
        if announcement is None or not group.is_left_out or not snapshots.possible or snapshots.busy:
            return False
        if self._promises.must_keep(group.id, announcement.ballot):
            return False
        if not group.wanted:
            return announcement.whole or not group.replica.prefix
        return not group.replica.prefix or self._local_groups.may_differ(group, announcement.ballot)

    def _give_up(self, group: Group) -> None:
        ctx = self._ctx
        ctx.note("group-goes", group.id)
        ctx.count("groups_given_up")
        group.replica.give_up()
        self._local_groups.set_absent(group, absent=True)
        self._snapshots.unmarked.add(group.id)
        group.machine.leave()
        self._values.drop(group.id)
        self._snapshots.begin_from_nothing(group)
        self._repairs.drop(group.id)
        self._replay.overtaken(group)
        self._identity.left(group.id)
        self._promises.dropped(group.id)
        self._applier.state_replaced(group)
        self.follow(group)
        self._meta_sync.persist_nodes(partial(self._marked, group.id))

    def _marked(self, number: GroupId, position: Position) -> None:
        self._snapshots.unmarked.discard(number)
        self._snapshots.void_before[number] = position
        self._snapshots.demand(number)

    def _ask_for_snapshot(self, group: Group) -> None:
        ctx = self._ctx
        fresh, leader = self._identity.fresh_ballot(group.id), group.replica.route()
        if fresh is not None and leader:
            ctx.network.send(leader, Learn(group.id, fresh[1], fresh[1], arrives=True))
