"""A state machine with a clock, which can read its stored batches and restart from a snapshot."""

from snapshot_support import joined, restore
from state_values import TOPIC, Driver
from transaction_commands import code

from corgi.base import levels
from corgi.base.cluster.command import ANY_WRITER, CommandKind, encode_value
from corgi.base.ids import Slot
from corgi.core.state.commands import encode_feature_level, encode_partition_open
from corgi.core.state.fingerprint import fingerprint
from corgi.core.state.machine import Outcome
from corgi.core.state.partitions.index import PartitionLog
from corgi.core.state.snapshots.snapshot import Capture


class RestartingDriver(Driver):
    """Paxos group 3 with the partitions 0 and 1.

    Attributes:
        now_ms: The true time at which the next value is applied.
        step_ms: How far the leader's date is ahead of the true time.
    """

    def __init__(self, level: int = levels.NEWEST, **config: str) -> None:
        super().__init__()
        self.now_ms = self._applied_ms = 1_000
        self.step_ms = 0
        self._values: dict[int, bytes] = {}
        self.run(CommandKind.FEATURE_LEVEL, encode_feature_level(levels.Level(level)))
        self.run(CommandKind.PARTITION_OPEN, encode_partition_open(TOPIC, [0, 1], 1, config))

    def apply(self, *commands: bytes, timestamp_ms: int = 0) -> list[Outcome]:
        slot = Slot(self.machine.applied + 1)
        passed_ms, self._applied_ms = self.now_ms - self._applied_ms, self.now_ms
        self._values[slot] = encode_value(timestamp_ms or self.date_ms, commands, passed_ms, ANY_WRITER)
        return self.machine.apply(slot, self._values[slot])

    @property
    def date_ms(self) -> int:
        return self.now_ms + self.step_ms

    def code(self, kind: int, body: bytes) -> str:
        """Run a command, and return its error code or "ok"."""
        return code(self.run(kind, body).error)

    @property
    def log(self) -> PartitionLog:
        return self.machine.partitions[TOPIC, 0]

    def batches(self) -> list[tuple[int, bytes]]:
        """Return the base offset and the bytes of each batch in partition 0."""
        entries = map(self.log.entry, range(self.log.count))
        return [(one.base_offset, self._values[one.slot][one.at : one.at + one.length]) for one in entries]

    def restart(self) -> None:
        before = fingerprint(self.machine)
        self.machine = restore(joined(list(Capture(self.machine).sections())), group=3)
        assert fingerprint(self.machine) == before
