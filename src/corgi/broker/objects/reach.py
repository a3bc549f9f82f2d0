"""Whether this node can use the object store, and the marker that shows it to the leaders (ADR 48).

A node probes at its start, after a failed request, and otherwise rarely. While it or a peer fails, it probes often, so
that a leader hands over only to a replica that has just succeeded.

Invariant: a node never stores its marker in a location that lacks the evidence of its Paxos groups.
"""

from functools import partial
from typing import NamedTuple

from corgi.base import levels
from corgi.base.batches.objects import Reach, marker_of
from corgi.base.errors import CorgiError
from corgi.base.ids import NodeId
from corgi.broker.objects.evidence import check_place, cluster_prefix, has_evidence
from corgi.broker.objects.jobs import Jobs, Requests
from corgi.broker.paxos_groups.object_stores import ObjectStores
from corgi.broker.peers.store_reach import StoreReach
from corgi.broker.service.futures import Future
from corgi.broker.service.host import ServiceHost
from corgi.core.state.machine import Machine
from corgi.core.state.partitions.offloading import may_use_objects, uses_objects

PROBE_S = 600.0
UNPROVEN_PROBE_S = 10.0  # before the first upload, when the marker may have gone into an unmounted folder
CONFIRMED_S = 4.0  # how long a success is reported to the peers


class Failure(NamedTuple):
    """Why a probe has failed. ``location`` is None if the cause concerns no single location."""

    location: str | None
    message: str


class Probe:
    """``succeeded_at`` is when the latest probe ended, if it succeeded."""

    def __init__(self, host: ServiceHost, stores: ObjectStores, reach: StoreReach) -> None:
        self.succeeded_at: float | None = None
        self._host = host
        self._stores = stores
        self._reach = reach
        self._jobs = Jobs(host, lambda: True)
        self._watch = host.changes.watch()
        self._probe_at = 0.0
        self._probed: dict[str, bool] = {}  # whether each location had evidence
        self._running = False
        self._failure: Failure | None = None

    @property
    def problem(self) -> str:
        """Why the latest probe failed, or "". A location's problem ends when the last Paxos group leaves it."""
        failure = self._failure
        if failure is None:
            return ""
        is_in_use = failure.location is None or bool(self._places().get(failure.location))
        return failure.message if is_in_use else ""

    @property
    def failing_peers(self) -> list[NodeId]:
        others = sorted(self._reach.reports.keys() - {self._host.options.node})
        return [node for node in others if self._reach.of(node) == Reach.FAILING]

    def soon(self) -> None:
        self._probe_at = 0.0

    def advance(self, now: float) -> None:
        """Called about every second."""
        self._report(now)
        if self._running or not cluster_prefix(self._host.options) or self._host.meta.level < levels.SERVED:
            return
        places = self._places()
        proven = {location: any(map(has_evidence, machines)) for location, machines in places.items()}
        if not places:
            self._failure = None
        elif now >= self._probe_at or self._reach.any_failing or proven != self._probed:
            self._running = True
            self._probed = proven
            self._probe_at = now + (UNPROVEN_PROBE_S if self._awaits_uploads(places) else PROBE_S)
            self._jobs.start(partial(self._probe, places)).when_done(self._ended)

    def _awaits_uploads(self, places: dict[str, list[Machine]]) -> bool:
        is_in_use = any(uses_objects(machine) for machines in places.values() for machine in machines)
        return is_in_use and not all(self._probed.values())

    def _places(self) -> dict[str, list[Machine]]:
        """Return the hosted Paxos groups by resolved location. The target of a move may have none yet."""
        stores = self._stores
        target = stores.resolve(stores.target)
        places: dict[str, list[Machine]] = {}
        users = self._watch.select(lambda group: may_use_objects(group.machine))
        for group in self._host.groups if target else users:
            if group.is_serving and not self._host.options.is_memory(group.id):
                location = stores.resolve(group.machine.store.ownership.location)
                if (location and location == target) or uses_objects(group.machine):
                    places.setdefault(location, []).append(group.machine)
        if target:
            places.setdefault(target, [])
        return places

    async def _probe(self, places: dict[str, list[Machine]]) -> Failure | None:
        """Return the first problem of a location that is in use. A move reports the problems of its target."""
        results = await self._jobs.together([partial(self._visit, *place) for place in places.items()])
        for (location, machines), result in zip(places.items(), results, strict=True):
            if isinstance(result, CorgiError):
                self.soon()
                if machines:
                    return Failure(location, result.message)
        return None

    async def _visit(self, location: str, machines: list[Machine]) -> None:
        store = Requests(self._stores.at(location))
        options = self._host.options
        await check_place(store, location, options, machines)
        marker = marker_of(cluster_prefix(options), options.node)
        if (await store.get(marker)) is None:
            await store.put(marker, b"")
            self.soon()  # to find it there, together with the evidence

    def _ended(self, probe: Future[Failure | None]) -> None:
        now = self._host.clock.now()
        self._running = False
        self._failure = Failure(None, probe.error.message) if isinstance(probe.error, CorgiError) else probe.result()
        self.succeeded_at = now if self._failure is None else None
        self._report(now)

    def _report(self, now: float) -> None:
        if self.problem:
            own = Reach.FAILING
        elif self.succeeded_at is not None and now < self.succeeded_at + CONFIRMED_S:
            own = Reach.CONFIRMED
        else:
            own = Reach.UNTESTED
        self._reach.report(self._host.options.node, own)
