"""The comparison of a Paxos group's indexes with its store, which finds a missing object before a reader does.

Invariant: an object is reported as missing or damaged only if a read of it fails between two proofs that the store is
the group's. Only an operator's request declares it lost.
"""

from collections.abc import Collection
from functools import partial
from itertools import islice

from corgi.base.batches.objects import Listed, Span
from corgi.base.errors import CorgiError
from corgi.base.ids import Slot
from corgi.broker.objects import inventory
from corgi.broker.objects.custody import Custody
from corgi.broker.objects.evidence import Standing, name_in
from corgi.broker.paxos_groups.object_cache import ObjectCache
from corgi.broker.paxos_groups.object_downloads import Fault, Harm, fault_of
from corgi.core.state.partitions.store_ownership import LOST_MAX

RECHECKED_MAX = 16  # at a time
UNREADABLE_MAX = 64  # consecutive objects that cannot be read, after which the store counts as failing


class Audit:
    """One comparison. With ``checksums`` it reads every object.

    Attributes:
        total: The number of objects, once they are counted.
        checked: How many of them are done.
        ended: Whether the results are in the cache's ``troubles``, or there is an ``error``.
    """

    def __init__(self, custody: Custody, cache: ObjectCache, *, checksums: bool = False) -> None:
        self.total = self.checked = 0
        self.ended = False
        self.error = ""
        self._custody = custody
        self._cache = cache
        self._checksums = checksums

    async def run(self) -> dict[str, Listed]:
        """Compare, and return the listing."""
        custody = self._custody
        group = custody.group.id
        location = custody.ownership.location
        await self._prove()
        declared = custody.machine.store.lost
        sizes = await inventory.referenced(custody)
        self.total = len(sizes)
        prefixes = [custody.prefix, *[one.name for one in custody.machine.objects.prefixes]]
        present = await inventory.listed(custody, custody.store, prefixes)
        suspects = {*(await inventory.lacking(custody, sizes, present))}
        suspects.update([slot for one, slot in self._cache.troubles if one == group and slot in sizes])
        suspects.update(declared & sizes.keys())
        doubtful = sorted(sizes if self._checksums else suspects)
        self.checked = self.total - len(doubtful)
        faults = await self._read(doubtful)
        if faults:
            await self._prove()
        still = await inventory.referenced(custody)
        if custody.ownership.location != location:
            raise CorgiError("unsettled", "the objects have just got another location")
        for one, slot in list(self._cache.troubles):
            if one == group and (slot not in still or (slot in suspects and slot not in faults)):
                del self._cache.troubles[one, slot]
        for slot in sorted(faults.keys() & still.keys()):
            self._cache.failed(group, slot, faults[slot])
        if recovered := {slot for slot in declared if slot not in faults or slot not in still}:
            async with custody.alone:
                await self._change_losses(added=(), removed=recovered)
        return present

    async def recheck(self) -> None:
        """Look for a few objects that were missing or unreadable, in turns. Damage needs a whole read."""
        custody, troubles = self._custody, self._cache.troubles
        group = custody.group.id
        absent = (
            slot
            for (one, slot), trouble in troubles.items()
            if one == group and trouble.fault.harm is not Harm.DAMAGED and slot not in custody.machine.store.lost
        )
        slots = list(islice(absent, RECHECKED_MAX))
        names = [name_in(custody.machine, slot) for slot in slots]
        answers = await custody.jobs.together([partial(custody.store.get, name, Span(0, 1)) for name in names])
        for slot, name, answer in zip(slots, names, answers, strict=True):
            trouble = troubles.pop((group, slot), None)
            if trouble is not None and not isinstance(answer, bytes):  # its backoff stays, or readers would starve
                troubles[group, slot] = trouble._replace(fault=fault_of(name, answer))

    def finish(self, result: object) -> None:
        self.ended = True
        self.error = result.message if isinstance(result, CorgiError) else ""

    async def accept_loss(self, slots: list[Slot]) -> None:
        """Declare those of these objects lost that are missing or damaged now."""
        await self._custody.prove()
        needed = await inventory.referenced(self._custody)
        faults = await self._read([slot for slot in slots if slot in needed])
        await self._custody.prove()
        for fault in faults.values():
            if fault.harm is Harm.UNREADABLE:
                raise CorgiError("store-unusable", fault.text)
        async with self._custody.alone:
            await self._change_losses(added=faults.keys(), removed=())

    async def _prove(self) -> None:
        """A displaced cluster may read, and needs to know what the new owner has deleted."""
        try:
            await self._custody.prove()
        except CorgiError as error:
            if error.code != "store-unusable" or self._custody.standing is not Standing.DISPLACED:
                raise

    async def _read(self, slots: list[Slot]) -> dict[Slot, Fault]:
        custody = self._custody
        faults: dict[Slot, Fault] = {}
        unreadable = 0
        for batch in inventory.in_batches(slots):
            reads = [partial(inventory.read_whole, custody, custody.store, slot) for slot in batch]
            results = await custody.jobs.together(reads)
            self.checked += len(batch)
            for slot, result in zip(batch, results, strict=True):
                if not isinstance(result, Fault):
                    unreadable = 0
                    continue
                faults[slot] = result
                unreadable = unreadable + 1 if result.harm is Harm.UNREADABLE else 0
                if unreadable >= UNREADABLE_MAX:
                    raise CorgiError("backup-store-failed", result.text)
        return faults

    async def _change_losses(self, *, added: Collection[Slot], removed: Collection[Slot]) -> None:
        lost = self._custody.machine.store.lost.union(added).difference(removed)
        if len(lost) > LOST_MAX:
            what = f"at most {LOST_MAX} objects of a Paxos group can be declared lost; trim their topics instead"
            raise CorgiError("invalid-argument", what)
        await self._custody.commit(self._custody.ownership, lost=tuple(sorted(lost)))
