"""The service that looks after the object store: a probe for this node, and a steward for each group that it leads."""

from typing import override

from corgi.base.ids import GroupId, LeaderEpoch, Slot
from corgi.base.wake import Wake
from corgi.broker.objects.cleanup import Cleanup
from corgi.broker.objects.custody import Custody
from corgi.broker.objects.evidence import Standing, cluster_prefix
from corgi.broker.objects.location import LocationRecord
from corgi.broker.objects.reach import Probe
from corgi.broker.objects.steward import Steward
from corgi.broker.paxos_groups.object_downloads import Harm
from corgi.broker.paxos_groups.object_stores import ObjectStores
from corgi.broker.paxos_groups.values import Values
from corgi.broker.peers.store_reach import StoreReach
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.service import Service

CHECK_S = 1.0
MOVES_MAX = 2  # Paxos groups of one node at a time


class ObjectStorage(Service):
    """The checks run with the patrols."""

    def __init__(self, host: ServiceHost, stores: ObjectStores, values: Values, reach: StoreReach) -> None:
        self.stores = stores
        self.cache = values.objects
        self.probe = Probe(host, stores, reach)
        self.location = LocationRecord(host, self.probe)
        self._host = host
        self._values = values
        self._stewards: dict[GroupId, Steward] = {}
        self._first_epochs: dict[GroupId, LeaderEpoch] = {}
        self._started_at = host.clock.now()
        self._check_at = 0.0
        self._reported = ("", False)
        stores.on_failure = self.probe.soon

    @property
    def stewards(self) -> list[Steward]:
        return [steward for steward in self._stewards.values() if steward.custody.current]

    @property
    def problem(self) -> str:
        """Why this node cannot use object storage as its topics require, or ""."""
        custodies = [steward.custody for steward in self.stewards if steward.custody.standing is not Standing.DISPLACED]
        troubles = [trouble for steward in self.stewards for trouble in steward.troubles().values()]
        unreadable = [trouble.fault.text for trouble in troubles if trouble.fault.harm is Harm.UNREADABLE]
        return next(filter(None, [self.probe.problem, *[custody.problem for custody in custodies], *unreadable]), "")

    def steward_of(self, group: PaxosGroup) -> Steward | None:
        """Return None unless this node leads the group, and has applied the first command of its term."""
        host = self._host
        steward = self._stewards.get(group.id)
        if steward is not None and steward.custody.current:
            return steward
        is_active = group.replica.leading and group.machine.leader_ballot == group.replica.ballot
        is_possible = not group.is_gated and not host.options.is_memory(group.id)
        if not (is_active and is_possible):
            return None
        custody = Custody(host, self.stores, group)
        first_epoch = self._first_epochs.setdefault(group.id, group.machine.epoch)
        postponed_until = self._started_at + host.options.object_hold_s
        cleanup = Cleanup(host, custody, self._values.withheld, postponed_until, first_epoch)
        steward = self._stewards[group.id] = Steward(host, self.stores, self._values, custody, cleanup)
        return steward

    def declared_lost(self) -> list[tuple[GroupId, Slot]]:
        led = [group for group in self._host.groups if group.replica.leading]
        return [(group.id, slot) for group in led for slot in sorted(group.machine.store.lost)]

    @override
    def attach(self, wake: Wake) -> None:
        self.wake = self.stores.wake = self.cache.wake = wake

    @override
    def next_deadline(self) -> float | None:
        if not self.cache.queued and not self.stores.pending:
            return None
        return min(filter(None, (self.stores.next_deadline(), self.cache.next_deadline())), default=None)

    @override
    def advance(self, now: float) -> None:
        if self.stores.pending:
            self.stores.advance(now)
        if self.cache.queued:
            self.cache.advance(now)
        if now >= self._check_at:
            self._check_at = now + CHECK_S
            self._check(now)

    @override
    def restart(self) -> None:
        """Begin new terms. A steward may wait for a job that has failed, and only the end of its ballot ends it."""
        for steward in self.stewards:
            steward.custody.group.replica.prepare_fresh_ballot()

    def _check(self, now: float) -> None:
        self.cache.advance(now)
        self.probe.advance(now)
        dropped = self._values.dropped_objects
        self._values.dropped_objects = []
        if self.stores.configured and cluster_prefix(self._host.options):
            self.location.advance()
            stewards = list(filter(None, map(self.steward_of, self._host.groups)))
            self._stewards = {steward.custody.group.id: steward for steward in stewards}
            for group, slot in dropped:
                if group in self._stewards:
                    self._stewards[group].cleanup.dropped(slot)
            self._advance_stewards(stewards, now)
        self._log_changes()

    def _advance_stewards(self, stewards: list[Steward], now: float) -> None:
        moves = sum([steward.move is not None for steward in stewards])
        sweeping = any(steward.sweeping for steward in stewards)
        for steward in stewards:
            steward.advance(now)
            if not sweeping:
                steward.start_sweep(now)
                sweeping = steward.sweeping
            has_objects = bool(steward.custody.machine.objects.last)
            if steward.move is None and (moves < MOVES_MAX or not has_objects):
                steward.start_move(now)
                moves += has_objects and steward.move is not None

    def _log_changes(self) -> None:
        problem, was_displaced = self._reported
        displaced = self._displaced()
        self._reported = self.problem, bool(displaced)
        if bool(self.problem) != bool(problem):
            self._host.note(
                "object-store-failed" if self.problem else "object-store-recovered", GroupId(0), self.problem
            )
        if displaced and not was_displaced:
            self._host.note("object-store-displaced", displaced[0].group.id, displaced[0].problem)

    def _displaced(self) -> list[Custody]:
        return [steward.custody for steward in self.stewards if steward.custody.standing is Standing.DISPLACED]

    @override
    def gauges(self) -> dict[str, float]:
        stewards = self.stewards
        missing = [
            slot
            for steward in stewards
            if not (steward.custody.problem or self.probe.problem) or steward.custody.standing is Standing.DISPLACED
            for slot, trouble in steward.troubles().items()
            if trouble.fault.harm is not Harm.UNREADABLE and slot not in steward.custody.machine.store.lost
        ]
        return {
            "object_store_failing": float(bool(self.problem)),
            "object_store_displaced": len(self._displaced()),
            "object_store_moving": sum([steward.must_move for steward in stewards]),
            "object_moves_failing": sum([steward.must_move and bool(steward.move_problem) for steward in stewards]),
            "objects_lost": len(missing),
            "objects_declared_lost": sum([len(steward.custody.machine.store.lost) for steward in stewards]),
            "objects_awaited": self.cache.waiting,
            "objects_to_delete": sum([len(steward.cleanup.queued) for steward in stewards]),
            "object_cache_bytes": self.cache.size,
        }

    @override
    def sums(self) -> dict[str, float]:
        return {"object_downloads": self.cache.downloads, "object_downloaded_bytes": self.cache.downloaded_bytes}
