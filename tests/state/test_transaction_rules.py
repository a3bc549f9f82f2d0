"""Transactions within one Paxos group: openings, transactional appends, markers, and read-committed visibility."""

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st
from snapshot_support import restore
from state_values import TOPIC, Driver, batch, data
from transaction_commands import KEY, PID, begin, checkpoint, code, end, owned

from corgi.base import levels
from corgi.base.batches.batch import parse_header
from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.ids import CHECKPOINTS, TRANSACTIONS, Offset, TopicId
from corgi.base.records import decode_batch
from corgi.core.state.atomic.partition_transactions import Aborted
from corgi.core.state.atomic.transaction_records import encode_record
from corgi.core.state.atomic.transaction_rules import StagedCheckpoint, control_batch, encode_marker
from corgi.core.state.commands import (
    Owner,
    encode_feature_level,
    encode_log_start,
    encode_owner,
    encode_partition_close,
    encode_producers_expired,
    guard_producer_at,
    guard_record_at,
)
from corgi.core.state.consumers.cursors import CheckpointRecord, encode_checkpoint
from corgi.core.state.fingerprint import fingerprint
from corgi.core.state.machine import Machine
from corgi.core.state.snapshots.snapshot import Capture


def end_unless_whole(driver: Driver, number: int, *, epoch: int = 0) -> str:
    """Apply the conditional abort that is sent for a transaction of this epoch that has lost its coordinator."""
    body = encode_marker(PID, epoch + 1, number, 5, commit=False, unless_whole=True)
    return code(driver.run(CommandKind.MARKER, body).error)


def risen(*partitions: int) -> Driver:
    driver = Driver(*partitions)
    driver.run(CommandKind.FEATURE_LEVEL, encode_feature_level(levels.NEWEST))
    return driver


def put(driver: Driver, partition: int, sequence: int, *, pid: int = PID, epoch: int = 0, plain: bool = False) -> str:
    body = batch(1, pid, epoch, sequence, attributes=0 if plain else 0x10)
    return code(driver.append(partition, body)[0])


def stable(driver: Driver, partition: int = 3) -> int:
    log = driver.machine.partitions[TOPIC, partition]
    return log.end if log.transactions is None else log.transactions.stable_end(log.end)


# -- openings, appends, markers -----------------------------------------------------------------------------------


def test_a_transactional_batch_needs_an_open_transaction_with_its_partition() -> None:
    driver = Driver(3, 11)
    assert put(driver, 3, 0) == "transaction-ended"
    assert begin(driver, 1, 3) == "ok"
    assert put(driver, 11, 0) == "transaction-ended"
    assert put(driver, 3, 0) == "ok"
    assert put(driver, 3, 0) == "ok"  # a duplicate gets the original offset
    assert driver.machine.partitions[TOPIC, 3].end == 1
    assert put(driver, 3, 1, epoch=1) == "transaction-ended"


def test_the_last_stable_offset_waits_for_the_marker() -> None:
    driver = Driver(3)
    driver.append(3, batch(4))
    begin(driver, 1, 3)
    put(driver, 3, 0)
    driver.append(3, batch(2))
    assert stable(driver) == 4
    assert end(driver, 1, commit=True) == "ok"
    assert stable(driver) == 8  # the control batch takes an offset
    assert driver.machine.partitions[TOPIC, 3].end == 8


def test_group_with_its_full_part_waits_for_the_decision() -> None:
    driver = risen(3, 11)
    begin(driver, 1, 3, 11)
    put(driver, 3, 0)
    put(driver, 11, 0)
    assert end_unless_whole(driver, 1) == "transaction-ended"
    assert stable(driver) == 0
    assert end(driver, 1, commit=True) == "ok"
    assert end_unless_whole(driver, 1) == "transaction-ended"
    begin(driver, 2, 3)
    assert end_unless_whole(driver, 1) == "transaction-ended"  # a late marker does not affect the next one
    assert put(driver, 3, 1) == "ok"


@pytest.mark.parametrize("arrived", [(), (3,)])
def test_group_resolved_before_its_part_arrives_refuses_it(arrived: tuple[int, ...]) -> None:
    driver = risen(3, 11)
    if arrived:
        begin(driver, 1, 3, 11)
    for partition in arrived:
        put(driver, partition, 0)
    assert [end_unless_whole(driver, 1), end_unless_whole(driver, 1)] == ["ok", "ok"]
    assert begin(driver, 1, 3, 11) == "transaction-fenced"
    assert put(driver, 11, 0) == "transaction-fenced"
    assert stable(driver) == driver.machine.partitions[TOPIC, 3].end


