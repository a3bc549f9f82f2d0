"""Cursors, consumer group records and settled sets at their limits, and with malformed records."""

from collections.abc import Callable
from random import Random

import msgspec
import pytest
from restarting_driver import RestartingDriver
from state_values import TOPIC, batch

from corgi.base import levels
from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.errors import CorgiError
from corgi.base.ids import CHECKPOINTS, GROUPS
from corgi.base.records import encode_batch
from corgi.core.state.commands import CursorGuard, encode_log_start, encode_partition_close
from corgi.core.state.consumers import consumer_groups, cursors
from corgi.core.state.consumers.cursors import (
    CheckpointKey,
    CheckpointRecord,
    Cursor,
    CursorKey,
    Cursors,
    encode_checkpoint,
)
from corgi.core.state.queues import settled, settled_sets
from corgi.core.state.queues.settled import PIECE, Settled, ranges_of, settle
from corgi.core.state.queues.settlement_records import SettledKey, Settlement, encode_settlement

KEY, SET = CursorKey("app", TOPIC, 0, 0), SettledKey("app", TOPIC, 0)
pack = msgspec.msgpack.encode


def code_of(call: Callable[..., object], *arguments: object) -> str:
    try:
        call(*arguments)
    except CorgiError as error:
        return error.code
    return "ok"


def append(driver: RestartingDriver, body: bytes, topic: int = CHECKPOINTS) -> str:
    return driver.code(CommandKind.DATA, encode_data([(topic, 3, body)]))


def records(*pairs: tuple[bytes | None, bytes | None], codec: str = "none") -> bytes:
    return encode_batch([(*pair, (), 0) for pair in pairs], codec=codec)


def settling(level: int = levels.NEWEST) -> tuple[RestartingDriver, Callable[..., str]]:
    """Return a partition of ten messages, and a function that writes a settlement for it."""
    driver = RestartingDriver(level)
    for _ in range(10):
        driver.append(0, batch())
    return driver, lambda key=SET, **fields: append(driver, encode_settlement(key, Settlement(**fields), 0))


@pytest.mark.parametrize(
    ("level", "limit", "code"), [(8, "LEVEL_8_CURSORS_MAX", "overloaded"), (9, "CURSORS_MAX", "too-many-groups")]
)
def test_cursor_limit_spares_existing_cursors(
    level: int, limit: str, code: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cursors, limit, 2)
    found = Cursors()
    assert [code_of(found.own, KEY._replace(slice=n), 1, "m", level) for n in range(3)] == ["ok", "ok", code]
    assert code_of(found.own, KEY, 2, "m", level) == "ok"
    assert code_of(lambda: found.move(KEY._replace(slice=2), (0, ""), (0, (), ""), 0, 0, level=level)) == code


def test_guard_and_claim_compare_both_epoch_and_member() -> None:
    found = Cursors()
    assert code_of(found.own, KEY, 0, "") == "consumer-fenced"
    found.own(KEY, 2, "m")
    assert [code_of(found.own, KEY, epoch, "m") for epoch in (1, 2)] == ["consumer-fenced", "ok"]
    for owner, result in (((1, "m"), "consumer-fenced"), ((2, "x"), "consumer-fenced"), ((2, "m"), "ok")):
        assert code_of(found.judge, CursorGuard(*KEY, *owner, 0, 1, ())) == result


def test_locked_cursor_cannot_be_guarded_or_deleted() -> None:
    found = Cursors()
    found.hold(KEY, 7, Cursor())
    assert code_of(found.judge, CursorGuard(*KEY, 0, "", 0, 1, ())) == "transaction-in-progress"
    assert code_of(found.stage, CheckpointKey(1, *KEY), None, {}, 0) == "transaction-in-progress"
    assert code_of(found.own, KEY._replace(slice=1), 1, "m") == "ok"


def test_cursor_indexes_follow_deletions() -> None:
    found = Cursors()
    keys = [KEY, KEY._replace(partition=1), *[KEY._replace(group=name) for name in "xy"]]
    for number, key in enumerate(keys):
        found.put(key, Cursor(number))
    assert found.in_partition("app", TOPIC, 0) == {0: Cursor(0)}
    found.close({(TOPIC, 0)})
    assert (list(found.groups()), list(found.of_group("app"))) == (["app"], [(keys[1], Cursor(1))])
    for key in keys:
        found.put(key, None)
    assert (list(found.groups()), found.by_partition) == ([], {})


def test_malformed_checkpoints_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cursors, "RANGES_MAX", 1)
    driver, _ = settling(levels.CHECKPOINTS_BEYOND)
    key, value = pack(CheckpointKey(1, *KEY)), pack(CheckpointRecord(0, "", 0, metadata="x" * 500))
    ranges = pack(CheckpointRecord(0, "", 0, ((1, 2), (3, 4))))
    assert append(driver, records((key, value), codec="gzip")) == "corrupt-batch"
    for pairs in ([(key, value)] * 2, [(b"?", value)], [(key, b"?")], [(key, ranges)]):
        assert append(driver, records(*pairs)) == "invalid-argument"
    assert append(driver, records((pack(CheckpointKey(9, *KEY)), value))) == "invalid-argument"
    assert append(driver, encode_checkpoint(KEY, CheckpointRecord(0, "", 99, leader_epoch=0, beyond=True), 0)) == "ok"
    assert driver.machine.cursors.get(KEY).leader_epoch == 0


