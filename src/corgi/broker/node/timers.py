"""The timers of a node: its next deadline, and the work that is due."""

from math import inf

from corgi.broker.backup.service import Backups
from corgi.broker.election.heartbeats import Heartbeats
from corgi.broker.node.maintenance import Maintenance
from corgi.broker.node.overdue import OverdueDeadlines
from corgi.broker.node.parts import ElectionParts, MembershipParts, RecoveryParts, ReplicationParts, StorageParts
from corgi.broker.node.paxos_host import PaxosHost
from corgi.broker.node.requests import Requests
from corgi.broker.node.services import Services
from corgi.broker.paxos_groups.context import NodeContext
from corgi.broker.peers.failure_detector import FailureDetector

RACE_S = 1.0  # all followers get a value at once this often


class Timers:
    """Runs the parts whose time has come. ``deadline`` is the last result of ``next_deadline``."""

    def __init__(
        self,
        ctx: NodeContext,
        detector: FailureDetector,
        replication: ReplicationParts,
        storage: StorageParts,
        recovery: RecoveryParts,
        membership: MembershipParts,
        election: ElectionParts,
        heartbeats: Heartbeats,
        paxos_host: PaxosHost,
        services: Services,
        requests: Requests,
        backups: Backups,
        maintenance: Maintenance,
    ) -> None:
        self._ctx = ctx
        self._detector = detector
        self._replication = replication
        self._storage = storage
        self._recovery = recovery
        self._membership = membership
        self._election = election
        self._heartbeats = heartbeats
        self._paxos_host = paxos_host
        self._services = services
        self._requests = requests
        self._backups = backups
        self._maintenance = maintenance
        self._agenda = requests.agenda
        self._scrubber = storage.scrubber
        self._outgoing = replication.outgoing
        self._backfill = recovery.backfill
        self._backups_scope = services.supervisor.service_scope(backups)
        self._users_scope = services.supervisor.service_scope(services.users)
        self._overdue = OverdueDeadlines(ctx, requests.agenda.owner_of)
        self._advanced_at = ctx.clock.now()
        self._race_at = 0.0
        self.deadline = inf

    def next_deadline(self) -> float | None:
        """Return the latest time at which ``advance`` must be called (monotonic seconds)."""
        deadline = min(
            self._ctx.tick_at,
            self._heartbeats.at,
            self._agenda.next_deadline() if self._agenda.ready else self._agenda.deadline,
            self._ctx.scopes.due,
            inf if self._scrubber.reading else self._scrubber.next_at,
            self._outgoing.due,
            self._backfill.due,
            *self._paxos_host.hedges.values(),
        )
        if deadline < self._advanced_at:
            self._overdue.check(deadline, self.deadline, self._advanced_at)
        self.deadline = deadline
        return deadline

    def advance(self) -> None:
        """Run the timers that are due."""
        now = self._advanced_at = self._ctx.clock.now()
        self._detector.own_disk(self._ctx.wal.unsynced_age())
        if self._replication.apply_queue.waiting:
            self._replication.apply_queue.hurry()
        if self._paxos_host.hedges:
            self.hedge(now)
        if now >= self._heartbeats.at:
            self._beat(now)
        if now >= self._backfill.due:
            self._backfill.advance(now)
            self._storage.repairs.tick(now)
        if now >= self._ctx.tick_at:
            self._tick(now)
        self._requests.advance(now)
        if self._backups.busy:
            self._backups_scope.run(self._backups.expire, now)
        self._maintenance.advance(now)
        if now >= self._scrubber.next_at:
            self._scrubber.advance(now)

    def hedge(self, now: float) -> None:
        """Ask the spare followers to vote on the values that are overdue."""
        for number, due_at in list(self._paxos_host.hedges.items()):
            if due_at <= now:
                self._ctx.groups[number].replica.proposer.hedge()

    def _tick(self, now: float) -> None:
        """Run the timers of the Paxos groups."""
        self._ctx.tick_at = inf
        for number in sorted(self._ctx.active):
            if not self._ctx.groups[number].is_absent:
                self._ctx.groups[number].replica.tick(now)
        if self._ctx.sending:
            self._outgoing.expire(now)
        if self._replication.reads.waiting:
            self._replication.reads.check(now)
        self._recovery.identity.tick(now)
        self._storage.repairs.tick(now)
        self._recovery.replay.tick(now)

    def _beat(self, now: float) -> None:
        """Send a heartbeat, and run the checks that have no timers of their own."""
        users = self._services.users
        if users.authority.timers:
            self._heartbeats.active()
        for peer in list(self._replication.rounds.waiting):
            self._replication.rounds.send_waiting(peer)
        if now >= self._race_at:  # a spare may have become the faster follower
            self._race_at = now + RACE_S
            self._paxos_host.spares.clear()
        self._election.gossip.advance(now)
        self._heartbeats.send(now)
        self._ctx.tick_at = now
        if self._ctx.sending:
            self._outgoing.check(now)
        self._election.leadership.check(now)
        self._membership.levels.advance(now)
        authority = users.authority
        if authority.callers or authority.timers or users.copy.awaited or authority.policy.old_passwords:
            self._users_scope.run(users.tick, now)  # also during a backoff, so that tokens expire
        if self._ctx.spread:
            self._membership.announcements.advance(now)
            self._membership.migration.advance(now)
