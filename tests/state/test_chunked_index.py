"""The index with chunks, compared with a plain list of batches, and the CHUNKED command."""

from collections import Counter
from random import Random

import pytest
from state_values import TOPIC

from chunked_log import ChunkedLog
from corgi.base import errors
from corgi.base.batches.chunks import Provenance, directory_of
from corgi.base.cluster.command import CommandKind
from corgi.core.delivery.committed import gather_for_reader
from corgi.core.delivery.values import Values
from corgi.core.state.atomic.partition_transactions import PartitionTransactions
from corgi.core.state.fingerprint import fingerprint
from corgi.core.state.machine import Machine
from corgi.core.state.partitions import blocks, index
from corgi.core.state.snapshots.snapshot import Capture
from corgi.core.state.snapshots.snapshot_restore import Restorer
from effort import cases


def filled(count, level=5):
    world = ChunkedLog(level)
    for number in range(count):
        world.publish(time_ms=1000 * number)
    return world


def restored(machine):
    restorer = Restorer(machine.group, machine.groups)
    for kind, parts in Capture(machine).sections():
        restorer.take(kind, memoryview(b"".join(parts)))
    restorer.finish()
    twin = Machine(machine.group, machine.groups)
    restorer.adopt_into(twin)
    return twin


def read_all(world, offset, bytes_max, batches_max):
    """Return the batches that a consumer receives from ``offset`` on."""
    values = Values(lambda _group, slot, _done: world.values[slot], lambda _group, _slot: 0)
    batches, hint = [], -1
    while offset < world.log.end:
        limits = {"bytes_max": bytes_max, "batches_max": batches_max, "hint": hint}
        got = gather_for_reader(world.log, 0, offset, values=values, waiter=None, urgent=True, committed=True, **limits)
        data = b"".join(got.buffers)
        assert got.size == len(data) == sum(got.lengths)
        assert got.size <= bytes_max or len(got.lengths) == 1
        for length in got.lengths:
            batches.append(data[:length])
            data = data[length:]
        offset, hint = got.next_offset, got.next_index
    return batches


def compare(world, chance):
    log, retained = world.log, world.retained()
    singles = [one for entry in world.entries() for one in entry.batches(world.values[entry.slot], log.start)]
    assert [(one.base_offset, one.end_offset, one.max_timestamp) for one in singles] == [one[:3] for one in retained]
    assert log.bytes == sum(entry.length for entry in world.entries())
    if not retained:
        return
    offset = chance.randrange(log.start, log.end)
    expected = [one.served for one in retained if one.end > offset]
    assert read_all(world, offset, chance.choice((1, 300, 10**6)), chance.choice((1, 3, 512))) == expected
    wanted = chance.choice(retained)
    entry = log.entry(log.find_slot(wanted.slot))
    assert entry.base_offset <= wanted.offset < entry.end_offset
    first = next(one for one in retained if one.time_ms >= wanted.time_ms)
    entry = log.entry(log.find_time(wanted.time_ms))
    assert entry.base_offset <= first.offset < entry.end_offset


@pytest.mark.long
@pytest.mark.parametrize("filtered", [False, True])
@pytest.mark.parametrize("seed", range(cases(12)))
def test_chunks_change_nothing_that_readers_see(seed, filtered, monkeypatch):
    chance = Random(seed)
    monkeypatch.setattr(blocks, "BLOCK_BATCHES", chance.choice((2, 5, 2048)))
    monkeypatch.setattr(index, "BLOCK_BATCHES", blocks.BLOCK_BATCHES)
    world, held = ChunkedLog(), Counter()
    if filtered:
        world.log.transactions = PartitionTransactions()
    for step in range(200):
        log, choice = world.log, chance.random()
        if choice < 0.7 or log.count < 3:
            world.publish(chance.choice((1, 1, 4)), step * 10 + chance.randrange(50), chance.randrange(100))
        elif choice < 0.9:
            i = chance.randrange(log.count - 2)
            world.merge(i, chance.randint(i + 1, min(i + 12, log.count - 1)))
        elif choice < 0.95:
            world.trim(min(log.end, log.start + chance.randrange(12)))
        else:
            world.change_leader()
        held[world.machine.applied] += world.machine.stored
        for block, start, stop in world.machine.take_dropped():
            held.subtract(block.slot + slot for slot in block.slots[start:stop])
        if not step % 10:
            compare(world, chance)
    assert +held == Counter(entry.slot for entry in world.entries())
    assert not -held
    if not filtered:
        assert fingerprint(restored(world.machine)) == fingerprint(world.machine)


