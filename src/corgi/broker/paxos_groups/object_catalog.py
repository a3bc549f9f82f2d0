"""Where the objects of this node's Paxos groups are, as the cache of objects needs to know it."""

from corgi.base.batches.objects import ObjectStore, name_of
from corgi.base.ids import GroupId, Slot
from corgi.broker.paxos_groups.object_downloads import Fault
from corgi.broker.paxos_groups.object_stores import ObjectStores
from corgi.broker.service.host import ServiceHost


class ObjectCatalog:
    """Implements ``object_cache.Catalog``."""

    def __init__(self, host: ServiceHost, stores: ObjectStores) -> None:
        self._host = host
        self._stores = stores

    def place_of(self, group: GroupId, slot: Slot) -> tuple[ObjectStore, str]:
        machine = self._host.groups[group].machine
        store = self._stores.at(machine.store.ownership.location)
        return store, name_of(machine.objects.prefix_of(slot).name, group, slot)

    def is_declared_lost(self, group: GroupId, slot: Slot) -> bool:
        return slot in self._host.groups[group].machine.store.lost

    def found_harm(self, group: GroupId, fault: Fault) -> None:
        self._stores.on_failure()  # the whole store may be missing
        self._host.note("object-lost", group, fault.text)
