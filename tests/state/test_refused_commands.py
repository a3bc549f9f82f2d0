"""Commands and snapshots that the state machine refuses. A refused command leaves the whole state unchanged."""

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import msgspec
import pytest
from snapshot_support import joined, restore
from state_values import GROUPS, TOPIC, Driver, batch, data
from transaction_commands import PID, begin, code, end

from corgi.base import levels
from corgi.base.auth.directory import Edit, Origin, Removal, RuleRecord, UserCopy, UserRecord
from corgi.base.batches.batch import ATTRIBUTE_TRANSACTIONAL
from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.errors import CorgiError
from corgi.base.ids import AUDIT_NAME, CHECKPOINTS, DELAY, META, TRANSACTIONS, Offset
from corgi.base.mirroring.job_state import RETRY, JobEntry, Retries
from corgi.base.mirroring.mirrors import CopiedCursor, MirrorEntry
from corgi.base.records import encode_batch
from corgi.core.state.atomic import transaction_records
from corgi.core.state.atomic.transaction_rules import encode_transaction_open
from corgi.core.state.commands import GuardKind, encode_feature_level, encode_partition_open, guard_timers_at
from corgi.core.state.consumers.cursors import inspect_checkpoint
from corgi.core.state.delays import timers
from corgi.core.state.fingerprint import fingerprint
from corgi.core.state.metadata import directory, topics
from corgi.core.state.metadata.catalog import Catalog, Update
from corgi.core.state.metadata.settings import check_copy_change, check_mirror_change
from corgi.core.state.metadata.topics import TopicRecord, encode_topic_record
from corgi.core.state.mirroring.copied_jobs import apply_copied_jobs, copied_set, encode_copied_jobs
from corgi.core.state.mirroring.mirrored import encode_mirrored
from corgi.core.state.packed_table import BucketRun, PackedTable
from corgi.core.state.partitions.compaction import Compacted, apply_compacted, encode_compacted
from corgi.core.state.partitions.offloading import apply_offloaded, apply_ownership
from corgi.core.state.partitions.spooled import apply_spooled
from corgi.core.state.queues import settled, settlement_records
from corgi.core.state.queues.trace_notes import read_history
from corgi.core.state.rules import apply_atomic, apply_rule
from corgi.core.state.snapshots.snapshot import Capture
from corgi.core.state.snapshots.snapshot_sections import SectionKind
from corgi.mirror.batches import empty_batch

# Nothing, a reserved type code, the wrong type, a truncated array, and text that is not UTF-8.
UNDECODABLE = [b"", b"\xc1", b"\xa1x", b"\x93\x01", b"\x92\xa1\xff\x01"]
MIRRORED = {"mirror": "following", "mirror_source": "corgi://primary:1"}


def new_driver(config: dict[str, str] | None = None, *, group: int = 3, level: int = levels.NEWEST) -> Driver:
    """Return a state machine at this feature level, with partition 0 of the topic."""
    driver = Driver(group=group)
    for _ in range(2):
        driver.run(CommandKind.FEATURE_LEVEL, encode_feature_level(level))
    assert not driver.run(CommandKind.PARTITION_OPEN, encode_partition_open(TOPIC, [0], 1, config or {})).error
    return driver


@contextmanager
def unchanged(driver: Driver) -> Iterator[None]:
    before = fingerprint(driver.machine)
    yield
    assert fingerprint(driver.machine) == before


def refusal(driver: Driver, body: bytes) -> str:
    """Apply the body of an atomic DATA command that must change nothing, and return its error code."""
    with unchanged(driver):
        (error, _), _ = apply_atomic(driver.machine, body, 0, len(body))
    return code(error)


# -- commands ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", GuardKind, ids=lambda kind: kind.name)
def test_an_undecodable_guard_stores_nothing(kind: GuardKind) -> None:
    driver = new_driver(group=0)
    for guard in UNDECODABLE:
        assert refusal(driver, data((0, batch()), guards=[(kind, guard)])) == "invalid-argument"


