"""Workers: who takes messages of a partition, and how these get to them.

A worker is a job of the node's schedule like a subscription. It gets whole batches if every record is for it, and
otherwise batches that were cut out of the stored ones.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, NamedTuple

from corgi.base.batch import PREFIX_BYTES, patched_prefix
from corgi.base.command import Buffer
from corgi.base.errors import NOT_LEADER, CorgiError
from corgi.base.ids import GroupId, Offset, Slot
from corgi.base.limits import MIB
from corgi.base.ports import ClientSession
from corgi.base.records import OpenBatch
from corgi.broker.queues.dispatch import RUN_MAX, Queue
from corgi.delivery.limits import FRAME_BATCHES
from corgi.delivery.turns import Turn
from corgi.delivery.values import Waiter
from corgi.state.index import Entry, PartitionLog
from corgi.wire.queue_messages import Taken, WorkEnded

if TYPE_CHECKING:
    from corgi.broker.queues.partition import GroupWork, Partition

TAKEN_MAX = 500  # messages for one worker at once
LOOK = 5_000  # messages that are looked at in one turn: 1 ms
FIRST = 64  # messages that a reader of one queue gets at first; for each that it settled it gets one more at a time
OUT_BYTES_MAX = 4 * MIB  # in the hands of one worker, about, if it is more than one message
AHEAD_MESSAGES = 100  # for which values are read ahead
OPEN_BYTES_MAX = 16 * MIB  # of batches that are kept open


class Opened:
    """Stored batches of which only some records were taken: the others will be, soon."""

    def __init__(self) -> None:
        self._batches: OrderedDict[tuple[GroupId, Slot, int], OpenBatch] = OrderedDict()
        self._bytes = 0

    def cut(self, group: GroupId, entry: Entry, value: Buffer, offsets: Sequence[Offset]) -> bytes:
        """A batch of these records. Raises "corrupt-batch"."""
        key = group, entry.slot, entry.at
        opened = self._batches.get(key)
        if opened is None:
            opened = OpenBatch(bytes(memoryview(value)[entry.at : entry.at + entry.length]))
            if entry.records - len(offsets):
                self._batches[key] = opened
                self._bytes += opened.length
            while self._bytes > OPEN_BYTES_MAX:
                self._bytes -= self._batches.popitem(last=False)[1].length
        else:
            self._batches.move_to_end(key)
        return opened.pick([offset - entry.base_offset for offset in offsets])


class Session(NamedTuple):
    """What a client said of itself."""

    client: ClientSession
    number: int
    room: int
    silent_ms: int
    name: str  # under which the log tells of it, and perhaps of other workers of its client


class Worker:
    """One worker of a group at one partition. ``out``: what it has in hand; ``queue``: the only one it wants."""

    __slots__ = (
        "_given",
        "_size",
        "_taken",
        "_waiting",
        "at",
        "begun",
        "client",
        "ended",
        "name",
        "named_at",
        "out",
        "queue",
        "queued",
        "ready",
        "said",
    )

    def __init__(self, at: GroupWork, name: str, queue: int | None, said: Session) -> None:
        self.at = at
        self.name = name
        self.queue = queue
        self.said = said
        self.client = said.client
        self.out: dict[Offset, Queue] = {}
        self.begun: frozenset[Offset] = frozenset()  # orphans that it handles, as it has said
        self.ready = False  # the log tells of it
        self.named_at = 0.0  # in a sign of life, or it became ready then
        self.ended = False
        self.queued = False
        self._taken: list[Offset] = []  # and not sent yet
        self._given = 0
        self._size = 1.0  # of a message, as they were lately
        self._waiting = False  # for a value from the disk

    @property
    def urgent(self) -> bool:
        return True

    @property
    def run_max(self) -> int:
        return RUN_MAX

    def come_back(self, said: Session) -> None:
        """On another connection, perhaps; what was on its way there is lost."""
        self.said = said
        self.client = said.client
        self.ready = False  # what it is given now, it would not have told of
        self._taken = []

    def begins(self, offset: Offset) -> None:
        """It is about to handle an orphan."""
        self.begun = frozenset([offset, *[one for one in self.begun if one in self.out]])

    def end(self, error: int, text: str) -> None:
        """Give it nothing more, and tell it so."""
        if not self.ended:
            self.ended = True
            if not self.client.closed:
                self.client.push(WorkEnded(self.said.number, error, text), ())

    def ask_anew(self) -> None:
        """Have it attach again, and tell what it has in hand."""
        if not self.ended and not self.client.closed:
            self.client.push(WorkEnded(self.said.number, NOT_LEADER, "tell again what is in hand"), ())

    def value_ready(self) -> None:
        self._waiting = False
        if not self.ended:
            self.at.part.wake(self)

    def parked(self) -> None:
        """The client does not read."""

    def run(self, turn: Turn) -> bool:
        """Send the next messages; True if more can be sent at once."""
        if self.ended or not self.ready or self._waiting or self.client.closed:
            return False
        if self.at.absent:  # until these are back, or waited for no longer
            if self.queue is None:
                self.at.idle[self] = None
            return False
        self._taken = [offset for offset in self._taken if offset in self.out]  # others went back with one that failed
        if not self._taken:
            self._take()
        if self._taken:
            self._send(turn)
            return bool(self._taken) or self._room() > 0
        return False

    def _room(self) -> int:
        room = min(self.said.room, max(int(OUT_BYTES_MAX / self._size), 1))
        if self.queue is not None:
            room = min(room, FIRST + self._given - len(self.out))
        return room - len(self.out)

    def _take(self) -> None:
        dispatch, room = self.at.dispatch, min(self._room(), TAKEN_MAX)
        if room <= 0:
            return
        if self.queue is None and dispatch.lined < room and self.at.look():
            self.at.part.wake(self.at.part)
        self._taken = sorted(dispatch.take(self, room))
        if not self._taken and self.queue is None:
            self.at.idle[self] = None

    def _send(self, turn: Turn) -> None:
        tries = self.at.dispatch.settled.tries
        picked = pick(self.at, self._taken, self, turn.bytes)
        self._waiting = picked.waiting
        if picked.error is not None:
            self.end(picked.error.kind.number, picked.error.message)
        if picked.offsets:
            sent = picked.offsets
            failed = tuple([(offset, tries[offset].attempts) for offset in sent if offset in tries]) if tries else ()
            orphans = tuple([offset for offset, _ in failed if tries[offset].orphaned])
            self._given += len(sent)
            self._size += (picked.size / len(sent) - self._size) / 2
            turn.spend(len(picked.lengths) + FRAME_BATCHES, picked.size)
            self.client.push(Taken(self.said.number, tuple(picked.lengths), failed, orphans), picked.buffers)


class Picked:
    """Batches of messages that somebody gets, and nobody else's. ``waiting``: others are read from the disk first."""

    __slots__ = ("buffers", "error", "lengths", "offsets", "size", "waiting")

    def __init__(self) -> None:
        self.lengths: list[int] = []
        self.buffers: list[Buffer] = []
        self.offsets: list[Offset] = []
        self.size = 0
        self.waiting = False
        self.error: CorgiError | None = None


