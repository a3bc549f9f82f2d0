"""Paxos groups that have stopped on this node, because applying a command raised an exception (ADR 50).

The group's state is unknown from then on, so the node does not serve it, lead it, apply to it or take a snapshot of it.
Its acceptor and its log are intact, so it still votes and learns. A command is never skipped:

- If a peer has applied the slot, its snapshot replaces the state here, after a backoff.
- Otherwise every replica has stopped, and a restart tries the slot again. Meanwhile ``storage/log_carrier`` bounds
  the part of the shared log that the group retains.

Invariant: a stopped group runs again only with a state that has replaced the one in which the exception was raised.
"""

from collections.abc import Callable
from functools import partial
from math import inf

from corgi.base.errors import NO_QUORUM
from corgi.base.ids import GroupId, NodeId, Slot
from corgi.broker.paxos_groups.context import NodeContext
from corgi.broker.paxos_groups.group import Group
from corgi.broker.peers.failure_detector import FailureDetector
from corgi.broker.recovery.replay import Replay
from corgi.broker.replication.applier import Applier
from corgi.broker.service.scopes import Kind, Scope, Subject
from corgi.broker.storage.log_carrier import LogCarrier
from corgi.broker.storage.snapshots import Snapshotter
from corgi.core.paxos.messages import Handover, Learn

ASK_S = 1.0  # between requests for a snapshot


class StoppedGroups:
    """``causes`` has the exception that stopped each group. ``advance`` is needed only while it has entries."""

    def __init__(
        self,
        ctx: NodeContext,
        detector: FailureDetector,
        applier: Applier,
        replay: Replay,
        snapshots: Snapshotter,
        carrier: LogCarrier,
        successors_of: Callable[[Group], list[NodeId]],
    ) -> None:
        self._ctx = ctx
        self._detector = detector
        self._applier = applier
        self._replay = replay
        self._snapshots = snapshots
        self._carrier = carrier
        self._successors_of = successors_of
        self.causes: dict[GroupId, str] = {}
        self._ask_at: dict[GroupId, float] = {}
        applier.on_failed = self._stop

    def advance(self, now: float) -> None:
        """Ask peers for snapshots, and release old segments."""
        for number in list(self.causes):
            group = self._ctx.groups[number]
            if not group.stopped_at:
                del self.causes[number], self._ask_at[number]
                self._carrier.forget(group)
                self._ctx.note("group-resumed", number)
                continue
            if now >= self._ask_at[number]:
                self._ask_at[number] = now + ASK_S
                self._ask_for_snapshot(group)
            self._carrier.advance(group)

    def _stop(self, group: Group, slot: Slot, error: Exception) -> None:
        """Withdraw the state at once. The replica's learner is still running, so it steps down only later."""
        scopes = self._ctx.scopes
        subject = Subject(Kind.GROUP, "apply", group=group.id)
        Scope(scopes, subject).fail(error)
        self.causes[group.id] = scopes.failures[subject].cause
        self._ask_at[group.id] = scopes.failures[subject].restart_at
        group.stop(slot)
        self._snapshots.abandon(group)
        group.machine.applied = Slot(slot - 1)
        group.machine.take_dropped()  # the snapshot and the log still refer to those batches
        group.machine.leave()
        self._replay.suspend(group)
        self._ctx.later(partial(self._step_down, group))
        self._applier.state_replaced(group)

    def _step_down(self, group: Group) -> None:
        replica = group.replica
        successors = self._successors_of(group) if replica.tenure is not None else []
        replica.proposer.step_down("applying a command failed")
        for successor in [peer for peer in successors if self._is_serving(peer, group)][:1]:
            self._ctx.network.send(successor, Handover(group.id, replica.acceptor.promised))
        group.forwarded.clear()
        group.remote.forget()
        group.proposals.expire(inf, NO_QUORUM)

    def _ask_for_snapshot(self, group: Group) -> None:
        """Ask only peers that have all values, because installing their snapshot discards this node's copies."""
        for peer in group.replica.replicas:
            if self._is_serving(peer, group) and group.id not in self._detector.peers[peer].lacking:
                self._ctx.network.send(peer, Learn(group.id, group.stopped_at, group.stopped_at, arrives=True))

    def _is_serving(self, peer: NodeId, group: Group) -> bool:
        view = self._detector.peers.get(peer)
        if view is None or not self._detector.linked(peer):
            return False
        lead = view.leads.get(group.id)
        return lead is not None and not lead.learner