@pytest.mark.parametrize(
    "apply",
    [
        lambda state, body: apply_rule(state, CommandKind.OWNER, body),
        lambda state, body: apply_rule(state, CommandKind.CUT, body),
        apply_offloaded,
        apply_ownership,
        lambda state, body: apply_copied_jobs(state, body, 0, len(body)),
        lambda state, body: apply_copied_jobs(state, len(body).to_bytes(4, "big") + body, 0, 4 + len(body)),
    ],
    ids=["owner", "cut", "offloaded", "ownership", "copied jobs", "entries of copied jobs"],
)
def test_an_undecodable_command_changes_nothing(apply: Callable[..., tuple[int, object]]) -> None:
    driver = new_driver()
    with unchanged(driver):
        assert {code(apply(driver.machine, body)[0]) for body in UNDECODABLE} == {"invalid-argument"}


def test_a_change_of_the_replica_set_that_did_not_apply_is_reported() -> None:
    driver = new_driver()
    with unchanged(driver):
        assert code(apply_rule(driver.machine, CommandKind.RECONFIGURE, b"")[0]) == "unsettled"


def test_a_guard_on_timers_needs_each_timer_at_its_offset() -> None:
    driver = new_driver()
    record = timers.timer_record(b"id", 5, TOPIC, 0, batch(), 1)
    assert not driver.run(CommandKind.DATA, encode_data([(DELAY, 3, encode_batch([record]))])).error
    pending = (b"id", Offset(0))
    for wrong in ((b"id", Offset(1)), (b"other", Offset(0))):
        assert refusal(driver, data((0, batch()), guards=[guard_timers_at([pending, wrong])])) == "unsettled"
    assert not driver.run(CommandKind.DATA, data((0, batch()), guards=[guard_timers_at([pending])])).error


def test_a_guard_on_timers_is_refused_below_its_feature_level() -> None:
    driver = new_driver(level=levels.DATA_RECORDS - 1)
    assert refusal(driver, data((0, batch()), guards=[guard_timers_at([])])) == "invalid-argument"


@pytest.mark.parametrize(
    ("name", "record", "error"),
    [
        (AUDIT_NAME, TopicRecord(0, 1, 0, GROUPS, {}), "invalid-topic-name"),
        ("orders", TopicRecord(16, 2, 0, GROUPS, {"durability": "memory"}), "invalid-argument"),
        ("bills", TopicRecord(0, 1, 0, GROUPS, {"durability": "memory"}), "invalid-argument"),
        ("bills", TopicRecord(0, 1, 0, GROUPS, {}, first=GROUPS), "invalid-argument"),
        ("bills", TopicRecord(0, 2, 0, GROUPS, {}, placed=(1,)), "invalid-argument"),
        ("bills", TopicRecord(0, 1, 0, GROUPS, {}, placed=(5_000,)), "invalid-argument"),
    ],
)
def test_an_inconsistent_topic_record_is_refused(name: str, record: TopicRecord, error: str) -> None:
    driver = new_driver(group=0)
    assert not driver.run(CommandKind.DATA, topic_change("orders", TopicRecord(0, 2, 0, GROUPS, {}))).error
    assert refusal(driver, topic_change(name, record)) == error


def topic_change(name: str, record: TopicRecord) -> bytes:
    return encode_data([(META, 0, encode_topic_record(name, record, 1))])


