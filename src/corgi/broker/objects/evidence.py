"""How a node tells whether a location is its Paxos group's store, and whose that store is now (ADR 48).

The evidence is the ownership record. Before there is one, it is an object that the group's indexes refer to. A group
without either relies on the other groups of its node, and on the markers of its replicas.
"""

import re
from collections.abc import Iterable
from enum import StrEnum
from itertools import islice
from typing import NamedTuple

from corgi.base.batches.objects import is_object, name_of, record_of
from corgi.base.errors import CorgiError
from corgi.base.ids import Offset, Slot
from corgi.broker.objects.jobs import Requests
from corgi.broker.options import NodeOptions
from corgi.core.state.machine import Machine
from corgi.core.state.partitions.store_ownership import NO_RECORD

GROUPS_ASKED = 3  # for their evidence about a location
WITNESS_PARTITIONS = 2  # whose oldest and newest objects are looked for
_RECORD = re.compile(rb"corgi-owner (\d{1,18}) ([0-9a-f]{32})\n")


class Standing(StrEnum):
    """What a location is to a Paxos group."""

    UNKNOWN = "unknown"  # it has not been examined yet
    OWNED = "owned"
    FAILING = "failing"  # a request has failed
    EMPTY = "empty"
    STALE = "stale"
    DISPLACED = "displaced"


EXPLANATIONS = {
    Standing.EMPTY: "lacks this cluster's ownership record or objects; check its mount or its name",
    Standing.STALE: "has an outdated or unknown ownership record: it may be an old copy of the store",
    Standing.DISPLACED: "is now owned by another copy of this cluster, such as one started from a disk snapshot",
}


class Record(NamedTuple):
    """An ownership record. ``content`` is None if there is none."""

    content: bytes | None
    version: int = 0
    token: str = NO_RECORD

    @classmethod
    def of(cls, version: int, token: str) -> Record:
        return cls(f"corgi-owner {version} {token}\n".encode(), version, token)

    @classmethod
    def decode(cls, content: bytes | None) -> Record:
        """A damaged record gets a token that no log knows."""
        if content is None:
            return cls(None)
        found = _RECORD.fullmatch(content)
        return cls(content, int(found[1]), found[2].decode()) if found else cls(content, token="damaged")


def cluster_prefix(options: NodeOptions) -> str:
    """Return the folder of this cluster, or "" while its incarnation is unknown."""
    return f"{options.cluster.hex()}/{options.cluster_incarnation}" if options.cluster_incarnation else ""


def own_prefix(options: NodeOptions, machine: Machine) -> str:
    """Return the folder of a Paxos group's new objects."""
    return machine.store.ownership.prefix or cluster_prefix(options)


def name_in(machine: Machine, slot: Slot) -> str:
    return name_of(machine.objects.prefix_of(slot).name, machine.group, slot)


def has_evidence(machine: Machine) -> bool:
    """Return whether the group can tell its store from an empty one."""
    return machine.store.ownership.has_record or bool(_witnesses(machine))


async def read_record(store: Requests, options: NodeOptions, machine: Machine) -> Record:
    return Record.decode(await store.get(record_of(own_prefix(options, machine), machine.group)))


async def examine(store: Requests, options: NodeOptions, machine: Machine) -> tuple[Standing, Record]:
    """Compare a store with the group's state. Raises the errors of the store."""
    before = machine.store.ownership
    record = await read_record(store, options, machine)
    if record.token not in (*before.tokens, *machine.store.ownership.tokens):  # it may be renewed during the read
        if record.content is None:
            return Standing.EMPTY, record
        return Standing.STALE if record.version < before.version else Standing.DISPLACED, record
    if record.content is None and not (await has_objects(store, machine)):
        return Standing.EMPTY, record
    return Standing.OWNED, record


async def check_place(store: Requests, location: str, options: NodeOptions, machines: Iterable[Machine]) -> None:
    """Raise CorgiError unless one of a few Paxos groups recognises the store, or none of them has evidence."""
    standing = Standing.OWNED
    for machine in islice(filter(has_evidence, machines), GROUPS_ASKED):
        standing, _ = await examine(store, options, machine)
        if standing in (Standing.OWNED, Standing.DISPLACED):  # a follower may not know the newest record yet
            return
    if standing is not Standing.OWNED:
        raise CorgiError("store-unusable", f"{location} {EXPLANATIONS[standing]}")


async def has_objects(store: Requests, machine: Machine) -> bool:
    """Return False if the group refers to objects, and the store has none of those that are looked for."""
    witnesses = _witnesses(machine)
    for slot in witnesses:
        if await store.has(name_in(machine, slot)):
            return True
    return not witnesses


def _witnesses(machine: Machine) -> list[Slot]:
    logs = (log for log in machine.partitions.values() if log.remote_bytes) if machine.objects.last else ()
    slots: dict[Slot, None] = {}
    for log in islice(logs, WITNESS_PARTITIONS):
        newest = min(log.find(Offset(log.remote_end - 1)), log.count - 1)
        slots.update(dict.fromkeys([log.entry(newest).slot, log.entry(0).slot]))
    return [slot for slot in slots if is_object(slot) and slot not in machine.store.lost]
