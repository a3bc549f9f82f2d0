"""Transactions at their limits, with late or malformed commands, and while partitions close."""

import pytest
from msgspec.structs import replace
from restarting_driver import RestartingDriver
from state_values import TOPIC, batch
from transaction_commands import PID, begin, code, end

from corgi.base import levels
from corgi.base.batches.batch import ATTRIBUTE_TRANSACTIONAL, HEADER_BYTES
from corgi.base.cluster.command import CommandKind
from corgi.base.errors import CorgiError
from corgi.base.records import encode_batch
from corgi.core.state.atomic import transaction_records, transaction_rules, transactions
from corgi.core.state.atomic.partition_transactions import Aborted, PartitionTransactions
from corgi.core.state.atomic.transaction_records import NAME_BYTES_MAX, TransactionRecords, encode_record
from corgi.core.state.atomic.transaction_rules import StagedCheckpoint, control_batch, encode_marker
from corgi.core.state.commands import encode_partition_close, encode_producers_expired
from corgi.core.state.consumers.cursors import CursorKey


def staged(partition: int = 0, group: str = "app") -> StagedCheckpoint:
    return StagedCheckpoint(group, TOPIC, partition, 0, 0, "", -1, 0)


def write(driver: RestartingDriver, partition: int = 0, sequence: int = 0, epoch: int = 0) -> str:
    return code(driver.append(partition, batch(1, PID, epoch, sequence, attributes=ATTRIBUTE_TRANSACTIONAL))[0])


def test_partition_limit_counts_each_partition_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transactions, "PARTITIONS_MAX", 1)
    driver = RestartingDriver()
    assert [begin(driver, 1, 0, 1), begin(driver, 1, 0), begin(driver, 1, 0)] == ["invalid-argument", "ok", "ok"]
    assert begin(driver, 1, 1) == "invalid-argument"
    assert [end(driver, 1, commit=True), begin(driver, 2, 1)] == ["ok", "ok"]


def test_open_limit_lets_running_transactions_grow(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transactions, "OPEN_MAX", 1)
    driver = RestartingDriver()
    end(driver, 0, commit=False, pid=1)
    assert [begin(driver, 1, 0), begin(driver, 1, 1)] == ["ok", "ok"]
    assert [begin(driver, 1, 0, pid=pid) for pid in (1, 2)] == ["overloaded"] * 2


def test_staged_checkpoints_are_validated(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transaction_rules, "CHECKPOINTS_MAX", 1)
    driver = RestartingDriver()
    driver.append(0, batch(5))
    assert begin(driver, 1, staged=(staged(0), staged(1))) == "invalid-argument"
    assert begin(driver, 1, staged=(staged(9),)) == "partition-not-open"
    assert begin(driver, 1, staged=(replace(staged(), ranges=((0, 1),)),)) == "invalid-argument"
    assert begin(driver, 1, staged=(replace(staged(), leader_epoch=0),)) == "ok"
    end(driver, 1, commit=True)
    assert driver.machine.cursors.get(CursorKey("app", TOPIC, 0, 0)).leader_epoch == 0


def test_late_markers_leave_the_open_transaction() -> None:
    driver = RestartingDriver()
    begin(driver, 5, 0, epoch=1)
    write(driver, epoch=1)
    assert [end(driver, 4, commit=False, epoch=1), end(driver, 5, commit=False, epoch=0)] == ["ok", "ok"]
    assert (driver.log.end, list(driver.machine.transactions.running)) == (1, [PID])
    end(driver, 5, commit=True, epoch=1)
    assert driver.machine.stored == 1
    assert end(driver, 6, commit=False, epoch=1) == "ok"
    end(driver, 2, commit=False, epoch=2)
    assert begin(driver, 6, 0, epoch=2) == "transaction-ended"


def test_newer_epoch_takes_over_an_open_transaction() -> None:
    driver = RestartingDriver()
    begin(driver, 1, 0)
    begin(driver, 1, 0, epoch=1)
    assert [write(driver), write(driver, epoch=1)] == ["transaction-fenced", "ok"]


@pytest.mark.parametrize(("level", "result"), [(levels.FIRST, "ok"), (levels.STAGED_TRANSACTIONS, "transaction-ended")])
def test_whole_transaction_is_not_aborted_as_incomplete(level: int, result: str) -> None:
    driver = RestartingDriver(level)
    begin(driver, 1, 0)
    write(driver)
    assert driver.code(CommandKind.MARKER, encode_marker(PID, 1, 1, 0, commit=False, unless_whole=True)) == result
    assert end(driver, 1, commit=False, epoch=1) == "ok"
    assert driver.code(CommandKind.MARKER, encode_marker(PID, 2, 2, 0, commit=False, unless_whole=True)) == "ok"


