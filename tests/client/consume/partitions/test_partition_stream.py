"""The messages that a consumer reads from a partition that it shares by key with other consumers."""

from types import SimpleNamespace
from typing import Any, cast

import pytest

from corgi.base.batches.batch import PREFIX_BYTES, patched_prefix
from corgi.base.ids import Offset, TopicId
from corgi.base.records import encode_batch
from corgi.base.topics.murmur2 import slice_of
from corgi.client.consume.partitions.group_member import GroupMember
from corgi.client.consume.partitions.partition_stream import PartitionStream
from corgi.client.consume.partitions.streams import Streams
from corgi.client.consume.partitions.units import AssignedUnit, UnitState
from corgi.client.core.slices import SLICES_SHARED
from corgi.client.core.subscriber import Delivery, Start
from corgi.client.transport.shell import Shell

MINE, OTHERS = b"k1", b"k2"
SLICE = slice_of(MINE, 0, SLICES_SHARED)
assert slice_of(OTHERS, 0, SLICES_SHARED) != SLICE


def stream_of(keys: list[bytes]) -> tuple[PartitionStream, AssignedUnit]:
    """Return a stream with one batch for each of these keys, and its assigned unit."""
    deliveries = []
    for offset, key in enumerate(keys):
        batch = encode_batch([(key, b"v", [], 1)])
        placed = b"".join((patched_prefix(Offset(offset), len(batch), 0), batch[PREFIX_BYTES:]))
        deliveries.append(Delivery(0, memoryview(placed), Offset(offset), Offset(offset + 1), Offset(len(keys))))
    stream = PartitionStream(cast(Shell, None), "t", 0, SLICES_SHARED, lambda _: None)
    stream.subscription = cast(
        Any, SimpleNamespace(take=lambda: deliveries.pop(0) if deliveries else None, error=None, filter="", streams={})
    )
    unit = AssignedUnit(cast(Any, None), "t", (TopicId(1), 0, SLICE), 1, 0, "")
    unit.begin(0)
    stream.units[SLICE] = unit
    return stream, unit


def test_batches_of_other_slices_are_skipped() -> None:
    for open_max in (0, 10):
        stream, unit = stream_of([OTHERS, OTHERS, MINE, OTHERS])
        assert [message.offset for message in stream.take(open_max)] == [2]
        assert stream.take(open_max) == []
        assert unit.progress.position == 4


@pytest.mark.parametrize("open_max", [0, 10])
def test_new_unit_rewinds_a_stream_past_a_draining_unit(open_max: int) -> None:
    """Regression: the stream had passed that offset but was assumed to be at the other unit's, losing a message."""
    stream, going = stream_of([OTHERS, OTHERS])
    going.state = UnitState.DRAINING
    for _ in range(3):
        assert stream.take(open_max) == []
    assert going.progress.position == 0
    came = AssignedUnit(cast(Any, None), "t", (TopicId(1), 0, slice_of(OTHERS, 0, SLICES_SHARED)), 1, 0, "")
    came.committed = (1, ())
    came.begin(1)
    opened: list[Start] = []
    streams = object.__new__(Streams)
    streams._streams = {stream.key: stream}
    streams.open = lambda stream, start: opened.append(start)  # type: ignore[method-assign]
    streams.attach(came)
    assert opened == [Start("offset", 1)]


def test_seek_does_not_restart_a_draining_unit() -> None:
    stream, going = stream_of([MINE])
    going.state = UnitState.DRAINING
    streams = object.__new__(Streams)
    streams._streams = {stream.key: stream}
    streams.open = lambda stream, start: None  # type: ignore[method-assign]
    member = object.__new__(GroupMember)
    member.streams = streams
    member.seek("t", 0, 0)
    assert going.state is UnitState.DRAINING
