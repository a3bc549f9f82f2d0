"""One compacted partition on a ``OneNode``, with transactions, trims and compaction passes under the test's control."""

from dataclasses import replace
from random import Random
from typing import NamedTuple

from chunk_commands import chunk_command
from corgi.base import levels
from corgi.base.batches.batch import ATTRIBUTE_CONTROL, parse_header
from corgi.base.cluster.command import CommandKind, encode_append
from corgi.base.ids import Offset
from corgi.base.records import decode_batch, encode_batch, restamped
from corgi.broker.topics.compaction import Compaction
from corgi.core.state.atomic.transaction_rules import encode_marker, encode_transaction_open
from corgi.core.state.commands import encode_feature_level, encode_log_start
from corgi.core.state.partitions.chunking import chunkable_count
from one_node import OneNode

RETENTION_S = 10.0
CONFIG = {"cleanup": "compact", "min_cleanable_dirty_ratio": "0", "delete_retention_ms": "10000"}
Write = tuple[bytes, bytes | None] | tuple[bytes, bytes | None, int]  # key, value, and optionally a timestamp


class Stored(NamedTuple):
    """A stored record. ``key`` and ``value`` are None for a transaction marker."""

    offset: int
    key: bytes | None
    value: bytes | None
    timestamp: int


class Partition:
    """Partition 0 of the topic "t". ``committed`` has the key and value of every committed record, by offset."""

    def __init__(self, node: OneNode | None = None, level: int = levels.NEWEST) -> None:
        self.node = node = node or OneNode(groups=1)
        node.options = replace(node.options, compaction_bytes_min=1)
        self.topic = node.create("t", config=CONFIG)
        self.log = node.log(self.topic, 0)
        self.group = node.groups[node.group_of(self.topic, 0)]
        self.committed: dict[int, tuple[bytes, bytes | None]] = {}
        self.open: dict[int, dict[int, tuple[bytes, bytes | None]]] = {}  # by producer
        self._numbers: dict[int, int] = {}
        self._sequences: dict[int, int] = {}
        if level < levels.SERVED:
            self.group.machine.level = level  # as in the log of an earlier release
        self.raise_level(level)

    def run(self, kind: CommandKind, body: bytes) -> int:
        """Apply a command, and return its error number."""
        (outcome,) = self.node.apply(self.group, [self.node.command(kind, body)])
        self.node.requests.applied(self.group)
        return outcome.error

    def raise_level(self, level: int) -> None:
        assert not self.run(CommandKind.FEATURE_LEVEL, encode_feature_level(level))

    def put(self, *writes: Write, producer: int = 0) -> None:
        """Append one batch; with ``producer``, in that producer's transaction."""
        batch = encode_batch([(key, value, (), *(time or [self.node.wall_ms()])) for key, value, *time in writes])
        if producer:
            if producer not in self.open:
                self.open[producer] = {}
                number = self._numbers[producer] = self._numbers.get(producer, 0) + 1
                self.run(CommandKind.TRANSACTION_OPEN, encode_transaction_open(producer, 0, number, [(self.topic, 0)]))
            sequence = self._sequences.get(producer, 0)
            self._sequences[producer] = sequence + len(writes)
            batch = bytes(restamped(batch, producer, 0, sequence, transactional=True))
        made = {offset: write[:2] for offset, write in enumerate(writes, self.log.end)}
        (self.open[producer] if producer else self.committed).update(made)
        self.append(batch)

    def append(self, batch: bytes) -> None:
        assert not self.run(CommandKind.DATA, encode_append(self.topic, 0, batch))

    def end(self, producer: int, *, commit: bool, time_ms: int | None = None) -> None:
        made = self.open.pop(producer)
        self.committed.update(made if commit else {})
        time_ms = self.node.wall_ms() if time_ms is None else time_ms
        assert not self.run(
            CommandKind.MARKER, encode_marker(producer, 0, self._numbers[producer], time_ms, commit=commit)
        )

    def trim(self, offset: int) -> None:
        assert not self.run(CommandKind.LOG_START, encode_log_start([(self.topic, 0, Offset(offset))]))

    def compact(self, after_s: float = 0.0, turns: int = 1000) -> Compaction:
        """Let time pass, and run a new leader's pass if one is due. With few ``turns`` it is left unfinished."""
        self.node.time += after_s
        driver = Compaction(self.node, self.node.read_value)  # type: ignore[arg-type]
        for _ in range(2):  # the first call lists the partitions
            self.node.time += 1.0
            driver.advance(self.node.time)
        self.resume(driver, turns)
        return driver

    def resume(self, driver: Compaction, turns: int = 1000) -> None:
        for _ in range(turns):
            if driver.busy:
                driver.step()
                self.node.turn()

    def merge(self, random: Random) -> None:
        """Merge some entries into a chunk, if any may be."""
        if count := chunkable_count(self.log):
            i = random.randrange(count)
            body = chunk_command(
                self.log, i, random.randint(i + 1, count), lambda slot: self.node.slots[self.group.id, slot]
            )
            assert not self.run(CommandKind.CHUNKED, body)

    def stored(self) -> list[Stored]:
        """Return all records from the log start on, including aborted ones and markers."""
        found = []
        for indexed in map(self.log.entry, range(self.log.count)):
            stored = self.node.slots[self.group.id, indexed.slot]
            for entry in indexed.batches(stored):
                batch = bytes(entry.data(stored))
                header = parse_header(batch)
                for one in decode_batch(batch):
                    key, value = (None, None) if header.attributes & ATTRIBUTE_CONTROL else (one.key, one.value)
                    found.append(Stored(entry.base_offset + one.offset - header.base_offset, key, value, one.timestamp))
        return [one for one in found if one.offset >= self.log.start]

    def offsets(self) -> list[int]:
        return [one.offset for one in self.stored()]

    @property
    def stable(self) -> int:
        return min([min(made) for made in self.open.values()], default=self.log.end)

    def act(self, random: Random) -> None:
        """Write, end a transaction or compact, at random. Timestamps are unordered."""
        step = random.random()
        if step < 0.55:
            writes: list[Write] = [
                (b"%d" % random.randrange(4), random.choice([None, b"%d" % self.log.end]), random.randrange(40))
                for _ in range(random.choice([1, 1, 3]))
            ]
            self.put(*writes, producer=random.randrange(3))
        elif step < 0.8 and self.open:
            self.end(random.choice(list(self.open)), commit=random.random() < 0.6, time_ms=random.randrange(40))
        else:
            self.compact(random.choice([0.0, RETENTION_S]))
