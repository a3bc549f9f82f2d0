"""Retention of partitions with gaps in their offsets, and of messages without a timestamp."""

import pytest

from corgi.base import levels
from corgi.base.batches.batch import LENGTH_OVERHEAD, PREFIX
from corgi.base.batches.chunks import ChunkBuilder, Provenance
from corgi.base.cluster.command import CommandKind
from corgi.base.ids import Offset
from corgi.base.mirroring.mirrors import CopiedCursor, MirrorEntry
from corgi.base.records import encode_batch
from corgi.broker.service.boundaries import Boundaries
from corgi.broker.topics.retention import Retention
from corgi.core.state.commands import encode_log_start, encode_partition_open
from corgi.core.state.mirroring.mirrored import encode_mirrored
from corgi.core.state.partitions.chunking import encode_chunked
from corgi.mirror.batches import empty_batch
from one_node import OneNode, produce_of

OLD, NONE, NOW = 1000, -1, None
KEPT = {"retention_ms": "5000"}


class Partition:
    """A partition with a retention of five seconds."""

    def __init__(self, level: levels.Level = levels.NEWEST, **settings: str) -> None:
        self.node = node = OneNode(groups=1)
        self.group = node.groups[0]
        self.settings = KEPT | settings
        self.topic = node.create(config=self.settings)
        self.group.machine.level = level  # also a level below SERVED, as in the log of an earlier release
        self.log = node.log(self.topic, 0)
        self.retention = Retention(node, node.timekeeper.deletion_ms, Boundaries(node, node.read_value))  # type: ignore[arg-type]

    def batch(self, time_ms: int | None, offset: int = 0) -> bytearray:
        batch = bytearray(encode_batch([(None, b"v", (), time_ms or self.node.wall_ms())]))
        PREFIX.pack_into(batch, 0, offset, len(batch) - LENGTH_OVERHEAD, -1)
        return batch

    def publish(self, *times_ms: int | None) -> None:
        for time_ms in times_ms:
            self.node.client().call(*produce_of(2, (self.topic, 0, bytes(self.batch(time_ms)))))

    def run(self, kind: CommandKind, body: bytes) -> None:
        assert not self.node.apply(self.group, [self.node.command(kind, body)])[0].error

    def promote(self, *batches: bytearray, committed: int = 0) -> None:
        data, cursors = b"".join(batches), (CopiedCursor("g", 0, committed),)
        entry = MirrorEntry(self.topic, 0, 0, len(data), round=0, cursors=cursors)
        self.run(CommandKind.MIRRORED, encode_mirrored([entry], data))
        settings = self.settings | {"mirror": "promoted"}
        self.run(CommandKind.PARTITION_OPEN, encode_partition_open(self.topic, [0], self.log.version + 1, settings))

    def merge(self) -> None:
        """Replace all batches but the newest with a chunk."""
        builder = ChunkBuilder()
        for entry in map(self.log.entry, range(self.log.count - 1)):
            batch = bytearray(entry.data(self.node.slots[0, entry.slot]))
            PREFIX.pack_into(batch, 0, entry.base_offset, len(batch) - LENGTH_OVERHEAD, entry.epoch)
            builder.add(batch, entry.base_offset, entry.end_offset, entry.max_timestamp, Provenance(entry.slot, 1))
        self.run(CommandKind.CHUNKED, encode_chunked(self.topic, 0, self.log.cleaned.commands, builder.build()))
        assert self.log.entry(0).chunk

    def start_after(self, seconds: int) -> int:
        for _ in range(seconds):
            self.node.wait(1.0)
            self.retention.advance(self.node.now())
            self.node.turns()
        return int(self.log.start)


@pytest.mark.parametrize("level", [levels.MIRRORS, levels.NEWEST])
@pytest.mark.parametrize("queues", ["false", "true"])
def test_start_stays_in_a_leading_gap(level: levels.Level, queues: str) -> None:
    one = Partition(level, mirror="following", queues=queues)
    one.promote(one.batch(NOW, 6))
    assert (one.start_after(3), one.start_after(4)) == (0, 7)


def test_start_stops_before_an_offset_in_a_gap() -> None:
    one = Partition(mirror="following")
    one.promote(one.batch(OLD, 0), one.batch(OLD, 1), one.batch(NOW, 6), committed=2)
    assert one.start_after(3) == 2


@pytest.mark.parametrize("chunked", [False, True])
@pytest.mark.parametrize("fresh", [1, 2])
def test_empty_batches_expire_with_the_next_message(chunked: bool, fresh: int) -> None:
    one = Partition(mirror="following")
    messages = [one.batch(NOW, 8 + n) for n in range(fresh)]
    one.promote(one.batch(OLD, 0), empty_batch(3), empty_batch(6), *messages)
    if chunked:
        one.merge()
    assert (one.start_after(4), one.start_after(4)) == (1, 8 + fresh)


@pytest.mark.parametrize(("level", "start"), [(levels.MIRRORS, 6), (levels.NEWEST, 3)])
def test_trim_into_a_gap_is_exact_from_level_5(level: levels.Level, start: int) -> None:
    one = Partition(level, mirror="following")
    one.promote(one.batch(NOW, 0), one.batch(NOW, 6))
    one.run(CommandKind.LOG_START, encode_log_start([(one.topic, 0, Offset(3))]))
    assert one.log.start == start


def test_untimed_messages_age_from_their_arrival() -> None:
    one = Partition()
    one.publish(NONE, NONE)
    assert (one.start_after(4), one.start_after(4)) == (0, 2)


def test_untimed_message_is_not_as_old_as_its_predecessor() -> None:
    one = Partition()
    one.publish(OLD, NONE)
    assert (one.start_after(4), one.start_after(4)) == (1, 2)


def test_copied_untimed_message_is_not_as_old_as_its_predecessor() -> None:
    one = Partition(mirror="following")
    one.promote(one.batch(OLD, 0), one.batch(NONE, 1))
    assert (one.start_after(4), one.start_after(4)) == (1, 2)


@pytest.mark.parametrize("last", [NONE, OLD, NOW])
def test_untimed_messages_in_a_chunk_age_one_by_one(last: int | None) -> None:
    one = Partition()
    one.publish(NONE, NONE)
    assert one.start_after(4) == 0
    one.publish(NONE, last, last)
    one.merge()
    assert (one.start_after(4), one.start_after(5)) == (2, 5)


def test_cached_directory_does_not_keep_its_partition_alive() -> None:
    one = Partition()
    one.publish(OLD, NOW, NOW)
    one.merge()
    assert one.start_after(3) == 1
    [key] = one.retention._boundaries._cache
    assert one.log not in key
