"""The checksums of the slot table, in memory and in snapshots."""

import pytest

from corgi.base import levels
from corgi.base.errors import CorgiError
from corgi.base.ids import Position, Slot
from corgi.base.levels import Level
from corgi.core.log.slots import BLOCK_SLOTS, NO_CHECKSUM, SlotTable
from corgi.core.log.snapshot import decode_run, encode_run, storable

SLOTS = [Slot(slot) for slot in (1, 7, BLOCK_SLOTS, 3 * BLOCK_SLOTS + 1)]


def filled() -> SlotTable:
    table = SlotTable()
    for slot in SLOTS:
        table.put(slot, Position(slot * 100), 50)
        table.hold(slot, 1, 2**32 - slot)
    return table


def bodies(table: SlotTable, level: Level) -> list[bytes]:
    return [b"".join(encode_run(run, level)[1:]) for run in table.runs(SLOTS[-1])]


def reloaded(table: SlotTable, level: Level, into: SlotTable) -> SlotTable:
    for body in bodies(table, level):
        into.load(decode_run(body))
    return into


@pytest.mark.parametrize("shrunk", [False, True])
def test_checksums_survive_moves_and_snapshots(shrunk: bool) -> None:
    table = filled()
    table.put(SLOTS[0], Position(-1), 50)
    if shrunk:
        table.forget(Position(2**40), SLOTS[-1])
    twin = reloaded(table, levels.VALUE_CHECKSUMS, SlotTable())
    assert [twin.checksum(slot) for slot in SLOTS] == [2**32 - slot for slot in SLOTS]


def test_older_levels_write_no_checksums() -> None:
    older = Level(levels.VALUE_CHECKSUMS - 1)
    assert len(bodies(filled(), older)[0]) == 16 + 8 * 12
    twin = reloaded(filled(), older, filled())
    assert {twin.checksum(slot) for slot in SLOTS} == {NO_CHECKSUM}


def test_truncated_checksum_column_is_damage() -> None:
    with pytest.raises(CorgiError, match="declared size"):
        decode_run(bodies(filled(), levels.VALUE_CHECKSUMS)[0][: 16 + 8 * 12])


@pytest.mark.parametrize("level", [levels.VALUE_CHECKSUMS - 1, levels.CHUNKS])
def test_scattered_slots_stay_compact_through_a_snapshot(level):
    table, live = SlotTable(), range(1000, 400_000, 1000)
    for slot in live:
        table.put(slot, slot * 10, 7)
        table.hold(slot, 1, checksum=slot)
    table.forget(10**9, 10**6)
    twin = SlotTable()
    sections = [b"".join(encode_run(run, level)[1:]) for run in storable(table.runs(10**6), level)]
    for section in sections:
        twin.load(decode_run(section))
    assert len(sections) == (4 if level == levels.CHUNKS else len(live))
    assert [twin.position(slot) for slot in (999, 1000, 399_000)] == [-1, 10_000, 3_990_000]
    assert twin.checksum(5000) == (5000 if level == levels.CHUNKS else 0)
    assert twin.memory_bytes == table.memory_bytes == 28 * len(live)
    twin.hold(5000, 1)
    twin.forget(10**9, 10**6)
    assert twin.memory_bytes == 28, "slots that no index refers to are dropped"
