"""Chosen values by slot, read from the bounded in-memory tail or from the WAL through the slot table.

A value is live while some partition's index refers to a batch in it. References are counted per slot. The slot table
also has the checksum of each live value, which tells it from any other value that was proposed in its slot.

Invariant: a value that fails its checksum is never returned and never forgotten. It stays in ``faulty`` until it has
been fetched from a peer and is on disk again. So does a value that a snapshot refers to but this node lacks.
"""

from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple, override

from corgi.base.batches.objects import FIRST_OBJECT
from corgi.base.cluster.command import VALUE_HEADER, Buffer, check_value, same_bytes
from corgi.base.errors import CorgiError
from corgi.base.ids import Ballot, GroupId, Position, Slot
from corgi.base.ports import FaultyRecord, LogRecord, RecordKind, Wal
from corgi.broker.paxos_groups.object_cache import ObjectCache
from corgi.broker.service.scopes import Bind, unbound
from corgi.core.log.slots import NO_CHECKSUM, SlotTable
from corgi.core.log.space import Space
from corgi.core.log.tail import TailCache
from corgi.core.state.partitions.blocks import Dropped, Replaced

Done = Callable[[bytes | CorgiError], None]
NOWHERE = Position(-1)


def checksum_of(value: Buffer) -> int:
    """Return the checksum by which a slot table identifies an intact value. It is never NO_CHECKSUM."""
    checksum: int = VALUE_HEADER.unpack_from(value)[5]
    return checksum or 1


class Faulty(NamedTuple):
    """A chosen value that this node cannot read.

    ``position`` is -1 if unknown. ``ballot`` is that of the damaged record, which held the chosen value, or 0 if
    unknown. If not ``proven``, the record is intact but only a vote of this node, possibly for a different value.
    """

    position: Position
    length: int
    ballot: Ballot
    proven: bool = True


class _Unplaced(dict[tuple[GroupId, Slot], Buffer]):
    """Chosen values that are not on disk yet.

    ``bytes`` is a running total, because it is read constantly while a node catches up with tens of thousands.
    """

    bytes = 0

    @override
    def __setitem__(self, key: tuple[GroupId, Slot], value: Buffer) -> None:
        self.bytes += len(value) - len(self.get(key, b""))
        super().__setitem__(key, value)

    @override
    def __delitem__(self, key: tuple[GroupId, Slot]) -> None:
        self.bytes -= len(self[key])
        super().__delitem__(key)

    def discard(self, key: tuple[GroupId, Slot]) -> None:
        if key in self:
            del self[key]


