"""Consumer group cursors: ownership, checkpoint validation, and the atomic commit of results with a checkpoint."""

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st
from snapshot_support import joined, restore
from state_values import TOPIC, Driver, batch

from corgi.base import levels
from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.errors import BY_NUMBER
from corgi.base.ids import CHECKPOINTS, GROUPS, Offset
from corgi.base.topics.cursor_pages import CURSOR_PAGES_MAX, page_name
from corgi.core.state.commands import (
    CursorGuard,
    Owner,
    encode_feature_level,
    encode_owner,
    encode_partition_close,
    guard_cursor_at,
    guard_group_at,
)
from corgi.core.state.consumers.consumer_groups import encode_group
from corgi.core.state.consumers.cursors import CheckpointRecord, Cursor, CursorKey, Range, encode_checkpoint
from corgi.core.state.consumers.page_rule import CursorPage, encode_cursor_page
from corgi.core.state.fingerprint import fingerprint
from corgi.core.state.snapshots.snapshot import Capture

KEY = CursorKey("billing", TOPIC, 3, 0)


def driver(records: int = 100) -> Driver:
    made = Driver(3, 11)
    made.append(3, batch(records))
    return made


def own(driver: Driver, epoch: int, member: str, key: CursorKey = KEY) -> str:
    owner = Owner(key.group, key.topic, key.partition, key.slice, epoch, member)
    return code(driver.run(CommandKind.OWNER, encode_owner(owner)).error)


def code(number: int) -> str:
    return BY_NUMBER[number].code if number else "ok"


def checkpoint(
    epoch: int, member: str, offset: int, ranges: tuple[Range, ...] = (), key: CursorKey = KEY, *, reset: bool = False
) -> bytes:
    return encode_checkpoint(key, CheckpointRecord(epoch, member, offset, ranges, "", reset), 7)


def commit(driver: Driver, epoch: int, member: str, offset: int, *ranges: Range, reset: bool = False) -> str:
    body = checkpoint(epoch, member, offset, ranges, reset=reset)
    return code(driver.run(CommandKind.DATA, encode_data([(CHECKPOINTS, 3, body)])).error)


def cursor(driver: Driver, key: CursorKey = KEY) -> Cursor:
    return driver.machine.cursors.get(key)


def exactly_once(
    driver: Driver, version: int, offset: int, *results: bytes, epoch: int = 1, member: str = "m"
) -> tuple[str, list[int]]:
    guard = guard_cursor_at(CursorGuard("billing", TOPIC, 3, 0, epoch, member, version, offset))
    appends = [(TOPIC, 11, result) for result in results]
    body = encode_data([*appends, (CHECKPOINTS, 3, checkpoint(epoch, member, offset))], [guard])
    outcome = driver.run(CommandKind.DATA, body)
    return code(outcome.error), [result.base_offset for result in outcome.appends]


# -- owners ---------------------------------------------------------------------------------------------------------


def test_only_a_higher_epoch_takes_a_cursor() -> None:
    machine = driver()
    assert own(machine, 1, "a") == "ok"
    assert own(machine, 1, "a") == "ok"  # sent twice
    assert own(machine, 1, "b") == "consumer-fenced"
    assert own(machine, 3, "b") == "ok"
    assert own(machine, 2, "c") == "consumer-fenced"
    assert cursor(machine)[:4] == (3, "b", 0, -1)


def test_a_cursor_needs_an_open_partition() -> None:
    machine = driver()
    elsewhere = CursorKey("billing", TOPIC, 4, 0)
    assert own(machine, 1, "a", elsewhere) == "partition-not-open"
    body = checkpoint(0, "", 1, key=elsewhere)
    assert code(machine.run(CommandKind.DATA, encode_data([(CHECKPOINTS, 3, body)])).error) == "partition-not-open"


def test_only_the_cursors_owner_moves_a_checkpoint() -> None:
    machine = driver()
    own(machine, 1, "a")
    assert commit(machine, 1, "a", 5) == "ok"
    own(machine, 2, "b")
    assert commit(machine, 1, "a", 9) == "consumer-fenced"
    assert commit(machine, 2, "a", 9) == "consumer-fenced"
    assert cursor(machine)[:4] == (2, "b", 1, 5)  # the new owner resumes at the old owner's checkpoint
    assert commit(machine, 2, "b", 9) == "ok"
    assert machine.machine.partitions[CHECKPOINTS, 3].end == 2  # each checkpoint is a message


def test_without_membership_the_epoch_is_0() -> None:
    machine = driver()
    assert commit(machine, 0, "", 5) == "ok"
    own(machine, 1, "a")
    assert commit(machine, 0, "", 6) == "consumer-fenced"


def test_a_checkpoint_goes_back_by_a_reset_only() -> None:
    machine = driver()
    commit(machine, 0, "", 50, (60, 70))
    assert commit(machine, 0, "", 49) == "checkpoint-moved"
    assert commit(machine, 0, "", 10, reset=True) == "ok"
    assert cursor(machine)[2:5] == (2, 10, ())