def test_marker_needs_its_own_control_batch() -> None:
    driver, control = RestartingDriver(), control_batch(PID, 0, 0, commit=True)
    head = encode_marker(PID, 0, 1, 0, commit=True).removesuffix(control)
    others = [control_batch(PID + 1, 0, 0, commit=True), batch(1, PID, 0, -1)]
    for wrong in (*others, control + b"\0", control[: HEADER_BYTES - 1], b""):
        assert driver.code(CommandKind.MARKER, head + wrong) == "invalid-argument"


def test_closed_partition_leaves_its_transactions() -> None:
    driver, keys = RestartingDriver(), [CursorKey("app", TOPIC, partition, 0) for partition in (0, 1)]
    begin(driver, 1, 0, 1, staged=(staged(0), staged(1)))
    assert [write(driver, 0), write(driver, 1)] == ["ok", "ok"]
    driver.run(CommandKind.PARTITION_CLOSE, encode_partition_close(TOPIC, [1], 1))
    for _ in range(2):
        fence = driver.machine.transactions.running[PID]
        assert (list(fence.parts), list(fence.staged)) == ([(TOPIC, 0)], keys[:1])
        assert list(map(driver.machine.cursors.is_locked, keys)) == [True, False]
        driver.restart()
    end(driver, 1, commit=True)
    assert (driver.log.end, [key for key, _ in driver.machine.cursors.items()]) == (2, keys[:1])


def test_fences_expire_only_below_both_bounds() -> None:
    driver = RestartingDriver()
    for pid in (1, 2):
        end(driver, 1, commit=False, pid=pid)
    for idle_since_ms, left in ((driver.now_ms, [1, 2]), (driver.now_ms + 1, [2])):
        driver.run(CommandKind.PRODUCERS_EXPIRED, encode_producers_expired(2, 0, idle_since_ms))
        assert list(driver.machine.transactions.fences) == left


def test_aborted_ranges_match_a_list() -> None:
    ranges = [Aborted(1, 1, 3), Aborted(2, 2, 7), Aborted(1, 5, 6), Aborted(1, 8, 9)]
    for start in range(11):
        found, kept = PartitionTransactions(ranges), [one for one in ranges if one.last >= start]
        for stop in range(start, 11):
            assert found.aborted(start, stop) == [one for one in kept if one.first < stop]
        found.trim(start)
        assert found.aborted() == kept
        assert set(filter(found.is_abort_marker, range(11))) == {one.last for one in kept}
        hidden = [at for one in kept if one.producer_id == 1 for at in range(one.first, one.last)]
        assert [at for at in range(11) if found.hides(1, at)] == hidden


def store(records: TransactionRecords, *pairs, codec: str = "none", level: int = levels.FIRST) -> str:
    try:
        records.commit(records.stage(encode_batch([(*pair, (), 0) for pair in pairs], codec=codec), 0, 0, level))
    except CorgiError as error:
        return error.code
    return "ok"


def test_full_record_table_accepts_what_does_not_grow(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transaction_records, "RECORDS_MAX", 2)
    monkeypatch.setattr(transaction_records, "BYTES_MAX", 10)
    records = TransactionRecords()
    assert [store(records, (key, b"123")) for key in (b"ta", b"pb", b"tc")] == ["ok", "ok", "overloaded"]
    assert [store(records, (b"ta", bytes(size))) for size in (8, 7)] == ["overloaded", "ok"]
    monkeypatch.setattr(transaction_records, "BYTES_MAX", 1)
    assert [store(records, (b"ta", body)) for body in (bytes(7), bytes(1), None)] == ["ok"] * 3
    assert (records.bytes, list(records.changed)) == (3, [b"ta", b"pb"])


def test_ids_and_prepared_messages_have_separate_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transaction_records, "RECORDS_MAX", 1)
    monkeypatch.setattr(transaction_records, "BYTES_MAX", 4)
    monkeypatch.setattr(transaction_records, "IDS_MAX", 2)
    records = TransactionRecords()
    keys = (b"ta", b"pa", b"pb", b"tb", b"tc", b"ta")
    outcomes = [store(records, (key, b"123"), level=levels.SEPARATE_IDS) for key in keys]
    assert outcomes == ["ok", "ok", "overloaded", "ok", "overloaded", "ok"]
    assert store(records, (b"pa", bytes(5)), level=levels.SEPARATE_IDS) == "overloaded"
    assert (list(records.id_keys), records.prepared_count, records.prepared_bytes) == ([b"tb", b"ta"], 1, 3)


def test_record_keys_are_validated() -> None:
    records = TransactionRecords()
    for key in (None, b"t", b"xa", b"t" * (NAME_BYTES_MAX + 1)):
        assert store(records, (key, b"")) == "invalid-argument"
    assert store(records, (b"ta", bytes(1_000)), codec="gzip") == "corrupt-batch"
    assert records.stage(encode_record(b"t" * NAME_BYTES_MAX, b"", 0), 0, 0, levels.NEWEST)