def test_conditional_marker_is_unconditional_below_its_level() -> None:
    driver = Driver(3)
    begin(driver, 1, 3)
    put(driver, 3, 0)
    assert end_unless_whole(driver, 1) == "ok"


def test_the_control_batch_is_kafkas() -> None:
    for commit in (True, False):
        body = control_batch(PID, 3, 77, commit=commit)
        header = parse_header(body)
        assert (header.attributes, header.producer_id, header.producer_epoch, header.base_sequence) == (
            0x30,
            PID,
            3,
            -1,
        )
        (record,) = decode_batch(body)
        assert (record.key, record.value) == (bytes((0, 0, 0, commit)), bytes(6))


def test_a_marker_repeated_changes_nothing() -> None:
    driver = Driver(3)
    begin(driver, 1, 3)
    put(driver, 3, 0)
    assert end(driver, 1, commit=False) == "ok"
    ends = driver.machine.partitions[TOPIC, 3].end
    assert end(driver, 1, commit=False) == "ok"
    assert driver.machine.partitions[TOPIC, 3].end == ends
    found = driver.machine.partitions[TOPIC, 3].transactions
    assert found is not None
    assert found.aborted() == [Aborted(PID, Offset(0), Offset(1))]


def test_begin_after_its_marker_is_refused() -> None:
    driver = Driver(3)
    assert end(driver, 4, commit=False) == "ok"  # the opening is still in flight
    assert begin(driver, 4, 3) == "transaction-ended"
    assert begin(driver, 3, 3) == "transaction-ended"
    assert put(driver, 3, 0) == "transaction-ended"
    assert begin(driver, 5, 3) == "ok"


def test_a_lower_epoch_is_fenced() -> None:
    driver = Driver(3)
    begin(driver, 1, 3)
    put(driver, 3, 0)
    assert end(driver, 1, commit=False, epoch=1) == "ok"  # the same name was restarted elsewhere
    assert begin(driver, 2, 3) == "transaction-fenced"
    assert put(driver, 3, 1) == "transaction-fenced"
    assert begin(driver, 2, 3, epoch=1) == "ok"
    assert put(driver, 3, 0, epoch=1) == "ok"


def test_two_transactions_of_one_producer_do_not_overlap() -> None:
    driver = Driver(3)
    begin(driver, 1, 3)
    assert begin(driver, 2, 3) == "transaction-in-progress"
    assert end(driver, 2, commit=True) == "transaction-in-progress"
    assert put(driver, 3, 0) == "ok"


def test_a_plain_batch_of_a_producer_with_an_open_transaction_is_refused() -> None:
    driver = Driver(3)
    begin(driver, 1, 3)
    put(driver, 3, 0)
    assert put(driver, 3, 1, plain=True) == "invalid-argument"
    end(driver, 1, commit=True)
    assert put(driver, 3, 1, plain=True) == "ok"


def test_atomic_command_refuses_transactional_batches() -> None:
    driver = Driver(3, 11)
    begin(driver, 1, 3)
    body = data((11, batch(1)), (3, batch(1, PID, 0, 0, attributes=0x10)), guards=[guard_producer_at(PID, 0)])
    assert code(driver.run(CommandKind.DATA, body).error) == "invalid-argument"
    assert driver.machine.partitions[TOPIC, 11].end == 0


def test_begin_is_atomic() -> None:
    driver = Driver(3)
    assert begin(driver, 1, 3, 11) == "partition-not-open"
    assert put(driver, 3, 0) == "transaction-ended"


def test_a_closed_partition_takes_no_marker() -> None:
    driver = Driver(3, 11)
    begin(driver, 1, 3, 11)
    put(driver, 3, 0)
    put(driver, 11, 0)
    driver.run(CommandKind.PARTITION_CLOSE, encode_partition_close(TOPIC, [3], 9))
    assert end(driver, 1, commit=True) == "ok"
    assert driver.machine.partitions[TOPIC, 11].end == 2


def test_guard_fences_a_single_command() -> None:
    driver = Driver(3)
    end(driver, 0, commit=False, epoch=1)
    assert code(driver.run(CommandKind.DATA, data((3, batch(1)), guards=[guard_producer_at(PID, 0)])).error) == (
        "transaction-fenced"
    )
    assert driver.run(CommandKind.DATA, data((3, batch(1)), guards=[guard_producer_at(PID, 1)])).error == 0


