"""Snapshots of consumer groups, transactions and deletions: a restored replica behaves like the others."""

from collections import Counter
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st
from snapshot_support import joined, restore
from state_values import TOPIC, Driver, batch, data
from transaction_commands import KEY, PID, begin, checkpoint, code, end, owned

from corgi.base.cluster.command import CommandKind, encode_value
from corgi.base.ids import CHECKPOINTS, GROUPS, TRANSACTIONS, Offset, Slot
from corgi.core.state.atomic.transaction_records import encode_record
from corgi.core.state.atomic.transaction_rules import StagedCheckpoint, encode_marker, encode_transaction_open
from corgi.core.state.commands import (
    Owner,
    encode_log_start,
    encode_owner,
    encode_partition_close,
    encode_partition_open,
    encode_producers_expired,
)
from corgi.core.state.consumers.consumer_groups import encode_group
from corgi.core.state.consumers.cursors import CheckpointRecord, CursorKey, encode_checkpoint
from corgi.core.state.fingerprint import fingerprint
from corgi.core.state.machine import Machine
from corgi.core.state.snapshots.snapshot import Capture

pytestmark = pytest.mark.long

PARTITIONS = (3, 11, 19)


def restarted(machine: Machine) -> Machine:
    """Return the state machine that another process would restore from a snapshot of this one."""
    machine.take_appended()
    capture = Capture(machine)
    sections = joined(list(capture.sections()))
    capture.end()
    return restore(sections, machine.group)


def test_deleted_partition_has_no_cursor_after_a_restart() -> None:
    """A restored replica must agree with the others about the cursors of a deleted partition.

    1. A transaction holds a checkpoint.
    2. The partition is deleted.
    3. One replica restarts from a snapshot.
    4. The consumer group's checkpoint for the partition is deleted while the transaction is still open.
    """
    driver = owned()
    assert begin(driver, 1, 11, staged=(checkpoint(5),)) == "ok"
    assert driver.run(CommandKind.PARTITION_CLOSE, encode_partition_close(TOPIC, [3], 9)).error == 0
    twin = restarted(driver.machine)
    assert not twin.cursors.is_locked(KEY)
    assert fingerprint(twin) == fingerprint(driver.machine)
    gone = driver.command(CommandKind.DATA, data((3, encode_checkpoint(KEY, None, 5)), topic=CHECKPOINTS))
    value, slot = encode_value(0, [gone]), Slot(driver.machine.applied + 1)
    assert driver.machine.apply(slot, value) == twin.apply(slot, value)
    assert twin.digest == driver.machine.digest


def test_snapshot_drops_checkpoints_of_a_deleted_partition() -> None:
    """Release 0.1.0 wrote such snapshots."""
    driver = owned()
    begin(driver, 1, 11, staged=(checkpoint(5),))
    staged = dict(driver.machine.transactions.fences[PID].staged)
    driver.run(CommandKind.PARTITION_CLOSE, encode_partition_close(TOPIC, [3], 9))
    expected = fingerprint(driver.machine)
    driver.machine.transactions.fences[PID].staged = staged
    twin = restarted(driver.machine)
    assert not twin.cursors.is_locked(KEY)
    assert fingerprint(twin) == expected
    assert end(driver, 1, commit=True) == "ok"


def test_the_fingerprint_sees_every_part_of_the_state() -> None:
    driver = owned()
    begin(driver, 1, 11, staged=(checkpoint(5),))
    machine = driver.machine
    log = machine.partitions[TOPIC, 3]
    seen = {fingerprint(machine)}
    machine.cursors.release(KEY, PID)
    seen.add(fingerprint(machine))
    machine.transactions.running.clear()
    seen.add(fingerprint(machine))
    machine.transaction_records.bytes += 1
    seen.add(fingerprint(machine))
    machine.groups += 1
    seen.add(fingerprint(machine))
    machine.open_partitions[TOPIC].remove(3)
    seen.add(fingerprint(machine))
    log.count -= 1
    seen.add(fingerprint(machine))
    assert len(seen) == 7


