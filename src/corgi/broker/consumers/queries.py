"""Queries to the leader of a Paxos group about consumer groups: their names, cursors and settled sets.

They read only applied state, which does not include what members have reported to their coordinator.

Each query is a generator of rows. It yields None for work that gives no row, so that ``service.answers`` can pause a
long search between steps.
"""

from collections.abc import Iterator

import msgspec

from corgi.base.ids import GroupId, LeaderEpoch, Offset, TopicId
from corgi.base.jobs.queue_controls import NO_CONTROLS
from corgi.broker.consumers.protocol import topics_wanted_by_any
from corgi.broker.consumers.records import (
    StoredClassic,
    StoredGroup,
    StoredReset,
    StoredRoster,
    StoredShare,
    decode_record,
    decode_settings,
    roster_key,
)
from corgi.broker.service.answers import QueryKind
from corgi.broker.service.host import PaxosGroup
from corgi.broker.service.queries import QueryResults
from corgi.core.state.consumers.consumer_groups import SETTINGS_PREFIX
from corgi.core.state.consumers.coordinators import kept_in
from corgi.core.state.consumers.cursors import NO_RESET, Cursor, CursorKey
from corgi.core.state.machine import Machine
from corgi.core.state.queues.settled import Settled
from corgi.core.state.queues.settlement_records import SettledKey

HELD_PER_ROW = 50
PARTITIONS_PER_ROW = 100

Partition = tuple[TopicId, int]


