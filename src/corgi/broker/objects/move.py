"""Moving a Paxos group's objects to another location, while uploads and reads continue (ADR 48).

The leader copies in passes, and reads each copy back. Its progress is in the log, so the next leader continues it.
Uploads pause only for the last passes. Nothing in the old location is deleted because of a move.

Invariant: the group switches only if a listing of the target has every object that it refers to, each of which has
been verified there, and no other object has been committed since.
"""

from collections.abc import Callable
from functools import partial

from corgi.base.batches.objects import folder_of
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, Slot
from corgi.broker.objects import evidence, inventory
from corgi.broker.objects.custody import Custody
from corgi.broker.objects.jobs import Requests
from corgi.broker.paxos_groups.object_downloads import Fault, Harm
from corgi.broker.paxos_groups.object_stores import ObjectStores
from corgi.broker.service.host import ServiceHost
from corgi.core.state.partitions.blocks import Dropped
from corgi.core.state.partitions.store_ownership import NO_RECORD

RECORDED_BATCHES = 16  # between two records of the progress
LAST_PASS_OBJECTS = 32
LEFT_BEHIND_MAX = 32
PASSES_MAX = 8  # after which uploads pause, even if they have outrun the copying


class Move:
    """One attempt. ``withheld`` returns the old entries that a backup is still reading.

    Attributes:
        remaining: The objects that the current pass has yet to copy.
        closing: Uploads must wait.
    """

    def __init__(
        self, host: ServiceHost, stores: ObjectStores, custody: Custody, withheld: Callable[[GroupId], list[Dropped]]
    ) -> None:
        self.target = stores.target
        self.remaining = 0
        self.closing = False
        self._host = host
        self._stores = stores
        self._custody = custody
        self._withheld = withheld
        self._store = Requests(stores.at(self.target))
        self._name = stores.resolve(self.target)

    async def run(self) -> None:
        custody = self._custody
        await custody.check_markers(self.target)
        await self._target_record()
        await self._prove()
        if evidence.has_evidence(custody.machine):
            await check_distinct(self._host, self._stores, custody, self.target)
        for passes in range(2 * PASSES_MAX):
            last = custody.machine.objects.last
            slots = await self._uncopied()
            if not slots and last == custody.machine.objects.last:
                async with custody.alone:
                    await self._switch(last)
                return
            self.closing = len(slots) <= LAST_PASS_OBJECTS or passes >= PASSES_MAX
            await self._copy_all(slots)
        raise CorgiError("store-unusable", f"{self._name} does not list the objects that were copied to it")

    async def _prove(self) -> None:
        """Check that this cluster owns its objects. A target with the current record shows that, without the source."""
        custody = self._custody
        record = await evidence.read_record(self._store, self._host.options, custody.machine)
        is_known = record.token != NO_RECORD and record.token in custody.ownership.tokens
        if not is_known and evidence.has_evidence(custody.machine):
            await custody.prove_for_change()

    async def _target_record(self) -> evidence.Record:
        """Return the record at the target, if it is absent or one of this cluster's own."""
        record = await evidence.read_record(self._store, self._host.options, self._custody.machine)
        ownership = self._custody.ownership
        if record.token not in (NO_RECORD, *ownership.tokens, *ownership.left_behind):
            what = f"{self._name} has the ownership record of another copy of this cluster; choose an empty location"
            raise CorgiError("store-unusable", what)
        return record

    async def _uncopied(self) -> list[Slot]:
        custody = self._custody
        sizes = await inventory.referenced(custody, self._withheld(custody.group.id))
        present = await inventory.listed(custody, self._store, [one.name for one in custody.machine.objects.prefixes])
        absent = {*(await inventory.lacking(custody, sizes, present))} - custody.machine.store.lost
        copied_to = self._copied_to
        return sorted(absent.union([slot for slot in sizes if slot > copied_to]))

    @property
    def _copied_to(self) -> Slot:
        ownership = self._custody.ownership
        return ownership.copied_to if ownership.copied_at == self._name else Slot(0)

    async def _copy_all(self, slots: list[Slot]) -> None:
        self.remaining = len(slots)
        for count, batch in enumerate(inventory.in_batches(slots), 1):
            self._check_wanted()
            results = await self._custody.jobs.together([partial(self._copy, item) for item in batch])
            for slot, result in zip(batch, results, strict=True):
                if result is not None and slot in (await inventory.referenced(self._custody)):
                    raise result
            self.remaining -= len(batch)
            if not count % RECORDED_BATCHES or not self.remaining:
                async with self._custody.alone:
                    await self._record(batch[-1])

    async def _copy(self, slot: Slot) -> None:
        custody = self._custody
        if isinstance((await inventory.read_whole(custody, self._store, slot)), bytes):
            return
        content = await inventory.read_whole(custody, custody.store, slot)
        if isinstance(content, bytes):
            await self._store.put(evidence.name_in(custody.machine, slot), content)
            self._host.count("objects_moved")
            content = await inventory.read_whole(custody, self._store, slot)
        elif content.harm is not Harm.UNREADABLE and slot in custody.machine.store.lost:
            return
        if isinstance(content, Fault):
            raise CorgiError("store-unusable", content.text)

    async def _record(self, slot: Slot) -> None:
        self._check_wanted()
        copied_to = max(slot, self._copied_to)
        await self._custody.commit(self._custody.ownership._replace(copied_to=copied_to, copied_at=self._name))

    async def _switch(self, last: Slot) -> None:
        """The target's record must be found with the objects, in case the target has been unmounted meanwhile."""
        custody = self._custody
        self._check_wanted()
        await custody.check_markers(self.target)
        new = await custody.write_record(self._store, (await self._target_record()))
        if not (await evidence.has_objects(self._store, custody.machine)):
            raise CorgiError("store-unusable", f"{self._name} no longer has the objects that were copied to it")
        await commit_location(self._host, custody, self.target, new, last)

    def _check_wanted(self) -> None:
        if self._stores.target != self.target:
            raise CorgiError("unsettled", "the move has got another target")
        if self._custody.ownership.location == self.target:
            raise CorgiError("unsettled", "the Paxos group has failed over to the target meanwhile")


