"""The items that describe job state, and the COPIED_JOBS command that applies them."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from snapshot_support import joined, restore
from state_values import TOPIC, Driver

from corgi.base import errors, levels
from corgi.base.cluster.command import CommandKind
from corgi.base.ids import Offset
from corgi.base.jobs.declarations import Declared, Origin
from corgi.base.jobs.queue_controls import Controls
from corgi.base.mirroring import job_state
from corgi.base.mirroring.job_state import (
    CopiedSchedule,
    DedupRows,
    GroupControls,
    JobEntry,
    Progress,
    Reclaimed,
    Retries,
)
from corgi.base.mirroring.mirrors import MirrorEntry
from corgi.base.records import encode_batch
from corgi.core.state import packed_table
from corgi.core.state.commands import encode_feature_level, encode_partition_open
from corgi.core.state.delays import dedup, schedules, timers
from corgi.core.state.fingerprint import fingerprint
from corgi.core.state.mirroring.copied_jobs import copied_set, encode_copied_jobs
from corgi.core.state.mirroring.job_changes import set_changes
from corgi.core.state.mirroring.mirror_state import MirrorState
from corgi.core.state.mirroring.mirrored import encode_mirrored
from corgi.core.state.packed_table import PackedTable
from corgi.core.state.queues import retry_table, settled_sets
from corgi.core.state.queues.settled import PIECE, Settled, ranges_of, settle
from corgi.core.state.queues.settlement_records import SettledKey, Settlement
from corgi.core.state.snapshots.snapshot import Capture
from corgi.mirror.batches import empty_batch
from corgi.server.backup.memory_groups import without_messages

END = 4 * PIECE
EDGES = [base + delta for base in range(0, END + 1, PIECE) for delta in (-2, -1, 0, 1, 9) if 0 <= base + delta < END]
offsets = st.sampled_from(EDGES)
settlements = st.one_of(
    st.builds(lambda some: Settlement(done=ranges_of(some)), st.lists(offsets, max_size=6)),
    st.builds(lambda one, other: Settlement(done=((min(one, other), max(one, other) + 1),)), offsets, offsets),
    st.builds(lambda one: Settlement(reopened=(one,)), offsets),
    st.builds(
        lambda some, at: Settlement(tries=tuple((one, at, 2) for one in some)), st.sets(offsets), st.integers(0, 9)
    ),
    st.builds(lambda one: Settlement(given=((one, 7, 1),), holder=1 << 16), offsets),
    st.builds(lambda one: Settlement(reset=one), offsets),
)


def after(settled, history):
    for one in history:
        settled = Settled(Offset(one.reset)) if one.reset >= 0 else settle(settled, one, END)
    return settled


def copied(target, old, new):
    for item in filter(None, set_changes("g", old, new, 0)):
        decoded = job_state.decode_changes(job_state.encode([(1, 0, item)]))[0][2]
        before, target = target, copied_set(target, decoded, END, 0)
        assert all(target.has(one) in (before.has(one), new.has(one)) for one in EDGES), "no item tells a lie"
    return target


def contents(settled):
    return settled.floor, ranges_merged(settled), dict(settled.tries.entries()), settled.controls


def ranges_merged(settled):
    return list(settled.open_ranges(0, END))


@given(st.lists(settlements, max_size=6), st.lists(st.lists(settlements, max_size=5), min_size=1, max_size=4))
def test_any_set_becomes_the_source_and_then_follows_it(unrelated, steps):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(retry_table, "PAGE_ENTRIES", 2)
        patch.setattr("corgi.core.state.mirroring.job_changes.ROWS_MAX", 3)
        target, old = after(Settled(), unrelated), None
        for history in steps:
            new = after(old or Settled(), history)
            target, old = copied(target, old, new), new
            assert contents(target) == contents(new)


def test_one_settlement_is_one_small_item():
    old = after(Settled(), [Settlement(done=((1, 3 * PIECE + 50),), tries=((0, 5, 1),))])
    new = after(old, [Settlement(done=((3 * PIECE + 60, 3 * PIECE + 62),))])
    assert list(set_changes("g", old, new, 0)) == [Progress("g", 3 * PIECE + 60, 3 * PIECE + 62, b"\3")]


def test_backoff_keeps_its_remaining_time_and_a_share_lock_becomes_one():
    source = after(Settled(), [Settlement(tries=((1, 9_000, 2), (2, 0, 1), (3, 100, 1)))])
    source = after(source, [Settlement(given=((4, 6_000, 1),), holder=(5 << 16) + 2)])
    target = Settled()
    for item in set_changes("g", None, source, 5_000):
        target = copied_set(target, item, END, 70_000)
    expected = {1: (74_000, 2, 0), 2: (0, 1, 0), 3: (70_000, 1, 0), 4: (71_000, 1, 0)}
    assert {offset: tried[:3] for offset, tried in target.tries.entries()} == expected


@given(st.lists(st.lists(st.tuples(st.integers(0, 40), st.none() | st.integers(0, 2)), max_size=30), max_size=5))
def test_table_difference_equals_that_of_sets(steps):
    def finished(steps):
        try:
            while True:
                next(steps)
        except StopIteration as stop:
            return sorted(stop.value.records())

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(packed_table, "BUCKET_RECORDS", 4)
        table = PackedTable(1)
        for changes in steps:
            old = table.freeze()
            for number, head in changes:
                table.pop(b"%d" % number)
                if head is not None:
                    table.add(bytes([head]), b"%d" % number)
            new = table.freeze()
            assert finished(new.without(old)) == sorted(set(new.records()) - set(old.records()))
            assert finished(old.without(new)) == sorted(set(old.records()) - set(new.records()))


class Standby(Driver):
    """A state machine with two mirrored partitions. Partition 0 ends at 100."""

    def __init__(self, level=levels.STANDBY_JOBS):
        super().__init__()
        for _ in range(2):
            self.run(CommandKind.FEATURE_LEVEL, encode_feature_level(level))
        self.open(1, "following")
        batch = empty_batch(99)
        self.run(CommandKind.MIRRORED, encode_mirrored([MirrorEntry(TOPIC, 0, 0, len(batch))], batch))

    def open(self, version, state):
        settings = {"mirror": state, "mirror_source": "corgi://primary:1"}
        self.run(CommandKind.PARTITION_OPEN, encode_partition_open(TOPIC, [0, 1], version, settings))

    def write(self, *items, records=(), partition=0, **fields):
        mirror = self.machine.partitions[TOPIC, partition].mirror
        batch = encode_batch(list(records)) if records else b""
        fields = {"round": mirror.jobs.round if mirror else 0, "writer": 1, **fields}
        body = encode_copied_jobs([JobEntry(TOPIC, partition, items=items, length=len(batch), **fields)], [batch])
        error = self.run(CommandKind.COPIED_JOBS, body).error
        return errors.BY_NUMBER[error].code if error else ""

    @property
    def floor(self):
        return self.machine.settled.find(SettledKey("g", TOPIC, 0)).floor


@pytest.mark.parametrize(("level", "postponement"), [(levels.STANDBY_JOBS, 0), (levels.SETTLEMENT_FIELDS, 7)])
def test_postponement_is_copied_from_its_level(level, postponement):
    source = Settled(tries=retry_table.RetryTable().updated([(1, retry_table.Try(9_000, 2, postponement=7))]))
    standby = Standby(level)
    assert not standby.write(*set_changes("g", None, source, 0))
    assert standby.machine.settled.find(SettledKey("g", TOPIC, 0)).tries[1].postponement == postponement


@pytest.mark.parametrize(("level", "flags"), [(levels.LEASE_FLAGS - 1, 0), (levels.LEASE_FLAGS, 3)])
def test_lease_flags_are_copied_from_their_level(level, flags):
    lease = retry_table.Try(9_000, 2, holder=1 << 16, flags=3)
    source = Settled(tries=retry_table.RetryTable().updated([(1, lease)]))
    standby = Standby(level)
    assert not standby.write(*set_changes("g", None, source, 0))
    assert standby.machine.settled.find(SettledKey("g", TOPIC, 0)).tries[1].flags == flags


def test_examined_offset_is_copied():
    standby = Standby(levels.NEWEST)
    assert not standby.write(*set_changes("g", None, Settled(examined=3), 0))
    assert standby.machine.settled.find(SettledKey("g", TOPIC, 0)).examined == 3


def test_examined_offset_follows_the_settlements():
    *_, last = set_changes("g", Settled(), Settled(floor=2, examined=3), 0)
    assert last.examined == 3


def timer(id_, partition=0, due_ms=5):
    return timers.timer_record(id_, due_ms, TOPIC, partition, b"message", 1)


def ids(*digests):
    return DedupRows(b"".join(job_state.DEDUP_ID.pack(one * 16, bytes(12), 60_000, 1, 7) for one in digests))


def test_second_mirror_fences_the_first_and_a_repeat_changes_nothing():
    standby = Standby()
    assert standby.write(Progress("g", 0, 10, None), round=0) == ""
    assert standby.write(Progress("g", 0, 20, None), round=0) == ""
    assert standby.write(round=0, writer=2) == "mirror-conflict"
    assert standby.write(round=1, writer=2) == ""
    assert standby.write(Progress("g", 0, 30, None), round=1) == "mirror-conflict"
    assert standby.floor == 10


def test_start_of_a_settled_queue_waits_from_the_first_takeover():
    standby = Standby()
    settings = {"mirror": "following", "mirror_source": "corgi://a:1", "cleanup": "settled", "cleanup_groups": "g"}
    standby.run(CommandKind.PARTITION_OPEN, encode_partition_open(TOPIC, [0, 1], 2, settings))
    log = standby.machine.partitions[TOPIC, 0]

    def start_after(**fields):
        standby.run(CommandKind.MIRRORED, encode_mirrored([MirrorEntry(TOPIC, 0, **fields)], b""))
        return log.start

    assert start_after(source_start=10) == 10
    assert standby.write() == ""
    assert start_after(source_start=20) == 10
    assert (standby.write(Reclaimed(0, 30)), log.start) == ("", 30)
    assert start_after(source_start=40, problem="the disk is full") == 40


def test_promotion_fences_every_mirror_and_wakes_timers_and_schedules():
    standby = Standby()
    assert standby.write(CopiedSchedule("s", b"message", "* * * * *", "UTC"), records=[timer(b"t")]) == ""
    machine = standby.machine
    assert (machine.timers.added, machine.timers.renewed) == ([], False)
    machine.schedules.changed.clear()
    standby.open(2, "promoted")
    assert standby.write() == "mirror-fenced"
    assert (machine.timers.renewed, list(machine.schedules.changed)) == (True, [(TOPIC, "s")])


@pytest.mark.parametrize(
    ("item", "code"),
    [
        (Progress("g", 0, 101, None), "offset-out-of-range"),
        (Progress("g", 96, 200, b"\x10"), "offset-out-of-range"),
        (Progress("g", 5, 5, b""), "invalid-argument"),
        (Progress("g", 5, 6, b"\2"), "invalid-argument"),
        (Retries("g", (), job_state.RETRY.pack(100, 0, 1, 0)), "offset-out-of-range"),
        (Retries("g", (), b"short"), "invalid-argument"),
        (DedupRows(b"short"), "invalid-argument"),
        (job_state.CopiedTimer(b"t", named=False), "invalid-argument"),
    ],
)
def test_invalid_item_is_refused(item, code):
    standby = Standby()
    assert standby.write(item, age_ms=0) == code
    assert standby.machine.partitions[TOPIC, 0].mirror.jobs == MirrorState({}).jobs


def test_timers_are_replaced_and_ended_only_in_their_partition():
    standby = Standby()
    pending = standby.machine.timers.by_id
    assert standby.write(records=[timer(b"a"), timer(b"b"), (b"never", None, (), 1)]) == ""
    assert standby.write(records=[timer(b"a", due_ms=9), (b"b", None, (), 1)]) == ""
    for record in (timer(b"a", partition=1), (b"a", None, (), 1), timer(b"c"), (b"c", b"short", (), 1)):
        assert standby.write(records=[record], partition=1) == "invalid-argument"
    assert [(id_, one.due_ms) for id_, one in pending.items()] == [(b"a", 9)]


@pytest.mark.parametrize(
    ("module", "limit", "entry", "code"),
    [
        (timers, "TIMERS_MAX", lambda name: {"records": [timer(name)]}, "overloaded"),
        (dedup, "IDS_MAX", lambda name: {"items": [ids(name)]}, "too-many-dedup-ids"),
        (
            settled_sets,
            "LEVEL_8_SETS_MAX",
            lambda name: {"items": [GroupControls(name.decode(), Controls())]},
            "overloaded",
        ),
        (
            schedules,
            "SCHEDULES_MAX",
            lambda name: {"items": [CopiedSchedule(name.decode(), b"m")]},
            "too-many-schedules",
        ),
    ],
)
def test_full_table_refuses_only_new_entries(module, limit, entry, code, monkeypatch):
    monkeypatch.setattr(module, limit, 1)
    standby = Standby()
    entries = [entry(name) for name in (b"a", b"b", b"a")]
    assert [standby.write(*one.pop("items", ()), **one) for one in entries] == ["", code, ""]


def test_standby_holds_twice_the_timers_from_level_6(monkeypatch):
    monkeypatch.setattr(timers, "TIMERS_MAX", 1)
    standby = Standby(levels.EARLY_PROGRESS)
    assert [standby.write(records=[timer(name)]) for name in (b"a", b"b", b"c", b"a")] == ["", "", "overloaded", ""]


def test_snapshot_has_the_job_state():
    standby = Standby()
    items = (
        Progress("g", 3, 9, b"\5"),
        ids(b"a"),
        Reclaimed(4),
        CopiedSchedule("s", b"m", owner="ann", owner_version=3),
    )
    assert standby.write(*items, records=[timer(b"t")], age_ms=0) == ""
    standby.machine.take_appended()
    assert fingerprint(restore(joined(list(Capture(standby.machine).sections())), group=3)) == fingerprint(
        standby.machine
    )


def test_level_4_refuses_the_command_and_keeps_its_snapshot_format():
    standby = Standby(levels.MIRRORS)
    assert standby.write() == "unsupported-version"
    assert len(standby.machine.partitions[TOPIC, 0].mirror.stored()) == 8


def test_id_from_before_level_5_counts_until_it_expires():
    table = dedup.DedupIds()
    first, second = [
        dedup.DedupEntry(bytes(16), token * 12, 1_000, -1, dedup.portable_key(1, 0, bytes(16)))
        for token in (b"a", b"b")
    ]
    table.add(first, 5, 0, 0, levels.MIRRORS)
    with pytest.raises(errors.CorgiError, match="duplicate"):
        table.check(second, 999, levels.STANDBY_JOBS, 999)
    table.check(second, 1_000, levels.STANDBY_JOBS, 1_000)
    table.add(second, 6, 1_000, 0, levels.STANDBY_JOBS)
    assert table.find(second.portable).offset == 6


def test_expired_ids_of_both_kinds_are_freed():
    table = dedup.DedupIds()
    for number in range(5_000):
        digest = number.to_bytes(16, "big")
        claim = dedup.DedupEntry(digest, bytes(12), 0, -1, dedup.portable_key(1, 0, digest) if number % 2 else b"")
        now_ms = number * levels.remembered_ms(levels.NEWEST) // 500
        table.check(claim, now_ms, levels.NEWEST, now_ms)
        table.add(claim, 0, now_ms, 0, levels.NEWEST)
    assert 500 <= len(table) < 600


DECLARED = Declared((("rate", Origin.OPERATOR),), known=(b"12345678",))


@pytest.mark.parametrize("level", [levels.DECLARATIONS - 1, levels.DECLARATIONS])
def test_origins_are_copied_from_their_level(level):
    standby = Standby(level)
    schedule = CopiedSchedule("s", b"m", origin=Origin.TAKEOVER)
    assert not standby.write(*set_changes("g", Settled(), Settled(declared=DECLARED), 0), schedule)
    [stored] = standby.machine.schedules.by_key.values()
    origins = standby.machine.settled.find(SettledKey("g", TOPIC, 0)).declared, stored.origin
    assert origins == ((DECLARED, Origin.TAKEOVER) if level == levels.DECLARATIONS else (None, Origin.UNKNOWN))


def test_backup_of_a_memory_group_keeps_origins():
    driver, key = Driver(), SettledKey("g", TOPIC, 0)
    driver.run(CommandKind.PARTITION_OPEN, encode_partition_open(TOPIC, [0], 1, {}))
    driver.machine.settled.put(key, Settled(declared=DECLARED))
    assert without_messages(driver.machine).settled.find(key).declared == DECLARED
