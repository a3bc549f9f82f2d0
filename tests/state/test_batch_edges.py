"""Batches off the fast path: placeholders, spooled batches, and data records with their schedules."""

from random import Random

import pytest
from msgspec.structs import replace
from restarting_driver import RestartingDriver
from state_values import TOPIC, batch, data
from transaction_commands import PID, begin, code

from corgi.base import levels
from corgi.base.auth.directory import Owner
from corgi.base.batches.batch import ATTRIBUTE_LOG_APPEND_TIME, ATTRIBUTE_TRANSACTIONAL, HEADER, parse_header
from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.ids import EVENTS, NodeId, make_origin
from corgi.base.records import encode_placeholder
from corgi.core.state.commands import encode_partition_close, guard_producer_at
from corgi.core.state.data_records import DataRecordKind, data_record
from corgi.core.state.delays import schedules
from corgi.core.state.delays.schedules import Deleted, Fired, Schedule
from corgi.core.state.partitions.producers import SEQUENCE_MASK

GUARDS = [guard_producer_at(0, 0)]
HOURLY = Schedule(TOPIC, "a", 0, "0 * * * *", "UTC", "once", b"12345", 100)


def changed(body: bytes, **fields: int) -> bytes:
    return HEADER.pack(*parse_header(body)._replace(**fields))


def placeholder(driver: RestartingDriver, body: bytes, partition: int = 0) -> str:
    return driver.code(CommandKind.DATA, data((partition, encode_placeholder(parse_header(body))), guards=GUARDS))


def spool(driver: RestartingDriver, body: bytes) -> tuple[str, int]:
    outcome = driver.run(CommandKind.SPOOLED, data((0, body)))
    error, offset = outcome.appends[0] if outcome.appends else (outcome.error, -1)
    return code(error), offset


def put(driver: RestartingDriver, *records: Schedule | Fired | Deleted) -> str:
    return driver.code(CommandKind.DATA, encode_data([], (), list(map(data_record, records))))


def test_placeholder_advances_only_a_valid_sequence() -> None:
    driver = RestartingDriver(levels.DELAYS)
    assert placeholder(RestartingDriver(levels.FIRST), batch(1, 0, 0, 0)) == "corrupt-batch"
    assert placeholder(driver, batch(1, 0, 0, 0), 9) == "partition-not-open"
    assert placeholder(driver, batch(1)) == placeholder(driver, batch(0, 0, 0, 0)) == "corrupt-batch"
    assert [placeholder(driver, batch(1, 0, 0, first)) for first in (1, 0, 0)] == ["out-of-order-sequence", "ok", "ok"]
    assert driver.append(0, batch(1, 0, 0, 1)) == (0, 0)
    assert placeholder(RestartingDriver(mirror="following"), batch(1, 0, 0, 0)) == "topic-mirrored"


def test_producer_in_a_transaction_can_neither_placeholder_nor_spool() -> None:
    driver = RestartingDriver()
    begin(driver, 1, 0)
    driver.append(0, batch(1, PID, 0, 0, attributes=ATTRIBUTE_TRANSACTIONAL))
    assert placeholder(driver, batch(1, PID, 0, 1)) == "invalid-argument"
    assert spool(driver, batch(1, PID, 0, 1))[0] == "producer-fenced"
    assert (placeholder(driver, batch(1, 8, 0, 0)), spool(driver, batch(1, 9, 0, 0))[0]) == ("ok", "ok")


def test_every_codec_is_plain_beside_an_open_transaction() -> None:
    driver = RestartingDriver()
    begin(driver, 1, 0)
    driver.append(0, batch(1, PID, 0, 0, attributes=ATTRIBUTE_TRANSACTIONAL))
    assert [code(driver.append(0, batch(attributes=codec))[0]) for codec in (4, 5)] == ["ok", "corrupt-batch"]
    assert driver.code(CommandKind.DATA, data((1, batch(attributes=4)), guards=GUARDS)) == "ok"
    assert driver.machine.stored == 1


@pytest.mark.parametrize(("level", "result"), [(levels.APPEND_TIME - 1, "corrupt-batch"), (levels.APPEND_TIME, "ok")])
def test_append_time_needs_its_level_and_a_user_topic(level: int, result: str) -> None:
    driver, body = RestartingDriver(level), batch(attributes=ATTRIBUTE_LOG_APPEND_TIME)
    assert driver.code(CommandKind.DATA, data((0, body))) == result
    assert driver.code(CommandKind.DATA, data((3, body), topic=EVENTS)) == "corrupt-batch"


def test_command_fails_only_if_all_its_batches_do() -> None:
    driver = RestartingDriver()
    assert driver.code(CommandKind.DATA, data((9, batch()), (0, batch()))) == "ok"
    assert driver.code(CommandKind.DATA, data((9, batch()), (8, batch()))) == "partition-not-open"