class Values:
    """The location of each chosen value. Values that are not on disk yet are held in memory until they are.

    A slot may be written several times, with different values, before it is chosen. The chosen value may be the last to
    reach the disk, or may be known as chosen before it does. So a position is valid only for the value stored there.
    """

    def __init__(
        self,
        groups: int,
        wal: Wal,
        tail_bytes_max: int,
        mend: Callable[[GroupId, Slot, Done | None], None],
        objects: ObjectCache,
        bind: Bind = unbound,
    ) -> None:
        """``mend`` starts the repair of a faulty value. Its last argument later receives the value or an error.

        ``bind`` makes the callback of a read run in the reader's scope.
        """
        self._bind = bind
        self.objects = objects
        self.dropped_objects: list[tuple[GroupId, Slot]] = []  # no longer referred to; the caller empties it
        self.space = Space(wal.segment_bytes)
        self.tables = [SlotTable(self.space) for _ in range(groups)]
        self.covered = [Slot(0)] * groups  # the slot of each group's durable snapshot
        self.tail = TailCache(tail_bytes_max)
        self.faulty: list[dict[Slot, Faulty]] = [{} for _ in range(groups)]
        self._wal = wal
        self._mend = mend
        self._chosen = [Slot(0)] * groups
        self._placed: dict[tuple[GroupId, Slot], LogRecord] = {}  # on disk but not yet chosen; the latest write
        self._unplaced = _Unplaced()  # chosen, not yet on disk
        self.uncounted: deque[tuple[GroupId, Dropped, int]] = deque()  # index references to add (+1) or drop (-1)
        self.replaced: list[tuple[GroupId, Slot, Sequence[Dropped]]] = []  # kept until the value of that slot is synced
        self._pinned: dict[GroupId, list[Dropped]] = {}  # references that are kept for a backup
        self._uncounted_holds = 0  # the number of +1 entries in _uncounted

    def add_group(self) -> None:
        self.tables.append(SlotTable(self.space))
        self.covered.append(Slot(0))
        self.faulty.append({})
        self._chosen.append(Slot(0))

    def drop(self, group: GroupId) -> None:
        """Forget a group that is no longer hosted here."""
        self.tables[group].clear()
        self.faulty[group].clear()
        self.tail.drop(group)
        self._chosen[group] = Slot(0)
        for values in (self._placed, self._unplaced):
            for key in [(owner, slot) for owner, slot in values if owner == group]:
                del values[key]

    def chosen(self, group: GroupId, slot: Slot, value: Buffer) -> None:
        self.tail.put(group, slot, value)
        self._chosen[group] = slot
        placed = self._placed.pop((group, slot), None)
        on_disk = None if placed is None or isinstance(placed, FaultyRecord) else placed.payload
        if on_disk is not value and (on_disk is None or not same_bytes(on_disk, value)):
            self._unplaced[group, slot] = value

    def chosen_unread(self, group: GroupId, slot: Slot) -> None:
        """Record a chosen slot whose value on disk is damaged, or may be lost."""
        self._chosen[group] = slot
        placed = self._placed.pop((group, slot), None)
        if isinstance(placed, FaultyRecord):
            self._lose(group, slot, Faulty(placed.position, placed.length, placed.ballot))
        else:
            self._lose(group, slot, Faulty(NOWHERE, 0, Ballot(0)))

    def placed(self, record: LogRecord) -> bool:
        """Record that a value is on disk, either just written or found by the scan.

        Return True if a snapshot refers to the value, so that only the log has its new position.
        """
        if record.kind not in (RecordKind.ACCEPT, RecordKind.LEARNED):
            return False
        group, slot = record.group, record.slot
        if slot < 1:
            raise CorgiError("log-damaged", f"group {group}: a log record holds a value without a slot")
        key = (group, slot)
        if isinstance(record, FaultyRecord):
            before = self._placed.get(key)
            again = before is not None and before.ballot == record.ballot and not isinstance(before, FaultyRecord)
            if slot > self._chosen[group] and not again:  # otherwise an earlier copy of the vote is readable
                self._placed[key] = record
                self.tables[group].put(slot, record.position, record.length)  # the vote is still needed
            return False
        if slot > self._chosen[group]:
            self._placed[key] = record
        elif key in self._unplaced and same_bytes(self._unplaced[key], record.payload):
            del self._unplaced[key]
        elif record.kind is RecordKind.LEARNED:
            # a chosen value that was fetched, perhaps before a restart, because it was not at the snapshot's position
            pass
        elif slot not in self.faulty[group] or slot > record.commit:
            self._voted(group, slot, Faulty(record.position, len(record.payload), record.ballot, proven=False))
            return False
        self.faulty[group].pop(slot, None)
        self.tables[group].put(slot, record.position, len(record.payload))
        return slot <= self.covered[group]

    def damaged_segments(self) -> set[int]:
        """Return the segments that contain damaged records awaiting repair."""
        size = self.space.segment_bytes
        return {f.position // size for faulty in self.faulty for f in faulty.values() if f.position >= 0}

    def fetched(self, group: GroupId, slot: Slot, value: bytes) -> None:
        """Hold a value fetched from a peer until it is ``restored`` or written as a new record."""
        self._unplaced[group, slot] = value
        self.identify(group, slot, checksum_of(value))

    def identify(self, group: GroupId, slot: Slot, checksum: int) -> bool:
        """Record the checksum of a live value, if it came from a snapshot without one. Return whether it was new."""
        table = self.tables[group]
        unknown = table.count(slot) > 0 and table.checksum(slot) == NO_CHECKSUM
        if unknown:
            table.identify(slot, checksum)
        return unknown

    def contradicts(self, group: GroupId, slot: Slot, value: Buffer) -> bool:
        """Return whether the slot's checksum shows that an intact value is not the chosen one."""
        return self.tables[group].checksum(slot) not in (NO_CHECKSUM, checksum_of(value))

    def restored(self, group: GroupId, slot: Slot, position: Position, length: int) -> None:
        """Record that a value is intact again at its old position."""
        self._unplaced.discard((group, slot))
        self.faulty[group].pop(slot, None)
        self.tables[group].put(slot, position, length)

    def readable(self, group: GroupId) -> Slot:
        """Return the slot up to which this node can supply all chosen slots, as values or a snapshot; -1 for all."""
        missing = [slot for slot in self.faulty[group] if slot > self.covered[group]]
        return Slot(min(missing) - 1) if missing else Slot(-1)

    def stored(self, record: LogRecord) -> None:
        """Record the new position of a moved value that a snapshot covers, if it is still live."""
        group, slot = record.group, record.slot
        table = self.tables[group]
        if slot > self._chosen[group] or not (table.count(slot) or self._uncounted_holds):
            return
        if isinstance(record, FaultyRecord):
            self._lose(group, slot, Faulty(record.position, record.length, Ballot(0)))
        else:
            self.faulty[group].pop(slot, None)
            table.put(slot, record.position, len(record.payload))

    def applied(self, group: GroupId, slot: Slot, value: Buffer, batches: int, dropped: Sequence[Dropped]) -> None:
        """Count references after applying ``slot``: ``batches`` of it entered an index, and ``dropped`` left one."""
        if batches:
            self.tables[group].hold(slot, batches, checksum_of(value))
        if dropped:
            self._release(group, [part for part in dropped if not isinstance(part, Replaced)])
            if replaced := [part for part in dropped if isinstance(part, Replaced)]:
                self.replaced.append((group, slot, replaced))

    def _release(self, group: GroupId, dropped: Sequence[Dropped]) -> None:
        if group in self._pinned:
            self._pinned[group] += dropped
        else:
            self.uncounted.extend((group, part, -1) for part in dropped)

    def _release_replaced(self) -> None:
        """Release the batches whose new copies are durable here. Until then, a power loss may undo the replacement."""
        replaced, self.replaced = self.replaced, []
        for group, slot, dropped in replaced:
            if (group, slot) in self._unplaced or self.tables[group].position(slot) >= self._wal.synced_position:
                self.replaced.append((group, slot, dropped))
            else:
                self._release(group, dropped)

    def pin(self, group: GroupId) -> None:
        """Keep the group's values live until ``unpin``, even if they leave its index."""
        self._pinned.setdefault(group, [])

    def unpin(self, group: GroupId) -> None:
        self.uncounted.extend((group, part, -1) for part in self._pinned.pop(group, ()))

    def withheld(self, group: GroupId) -> list[Dropped]:
        """Return the batches that have left the group's index, and that a pin keeps."""
        if group not in self._pinned:
            return []
        return self._pinned[group] + [part for one, _, parts in self.replaced if one == group for part in parts]

    def withholds(self, group: GroupId) -> bool:
        """Return whether a pin keeps batches that could otherwise be freed."""
        return bool(self._pinned.get(group))

    def begin_from(
        self,
        group: GroupId,
        slot: Slot,
        index: Iterable[Dropped],
        votes: Mapping[Slot, Faulty] | None = None,
        *,
        known: Slot | None = None,
    ) -> None:
        """Reset the group to a snapshot taken at ``slot``.

        ``index`` is everything that the snapshot refers to. ``votes`` are this node's votes in the slots that it
        covers, possibly for other values. ``known`` is the chosen prefix, which may be higher if unreadable values kept
        this node from applying it.
        """
        self._chosen[group] = max(slot, known or slot)
        for values in (self._placed, self._unplaced):
            for key in [(owner, number) for owner, number in values if owner == group and number <= slot]:
                del values[key]
        for gone in [gone for gone in self.faulty[group] if gone <= slot]:
            del self.faulty[group][gone]
        self._pinned.pop(group, None)
        self.replaced = [(owner, last, parts) for owner, last, parts in self.replaced if owner != group]
        self.uncounted = deque((owner, part, sign) for owner, part, sign in self.uncounted if owner != group)
        self.uncounted.extend((group, part, 1) for part in index)
        self._uncounted_holds = sum(1 for _, _, sign in self.uncounted if sign > 0)
        self.tables[group].release_all()
        for voted, vote in (votes or {}).items():
            self._voted(group, voted, vote)

    def cut(self, group: GroupId, slot: Slot) -> None:
        """Discard the chosen slots after ``slot``. None of them has been applied."""
        for gone in range(slot + 1, self._chosen[group] + 1):
            self._unplaced.discard((group, Slot(gone)))
            self.faulty[group].pop(Slot(gone), None)
            self.tables[group].put(Slot(gone), NOWHERE, 0)
            self.tables[group].identify(Slot(gone), NO_CHECKSUM)
            self.tail.discard(group, Slot(gone))
        for key, placed in list(self._placed.items()):
            if key[0] == group and isinstance(placed, FaultyRecord):
                del self._placed[key]
        self._chosen[group] = min(self._chosen[group], slot)

    @property
    def counting(self) -> bool:
        """Whether some live values may not be counted yet."""
        return self._uncounted_holds > 0

    def recount(self, batches_max: int) -> bool:
        """Process pending reference changes in order, for at most ``batches_max`` batches.

        Return whether more remain.
        """
        if self.replaced:
            self._release_replaced()
        while self.uncounted and batches_max > 0:
            group, (block, start, stop), sign = self.uncounted.popleft()
            until = min(stop, start + batches_max)
            if until < stop:
                self.uncounted.appendleft((group, Dropped(block, until, stop), sign))
            elif sign > 0:
                self._uncounted_holds -= 1
            batches_max -= until - start
            table, faulty = self.tables[group], self.faulty[group]
            for at, count in Counter(block.slots[start:until]).items():
                slot = Slot(block.slot + at)
                if slot >= FIRST_OBJECT:
                    if sign < 0:
                        self.objects.dropped(group, slot)
                        self.dropped_objects.append((group, slot))
                elif sign > 0:
                    table.hold(slot, count)
                else:
                    table.release(slot, count)
                    if slot in faulty:
                        self.forget_unneeded(group, slot)
        return bool(self.uncounted)

    def unplaced(self, group: GroupId, last: Slot) -> bool:
        """Return whether a chosen value up to slot ``last`` is not on disk yet."""
        return any(owner == group and slot <= last for owner, slot in self._unplaced)

    def is_being_written(self, group: GroupId, slot: Slot) -> bool:
        """Return whether a chosen value is held in memory until it reaches the disk."""
        return (group, slot) in self._unplaced

    @property
    def unwritten_bytes(self) -> int:
        """The size of the chosen values that are not on disk yet."""
        return self._unplaced.bytes

    @property
    def missing_count(self) -> int:
        """The number of live values that are neither on disk nor being written."""
        return max(0, sum(table.missing for table in self.tables) - len(self._unplaced))

    def is_local(self, group: GroupId, slot: Slot) -> bool:
        """Return whether this node has the value of a chosen slot, as far as it knows."""
        return self.in_memory(group, slot) is not None or self.space.holds(self.tables[group].position(slot))

    def length(self, group: GroupId, slot: Slot) -> int:
        """Return the size of a local value in bytes, or 0 if unknown."""
        value = self.in_memory(group, slot)
        return self.tables[group].length(slot) if value is None else len(value)

    def in_memory(self, group: GroupId, slot: Slot) -> Buffer | None:
        value = self.tail.get(group, slot)
        if value is None and self._unplaced:
            value = self._unplaced.get((group, slot))
        return value

    def read(self, group: GroupId, slot: Slot, done: Done) -> Buffer | CorgiError | None:
        """Return the value if it is in memory, or an error if it has been freed. Else return None and call ``done``
        later.

        A damaged value is first fetched from a peer, and an object from the object store.
        """
        if slot >= FIRST_OBJECT:
            return self.objects.read(group, slot, self._bind(done))

        def mended(found: bytes | CorgiError) -> None:
            if isinstance(found, CorgiError) and found.code != "closed":
                self._mend(group, slot, done)
            else:
                done(found)

        value = self.read_here(group, slot, mended)
        if value is None:
            done = self._bind(done)  # for ``mended``; a value in memory does not pay for this
        elif isinstance(value, CorgiError) and slot in self.faulty[group]:
            self._mend(group, slot, self._bind(done))
            return None
        return value

    def read_here(self, group: GroupId, slot: Slot, done: Done) -> Buffer | CorgiError | None:
        """Like ``read``, but a damaged value yields "record-damaged", now or later, instead of waiting for a peer."""
        value = self.in_memory(group, slot)
        if value is not None:
            return value
        if slot in self.faulty[group]:
            return CorgiError("record-damaged", f"the value of slot {slot} of group {group} is damaged on this node")
        position = self.tables[group].position(slot)
        length = self.tables[group].length(slot)
        if not self.space.holds(position):
            if self.tables[group].count(slot):
                self.absent(group, slot)
            return CorgiError("record-damaged", f"the value of slot {slot} of group {group} is not on this node")

        self._wal.read(position, length, lambda found: done(self._checked(group, slot, position, found)))
        return None

    def read_cached(self, group: GroupId, slot: Slot) -> Buffer | None:
        """Return a verified value from the page cache, or None if the caller must use ``read``.

        That includes values in memory, and damaged ones, which ``read`` then reports and repairs.
        """
        if self.in_memory(group, slot) is not None or slot in self.faulty[group]:
            return None
        table = self.tables[group]
        position = table.position(slot)
        value = self._wal.read_cached(position, table.length(slot)) if self.space.holds(position) else None
        if value is not None:
            try:
                check_value(value)
            except CorgiError:
                return None
        return value

    def read_many(
        self, group: GroupId, slots: Sequence[Slot], done: Callable[[list[Buffer | CorgiError]], None]
    ) -> None:
        """Like ``read_here`` for several slots, at a much lower cost.

        ``done`` is called once, now or later, in order.
        """
        found: list[Buffer | CorgiError] = []
        at: list[int] = []  # indexes in ``slots`` of the values to read from disk
        extents: list[tuple[Position, int]] = []
        table = self.tables[group]
        missing = CorgiError("record-damaged", f"a value of group {group} cannot be read on this node")
        for number, slot in enumerate(slots):
            value = self.in_memory(group, slot)
            if value is None and self.space.holds(position := table.position(slot)):
                at.append(number)
                extents.append((position, table.length(slot)))
            found.append(missing if value is None else value)

        def read(values: list[bytes | CorgiError]) -> None:
            for number, (position, _), value in zip(at, extents, values, strict=True):
                found[number] = self._checked(group, slots[number], position, value)
            done(found)

        if at:
            done = self._bind(done)
            self._wal.read_many(extents, read)
        else:
            done(found)

    def _checked(self, group: GroupId, slot: Slot, position: Position, found: bytes | CorgiError) -> bytes | CorgiError:
        """Verify a value read from disk, and record it as damaged if it fails."""
        if not isinstance(found, CorgiError):
            try:
                check_value(found)
            except CorgiError as error:
                found = CorgiError("record-damaged", f"slot {slot} of group {group}: {error.message}")
        if isinstance(found, CorgiError) and found.code == "record-damaged":
            self.damaged(group, slot, position)
        return found

    def damaged(self, group: GroupId, slot: Slot, position: Position) -> None:
        """Record that the bytes at ``position`` are corrupt, unless the value has moved since."""
        table = self.tables[group]
        if table.position(slot) != position:
            return
        self._lose(group, slot, Faulty(position, table.length(slot), Ballot(0)))
        if not self.forget_unneeded(group, slot):
            self._mend(group, slot, None)

    def forget_unneeded(self, group: GroupId, slot: Slot) -> bool:
        """Forget a faulty value that can no longer be requested. Return whether the slot is now not faulty.

        That applies if no index refers to it and a restart begins after it, as if its segment had been deleted. Peers
        may have deleted it too, and nothing is lost if no node has it: a peer that needs the slot is offered a
        snapshot.
        """
        if slot <= self.covered[group] and not self.counting and not self.tables[group].count(slot):
            self.faulty[group].pop(slot, None)
        return slot not in self.faulty[group]

    def give_up_vote(self, group: GroupId, slot: Slot) -> None:
        """Forget the vote that was kept in place of a chosen value, because no node can confirm it."""
        faulty = self.faulty[group].get(slot)
        if faulty is not None and not faulty.proven:
            self._lose(group, slot, Faulty(NOWHERE, faulty.length, Ballot(0)))

    def absent(self, group: GroupId, slot: Slot) -> None:
        """Start fetching a value that an index refers to but this node lacks."""
        self._lose(group, slot, Faulty(NOWHERE, self.tables[group].length(slot), Ballot(0)))
        self._mend(group, slot, None)

    def _voted(self, group: GroupId, slot: Slot, vote: Faulty) -> None:
        """Keep a vote in a slot whose chosen value a snapshot refers to but this node lacks.

        The vote may be one of the last copies, so it is kept until a peer's value shows whether it is.
        """
        known, table = self.faulty[group].get(slot), self.tables[group]
        if slot > self.covered[group] or table.position(slot) >= 0 or (group, slot) in self._unplaced:
            return
        if vote.length == table.length(slot) and (known is None or known.position < 0 or not known.proven):
            self._lose(group, slot, vote)
            if not self.forget_unneeded(group, slot):
                self._mend(group, slot, None)

    def _lose(self, group: GroupId, slot: Slot, faulty: Faulty) -> None:
        self.faulty[group][slot] = faulty
        self.tables[group].put(slot, NOWHERE, faulty.length)