class CursorsOf(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A query for a group's cursors in these partitions, and with ``elsewhere`` in all others too."""

    group: str
    partitions: tuple[Partition, ...] = ()
    elsewhere: bool = False


class PartitionCursors(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An open partition from ``start`` to ``end``, with the group's cursors by slice.

    ``locked`` lists the slices whose cursor is part of an open transaction. With ``is_pending``, those are all
    transactions of Kafka producers (``state.consumers.cursors``).
    """

    group: str
    topic: TopicId
    partition: int
    start: Offset
    end: Offset
    cursors: dict[int, Cursor]
    locked: tuple[int, ...] = ()
    is_pending: bool = False


class SettledIn(msgspec.Struct, frozen=True, array_like=True, gc=False, omit_defaults=True):
    """A partition in which a consumer group settles messages individually.

    All messages before ``done_to`` are settled, and ``left`` after it are not. ``workers`` may have messages in flight.
    ``epoch`` is the partition's leader epoch. The set is ``unstarted`` if only a filter has written it so far.
    """

    group: str
    topic: TopicId
    partition: int
    done_to: Offset
    left: int
    start: Offset
    end: Offset
    workers: tuple[str, ...]
    epoch: LeaderEpoch
    unstarted: bool = False
    partitions: int = 0  # see ``Settled``


class NamesOf(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A query for the consumer groups stored in ``homes`` (None for any), out of so many Paxos ``groups``."""

    groups: int
    homes: tuple[GroupId, ...] | None = None


class Recorded(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A summary of a group's record.

    ``kind`` is "native", "classic", "share", or "" if this release cannot decode it. ``protocol`` is for classic
    groups.
    """

    kind: str
    members: int = 0
    topics: tuple[str, ...] = ()
    slices: int = 1
    protocol: str = ""


class Settles(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The topics in which a group settles messages individually, and the workers that may have some in flight."""

    topics: tuple[TopicId, ...]
    workers: tuple[str, ...]


class Named(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A consumer group that a Paxos group knows by its record, its settled sets, or (if neither is set) its cursors.

    ``is_resetting``: the consumer group has a reset that is decided, and not complete.
    """

    name: str
    recorded: Recorded | None = None
    settles: Settles | None = None
    is_resetting: bool = False


class Held(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The units in which a group has cursors, each with its owner epoch and owner."""

    group: str
    units: tuple[tuple[TopicId, int, int, int, str], ...]


class Partitions(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """In a query, the partitions to check; in the answer, those that are open."""

    partitions: tuple[Partition, ...]


class ShareRecord(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The settings in a record, by Kafka's names. ``settings`` is None if the record is a consumer group's."""

    name: str
    version: int
    settings: dict[str, str] | None


class GroupProgress:
    """A consumer group's progress: its cursors and its settled sets."""

    __slots__ = ("partitions", "sets")

    def __init__(self, partitions: QueryResults[PartitionCursors], sets: QueryResults[SettledIn]) -> None:
        self.partitions = partitions
        self.sets = sets

    def __bool__(self) -> bool:
        return any(one.cursors for one in self.partitions.all()) or any(True for _ in self.sets.all())

    def cursors(self) -> list[tuple[GroupId, CursorKey, Cursor]]:
        return [
            (number, CursorKey(one.group, one.topic, one.partition, slice_), cursor)
            for number, rows in self.partitions.rows.items()
            for one in rows
            for slice_, cursor in one.cursors.items()
        ]

    def settled(self) -> list[tuple[GroupId, SettledKey]]:
        return [
            (number, SettledKey(one.group, one.topic, one.partition))
            for number, rows in self.sets.rows.items()
            for one in rows
        ]


def _cursors(group: PaxosGroup, asked: CursorsOf) -> Iterator[PartitionCursors | None]:
    machine = group.machine
    cursors, name = machine.cursors, asked.group
    places = dict.fromkeys(asked.partitions)
    if asked.elsewhere:
        places.update(dict.fromkeys([(key.topic, key.partition) for key, _ in cursors.of_group(name)]))
    for topic, partition in places:
        log = machine.partitions.get((topic, partition))
        if log is None or not log.open:
            yield None
            continue
        mine = cursors.in_partition(name, topic, partition)
        slices = mine or (0,)  # a transaction can lock a cursor that its commit will create
        locked = tuple([slice_ for slice_ in slices if cursors.is_locked(CursorKey(name, topic, partition, slice_))])
        is_pending = locked == (0,) and bool(cursors.pending_producers(CursorKey(name, topic, partition, 0)))
        yield PartitionCursors(name, topic, partition, log.start, log.end, mine, locked, is_pending)


def _settled(group: PaxosGroup, name: str) -> Iterator[SettledIn | None]:
    machine = group.machine
    for key, settled in list(machine.settled.of_group(name)):
        log = machine.partitions.get((key.topic, key.partition))
        if log is None:
            yield None
            continue
        done_to = Offset(max(settled.floor, log.start))
        left = machine.visible_set(name, log).count_open(log.start, log.end)
        workers, epoch = _workers(machine, key, settled), machine.epoch
        unstarted = settled.unstarted and settled.controls == NO_CONTROLS
        yield SettledIn(*key, done_to, left, log.start, log.end, workers, epoch, unstarted, settled.partitions)


def _workers(machine: Machine, key: SettledKey, settled: Settled) -> tuple[str, ...]:
    """Return the sessions of a set. A freeze has ended its workers, though it keeps their sessions in the log."""
    log = machine.partitions.get((key.topic, key.partition))
    return () if log is not None and log.frozen else tuple(settled.workers)


def _page(group: PaxosGroup, query: tuple[CursorKey, str]) -> Iterator[bytes]:
    """Yield the cursor's page with this name, or b"" if it has none."""
    key, name = query
    yield group.machine.cursors.pages.get(key, {}).get(name, b"")


def _reset_numbers(group: PaxosGroup, name: str) -> Iterator[int]:
    """Yield the numbers of a consumer group's resets that are stored here, each only once."""
    cursors, sets = group.machine.cursors, group.machine.settled
    numbers = {cursors.reset_numbers.get(key, NO_RESET) for key, _ in cursors.of_group(name)}
    numbers.update([settled.reset_number for _, settled in sets.of_group(name)])
    yield from sorted(numbers)


def _names(group: PaxosGroup, asked: NamesOf) -> Iterator[Named | None]:
    machine, homes = group.machine, asked.homes

    def wanted(name: str) -> bool:
        return homes is None or kept_in(name, asked.groups) in homes

    for _, body in list(machine.consumer_groups.open_resets.values()):
        reset = decode_record(body)
        yield Named(reset.group, is_resetting=True) if isinstance(reset, StoredReset) and wanted(reset.group) else None
    for name, kept in machine.consumer_groups.by_name.copy().items():
        is_listed = wanted(name) and not name.startswith(SETTINGS_PREFIX)
        yield Named(name, _recorded(kept.body, _roster_size(group, name))) if is_listed else None
    for name in list(machine.cursors.groups()):
        yield Named(name) if wanted(name) else None
    settling: dict[str, tuple[dict[TopicId, None], dict[str, None]]] = {}
    for key, settled in machine.settled.captured():
        topics, workers = settling.setdefault(key.group, ({}, {}))
        topics[key.topic] = None
        workers.update(dict.fromkeys(_workers(machine, key, settled)))
        yield None
    for name, (topics, workers) in settling.items():
        yield Named(name, None, Settles(tuple(topics), tuple(workers))) if wanted(name) else None


def _held(group: PaxosGroup, asked: NamesOf) -> Iterator[Held | None]:
    cursors = group.machine.cursors
    for name in list(cursors.groups()):
        if asked.homes is not None and kept_in(name, asked.groups) not in asked.homes:
            yield None
            continue
        units = [(*key[1:], cursor.owner_epoch, cursor.member) for key, cursor in cursors.of_group(name)]
        for first in range(0, len(units), HELD_PER_ROW):
            yield Held(name, tuple(units[first : first + HELD_PER_ROW]))


def _open(group: PaxosGroup, asked: Partitions) -> Iterator[Partitions]:
    logs = group.machine.partitions
    for first in range(0, len(asked.partitions), PARTITIONS_PER_ROW):
        yield Partitions(tuple([one for one in asked.partitions[first : first + PARTITIONS_PER_ROW] if one in logs]))


def _shares(group: PaxosGroup, names: list[str]) -> Iterator[ShareRecord | None]:
    for name in names:
        kept = group.machine.consumer_groups.by_name.get(name)
        if kept is None:
            yield None
            continue
        stored = decode_settings(kept.body)
        yield ShareRecord(name, kept.version, None if stored is None else dict(stored.settings))


def started_in(group: PaxosGroup, topic: TopicId) -> list[str]:
    """Return the consumer groups that have owned the first partition of a topic, which is in this Paxos group."""
    cursors = group.machine.cursors.by_partition.get((topic, 0), {})
    return [name for (name, slice_), cursor in cursors.items() if not slice_ and cursor.owner_epoch]


def _started(group: PaxosGroup, topics: list[TopicId]) -> Iterator[tuple[TopicId, str] | None]:
    for topic in topics:
        yield None
        for name in started_in(group, topic):
            yield topic, name


def _roster_size(group: PaxosGroup, name: str) -> int:
    kept = group.machine.consumer_groups.by_name.get(roster_key(name))
    stored = None if kept is None else decode_record(kept.body)
    return len(stored.members) if isinstance(stored, StoredRoster) else 0


def _recorded(body: bytes, share_members: int) -> Recorded:
    stored = decode_record(body)
    if share_members and isinstance(stored, StoredClassic | StoredGroup) and not stored.members:
        return Recorded("share")
    if isinstance(stored, StoredClassic):
        topics = topics_wanted_by_any([one.protocols[0][1] for one in stored.members])
        return Recorded("classic", len(stored.members) + share_members, tuple(sorted(topics)), 1, stored.protocol_type)
    if isinstance(stored, StoredGroup):
        topics = {topic for wanted in {one.topics for one in stored.members} for topic in wanted}
        return Recorded("native", len(stored.members) + share_members, tuple(sorted(topics)), stored.slices)
    return Recorded("share" if isinstance(stored, StoredShare) else "")


CURSORS = QueryKind(1, CursorsOf, PartitionCursors, _cursors)
SETTLED = QueryKind(2, str, SettledIn, _settled)
NAMES = QueryKind(3, NamesOf, Named, _names)
HELD = QueryKind(5, NamesOf, Held, _held)
OPEN = QueryKind(11, Partitions, Partitions, _open)
SHARES = QueryKind(15, list[str], ShareRecord, _shares)
RESET_NUMBERS = QueryKind(20, str, int, _reset_numbers)
STARTED = QueryKind(27, list[TopicId], tuple[TopicId, str], _started)
PAGE = QueryKind(29, tuple[CursorKey, str], bytes, _page)
KINDS = (CURSORS, SETTLED, NAMES, HELD, OPEN, SHARES, RESET_NUMBERS, STARTED, PAGE)
