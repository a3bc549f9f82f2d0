"""Switching a Paxos group to a replica of its store, which may lack the last uploads and renewals (ADR 48).

A move needs every object, and a target without an unknown ownership record. Only an operator can waive both.

Invariant: a failover deletes no object and declares none lost. Those that the replica lacks are copied if the old
store still returns them. The others are missing afterwards, so readers wait for them.
"""

from functools import partial
from typing import NamedTuple

from corgi.base.errors import CorgiError
from corgi.base.ids import Slot
from corgi.broker.objects import evidence, inventory
from corgi.broker.objects.custody import Custody
from corgi.broker.objects.evidence import EXPLANATIONS, Record, Standing
from corgi.broker.objects.jobs import Requests
from corgi.broker.objects.move import check_distinct, commit_location
from corgi.broker.paxos_groups.object_downloads import Fault, Harm
from corgi.broker.paxos_groups.object_stores import ObjectStores
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.waits import failure_of


class Comparison(NamedTuple):
    """How many of a Paxos group's objects a replica has, and which it lacks. Declared losses count as neither."""

    present: int
    absent: list[Slot]


class FailOver:
    """One attempt, which may be repeated. Its methods raise CorgiError."""

    def __init__(self, host: ServiceHost, stores: ObjectStores, custody: Custody, target: str) -> None:
        self._host = host
        self._stores = stores
        self._custody = custody
        self._target = target
        self._replica = Requests(stores.at(target))

    async def check(self) -> Comparison:
        """Refuse a replica that this cluster must not use, and compare it with the indexes."""
        self._check_not_displaced()
        await self._replica_record()
        if self._target != self._custody.location:
            await check_distinct(self._host, self._stores, self._custody, self._target)
        return await self._compare()

    async def run(self) -> Comparison:
        """Switch to the replica. Uploads must not begin meanwhile."""
        custody = self._custody
        self._check_wanted()
        await custody.check_markers(self._target)
        last = custody.machine.objects.last
        if await self._old_store_answers():
            await self._rescue((await self._compare()).absent)
        async with custody.alone:
            self._check_wanted()
            record = await custody.write_record(self._replica, await self._replica_record())
            await commit_location(self._host, custody, self._target, record, last)
        await custody.prove()
        return await self._compare()

    def _check_wanted(self) -> None:
        """The group would otherwise move back at once. This node may only be late to learn the target."""
        if self._stores.target != self._target:
            raise CorgiError("store-unusable", f"{self._target} is not the target of the cluster's move")

    async def _replica_record(self) -> Record:
        """Return the replica's record. It may be absent or outdated, but not newer than this group's log."""
        standing, record = await evidence.examine(self._replica, self._host.options, self._custody.machine)
        if standing is Standing.DISPLACED:
            raise CorgiError("invalid-argument", f"{self._target} {EXPLANATIONS[standing]}")
        return record

    async def _old_store_answers(self) -> bool:
        failure = await failure_of(self._custody.prove())
        self._check_not_displaced()
        return failure is None or failure.code != "backup-store-failed"

    def _check_not_displaced(self) -> None:
        """If another copy of the cluster owns the store, the replica is that copy's too."""
        custody = self._custody
        if custody.standing is Standing.DISPLACED:
            raise CorgiError("invalid-argument", f"{custody.location} {EXPLANATIONS[custody.standing]}")

    async def _compare(self) -> Comparison:
        custody = self._custody
        sizes = await inventory.referenced(custody)
        listed = await inventory.listed(custody, self._replica, [one.name for one in custody.machine.objects.prefixes])
        lacking = await inventory.lacking(custody, sizes, listed)
        absent = sorted(set(lacking) - custody.machine.store.lost)
        return Comparison(len(sizes) - len(lacking), absent)

    async def _rescue(self, slots: list[Slot]) -> None:
        """Copy objects from the old store, until it stops answering."""
        for batch in inventory.in_batches(slots):
            results = await self._custody.jobs.together([partial(self._copy, slot) for slot in batch])
            for result in results:
                if isinstance(result, CorgiError):
                    raise result
            if all(result is Harm.UNREADABLE for result in results):
                return

    async def _copy(self, slot: Slot) -> Harm | None:
        """Return why the old store did not return the object, if it did not."""
        custody = self._custody
        content = await inventory.read_whole(custody, custody.store, slot)
        if isinstance(content, Fault):
            return content.harm
        await self._replica.put(evidence.name_in(custody.machine, slot), content)
        self._host.count("objects_moved")
        return None