def test_chunk_keeps_the_slot_and_the_node_of_each_batch_through_a_second_merge():
    world = filled(9)
    world.merge(0, 4)
    world.merge(0, 5)
    [chunk, _] = world.entries()
    directory = chunk.directory(world.values[chunk.slot])
    assert [directory.provenance(number) for number in range(8)] == [
        Provenance(one.slot, 1) for one in world.batches[:8]
    ]


def test_snapshot_in_progress_keeps_the_entries_that_a_chunk_replaces():
    world = filled(6)
    before, frozen = world.entries(), world.log.freeze()
    world.merge(0, 5)
    world.log.become(frozen)
    assert world.entries() == before


@pytest.mark.parametrize(
    ("interference", "error"),
    [
        (lambda world: world.merge(1, 3), errors.UNSETTLED),
        (lambda world: world.trim(1), errors.UNSETTLED),
        (lambda world: world.trim(6), errors.UNSETTLED),
        (lambda world: world.publish(), errors.OK),
    ],
)
def test_outdated_chunk_is_refused(interference, error):
    world = filled(6)
    body = world.chunk_command(0, 4)
    interference(world)
    before = world.entries()
    assert world.run(CommandKind.CHUNKED, body).error == error
    assert (world.entries() == before) == bool(error)


def test_chunk_never_holds_the_newest_batch_or_the_last_stable_one():
    world = filled(6)
    assert world.run(CommandKind.CHUNKED, world.chunk_command(0, 6)).error
    world.log.transactions = PartitionTransactions()
    world.log.transactions.open[7] = 4
    assert world.run(CommandKind.CHUNKED, world.chunk_command(0, 4)).error
    world.merge(0, 3)


def test_chunk_of_other_batches_is_refused():
    world, other = filled(6), ChunkedLog()
    for _ in range(6):
        other.publish(size=11)
    assert world.run(CommandKind.CHUNKED, other.chunk_command(0, 4)).error == errors.CORRUPT_BATCH


def test_chunks_need_their_feature_level():
    world = filled(6, level=4)
    assert (
        world.run(CommandKind.CHUNKED, world.chunk_command(0, 4)).error == errors.BY_CODE["unsupported-version"].number
    )


def test_truncated_or_altered_command_never_raises():
    world = filled(6)
    body = world.chunk_command(0, 2)
    for size in range(len(body)):
        assert world.run(CommandKind.CHUNKED, body[:size]).error
    assert directory_of(body[16:]) is not None
    for at in range(len(body)):
        twin = filled(3)
        twin.run(CommandKind.CHUNKED, body[:at] + bytes([body[at] ^ 0x80]) + body[at + 1 :])
        assert twin.machine.partitions[TOPIC, 0].end == 3


def test_size_limit_never_drops_a_chunk_that_is_partly_needed():
    world = filled(11)
    size = world.log.entry(0).length
    world.merge(0, 5)
    world.merge(1, 6)
    assert [world.log.excess(count * size) for count in (11, 7, 6, 2, 1)] == [0, 0, 5, 5, 10]


def test_timestamp_inside_a_chunk_is_interpolated():
    world = filled(101)
    world.merge(0, 100)
    assert [world.log.timestamp_near(offset) for offset in (0, 50, 100)] == [
        0,
        pytest.approx(50_000, rel=0.02),
        100_000,
    ]


def test_trim_inside_the_first_chunk_forgets_aborted_transactions():
    world = filled(8)
    world.log.transactions = PartitionTransactions([(7, 1, 2), (7, 4, 5)])
    world.merge(0, 6)
    world.trim(3)
    assert world.log.transactions.aborted() == [(7, 4, 5)]