def test_no_topic_is_created_after_the_last_id(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(topics, "TOPIC_ID_END", topics.created_id(Offset(1)))
    driver = new_driver(group=0)
    record = TopicRecord(0, 1, 0, GROUPS, {})
    assert not driver.run(CommandKind.DATA, topic_change("orders", record)).error
    assert refusal(driver, topic_change("bills", record)) == "invalid-argument"


def test_a_catalog_refuses_an_update_after_a_gap() -> None:
    catalog = Catalog(Driver(group=0).machine)
    topic = topics.Topic("orders", TOPIC, 1, 0, GROUPS, {}, Offset(3))
    assert not catalog.take(Update(Offset(3), Offset(4), levels.FIRST, {"orders": topic}, None))
    assert (catalog.end, catalog.topics.by_name) == (0, {})


def test_an_invalid_transaction_record_is_refused() -> None:
    driver = new_driver()
    key = transaction_records.TRANSACTION + b"name"
    too_large = encode_batch([(key, bytes(transaction_records.BODY_BYTES_MAX + 1), (), 1)])
    assert refusal(driver, encode_data([(TRANSACTIONS, 3, too_large)])) == "record-too-large"
    assert refusal(driver, encode_data([(TRANSACTIONS, 3, batch(payload=b"\xff"))])) == "corrupt-batch"


def test_a_transaction_cannot_open_a_mirrored_partition() -> None:
    driver = new_driver(MIRRORED)
    body = encode_transaction_open(PID, 0, 1, [(TOPIC, 0)], ())
    with unchanged(driver):
        assert code(apply_rule(driver.machine, CommandKind.TRANSACTION_OPEN, body)[0]) == "topic-mirrored"


@pytest.mark.parametrize(
    ("aborts", "done_to", "dropped", "detail"),
    [
        (False, 1, [], "the command reaches into an open transaction"),
        (False, 0, [0], "the command reaches into an open transaction"),
        (True, 0, [1], "an abort marker was changed before it expired"),
    ],
)
def test_compaction_leaves_open_transactions_and_recent_abort_markers(
    aborts: bool, done_to: int, dropped: list[int], detail: str
) -> None:
    driver = new_driver({"cleanup": "compact"})
    assert begin(driver, 1, 0) == "ok"
    assert driver.append(0, batch(1, PID, 0, 0, attributes=ATTRIBUTE_TRANSACTIONAL)) == (0, 0)
    if aborts:
        assert end(driver, 1, commit=False) == "ok"
    driver.append(0, batch())
    changes = [(Offset(offset), None) for offset in dropped]
    body = encode_compacted(Compacted(TOPIC, 0, 0, Offset(done_to), Offset(0), False, changes))
    with unchanged(driver):
        error, text = apply_compacted(driver.machine, body, 0, len(body))
    assert (code(error), text) == ("invalid-argument", detail)


@pytest.mark.parametrize(
    ("entries", "content", "error"),
    [
        ([], b"", "invalid-argument"),
        ([JobEntry(TOPIC, 0, 0, 1)], b"surplus", "invalid-argument"),
        ([JobEntry(TOPIC, 0, 0, 1, length=9)], b"short", "invalid-argument"),
        ([JobEntry(TOPIC, 1, 0, 1)], b"", "partition-not-open"),
        ([JobEntry(TOPIC, 0, 0, 1, length=len(empty_batch(0)))], empty_batch(0), "invalid-argument"),
    ],
)
def test_inconsistent_job_state_is_not_copied(entries: list[JobEntry], content: bytes, error: str) -> None:
    driver = new_driver(MIRRORED)
    body = encode_copied_jobs(entries, [content])
    with unchanged(driver):
        assert code(apply_copied_jobs(driver.machine, body, 0, len(body))[0]) == error


def test_a_copied_retry_table_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(settled, "TRIES_MAX", 1)
    rows = [RETRY.pack(offset, 0, 1, 0) for offset in range(settled.LOCKS_FACTOR + 1)]
    full = copied_set(settled.Settled(), Retries("g", (), b"".join(rows[:-1])), 100, 0)
    assert full is not None
    with pytest.raises(CorgiError) as raised:
        copied_set(full, Retries("g", (), rows[-1]), 100, 0)
    assert (raised.value.code, len(full.tries)) == ("overloaded", settled.LOCKS_FACTOR)


def test_a_mirror_skips_a_cursor_that_it_cannot_store() -> None:
    driver = new_driver(MIRRORED)
    cursors = (CopiedCursor("overlapping", 0, 1, ranges=((3, 6), (5, 8))), CopiedCursor("valid", 0, 2))
    stored = encode_mirrored([MirrorEntry(TOPIC, 0, 0, len(empty_batch(9)))], empty_batch(9))
    for body in (stored, encode_mirrored([MirrorEntry(TOPIC, 0, -1, round=0, cursors=cursors)], b"")):
        assert not driver.run(CommandKind.MIRRORED, body).error
    assert [group for group, _ in driver.machine.cursors.by_partition[TOPIC, 0]] == ["valid"]


def test_a_spooled_batch_for_a_closed_partition_is_not_stored() -> None:
    driver = new_driver()
    body = data((1, batch(1, PID, 0, 0)))
    with unchanged(driver):
        _, (result,) = apply_spooled(driver.machine, body, 0, len(body))
    assert code(result.error) == "partition-not-open"


def settlement(one: settlement_records.Settlement) -> bytes:
    return encode_data(
        [(CHECKPOINTS, 3, settlement_records.encode_settlement(settlement_records.SettledKey("g", TOPIC, 0), one, 1))]
    )


def test_a_lock_holder_cannot_settle_beyond_the_end() -> None:
    driver = new_driver({"queues": "true"})
    beyond = settlement_records.Settlement(done=((0, 1),), holder=1 << 16, if_locked=True)
    assert refusal(driver, settlement(beyond)) == "offset-out-of-range"


def test_a_standby_refuses_settlements_below_the_level_of_its_own_groups() -> None:
    driver = new_driver(MIRRORED | {"queues": "true"}, level=levels.STANDBY_OWN_GROUPS - 1)
    assert refusal(driver, settlement(settlement_records.Settlement(reset=0))) == "topic-mirrored"


def test_a_writable_topic_cannot_become_a_copy() -> None:
    check_mirror_change("orders", MIRRORED, MIRRORED)
    with pytest.raises(CorgiError) as raised:
        check_mirror_change("orders", {}, MIRRORED)
    assert raised.value.code == "mirror-fenced"


@pytest.mark.parametrize(("changes", "grows"), [({"retention_ms": "1"}, False), ({}, True)])
def test_only_a_mirror_changes_a_copy(changes: dict[str, str], grows: bool) -> None:
    check_copy_change("orders", MIRRORED, MIRRORED | changes, grows=grows)
    with pytest.raises(CorgiError) as raised:
        check_copy_change("orders", MIRRORED, changes, grows=grows)
    assert raised.value.code == "topic-mirrored"


def change_users(driver: Driver, body: bytes) -> str:
    return code(directory.apply_users(driver.machine, body, 0, len(body))[0])


def test_an_undecodable_change_of_users_changes_nothing() -> None:
    driver = new_driver(group=0)
    with unchanged(driver):
        assert {change_users(driver, len(one).to_bytes(4, "big") + one) for one in UNDECODABLE} == {"invalid-argument"}


PRIMARY = Origin("primary", 5)
RULES = tuple(RuleRecord("nobody", True, 3, 2, name, prefix=False) for name in "ab")


@pytest.mark.parametrize(
    ("copy", "error"),
    [
        (UserCopy(Origin("primary", 4)), "mirror-conflict"),
        (UserCopy(PRIMARY, users=(UserRecord("local"),)), "user-exists"),
        (UserCopy(PRIMARY, removed=(("local", Removal(1)),)), "user-exists"),
        (UserCopy(Origin("other", 9), users=(UserRecord("copied"),)), "user-exists"),
        (UserCopy(Origin("other", 9), removed=(("copied", Removal(1)),)), "user-exists"),
        (UserCopy(PRIMARY, users=(UserRecord("third"),)), "directory-full"),
        (UserCopy(PRIMARY, granted=RULES), "directory-full"),
    ],
)
def test_a_conflicting_copy_of_users_is_refused(copy: UserCopy, error: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("corgi.base.auth.directory.USERS_MAX", 2)
    monkeypatch.setattr("corgi.base.auth.directory.SHARED_RULES_MAX", 1)
    driver = new_driver(group=0)
    first = directory.Change(
        (Edit("add-user", "local", ("credential",), admin=True),), copy=UserCopy(PRIMARY, users=(UserRecord("copied"),))
    )
    assert change_users(driver, directory.encode_change(first)) == "ok"
    with unchanged(driver):
        assert change_users(driver, directory.encode_change(directory.Change(copy=copy))) == error


def test_a_trace_skips_a_checkpoint_of_an_unknown_format() -> None:
    assert [read_history(1, key, None) for key in UNDECODABLE] == [None] * len(UNDECODABLE)
    assert [inspect_checkpoint(key, None) for key in UNDECODABLE] == [None] * len(UNDECODABLE)


# -- snapshots --------------------------------------------------------------------------------------------------------

Sections = list[tuple[int, bytes]]


def edited(kind: SectionKind, change: Callable[[bytes], bytes]) -> Callable[[Sections], Sections]:
    return lambda sections: [(one, change(body) if one == kind else body) for one, body in sections]


def without(*kinds: SectionKind) -> Callable[[Sections], Sections]:
    return lambda sections: [(kind, body) for kind, body in sections if kind not in kinds]


def with_field(index: int, value: int) -> Callable[[bytes], bytes]:
    def change(body: bytes) -> bytes:
        fields = msgspec.msgpack.decode(body)
        fields[index] = value
        return msgspec.msgpack.encode(fields)

    return change


def with_twin(body: bytes) -> bytes:
    (topic,) = msgspec.msgpack.decode(body, type=list[topics.Topic])
    return msgspec.msgpack.encode([topic, msgspec.structs.replace(topic, name="twin")])


@pytest.mark.parametrize(
    ("damage", "message"),
    [
        (lambda _: [], "the snapshot has no state section"),
        (without(SectionKind.STATE), "the snapshot does not start with a state section"),
        (edited(SectionKind.TOPICS, with_twin), "two topics have the same id"),
        (
            without(SectionKind.PARTITION, SectionKind.PRODUCERS, SectionKind.BLOCK),
            "a transaction refers to a missing partition",
        ),
        (without(SectionKind.BLOCK), r"partition \d+/0 is incomplete"),
        (edited(SectionKind.PARTITION, with_field(7, 99)), r"partition \d+/0 is missing batches"),
        (edited(SectionKind.BLOCK, lambda body: body[:-1]), "an index block is truncated"),
        (edited(SectionKind.BLOCK, lambda body: body[:20] + b"?" + body[21:]), "an index block has an invalid header"),
    ],
)
def test_an_inconsistent_snapshot_is_refused_with_its_reason(
    damage: Callable[[Sections], Sections], message: str
) -> None:
    source = new_driver(group=0)
    source.run(CommandKind.DATA, topic_change("orders", TopicRecord(0, 1, 0, GROUPS, {})))
    source.append(0, batch())
    assert begin(source, 1, 0) == "ok"
    sections = joined(list(Capture(source.machine).sections()))
    assert fingerprint(restore(sections)) == fingerprint(source.machine)
    target = new_driver(group=0)
    with unchanged(target), pytest.raises(CorgiError) as raised:
        restore(damage(sections), into=target.machine)
    assert raised.value.code == "snapshot-damaged"
    assert re.fullmatch(message, raised.value.message.rpartition("does not decode: ")[2])


def test_the_snapshot_of_another_paxos_group_is_refused() -> None:
    sections = joined(list(Capture(new_driver(group=3).machine).sections()))
    with pytest.raises(CorgiError) as raised:
        restore(sections, group=2)
    assert raised.value.message.endswith(f"does not decode: it belongs to group 3 of {GROUPS}")


@pytest.mark.parametrize("run", [BucketRun(0, [b"h"]), BucketRun(2, []), BucketRun(2, [b"hidh"])])
def test_a_table_refuses_a_bucket_with_partial_records(run: BucketRun) -> None:
    table = PackedTable(1)
    with pytest.raises(ValueError, match="whole records"):
        table.load(run)
    assert not list(table.freeze().records())
