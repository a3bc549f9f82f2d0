"""The end of an event loop iteration, at which a node does once what a batch of events has asked for."""

from math import inf

from corgi.broker.backup.service import Backups
from corgi.broker.election.heartbeats import Heartbeats
from corgi.broker.membership.roster import Roster
from corgi.broker.node.maintenance import Maintenance
from corgi.broker.node.parts import ReplicationParts
from corgi.broker.node.paxos_host import PaxosHost
from corgi.broker.node.requests import Requests
from corgi.broker.node.services import Services
from corgi.broker.node.timers import Timers
from corgi.broker.paxos_groups.context import META_GROUP, NodeContext
from corgi.broker.service.scopes import NODE
from corgi.broker.storage.snapshots import Snapshotter


class Iteration:
    """Finishes the work that events have left. ``maintenance_left``: the last ``flush`` could not finish that part."""

    def __init__(
        self,
        ctx: NodeContext,
        replication: ReplicationParts,
        snapshots: Snapshotter,
        roster: Roster,
        heartbeats: Heartbeats,
        paxos_host: PaxosHost,
        services: Services,
        requests: Requests,
        backups: Backups,
        maintenance: Maintenance,
        timers: Timers,
    ) -> None:
        self._ctx = ctx
        self._snapshots = snapshots
        self._roster = roster
        self._heartbeats = heartbeats
        self._paxos_host = paxos_host
        self._services = services
        self._requests = requests
        self._backups = backups
        self._maintenance = maintenance
        self._timers = timers
        self._submitter = replication.submitter
        self._applier = replication.applier
        self._apply_queue = replication.apply_queue
        self._outgoing = replication.outgoing
        self._reads = replication.reads
        self._agenda = requests.agenda
        self._backups_scope = services.supervisor.service_scope(backups)
        self._flushed_options = ctx.options
        self._flushed_level = ctx.meta.level
        self.maintenance_left = False

    def flush(self) -> None:  # noqa: C901 - the hot path avoids calls
        """Propose or forward the waiting commands, apply chosen values, and send replies and deliveries."""
        ctx = self._ctx
        ctx.turns_ended += 1
        ctx.flush_again = False
        applies = self._apply_queue
        if applies.urgent and applies.deferred:
            applies.resume()
        if self._submitter.gate.waiting:
            self._submitter.gate.advance()
        if self._submitter.shared:
            self._submitter.close()
        if self._reads.waiting:
            self._reads.ask()
            if not self._heartbeats.pace.active:
                self._heartbeats.active()
        if ctx.sending and self._outgoing.flush() and not self._heartbeats.pace.active:
            self._heartbeats.active()
        ctx.flush_again |= applies.urgent  # commands held back by the apply queue go out in the next iteration
        if applies.has_worked or applies.urgent:
            applies.flush()
        if self._reads.waiting:
            self._reads.finish()
        if self._backups.busy:
            self._backups_scope.run(self._backups.proceed)
        if ctx.spread and ctx.sending:
            self._send_remote_outcomes()
        later = ctx.later_calls
        ctx.later_calls = []
        for owner, call in later:
            if owner is NODE:
                call()
            else:
                ctx.scopes.call_as(owner, call)
        if self._applier.changed:
            ctx.flush_again |= bool(self._submitter.gate.waiting)
            self._report_applied()
        if ctx.options is not self._flushed_options or ctx.meta.level != self._flushed_level:
            self._flushed_options = ctx.options
            self._flushed_level = ctx.meta.level
            self._services.metadata.wake()
        if self._agenda.ready or self._agenda.deadline < inf:
            self._agenda.flush()
        self.maintenance_left = self._maintenance.flush()

    def vote_needs_flush(self) -> bool:
        """Return whether counting a vote has left any work. Most votes do not complete a majority, and leave none."""
        waiting = self._applier.changed or self._ctx.later_calls or self._apply_queue.urgent or self._ctx.flush_again
        watching = self._backups.busy or self._snapshots.taking is not None or self._snapshots.due
        if self._paxos_host.hedges and min(self._paxos_host.hedges.values()) < self._timers.deadline:
            return True
        return (
            bool(waiting or watching or self._agenda.ready or self._reads.waiting)
            or self._ctx.tick_at < self._timers.deadline
            or self._heartbeats.at < self._timers.deadline
        )

    def _report_applied(self) -> None:
        applied = self._applier.changed
        self._applier.changed = set()
        self._ctx.changes.recent |= applied
        if META_GROUP in applied:
            self._roster.refresh()
        for number in sorted(applied):
            self._requests.applied(self._ctx.groups[number])

    def _send_remote_outcomes(self) -> None:
        """Send outcomes to the origins that do not host the group."""
        for number in sorted(self._ctx.sending):
            group = self._ctx.groups[number]
            if group.remote and not group.is_absent:
                for peer, message in group.remote.take(group.id, group.machine):
                    self._ctx.network.send(peer, message)
