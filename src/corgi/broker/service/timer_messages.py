"""Reading the messages of pending timers from a Paxos group's `__delay`."""

from collections.abc import Iterable

from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import DELAY
from corgi.base.records import read_batch
from corgi.broker.service.host import PaxosGroup
from corgi.core.delivery.values import Values, Waiter
from corgi.core.state.delays.timer_parts import SplitBatch, whole_id_of
from corgi.core.state.delays.timer_table import Timer
from corgi.core.state.delays.timers import message_of


class TimerMessages:
    """Keeps the batch that was decoded last, because consecutive timers often share one.

    Attributes:
        decoded_bytes: The size of all batches that were decoded.
    """

    __slots__ = ("_group", "_messages", "_offsets", "_split", "_split_id", "_values", "_waiter", "decoded_bytes")

    def __init__(self, group: PaxosGroup, values: Values, waiter: Waiter) -> None:
        self._group = group
        self._values = values
        self._waiter = waiter
        self._offsets = range(0)
        self._messages: dict[bytes | None, bytes | None] = {}
        self._split_id = b""
        self._split: SplitBatch | None = None
        self.decoded_bytes = 0

    def read(self, id_: bytes, timer: Timer) -> Buffer | CorgiError | None:
        """Return a pending timer's batch, or None while it is being read. It is empty if its record is missing."""
        if timer.offset not in self._offsets:
            log = self._group.machine.partitions[DELAY, int(self._group.id)]
            entry = log.entry(log.find(timer.offset))
            value = self._values.get(self._group.id, entry.slot, self._waiter, urgent=False, pinned=False)
            if value is None or isinstance(value, CorgiError):
                return value
            records = read_batch(memoryview(value)[entry.at : entry.at + entry.length], checked=True)
            self._offsets = range(entry.base_offset, entry.base_offset + entry.records)
            self._messages = {record.key: record.value for record in records}
            self.decoded_bytes += entry.length
        record = self._messages.get(id_)
        return self._part(id_) if record is None else message_of(record)

    def _part(self, id_: bytes) -> bytes:
        """Return the batch of a timer that has no record of its own."""
        whole_id = whole_id_of(id_)
        record = self._messages.get(whole_id)
        if record is None:
            return b""
        if self._split is None or whole_id != self._split_id:
            self._split_id = whole_id
            self._split = SplitBatch(message_of(record))
            self.decoded_bytes += len(record)
        return self._split.batch_of(id_)

    def read_ahead(self, ids: Iterable[bytes]) -> None:
        """Start reading the values of these timers, which may be anywhere in the log."""
        machine = self._group.machine
        log = machine.partitions[DELAY, int(self._group.id)]
        timers = filter(None, map(machine.timers.by_id.get, ids))
        self._values.ahead(self._group.id, dict.fromkeys([log.entry(log.find(one.offset)).slot for one in timers]))