def pick(at: GroupWork, taken: list[Offset], waiter: Waiter, bytes_max: int) -> Picked:
    """Read the next of these messages, about ``bytes_max`` of them, and take them out of the list."""
    part, log = at.part, at.part.log
    picked = Picked()
    while taken and picked.size < bytes_max:
        offset = taken[0]
        i = log.find(offset)
        if i >= log.count or log.entry(i).base_offset > offset or offset < log.start:
            at.dispatch.done([offset])  # it was too old, and is not stored any more
            del taken[0]
            continue
        entry = log.entry(i)
        value = part.values.get(part.group, entry.slot, waiter, urgent=False, held=False)
        if value is None:
            picked.waiting = True
            part.values.ahead(part.group, _slots_after(log, taken, i, entry.slot))
            break
        count = 1
        while count < len(taken) and taken[count] < entry.base_offset + entry.records:
            count += 1
        some = taken[:count]
        try:
            if isinstance(value, CorgiError):
                raise value
            batch = _cut(part, entry, value, some)
        except CorgiError as error:
            picked.error = CorgiError(error.code, f"message {offset} cannot be read: {error.message}")
            break
        picked.buffers += batch
        picked.lengths.append(sum(map(len, batch)))
        picked.size += picked.lengths[-1]
        picked.offsets += some
        del taken[:count]
    return picked


def _slots_after(log: PartitionLog, taken: Sequence[Offset], i: int, slot: Slot) -> Iterator[Slot]:
    """Where the other messages lie, without those in this slot."""
    for offset in taken[:AHEAD_MESSAGES]:
        if i < log.count and offset >= log.entry(i).base_offset + log.entry(i).records:
            i = log.find(offset)
            if i < log.count and log.entry(i).slot != slot:
                slot = log.entry(i).slot
                yield slot


def _cut(part: Partition, entry: Entry, value: Buffer, offsets: Sequence[Offset]) -> list[Buffer]:
    rest: Buffer
    if len(offsets) == entry.records:
        rest = memoryview(value)[entry.at + PREFIX_BYTES : entry.at + entry.length]
    else:
        rest = memoryview(part.opened.cut(part.group, entry, value, offsets))[PREFIX_BYTES:]
    return [patched_prefix(entry.base_offset, PREFIX_BYTES + len(rest), entry.epoch), rest]