def test_checkpoint_cannot_pass_the_log_end() -> None:
    machine = driver(100)
    assert commit(machine, 0, "", 101) == "offset-out-of-range"
    assert commit(machine, 0, "", 50, (60, 101)) == "offset-out-of-range"
    assert commit(machine, 0, "", 50, (60, 100)) == "ok"
    assert commit(machine, 0, "", 100) == "ok"


def test_kafka_commit_may_pass_the_end_at_its_feature_level() -> None:
    machine = driver(100)
    record = CheckpointRecord(0, "", 101, (), "", reset=True, beyond=True)
    body = encode_data([(CHECKPOINTS, 3, encode_checkpoint(KEY, record, 7))])
    assert code(machine.run(CommandKind.DATA, body).error) == "offset-out-of-range"
    machine.run(CommandKind.FEATURE_LEVEL, encode_feature_level(levels.NEWEST))
    assert code(machine.run(CommandKind.DATA, body).error) == "ok"
    assert cursor(machine).offset == 101
    assert commit(machine, 0, "", 102, reset=True) == "offset-out-of-range", "only Kafka clients may do this"


@pytest.mark.parametrize("ranges", [((50, 60),), ((60, 60),), ((70, 80), (60, 65)), ((60, 70), (70, 80)), ((55, 50),)])
def test_ranges_must_be_sorted_disjoint_and_above_the_offset(ranges: tuple[Range, ...]) -> None:
    machine = driver()
    assert commit(machine, 0, "", 50, *ranges) == "invalid-argument"
    assert cursor(machine).version == 0


@pytest.mark.parametrize("body", [batch(1), batch(2), b"x" * 61])
def test_malformed_checkpoint_is_refused(body: bytes) -> None:
    machine = driver()
    outcome = machine.run(CommandKind.DATA, encode_data([(CHECKPOINTS, 3, body)]))
    assert code(outcome.error) in ("corrupt-batch", "invalid-argument")
    assert machine.machine.partitions[CHECKPOINTS, 3].end == 0


def test_a_held_cursor_is_not_deleted() -> None:
    machine = driver()
    own(machine, 1, "a")
    gone = encode_data([(CHECKPOINTS, 3, encode_checkpoint(KEY, None, 7))])
    assert code(machine.run(CommandKind.DATA, gone).error) == "consumer-fenced"
    own(machine, 2, "")
    assert machine.run(CommandKind.DATA, gone).error == 0
    assert machine.machine.cursors.find(KEY) is None


def test_closing_a_partition_deletes_its_cursors() -> None:
    machine = driver()
    commit(machine, 0, "", 5)
    machine.run(CommandKind.PARTITION_CLOSE, encode_partition_close(TOPIC, [3], 9))
    assert not list(machine.machine.cursors.items())


# -- exactly once -----------------------------------------------------------------------------------------------------


def test_results_and_checkpoint_are_atomic() -> None:
    machine = driver()
    own(machine, 1, "m")
    assert exactly_once(machine, 0, 10, batch(2), batch(1)) == ("ok", [0, 2, 0])
    assert cursor(machine)[2:4] == (1, 10)


def test_repeated_command_is_not_applied_again() -> None:
    machine = driver()
    own(machine, 1, "m")
    exactly_once(machine, 0, 10, batch(2))
    assert exactly_once(machine, 0, 10, batch(2)) == ("ok", [-1, -1])
    assert machine.machine.partitions[TOPIC, 11].end == 2
    assert machine.machine.partitions[CHECKPOINTS, 3].end == 1


def test_same_checkpoint_with_other_results_is_refused() -> None:
    """Without group membership, only the producer IDs of the results distinguish two commands."""
    machine = driver()

    def act(producer: int, sequence: int, version: int, offset: int) -> tuple[str, list[int]]:
        results = batch(2, producer, 0, sequence)
        return exactly_once(machine, version, offset, results, epoch=0, member="")

    assert act(1, 0, 0, 10) == ("ok", [0, 0])
    assert act(1, 0, 0, 10) == ("ok", [0, -1])  # sent again
    assert act(2, 0, 0, 10) == ("checkpoint-moved", [])
    assert act(2, 0, 1, 20) == ("ok", [2, 1])
    assert act(1, 2, 1, 20) == ("checkpoint-moved", [])
    assert act(1, 2, 2, 30) == ("ok", [4, 2])
    assert machine.machine.partitions[TOPIC, 11].end == 6


def test_a_fenced_consumer_leaves_no_result() -> None:
    machine = driver()
    own(machine, 1, "m")
    exactly_once(machine, 0, 10, batch(2))
    own(machine, 2, "n")
    assert exactly_once(machine, 1, 20, batch(2)) == ("consumer-fenced", [])
    assert exactly_once(machine, 0, 10, batch(2)) == ("consumer-fenced", [])
    assert exactly_once(machine, 0, 20, batch(2), epoch=2, member="n") == ("checkpoint-moved", [])
    assert machine.machine.partitions[TOPIC, 11].end == 2