async def commit_location(
    host: ServiceHost, custody: Custody, target: str, record: evidence.Record, last: Slot
) -> None:
    """Switch to a location that has this record, unless an object has been committed after ``last``."""
    ownership = custody.ownership
    left = [token for token in (*ownership.left_behind, *ownership.tokens) if token not in (record.token, NO_RECORD)]
    moved = ownership._replace(
        tokens=(record.token,),
        location=target,
        copied_to=Slot(0),
        copied_at="",
        moved_in=host.meta.nodes.view.version,
        left_behind=tuple(left[-LEFT_BEHIND_MAX:]),
    )
    await custody.commit(moved, last=last)


async def check_distinct(host: ServiceHost, stores: ObjectStores, custody: Custody, target: str) -> None:
    """Refuse a target that is the present store under another name, or is nested with it.

    The operator would delete the old location afterwards, and with it the only copy.
    """
    names = sorted([f"{one.partition('?')[0].rstrip('/')}/" for one in (custody.location, stores.resolve(target))])
    is_same = bool(custody.location) and names[0] != names[1] and names[1].startswith(names[0])
    if custody.location and not is_same:
        probe = f"{folder_of(custody.prefix, custody.group.id)}/probe-{host.random.getrandbits(64):016x}"
        store = Requests(stores.at(target))
        await store.put(probe, b"?")
        (found,) = await custody.jobs.together([partial(custody.store.has, probe)])  # the old store may be gone
        await store.delete(probe)
        is_same = found is True
    if is_same:
        what = f"{stores.resolve(target)} is the same store as {custody.location}, or one is inside the other"
        raise CorgiError("invalid-argument", f"{what}; to end a move, use corgi store cancel-move")