def test_machine_knows_applied_and_abandoned_commands() -> None:
    driver = RestartingDriver()
    driver.settled = 5
    driver.apply(driver.command(CommandKind.BARRIER, b"", counter=7))
    assert [counter for counter in range(9) if driver.machine.knows(driver.origin, counter)] == [0, 1, 2, 3, 4, 7]
    origins = [make_origin(NodeId(node), boot) for node, boot in ((1, 0), (1, 2), (2, 1))]
    assert [driver.machine.knows(origin, 8) for origin in origins] == [True, False, False]
    assert not driver.machine.knows(origins[1], 7)


@pytest.mark.parametrize("seed", range(5))
def test_spooled_batches_are_stored_once_in_any_order(seed: int) -> None:
    chance, driver, offsets = Random(seed), RestartingDriver(), {}
    for number in chance.sample(list(range(8)) * 3, 24):
        driver.now_ms += 1
        driver.machine.take_appended()
        new, end = number not in offsets, driver.log.end
        result, offset = spool(driver, batch(2, 7, 0, 2 * number))
        assert (result, driver.log.end, driver.machine.stored) == ("ok", end + 2 * new, new)
        assert bool(driver.machine.take_appended()) == new
        stored_at = offsets.setdefault(number, end)
        remembered = new or number == max(offsets)
        assert offset == stored_at or (offset == -1 and not remembered)
    assert driver.log.producers[7].holes == ()


def test_malformed_spooled_batches_are_refused() -> None:
    driver, body = RestartingDriver(), batch(2, 7, 1, 0)
    wrong = [batch(2), changed(body, record_count=1), body + b"\0", changed(body, base_sequence=SEQUENCE_MASK - 1)]
    assert {spool(driver, one)[0] for one in wrong} == {"invalid-argument"}
    for extra in ((GUARDS, ()), ((), [data_record(HOURLY)])):
        assert driver.code(CommandKind.SPOOLED, encode_data([(TOPIC, 0, body)], *extra)) == "invalid-argument"
    assert spool(driver, changed(body, base_sequence=SEQUENCE_MASK - 2)) == ("ok", 0)
    assert spool(driver, changed(body, producer_epoch=0))[0] == "producer-fenced"


def test_data_records_need_their_level_and_come_alone() -> None:
    driver = RestartingDriver(levels.DATA_RECORDS)
    assert put(RestartingDriver(levels.DATA_RECORDS - 1), HOURLY) == "unsupported-version"
    assert put(driver, HOURLY, HOURLY) == "unsupported-version"
    assert driver.code(CommandKind.DATA, encode_data([], (), [(DataRecordKind.SCHEDULE, b"?")])) == "invalid-argument"
    assert put(driver, replace(HOURLY, partition=9)) == "partition-not-open"


@pytest.mark.parametrize(("level", "kept"), [(levels.OWNERS - 1, False), (levels.OWNERS, True)])
def test_schedule_keeps_its_owner_from_level_4_on(level: int, kept: bool) -> None:
    driver = RestartingDriver(level)
    put(driver, replace(HOURLY, owner=Owner("ann", 1)))
    assert (driver.machine.schedules.by_key[TOPIC, "a"].owner is not None) == kept


def test_schedule_fires_each_time_once() -> None:
    def times() -> tuple[int, int]:
        found = driver.machine.schedules.by_key[TOPIC, "a"]
        return found.last_ms, found.next_ms

    driver = RestartingDriver()
    put(driver, HOURLY)
    fired = Fired(TOPIC, "a", driver.machine.applied, 100, 100, 200)
    assert (times(), put(driver, fired), put(driver, fired), times()) == ((-1, 100), "ok", "unsettled", (100, 200))
    assert (put(driver, replace(fired, due_ms=200, published_ms=-1, next_ms=300)), times()) == ("ok", (100, 300))
    assert (put(driver, HOURLY), times(), put(driver, replace(fired, due_ms=300))) == ("ok", (100, 300), "unsettled")
    assert (put(driver, replace(HOURLY, zone="CET")), times()) == ("ok", (100, 100))
    assert [put(driver, one) for one in (Deleted(TOPIC, "a"),) * 2] == ["ok", "unknown-schedule"]
    assert (put(driver, fired), driver.machine.schedules.changed) == ("unsettled", {})


def test_schedules_are_limited_and_close_with_their_partition(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(schedules, "SCHEDULES_MAX", 2)
    monkeypatch.setattr(schedules, "SCHEDULE_BYTES_MAX", 11)
    driver, other = RestartingDriver(), replace(HOURLY, name="b", partition=1)
    assert [put(driver, one) for one in (HOURLY, other, other)] == ["ok"] * 3
    driver.restart()
    assert put(driver, replace(HOURLY, name="c", batch=b"")) == "too-many-schedules"
    assert [put(driver, replace(HOURLY, batch=bytes(size))) for size in (7, 6)] == ["too-many-schedules", "ok"]
    driver.run(CommandKind.PARTITION_CLOSE, encode_partition_close(TOPIC, [0], 1))
    assert list(driver.machine.schedules.by_key) == list(driver.machine.schedules.changed) == [(TOPIC, "b")]
