"""The dispatch table for messages from other nodes. A peer that sends an invalid message loses its connection."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any

from corgi.base.command import peek_command, split_commands
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, NodeId
from corgi.broker.backup.service import Backups
from corgi.broker.election.gossip import GossipDriver
from corgi.broker.groups.context import NodeContext
from corgi.broker.groups.group import Group
from corgi.broker.groups.local_groups import LocalGroups
from corgi.broker.groups.remote_outcomes import outcomes_of
from corgi.broker.membership.feature_levels import FeatureLevels
from corgi.broker.membership.meta_sync import MetaSync
from corgi.broker.membership.migration import Migration
from corgi.broker.peers.failure_detector import FailureDetector
from corgi.broker.recovery.identity import Identity
from corgi.broker.recovery.peer_disks import PeerDisks
from corgi.broker.recovery.snapshot_install import SnapshotInstaller
from corgi.broker.recovery.witness import Witness
from corgi.broker.replication.submitter import Submitter
from corgi.broker.service.answers import Answers
from corgi.broker.service.queries import Queries
from corgi.broker.storage.catch_up import CatchUp
from corgi.broker.storage.disk_space import DiskSpace
from corgi.broker.storage.repair import Repairs
from corgi.paxos.messages import (
    Accept,
    Accepted,
    Announce,
    Answer,
    AskMeta,
    AskSnapshot,
    Commit,
    CutReply,
    CutRequest,
    DirectorySync,
    FeatureLevel,
    Forward,
    ForwardRefused,
    Gossip,
    Handover,
    LeaderLives,
    Learn,
    Learned,
    MetaUpdate,
    Outcomes,
    PeerMessage,
    Prepare,
    Promise,
    Question,
    ReadSlot,
    ReadSlots,
    Recall,
    Refuse,
    Rejoin,
    Rejoined,
    Remembered,
    SlotRead,
    SlotsRead,
    SnapshotOffer,
    SnapshotPart,
    WantLeader,
)

_WHERE_ABSENT = frozenset({
    Forward, ForwardRefused, Outcomes, Question, AskSnapshot, ReadSlot, ReadSlots, Rejoin, Rejoined, SnapshotOffer,
    SnapshotPart, CutReply,
})  # fmt: skip
SMALL_VALUE_BYTES = 4096  # smaller values are copied, so that they do not keep a receive buffer alive
EARLY_MAX = 256  # Outcomes messages that wait for a `__meta` update; beyond this, commands are forwarded again


class PeerDispatch:
    """Passes each message to the replica or component that handles it."""

    def __init__(
        self,
        ctx: NodeContext,
        detector: FailureDetector,
        disk_space: DiskSpace,
        submitter: Submitter,
        peer_disks: PeerDisks,
        catch_up: CatchUp,
        repairs: Repairs,
        local_groups: LocalGroups,
        identity: Identity,
        witness: Witness,
        meta_sync: MetaSync,
        migration: Migration,
        installs: SnapshotInstaller,
        levels: FeatureLevels,
        gossip: GossipDriver,
        backups: Backups,
        answers: Answers,
        queries: Queries,
        directory_sync: Callable[[NodeId, DirectorySync, memoryview], None],
    ) -> None:
        self._ctx = ctx
        self._detector = detector
        self._disk_space = disk_space
        self._submitter = submitter
        self._peer_disks = peer_disks
        self._catch_up = catch_up
        self._repairs = repairs
        self._local_groups = local_groups
        self._identity = identity
        self._witness = witness
        self._meta_sync = meta_sync
        self._migration = migration
        self._installs = installs
        self._levels = levels
        self._gossip = gossip
        self._answers = answers
        self._queries = queries
        self._early: deque[tuple[NodeId, Outcomes]] = deque(maxlen=EARLY_MAX)
        self._handlers: dict[type[PeerMessage], Callable[[NodeId, Any, memoryview], None]] = {
            Accept: self._accept,
            Accepted: self._accepted,
            Commit: lambda sender, m, _: self._group(m.group).replica.on_commit(sender, m),
            Prepare: lambda sender, m, _: self._prepare(sender, m),
            Promise: self._promise,
            Refuse: lambda sender, m, _: self._group(m.group).replica.on_refuse(sender, m),
            LeaderLives: lambda sender, m, _: self._group(m.group).replica.on_leader_lives(sender, m),
            Forward: self._forward,
            ForwardRefused: self._forward_refused,
            Learn: self._learn,
            Learned: lambda sender, m, payload: self._group(m.group).replica.on_learned(sender, m, payload),
            WantLeader: lambda _, m, __: self._group(m.group).replica.want_leader(),
            Handover: lambda sender, m, _: self._group(m.group).replica.on_handover(sender, m),
            Recall: lambda sender, m, _: self._witness.on_recall(sender, m),
            Remembered: lambda sender, m, _: self._identity.on_remembered(sender, m),
            Rejoin: lambda sender, m, _: self._rejoin(sender, m),
            Rejoined: lambda sender, m, _: self._rejoined(sender, m),
            ReadSlot: lambda sender, m, _: self._read_slot(sender, m),
            SlotRead: self._slot_read,
            ReadSlots: lambda sender, m, _: self._repairs.on_read_slots(sender, m, self._group(m.group)),
            SlotsRead: self._slots_read,
            SnapshotOffer: lambda sender, m, _: self._installs.on_offer(sender, m, self._group(m.group)),
            AskSnapshot: lambda sender, m, _: self._installs.on_ask(sender, m, self._group(m.group)),
            SnapshotPart: self._snapshot_part,
            Outcomes: self._outcomes,
            Announce: lambda sender, m, _: self._migration.on_announce(sender, m),
            AskMeta: lambda sender, m, _: self._meta_sync.on_ask(sender, m),
            DirectorySync: directory_sync,
            MetaUpdate: self._meta_update,
            FeatureLevel: lambda sender, m, _: self._levels.on_feature_level(sender, m),
            CutRequest: lambda sender, m, _: backups.received(sender, m),
            CutReply: lambda sender, m, _: backups.received(sender, m),
            Question: self._question,
            Answer: self._answer,
            Gossip: lambda sender, m, _: self._gossip.received(sender, m),
        }

    def received(self, sender: NodeId, message: PeerMessage, payload: memoryview) -> None:
        """Handle a message. Raises CorgiError "malformed-frame" for one that no correct peer sends."""
        handler = self._handlers.get(type(message))
        if handler is None:
            raise CorgiError("malformed-frame", f"{type(message).__name__} is not allowed on a data connection")
        if self._identity.unsynced_votes.reserved and not self._may_handle(message):
            return
        if self._ctx.spread and not self._concerns(message):
            return
        handler(sender, message, payload)

    def _concerns(self, message: PeerMessage) -> bool:
        """Return whether the message is relevant to this node.

        For an absent group, that is only commands, queries, the messages that bring the group here, and reads of its
        former data, which are answered with "not found". Messages for an added group that is not known yet are dropped.
        """
        group: int = getattr(message, "group", -1)
        return type(message) in _WHERE_ABSENT if group in self._local_groups.absent else group < len(self._ctx.groups)

    def _learn(self, sender: NodeId, message: Learn, _: memoryview) -> None:
        group = self._group(message.group)
        if message.arrives:
            self._installs.offer_fresh(sender, group, message.first)
        else:
            self._catch_up.on_learn(sender, message, group.replica.prefix)

    def _may_handle(self, message: PeerMessage) -> bool:
        """Return False for messages of a memory group whose state this node may neither share nor extend yet."""
        always = type(message) in (Rejoin, Rejoined)
        return always or self._identity.unsynced_votes.may_share(getattr(message, "group", GroupId(0)))

    def _snapshot_part(self, sender: NodeId, message: SnapshotPart, payload: memoryview) -> None:
        self._installs.on_part(sender, message, payload)

    def _group(self, number: int) -> Group:
        groups = self._ctx.groups
        if not 0 <= number < len(groups):
            raise CorgiError("malformed-frame", f"Paxos group {number} does not exist on this node")
        return groups[number]

    def _accept(self, sender: NodeId, message: Accept, payload: memoryview) -> None:
        group = self._group(message.group)
        if not self._disk_space.takes(payload):
            self._ctx.count("votes_withheld")
            return
        value = bytes(payload) if len(payload) < SMALL_VALUE_BYTES else payload
        group.replica.on_accept(sender, message, value)

    def _accepted(self, sender: NodeId, message: Accepted, _: memoryview) -> None:
        group = self._group(message.group)
        self._peer_disks.accepted(sender, message)
        self._detector.acknowledged(sender)
        group.replica.proposer.on_accepted(sender, message)

    def _prepare(self, sender: NodeId, message: Prepare) -> None:
        group = self._group(message.group)
        if self._disk_space.any:
            group.replica.on_prepare(sender, message)

    def _promise(self, sender: NodeId, message: Promise, payload: memoryview) -> None:
        group = self._group(message.group)
        self._peer_disks.promised(sender, message)
        self._detector.acknowledged(sender)
        group.replica.on_promise(sender, message, payload)

    def _forward(self, sender: NodeId, message: Forward, payload: memoryview) -> None:
        group = self._group(message.group)
        tenure = group.replica.proposer.tenure
        if tenure is not None and tenure.ballot == message.ballot:
            for command in split_commands(payload):
                if message.tell:
                    group.remote.expect(group.machine, *peek_command(command)[1:])
                if group.machine.knows(*peek_command(command)[1:]) or not group.forwarded.put(
                    bytes(command), message.ballot
                ):
                    self._ctx.count("copies_dropped")
            return
        replica = group.replica
        if message.hops > 0 and replica.ballot == message.ballot and self._detector.linked(replica.leader):
            self._ctx.count("relayed")
            self._ctx.network.send(
                replica.leader, Forward(message.group, message.ballot, 0, message.tell), bytes(payload)
            )
            return
        leader = self._ctx.options.node if tenure is not None or replica.proposer.renewing else replica.leader
        refusal = ForwardRefused(message.group, message.ballot, replica.acceptor.promised, leader)
        self._ctx.network.send(sender, refusal)

    def _forward_refused(self, sender: NodeId, message: ForwardRefused, _: memoryview) -> None:
        self._ctx.count("forwards_refused")
        if message.leader != sender:
            self._group(message.group).replica.leader_denies(sender, message.ballot)

    def _question(self, sender: NodeId, message: Question, payload: memoryview) -> None:
        self._group(message.group)
        self._answers.on_question(sender, message, payload)

    def _answer(self, sender: NodeId, message: Answer, payload: memoryview) -> None:
        self._queries.on_answer(sender, message, payload)

    def _outcomes(self, sender: NodeId, message: Outcomes, _: memoryview) -> None:
        ctx, group = self._ctx, self._group(message.group)
        if message.origin > ctx.origin:
            self._submitter.renew_origin(message.origin)
            return
        if group.held or message.origin != ctx.origin:
            return  # the group has moved here and is applied locally, or the outcomes are for an earlier process
        if message.meta_end > ctx.meta.end:
            self._meta_sync.on_peer_meta_end(sender, message.meta_end)
            self._early.append((sender, message))
            return
        for outcome in outcomes_of(ctx.origin, message.outcomes):
            group.proposals.settle(outcome, late=True)

    def _meta_update(self, sender: NodeId, _: MetaUpdate, payload: memoryview) -> None:
        self._meta_sync.on_update(sender, payload)
        for early in [self._early.popleft() for _ in range(len(self._early))]:
            self._outcomes(*early, payload)

    def _rejoin(self, sender: NodeId, message: Rejoin) -> None:
        self._group(message.group)
        self._witness.on_rejoin(sender, message, self._ctx.incarnations.get(sender, b""))

    def _rejoined(self, sender: NodeId, message: Rejoined) -> None:
        self._group(message.group)
        self._identity.on_rejoined(sender, message)

    def _read_slot(self, sender: NodeId, message: ReadSlot) -> None:
        self._group(message.group)
        self._repairs.on_read_slot(sender, message)

    def _slot_read(self, sender: NodeId, message: SlotRead, payload: memoryview) -> None:
        self._group(message.group)
        self._repairs.on_slot_read(sender, message, payload)

    def _slots_read(self, sender: NodeId, message: SlotsRead, payload: memoryview) -> None:
        self._group(message.group)
        self._repairs.on_slots_read(sender, message, payload)