def test_refused_result_rolls_back_the_checkpoint() -> None:
    machine = driver()
    own(machine, 1, "m")
    before = fingerprint(machine.machine)
    assert exactly_once(machine, 0, 10, batch(2), b"x" * 70)[0] == "corrupt-batch"
    assert exactly_once(machine, 0, 1000, batch(2))[0] == "offset-out-of-range"
    assert cursor(machine).version == 0
    assert machine.machine.partitions[TOPIC, 11].end == 0
    assert before != fingerprint(machine.machine)  # only because outcomes are remembered


# -- groups and snapshots ----------------------------------------------------------------------------------------------


def test_group_record_update_needs_its_version() -> None:
    machine = driver()
    groups = machine.machine.consumer_groups

    def write(version: int, body: bytes | None) -> str:
        guard = guard_group_at("billing", version)
        data = encode_data([(GROUPS, 3, encode_group("billing", body, 7))], [guard])
        return code(machine.run(CommandKind.DATA, data).error)

    assert write(0, b"early") == "unsettled"
    assert write(-1, b"one") == "ok"
    assert write(-1, b"two") == "unsettled"
    assert write(0, b"two") == "ok"
    assert groups.by_name["billing"] == (1, b"two")
    assert write(1, None) == "ok"
    assert groups.version("billing") == -1


@given(st.integers(0, 2**32))
def test_a_snapshot_holds_cursors_and_groups(seed: int) -> None:
    random = Random(seed)
    machine = driver()
    for _ in range(random.randrange(1, 40)):
        key = CursorKey(random.choice("ab"), TOPIC, random.choice((3, 11)), random.randrange(2))
        held = cursor(machine, key)
        if random.random() < 0.3:
            own(machine, random.randrange(1, 5), random.choice("xy"), key)
        elif random.random() < 0.2:
            body = encode_group(random.choice("ab"), random.choice((b"1", b"2", None)), 7)
            machine.run(CommandKind.DATA, encode_data([(GROUPS, 3, body)]))
        else:
            body = checkpoint(held.owner_epoch, held.member, random.randrange(50), ((60, 61),), key)
            machine.run(CommandKind.DATA, encode_data([(CHECKPOINTS, 3, body)]))
    machine.machine.take_appended()
    sections = [(kind, b"".join(chunks)) for kind, chunks in Capture(machine.machine).sections()]
    assert fingerprint(restore(sections, 3)) == fingerprint(machine.machine)
    assert cursor(machine, KEY).offset <= Offset(100)


def paged_driver() -> Driver:
    made = driver()
    made.run(CommandKind.FEATURE_LEVEL, encode_feature_level(levels.CURSOR_PAGES))
    own(made, 1, "m")
    return made


def add_page(driver: Driver, page: bytes, epoch: int = 1) -> str:
    return code(driver.run(CommandKind.CURSOR_PAGE, encode_cursor_page(CursorPage(*KEY, epoch, page))).error)


def name_pages(driver: Driver, *pages: bytes, more: tuple[tuple[int, int, bytes], ...] = ()) -> str:
    record = CheckpointRecord(1, "m", Offset(0), (), "".join(map(page_name, pages)))
    appends = [(CHECKPOINTS, driver.machine.group, encode_checkpoint(KEY, record, 0)), *more]
    guards = [guard_cursor_at(CursorGuard(*KEY, 1, "m", driver.machine.cursors.get(KEY).version, Offset(0), ()))]
    return code(driver.run(CommandKind.DATA, encode_data(appends, guards)).error)


def pages_of(driver: Driver) -> set[bytes]:
    return set(driver.machine.cursors.pages.get(KEY, {}).values())


def test_page_stays_while_a_checkpoint_names_it() -> None:
    made = paged_driver()
    assert (add_page(made, b"a"), add_page(made, b"b")) == ("ok", "ok")
    assert add_page(made, b"c", epoch=2) == "consumer-fenced"
    assert (name_pages(made, b"a"), pages_of(made)) == ("ok", {b"a"})
    assert name_pages(made, more=((TOPIC, 9, batch(1)),)) != "ok"
    assert pages_of(made) == {b"a"}
    assert fingerprint(restore(joined(list(Capture(made.machine).sections())), 3)) == fingerprint(made.machine)
    assert (name_pages(made), made.machine.cursors.pages) == ("ok", {})


def test_pages_have_a_limit_that_unnamed_ones_never_fill() -> None:
    made = paged_driver()
    pages = [b"%d" % number for number in range(2 * CURSOR_PAGES_MAX)]
    assert {add_page(made, page) for page in pages} == {"ok"}
    name_pages(made, *pages)
    assert (add_page(made, b"more"), len(pages_of(made))) == ("metadata-too-large", CURSOR_PAGES_MAX)


def test_page_needs_its_level() -> None:
    assert add_page(driver(), b"a", epoch=0) == "unsupported-version"
