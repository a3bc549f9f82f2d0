"""The node's implementation of ``paxos.host.Host``: everything that a Paxos replica needs from its surroundings."""

from corgi.base.cluster.command import Buffer, CommandKind, encode_command, encode_value
from corgi.base.cluster.stop_check import LAG_S_MAX
from corgi.base.ids import Ballot, GroupId, NodeId, Slot
from corgi.base.limits import SMALL_ACCEPT_BYTES, UNWRITTEN_BYTES_MAX
from corgi.base.ports import LogRecord
from corgi.broker.election.leadership import Leadership
from corgi.broker.links.link import vote_window
from corgi.broker.paxos_groups.context import NodeContext
from corgi.broker.paxos_groups.values import Values
from corgi.broker.peers.failure_detector import FailureDetector
from corgi.broker.peers.lag import Lag
from corgi.broker.recovery.identity import Identity
from corgi.broker.recovery.replay import Replay
from corgi.broker.replication.apply_queue import ApplyQueue
from corgi.broker.replication.rounds import Rounds
from corgi.broker.storage.disk_space import DiskSpace
from corgi.broker.time.elapsed import ElapsedTime
from corgi.core.paxos.window import Window
from corgi.core.state.commands import encode_epoch


class PaxosHost:
    """Shared by the replicas of all groups. ``paxos.host.Host`` documents the methods."""

    def __init__(
        self,
        ctx: NodeContext,
        detector: FailureDetector,
        disk_space: DiskSpace,
        values: Values,
        apply_queue: ApplyQueue,
        replay: Replay,
        identity: Identity,
        leadership: Leadership,
        elapsed: ElapsedTime,
        rounds: Rounds,
        lag: Lag,
    ) -> None:
        self._ctx = ctx
        self._detector = detector
        self._disk_space = disk_space
        self._values = values
        self._apply_queue = apply_queue
        self._replay = replay
        self._identity = identity
        self._leadership = leadership
        self._elapsed = elapsed
        self._lag = lag
        self._own_window = vote_window(ctx.options)
        self.count = ctx.count
        self.note = ctx.note
        self.wake_at = ctx.wake_at
        self.now = ctx.clock.now
        self.linked = detector.linked
        self.send = rounds.send
        self.send_accept = rounds.send_accept
        self.is_answered = ctx.network.is_answered
        self.has_arrived = ctx.network.has_arrived
        self.small_bytes = ctx.options.small_bytes
        self.active = ctx.active
        self.spares: set[NodeId] = set()
        self.hedges: dict[GroupId, float] = {}

    @property
    def spared_bytes(self) -> int:
        """No follower is spared while full disks restrict a group.

        A spare writes late, so it would report space that the chosen values are about to take. The leader would admit
        further commands on that evidence, until they have used the reserve that a deletion needs.
        """
        return 0 if self._disk_space.restricted else SMALL_ACCEPT_BYTES

    def window(self, node: NodeId) -> Window:
        return self._own_window if node == self._ctx.options.node else self._ctx.network.to(node).votes

    def window_opened(self) -> None:
        if self._ctx.sending:
            self._ctx.flush_again = True

    def is_lagging(self) -> bool:
        return self._lag.seconds > LAG_S_MAX

    def removed(self, peer: NodeId) -> bool:
        return self._ctx.meta.nodes.view.is_removed(peer)

    def jitter(self) -> float:
        return self._ctx.random.random()

    def round_s(self) -> float:
        return self._detector.round_s()

    def persist(self, record: LogRecord) -> None:
        self._ctx.wal.append(record)
        if not record.lazy:
            self._ctx.unsynced.newest = record

    def chosen(self, group: GroupId, slot: Slot, value: Buffer) -> None:
        self._lag.chosen_bytes += len(value)
        self._values.chosen(group, slot, value)
        self._apply_queue.chosen(group, slot, value)

    def chosen_unread(self, group: GroupId, slot: Slot) -> None:
        self._values.chosen_unread(group, slot)

    def readable(self, group: GroupId) -> Slot:
        return self._values.readable(group)

    def epoch_value(self, group: GroupId, ballot: Ballot) -> bytes:
        found = self._ctx.groups[group]
        proposals = found.proposals
        body = encode_epoch(self._ctx.options.node, ballot)
        command = encode_command(
            CommandKind.EPOCH, self._ctx.origin, proposals.internal_id(), proposals.resolved_mark(), body
        )
        tenure = found.replica.proposer.tenure
        follows_applied = tenure is not None and tenure.next_slot == found.machine.applied + 1
        return self._elapsed.first_value(found, command, follows_applied=follows_applied)

    def noop_value(self) -> bytes:
        return encode_value(self._ctx.log_ms(), [])

    def in_memory(self, group: GroupId, slot: Slot) -> Buffer | None:
        return self._values.in_memory(group, slot)

    def serves(self, leader: NodeId, group: GroupId, ballot: Ballot) -> bool:
        return self._detector.linked(leader) and not self._detector.reports_stale_quorum(leader, group, ballot)

    def prepares(self, group: GroupId, leader: NodeId, ballot: Ballot, *, forced: bool) -> None:
        self._ctx.count("prepares")
        if not forced and leader not in (0, self._ctx.options.node):
            why, detail = self._detector.doubt(leader, group, ballot)
            self._ctx.count(f"leaders_lost_{why}")
            self._ctx.note("leader-lost", group, f"node {leader}, {detail}")

    def leader_lives(self, group: GroupId, ballot: Ballot) -> bool:
        return ballot != 0 and self._detector.fresh(self._detector.leader_age_of(self._ctx.groups[group].replica))

    def relays(self, peer: NodeId, group: GroupId, ballot: Ballot) -> bool:
        return self._detector.relays(peer, group, ballot)

    def has_all_heartbeats(self) -> bool:
        return self._detector.has_all_heartbeats()

    def may_lead(self, group: GroupId) -> bool:
        return not self._leadership.barred and not self._replay.behind(group)

    def successors(self, group: GroupId) -> list[NodeId]:
        return self._leadership.successors_of(self._ctx.groups[group])

    def loss_accepted(self, group: GroupId, first: Slot) -> None:
        self._identity.unsynced_votes.used(group, first)

    def may_copy(self) -> bool:
        """Return False if a snapshot is preferred. A full node that already lacks values can only gain from one."""
        if self._disk_space.full and any(group.slots.missing for group in self._ctx.groups):
            return False
        return self._disk_space.for_copies()

    def writes_copies(self) -> bool:
        return self._values.unwritten_bytes > UNWRITTEN_BYTES_MAX

    def may_learn(self, value: Buffer) -> bool:
        return self._disk_space.takes(value)
