"""Negative and pending offsets of Kafka clients, beside the locks of native ones (ADR 85)."""

import random

import pytest
from msgspec.structs import replace
from restarting_driver import RestartingDriver
from state_values import TOPIC, batch, data
from transaction_commands import PID, begin, code, end

from corgi.base import levels
from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.ids import CHECKPOINTS
from corgi.core.state.atomic import transactions
from corgi.core.state.atomic.transaction_rules import StagedCheckpoint
from corgi.core.state.commands import (
    CursorGuard,
    Owner,
    encode_owner,
    encode_partition_close,
    guard_cursor_at,
    guard_producer_at,
)
from corgi.core.state.consumers.cursors import CheckpointRecord, CursorKey, encode_checkpoint

KEY = CursorKey("app", TOPIC, 0, 0)
NATIVE = StagedCheckpoint(*KEY, 0, "", -1, 0)
LOCKED = "transaction-in-progress"
PRODUCERS = (1, 2, 3)


def of_kafka(offset: int) -> tuple[StagedCheckpoint]:
    return (replace(NATIVE, offset=offset, reset=True, beyond=True),)


def write(driver: RestartingDriver, record: CheckpointRecord | None) -> str:
    outcome = driver.run(CommandKind.DATA, data((3, encode_checkpoint(KEY, record, 5)), topic=CHECKPOINTS))
    return code(outcome.appends[0].error)


def commit(driver: RestartingDriver, offset: int) -> str:
    return write(driver, CheckpointRecord(0, "", offset, reset=True, beyond=True))


def transfer(driver: RestartingDriver, *, to_kafka: bool) -> str:
    return driver.code(CommandKind.OWNER, encode_owner(Owner(*KEY, 1, "m", beside_pending=to_kafka)))


@pytest.mark.long
@pytest.mark.parametrize("seed", range(20))
def test_last_written_of_the_committed_offsets_wins(seed: int) -> None:
    """Compare with a log of all writes, in which a deletion removes everything before it."""
    chance = random.Random(seed)
    driver = RestartingDriver()
    numbers = dict.fromkeys(PRODUCERS, 1)
    writers: dict[int, int | None] = {}  # by offset, in the order of writing: the open producer, or None if committed
    for offset in chance.sample(range(-30, 30), 60):
        pid = chance.choice(PRODUCERS)
        [step] = chance.choices(["stage", "plain", "commit", "abort", "delete", "restart"], [8, 2, 4, 2, 1, 1])
        if step == "stage":
            assert begin(driver, numbers[pid], pid=pid, staged=of_kafka(offset)) == "ok"
            writers[offset] = pid
        elif step == "plain":
            assert commit(driver, offset) == "ok"
            writers[offset] = None
        elif step == "delete":
            assert write(driver, None) == "ok"
            writers.clear()
        elif step == "restart":
            driver.restart()
        else:
            assert end(driver, numbers[pid], pid=pid, commit=step == "commit") == "ok"
            numbers[pid] += 1
            for own in [one for one, writer in writers.items() if writer == pid]:
                writers[own] = None
                if step == "abort":
                    del writers[own]
        committed = [-1, *[one for one, writer in writers.items() if writer is None]]
        assert driver.machine.cursors.get(KEY).offset == committed[-1]
        assert driver.machine.cursors.is_locked(KEY) == any(writers.values())


def test_pending_offset_stops_native_clients() -> None:
    driver = RestartingDriver()
    begin(driver, 1, staged=of_kafka(5))
    driver.restart()
    results = encode_data([(TOPIC, 1, batch(1))], [guard_cursor_at(CursorGuard(*KEY, 0, "", 0, 0, ()))])
    assert driver.code(CommandKind.DATA, results) == LOCKED
    assert write(driver, CheckpointRecord(0, "", 0, reset=True)) == LOCKED
    assert begin(driver, 1, pid=PID + 1, staged=(NATIVE,)) == LOCKED
    assert transfer(driver, to_kafka=False) == LOCKED
    end(driver, 1, commit=True)
    assert driver.code(CommandKind.DATA, results) == "checkpoint-moved"
    assert transfer(driver, to_kafka=False) == "ok"


@pytest.mark.parametrize(("level", "staged"), [(levels.NEWEST, (NATIVE,)), (levels.KAFKA_OFFSETS - 1, of_kafka(5))])
def test_lock_stops_kafka_clients(level: int, staged: tuple[StagedCheckpoint]) -> None:
    driver = RestartingDriver(level)
    begin(driver, 1, staged=staged)
    driver.restart()
    assert [commit(driver, 1), write(driver, None), transfer(driver, to_kafka=True)] == [LOCKED] * 3
    assert begin(driver, 1, pid=PID + 1, staged=of_kafka(1)) == LOCKED


def test_pending_offset_keeps_the_new_owner() -> None:
    driver = RestartingDriver()
    begin(driver, 1, staged=of_kafka(5))
    assert transfer(driver, to_kafka=True) == "ok"
    assert begin(driver, 1, staged=of_kafka(6)) == "consumer-fenced"
    end(driver, 1, commit=True)
    cursor = driver.machine.cursors.get(KEY)
    assert (cursor.owner_epoch, cursor.member, cursor.offset) == (1, "m", 5)


def test_undone_deletion_keeps_pending_offsets() -> None:
    driver = RestartingDriver()
    begin(driver, 1, staged=of_kafka(5))
    appends = [(CHECKPOINTS, 3, encode_checkpoint(KEY, None, 5)), (CHECKPOINTS, 3, batch(2))]
    assert driver.code(CommandKind.DATA, encode_data(appends, [guard_producer_at(0, 0)])) != "ok"
    assert driver.machine.cursors.is_locked(KEY)
    end(driver, 1, commit=True)
    assert driver.machine.cursors.get(KEY).offset == 5


def test_closed_partition_has_no_pending_offsets() -> None:
    driver = RestartingDriver()
    begin(driver, 1, staged=of_kafka(5))
    driver.run(CommandKind.PARTITION_CLOSE, encode_partition_close(TOPIC, [0], 9))
    assert not driver.machine.cursors.is_locked(KEY)
    assert [write(driver, None), end(driver, 1, commit=True)] == ["ok", "ok"]
    driver.restart()


def test_negative_offset_needs_a_kafka_client_and_level_9() -> None:
    older, driver = RestartingDriver(levels.KAFKA_OFFSETS - 1), RestartingDriver()
    assert [commit(older, -2), begin(older, 1, staged=of_kafka(-2))] == ["invalid-argument"] * 2
    assert write(driver, CheckpointRecord(0, "", -2, reset=True)) == "invalid-argument"
    assert write(driver, CheckpointRecord(0, "", -2, ((1, 2),), reset=True, beyond=True)) == "invalid-argument"
    assert begin(driver, 1, staged=(replace(NATIVE, offset=-2, reset=True),)) == "invalid-argument"


def test_transaction_has_fewer_partitions_below_level_9(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transactions, "LEVEL_8_PARTITIONS_MAX", 1)
    assert begin(RestartingDriver(levels.WIDE_TRANSACTIONS - 1), 1, 0, 1) == "invalid-argument"
    assert begin(RestartingDriver(), 1, 0, 1) == "ok"
