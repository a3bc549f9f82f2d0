"""Incremental snapshots: a snapshot holds the state at its slot, even if later values are applied during capture."""

from random import Random

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from random_commands import random_values
from snapshot_support import joined, restore
from state_values import GROUPS, Driver, batch, data

from corgi.base import levels
from corgi.base.cluster.command import CommandKind
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, Offset, Slot, TopicId
from corgi.core.state.commands import encode_feature_level, encode_log_start
from corgi.core.state.fingerprint import fingerprint
from corgi.core.state.machine import Machine
from corgi.core.state.partitions.blocks import BLOCK_BATCHES
from corgi.core.state.snapshots.snapshot import Capture
from corgi.core.state.snapshots.snapshot_sections import SectionKind

pytestmark = pytest.mark.long


def capture_at(values: list[bytes], at: int, random: Random) -> tuple[Machine, str, list[tuple[int, bytes]]]:
    """Apply all values. Start a snapshot at slot ``at``, and capture its pieces between the later values."""
    machine = Machine(GroupId(0), GROUPS)
    expected, sections = "", []
    pieces = iter(())
    for slot, value in enumerate(values, 1):
        machine.apply(Slot(slot), value)
        if random.random() < 0.5 or slot == at:
            machine.take_appended()
        for _ in range(random.randrange(3)):
            sections += [(kind, b"".join(chunks)) for kind, chunks in [next(pieces, (0, ()))] if kind]
        if slot == at:
            expected = fingerprint(machine)
            pieces = Capture(machine).sections()
    sections += [(kind, b"".join(chunks)) for kind, chunks in pieces]
    return machine, expected, sections


def test_snapshot_keeps_the_level_and_the_level_1_format() -> None:
    driver = Driver(3)
    sections = joined(list(Capture(driver.machine).sections()))
    assert SectionKind.LEVEL not in dict(sections)
    driver.run(CommandKind.FEATURE_LEVEL, encode_feature_level(levels.NEWEST))
    assert restore(joined(list(Capture(driver.machine).sections())), driver.machine.group).level == levels.NEWEST


@given(st.integers(0, 2**32), st.integers(1, 60))
@example(4568344, 45)  # log time is set back below the producers' times during the snapshot
def test_restored_state_equals_the_original(seed: int, at: int) -> None:
    values = random_values(seed)
    machine, expected, sections = capture_at(values, at, Random(seed))
    restored = restore(sections)
    assert fingerprint(restored) == expected
    for slot in range(at + 1, len(values) + 1):
        restored.apply(Slot(slot), values[slot - 1])
    assert (restored.digest, fingerprint(restored)) == (machine.digest, fingerprint(machine))


@given(st.integers(0, 2**32), st.integers(1, 59))
def test_snapshot_replaces_a_lagging_state(seed: int, at: int) -> None:
    """Existing references to a partition stay valid, and their holders are notified."""
    values = random_values(seed)
    machine, _, sections = capture_at(values, len(values), Random(seed))
    late = Machine(GroupId(0), GROUPS)
    for slot in range(1, at + 1):
        late.apply(Slot(slot), values[slot - 1])
    late.take_appended()
    held = dict(late.partitions)
    restore(sections, into=late)
    assert fingerprint(late) == fingerprint(machine)
    told = late.take_appended()
    for key, log in held.items():
        assert late.partitions.get(key, log) is log
        assert log in told
        assert log.open == (key in machine.partitions)
    assert sorted(late.open_partitions) == sorted(machine.open_partitions)


def test_partial_and_trimmed_index_blocks_are_restored() -> None:
    driver = Driver(0)
    body = batch(2)
    for _ in range(BLOCK_BATCHES // 100):
        driver.apply(driver.command(CommandKind.DATA, data(*[(0, body)] * 250)))
    driver.run(CommandKind.LOG_START, encode_log_start([(TopicId(16), 0, Offset(2 * BLOCK_BATCHES + 7))]))
    driver.machine.take_appended()
    sections = Capture(driver.machine).sections()
    expected = fingerprint(driver.machine)
    first = [next(sections) for _ in range(4)]
    driver.append(0, body)
    restored = restore(joined([*first, *sections]), 3)
    assert fingerprint(restored) == expected
    log = restored.partitions[TopicId(16), 0]
    assert log.start == 2 * BLOCK_BATCHES + 7
    assert log.bytes == log.count * len(body)
    assert log.entry(0).base_offset == log.start - 1, "the batch that contains the log start is kept"


def test_malformed_snapshot_is_refused() -> None:
    driver = Driver(0)
    driver.append(0, batch())
    driver.machine.take_appended()
    sections = joined(list(Capture(driver.machine).sections()))
    for broken in (sections[:-1], sections[1:], [(kind, body[:-1]) for kind, body in sections], [(9, b"")], []):
        with pytest.raises(CorgiError) as caught:
            restore(broken, 3)
        assert caught.value.code == "snapshot-damaged"
    with pytest.raises(CorgiError):
        restore(sections, 4)