@pytest.mark.parametrize("body", [b"", b"\x00\x00\x00\x01", b"\x00\x00\x00\x01\x90" + bytes(61), b"\xff" * 90])
def test_malformed_marker_is_refused(body: bytes) -> None:
    driver = Driver(3)
    assert code(driver.run(CommandKind.MARKER, body).error) == "invalid-argument"
    assert code(driver.run(CommandKind.TRANSACTION_OPEN, body).error) == "invalid-argument"


def test_aborted_ranges_are_deleted_with_the_log() -> None:
    driver = Driver(3)
    begin(driver, 1, 3)
    put(driver, 3, 0)
    end(driver, 1, commit=False)
    driver.append(3, batch(1))
    driver.run(CommandKind.LOG_START, encode_log_start([(TOPIC, 3, Offset(2))]))
    found = driver.machine.partitions[TOPIC, 3].transactions
    assert found is not None
    assert found.aborted() == []


def test_idle_fences_expire_and_open_ones_stay() -> None:
    driver = Driver(3)
    end(driver, 1, commit=True)
    begin(driver, 1, 3, pid=PID + 1)
    driver.run(CommandKind.PRODUCERS_EXPIRED, encode_producers_expired(PID + 10, 2**40))
    assert list(driver.machine.transactions.fences) == [PID + 1]


def test_fences_may_outlast_the_producers_of_plain_batches() -> None:
    driver = Driver(3)
    driver.apply(timestamp_ms=1000)
    driver.append(3, batch(1, PID, 0, 0))
    end(driver, 1, commit=True)
    driver.run(CommandKind.PRODUCERS_EXPIRED, encode_producers_expired(PID + 10, 2**40, 0))
    assert driver.machine.partitions[TOPIC, 3].producers == {}
    assert list(driver.machine.transactions.fences) == [PID]


# -- checkpoints --------------------------------------------------------------------------------------------------


def test_a_staged_checkpoint_moves_with_the_commit() -> None:
    driver = owned()
    assert begin(driver, 1, 11, staged=(checkpoint(5, 0),)) == "ok"
    assert driver.machine.cursors.get(KEY).offset == -1
    end(driver, 1, commit=True)
    assert driver.machine.cursors.get(KEY)[:4] == (1, "m", 1, 5)


def test_a_staged_checkpoint_of_an_aborted_transaction_is_dropped() -> None:
    driver = owned()
    begin(driver, 1, 11, staged=(checkpoint(5, 0),))
    end(driver, 1, commit=False)
    assert driver.machine.cursors.get(KEY)[:4] == (1, "m", 0, -1)
    assert begin(driver, 2, 11, staged=(checkpoint(6, 0),)) == "ok"


def test_an_open_transaction_holds_the_cursors_that_it_moves() -> None:
    driver = owned()
    begin(driver, 1, 11, staged=(checkpoint(5, 0),))
    owner = encode_owner(Owner("billing", int(TOPIC), 3, 0, 2, "other"))
    assert code(driver.run(CommandKind.OWNER, owner).error) == "transaction-in-progress"
    own = encode_checkpoint(KEY, CheckpointRecord(1, "m", 7), 1)
    assert code(driver.run(CommandKind.DATA, encode_data([(CHECKPOINTS, 3, own)])).error) == "transaction-in-progress"
    assert begin(driver, 1, 11, pid=PID + 1, staged=(checkpoint(6, 0),)) == "transaction-in-progress"
    end(driver, 1, commit=True)
    assert driver.run(CommandKind.OWNER, owner).error == 0
    assert driver.machine.cursors.get(KEY).offset == 5


@pytest.mark.parametrize(
    ("wanted", "error"),
    [
        (checkpoint(5, 1), "checkpoint-moved"),
        (checkpoint(11), "offset-out-of-range"),
        (checkpoint(5, epoch=2), "consumer-fenced"),
        (checkpoint(5, member="n"), "consumer-fenced"),
    ],
)
def test_a_checkpoint_that_may_not_move_refuses_the_opening(wanted: StagedCheckpoint, error: str) -> None:
    driver = owned()
    assert begin(driver, 1, 11, staged=(wanted,)) == error
    assert put(driver, 11, 0) == "transaction-ended"


# -- records ------------------------------------------------------------------------------------------------------