def test_malformed_group_records_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(consumer_groups, "GROUP_BYTES_MAX", 500)
    driver, longest = RestartingDriver(), b"g" * consumer_groups.GROUP_NAME_MAX
    for name in (None, b"\xff", longest + b"g"):
        assert append(driver, records((name, b"")), GROUPS) == "invalid-argument"
    assert append(driver, records((b"g", bytes(501))), GROUPS) == "record-too-large"
    assert append(driver, records((b"g", bytes(500)), codec="gzip"), GROUPS) == "corrupt-batch"
    assert append(driver, batch(payload=b"\xff"), GROUPS) == "corrupt-batch"
    assert append(driver, records((b"g", bytes(500)), (longest, b"")), GROUPS) == "ok"


@pytest.mark.parametrize("seed", range(3))
def test_scattered_settlements_match_a_set_across_pieces(seed: int) -> None:
    chance, first, end = Random(seed), PIECE - 40, PIECE + 40
    found, done = Settled(first), set()
    for _ in range(6):
        some, reopened = chance.sample(range(first, end), 20), tuple(chance.sample(sorted(done), min(len(done), 3)))
        some = [*some, *range(first, first + 4)]
        found = settle(found, Settlement(ranges_of(some), reopened=reopened), end)
        done = (done | set(some)) - set(reopened)
        assert list(found.open_in(0, end)) == sorted(set(range(first, end)) - done)
        assert found.open_from() == max(done) + 1
        for stop in (first, PIECE - 1, PIECE, PIECE + 1, end):
            assert found.count_open(first, stop) == len(set(range(first, stop)) - done)


def test_reset_reopens_and_fences_earlier_deliveries() -> None:
    driver, write = settling()
    write(done=((0, 5),), tries=((6, 9, 1),))
    assert write(reset=0) == "ok"
    created_ms = driver.machine.settled.find(SET).created_ms
    assert driver.machine.settled.find(SET) == Settled(resets=1, created_ms=created_ms)
    assert list(driver.machine.settled.changed.reset) == [SET]
    assert [write(done=((0, 1),), resets=resets) for resets in (0, 1)] == ["consumer-fenced", "ok"]
    write(reset=99)
    assert driver.machine.settled.find(SET) == Settled(10, resets=2, created_ms=created_ms)


def test_only_stored_messages_can_be_reopened() -> None:
    driver, write = settling(levels.LARGE_RETRY_TABLES)
    write(done=((0, 4), (5, 8)))
    driver.run(CommandKind.LOG_START, encode_log_start([(TOPIC, 0, 2)]))
    driver.log.cleaned = driver.log.cleaned._replace(to=6)  # settled messages below it may be gone
    assert [offset for offset in range(12) if write(reopened=(offset,)) == "ok"] == [4, 6, 7, 8, 9]
    assert driver.machine.settled.changed.reopened[0] == (SET, (4,))


def test_log_start_reports_only_unsettled_messages_as_overtaken() -> None:
    driver, write = settling()
    write(done=((0, 3),))
    for start in (3, 5):
        driver.run(CommandKind.LOG_START, encode_log_start([(TOPIC, 0, start)]))
    assert [(one.key, one.first, one.end) for one in driver.machine.settled.changed.overtaken] == [(SET, 3, 5)]


def test_settlements_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(settled_sets, "SETS_MAX", 1)
    monkeypatch.setattr(settled, "RANGES_MAX", 1)
    driver, write = settling()
    assert [write(), write(SET._replace(group="other")), write(done=((0, 1),))] == ["ok", "overloaded", "ok"]
    assert write(done=((1, 2), (3, 4))) == write(tries=((1, 9, 1),), given=((2, 9, 1),)) == "invalid-argument"
    assert append(driver, records((pack(CheckpointKey(cursors.SETTLEMENT, *SET, 0)), b"?"))) == "invalid-argument"
    assert write(SET._replace(partition=9)) == "partition-not-open"


def test_closed_partition_loses_its_sets() -> None:
    driver, write = settling()
    write()
    sets = driver.machine.settled
    assert ([key for key, _ in sets.of_group("app")], list(sets.of_group("other"))) == ([SET], [])
    sets.changed.sets.clear()
    driver.run(CommandKind.PARTITION_CLOSE, encode_partition_close(TOPIC, [0], 1))
    assert (sets.by_partition, list(sets.changed.sets)) == ({}, [SET])


def test_refunded_attempt_leaves_the_retry_table() -> None:
    driver, write = settling(levels.FENCED_WRITES)
    write(tries=((1, 9, 1), (2, 9, 1), (10, 9, 1)))
    write(tries=((1, 9, 0), (3, 0, 0)))
    assert list(driver.machine.settled.find(SET).tries) == [2, 3]


def test_share_locks_outlast_their_deleted_messages() -> None:
    driver, write = settling(levels.FENCED_WRITES)
    write(given=tuple([(offset, 10**6, 1) for offset in range(6)]), holder=1 << 20 | 1)
    driver.run(CommandKind.LOG_START, encode_log_start([(TOPIC, 0, 5)]))
    write(done=((1, 2), (5, 6)), tries=((3, 9, 1),))
    assert list(driver.machine.settled.find(SET).tries) == [0, 2, 4]
    write(reset=0)
    assert not driver.machine.settled.find(SET).tries