def random_command(random: Random, machine: Machine, number: int) -> tuple[CommandKind, bytes]:
    """Return a command that usually succeeds, of any kind that changes a group's state except compaction."""
    partition = random.choice(PARTITIONS)
    group, member, pid = random.choice("ab"), random.choice("mn"), random.choice((1, 2, 3))
    key = CursorKey(group, TOPIC, partition, random.randrange(2))
    cursor, log = machine.cursors.get(key), machine.partitions.get((TOPIC, partition))
    fence = machine.transactions.fences.get(pid)
    epoch, last, running = (0, 0, False) if fence is None else (fence.epoch, fence.number, fence.open)
    reached = random.randrange(max(cursor.offset, 0), max(cursor.offset, 0 if log is None else log.end) + 1)
    match random.randrange(13):
        case 0 | 1:
            return CommandKind.DATA, data((partition, batch(random.randrange(1, 4), time_ms=number)))
        case 2:
            known = None if log is None else log.producers.get(pid)
            sequence = 0 if known is None else known.next_sequence
            attributes = 0x10 if running else 0
            return CommandKind.DATA, data((partition, batch(1, pid, epoch, sequence, attributes=attributes)))
        case 3:
            return CommandKind.OWNER, encode_owner(Owner(group, int(TOPIC), partition, key.slice, number, member))
        case 4:
            place = CheckpointRecord(cursor.owner_epoch, cursor.member, reached)
            record = None if random.random() < 0.2 else place
            return CommandKind.DATA, data((3, encode_checkpoint(key, record, number)), topic=CHECKPOINTS)
        case 5 | 6:
            owner = (cursor.owner_epoch, cursor.member, -1, reached)
            staged = [StagedCheckpoint(group, int(TOPIC), partition, key.slice, *owner)] * random.randrange(2)
            parts = [(TOPIC, random.choice(PARTITIONS))]
            opening = encode_transaction_open(pid, epoch, last if running else last + 1, parts, staged)
            return CommandKind.TRANSACTION_OPEN, opening
        case 7:
            over = epoch + (random.random() < 0.3)
            return CommandKind.MARKER, encode_marker(pid, over, last, number, commit=random.random() < 0.5)
        case 8:
            some = random.sample(PARTITIONS, 2)
            return CommandKind.PARTITION_OPEN, encode_partition_open(TOPIC, some, number, {"retention_ms": str(number)})
        case 9:
            if random.random() < 0.5:
                return CommandKind.PARTITION_CLOSE, encode_partition_close(TOPIC, [partition], number)
            return CommandKind.PRODUCERS_EXPIRED, encode_producers_expired(random.randrange(4), number // 2)
        case 10:
            start = 0 if log is None else random.randrange(log.start, log.end + 1)
            return CommandKind.LOG_START, encode_log_start([(TOPIC, partition, Offset(start))])
        case 11:
            body = None if random.random() < 0.2 else bytes(random.randrange(9))
            return CommandKind.DATA, data((3, encode_group(group, body, number)), topic=GROUPS)
        case _:
            body = None if random.random() < 0.2 else bytes(random.randrange(9))
            return CommandKind.DATA, data((3, encode_record(b"t" + group.encode(), body, number)), topic=TRANSACTIONS)


@given(st.integers(0, 2**32))
def test_restarted_replica_matches_the_others(seed: int) -> None:
    random = Random(seed)
    driver, twin = Driver(*PARTITIONS), Driver(*PARTITIONS).machine
    restarts = set(random.sample(range(2, 120), 3))
    for number in range(2, 120):
        kind, body = random_command(random, driver.machine, number)
        value = encode_value(number, [driver.command(kind, body)])
        slot = Slot(driver.machine.applied + 1)
        assert driver.machine.apply(slot, value) == twin.apply(slot, value)
        if number in restarts:
            twin = restarted(twin)
            assert fingerprint(twin) == fingerprint(driver.machine)
    assert (twin.digest, fingerprint(twin)) == (driver.machine.digest, fingerprint(driver.machine))


def test_the_runs_reach_every_rule() -> None:
    """Check that the comparison is meaningful: the random runs cover these commands and refusals."""
    done: Counter[tuple[CommandKind, str]] = Counter()
    for seed in range(20):
        random, driver = Random(seed), Driver(*PARTITIONS)
        for number in range(2, 120):
            kind, body = random_command(random, driver.machine, number)
            done[kind, code(driver.run(kind, body).error)] += 1
    kinds = {kind for kind, error in done if error == "ok"}
    assert len(kinds) == 8
    refused = {error for _, error in done}
    assert {"transaction-in-progress", "partition-not-open", "consumer-fenced", "transaction-ended"} <= refused