def test_transaction_record_update_needs_its_version() -> None:
    driver = Driver()

    def write(body: bytes | None, version: int) -> str:
        record = encode_record(b"tname", body, 1)
        guards = [guard_record_at(b"tname", version)]
        return code(driver.run(CommandKind.DATA, encode_data([(TRANSACTIONS, 3, record)], guards)).error)

    assert write(b"one", -1) == "ok"
    assert write(b"two", -1) == "unsettled"
    assert write(b"two", 0) == "ok"
    assert driver.machine.transaction_records.by_key[b"tname"].body == b"two"
    assert write(None, 1) == "ok"
    assert (driver.machine.transaction_records.bytes, driver.machine.transaction_records.by_key) == (0, {})


# -- against a model ----------------------------------------------------------------------------------------------


class Model:
    """A naive model: the transaction of each offset per partition, and the outcome of each transaction."""

    def __init__(self) -> None:
        self.logs: dict[int, list[tuple[int, int] | None]] = {3: [], 11: []}  # None: a control batch
        self.ended: dict[tuple[int, int], bool] = {}

    def visible(self, partition: int) -> list[int]:
        seen = []
        for offset, transaction in enumerate(self.logs[partition]):
            if transaction is None:
                continue
            if transaction != PLAIN and transaction not in self.ended:
                break
            if transaction == PLAIN or self.ended[transaction]:
                seen.append(offset)
        return seen


PLAIN = (-1, -1)


def really_visible(machine: Machine, partition: int, producers: list[int]) -> list[int]:
    """Return the offsets that the index shows to a read-committed reader.

    ``producers`` holds the producer of each offset, with -1 for a plain batch and -2 for a control batch.
    """
    log = machine.partitions[TOPIC, partition]
    found = log.transactions
    end = log.end if found is None else found.stable_end(log.end)
    return [
        offset
        for offset, producer in enumerate(producers)
        if offset < end and producer != -2 and (found is None or producer < 0 or not found.hides(producer, offset))
    ]


@given(st.integers(0, 2**32))
def test_committed_reads_match_a_model(seed: int) -> None:
    random = Random(seed)
    driver = Driver(3, 11)
    model = Model()
    producers: dict[int, list[int]] = {3: [], 11: []}
    numbers = dict.fromkeys((1, 2, 3), 0)
    running: dict[int, set[int]] = {}
    sequences: dict[tuple[int, int], int] = {}
    for _ in range(random.randrange(80)):
        pid = random.choice((1, 2, 3))
        partition = random.choice((3, 11))
        act = random.randrange(10)
        if act == 0:
            driver.append(partition, batch(1))
            model.logs[partition].append(PLAIN)
            producers[partition].append(-1)
        elif act < 3:
            number = numbers[pid] + (pid not in running)
            assert begin(driver, number, partition, pid=pid) == "ok"
            running.setdefault(pid, set()).add(partition)
            numbers[pid] = number
        elif act < 7:
            sequence = sequences.get((pid, partition), 0)
            got = put(driver, partition, sequence, pid=pid)
            assert got == ("ok" if partition in running.get(pid, ()) else "transaction-ended")
            if got == "ok":
                sequences[pid, partition] = sequence + 1
                model.logs[partition].append((pid, numbers[pid]))
                producers[partition].append(pid)
        elif act < 9 and pid in running:
            commit = random.random() < 0.5
            for _ in range(random.randrange(1, 3)):
                assert end(driver, numbers[pid], commit=commit, pid=pid) == "ok"
            for part in sorted(running.pop(pid)):
                if (pid, numbers[pid]) in model.logs[part]:
                    model.logs[part].append(None)
                    producers[part].append(-2)
            model.ended[pid, numbers[pid]] = commit
        elif act == 9 and pid not in running and numbers[pid]:
            assert begin(driver, numbers[pid], partition, pid=pid) == "transaction-ended"  # a late opening
        machine = driver.machine
        for part in (3, 11):
            assert machine.partitions[TopicId(TOPIC), part].end == len(producers[part])
            assert really_visible(machine, part, producers[part]) == model.visible(part)
    driver.machine.take_appended()
    restored = restore([(kind, b"".join(chunks)) for kind, chunks in Capture(driver.machine).sections()], group=3)
    assert fingerprint(restored) == fingerprint(driver.machine)
    for part in (3, 11):
        assert really_visible(restored, part, producers[part]) == model.visible(part)
