"""The objects that a Paxos group refers to, and those that a store lists for it."""

from collections.abc import Iterable

from corgi.base.batches.objects import Listed, folder_of, is_intact
from corgi.base.errors import CorgiError
from corgi.base.ids import Slot
from corgi.broker.objects.custody import Custody
from corgi.broker.objects.evidence import name_in
from corgi.broker.objects.jobs import Requests
from corgi.broker.paxos_groups.object_downloads import Fault, fault_of
from corgi.core.state.partitions.blocks import Dropped, objects_in

NAMES_PER_STEP = 1_000
TRANSFERS_MAX = 4  # whole objects at a time


async def referenced(custody: Custody, withheld: Iterable[Dropped] = ()) -> dict[Slot, int]:
    """Return each object that the indexes refer to at the call, and a size that it exceeds."""
    parts = [part for log in custody.machine.partitions.values() if log.remote_bytes for part in log.stored_ranges()]
    sizes: dict[Slot, int] = {}
    for part in [*parts, *withheld]:
        sizes.update({slot: part.block.places[j] + part.block.lengths[j] for slot, j in objects_in(part)})
        await custody.jobs.pause()
    return sizes


async def listed(custody: Custody, store: Requests, prefixes: Iterable[str]) -> dict[str, Listed]:
    """Return what the group's folders under these prefixes hold, by name."""
    found: dict[str, Listed] = {}
    for prefix in dict.fromkeys(prefixes):
        listing = await store.listing(folder_of(prefix, custody.group.id))
        for first in range(0, len(listing), NAMES_PER_STEP):
            found.update({one.name: one for one in listing[first : first + NAMES_PER_STEP]})
            await custody.jobs.pause()
    return found


async def lacking(custody: Custody, sizes: dict[Slot, int], present: dict[str, Listed]) -> list[Slot]:
    """Return the objects that a listing lacks, or that are too small in it."""
    slots: list[Slot] = []
    for count, (slot, size) in enumerate(sizes.items(), 1):
        one = present.get(name_in(custody.machine, slot))
        if one is None or one.size <= size:
            slots.append(slot)
        if not count % NAMES_PER_STEP:
            await custody.jobs.pause()
    return slots


async def read_whole(custody: Custody, store: Requests, slot: Slot) -> bytes | Fault:
    """Download an object, and verify its checksum."""
    name = name_in(custody.machine, slot)
    try:
        content = await store.get(name)
    except CorgiError as error:
        return fault_of(name, error)
    return content if content is not None and is_intact(content, custody.group.id, slot) else fault_of(name, content)


def in_batches(slots: list[Slot]) -> list[list[Slot]]:
    return [slots[first : first + TRANSFERS_MAX] for first in range(0, len(slots), TRANSFERS_MAX)]
