"""Compaction of partitions with transactions, at feature level 4 and on the way to it."""

from random import Random

import pytest

from corgi.base import errors, levels
from corgi.base.cluster.command import CommandKind
from corgi.base.ids import Offset
from corgi.base.records import encode_batch, sign
from corgi.broker.topics import compaction
from corgi.core.delivery.committed import gather_for_reader, readable_end
from corgi.core.delivery.values import Values
from corgi.core.state.fingerprint import fingerprint
from corgi.core.state.machine import Machine
from corgi.core.state.partitions.compaction import Compacted, encode_compacted
from corgi.core.state.partitions.index import Cleaned
from corgi.core.state.snapshots.snapshot import Capture
from corgi.core.state.snapshots.snapshot_restore import Restorer
from effort import cases
from transacted_partition import RETENTION_S, Partition


def deleted_without_a_transaction(level: int) -> Partition:
    """Offsets: 0 the committed value, 1 its marker, 2 the tombstone, 3 another key."""
    part = Partition(level=level)
    part.put((b"k", b"v"), producer=1)
    part.end(1, commit=True)
    part.put((b"k", None))
    part.put((b"head", b""))
    return part


def command(part: Partition, *dropped: int, done_to: int = 0, horizon: int = 0, left: bool = False) -> int:
    changes = [(Offset(offset), None) for offset in dropped]
    wanted = Compacted(part.topic, 0, part.log.cleaned.commands, Offset(done_to), Offset(horizon), left, changes)
    return part.run(CommandKind.COMPACTED, encode_compacted(wanted))


def test_plain_tombstone_deletes_a_transactional_record() -> None:
    part = deleted_without_a_transaction(4)
    part.compact()
    assert part.offsets() == [1, 2, 3]
    part.compact(RETENTION_S)
    assert part.offsets() == [3]


def test_tombstones_stay_below_level_4() -> None:
    part = deleted_without_a_transaction(3)
    for _ in range(3):
        part.compact(RETENTION_S)
    assert part.offsets() == [0, 1, 2, 3]
    assert part.node.counters["compaction_passes"] == 1, "a tombstone that cannot expire starts no pass"


def test_level_4_distrusts_the_progress_of_older_passes() -> None:
    part = deleted_without_a_transaction(3)
    assert command(part, done_to=3, left=True) == errors.OK  # as release 0.3.0 ends its pass
    part.raise_level(4)
    part.compact(RETENTION_S)
    assert part.offsets() == [1, 2, 3], "the tombstone's time starts when the value is gone"
    part.compact(RETENTION_S)
    assert part.offsets() == [3]


def test_level_4_keeps_the_progress_of_partitions_without_transactions() -> None:
    part = Partition(level=3)
    for value in (b"1", b"2", b"3"):
        part.put((b"k", value))
    part.compact()
    part.raise_level(4)
    assert part.log.cleaned == Cleaned(1, Offset(2))


def test_passes_from_before_tombstones_were_checked_are_remembered() -> None:
    part = Partition(level=levels.CHECKED_TOMBSTONES - 1)
    for value in (b"1", b"2", b"3"):
        part.put((b"k", value))
    part.compact()
    assert len(part.log.cleaned.stored_fields()) == 4, "as the previous release reads it"
    part.raise_level(levels.CHECKED_TOMBSTONES)
    part.put((b"k", b"4"))
    part.compact()
    assert part.log.cleaned.to == 3
    restorer, twin = Restorer(part.group.id, 1), Machine(part.group.id, 1)
    for kind, pieces in Capture(part.group.machine).sections():
        restorer.take(kind, memoryview(b"".join(pieces)))
    restorer.finish()
    restorer.adopt_into(twin)
    assert twin.partitions[part.topic, 0].cleaned.was_unchecked


def test_level_4_refuses_the_rest_of_a_running_pass() -> None:
    part = deleted_without_a_transaction(3)
    driver = part.compact(turns=0)
    driver.step()
    part.raise_level(4)
    part.resume(driver)
    assert part.node.counters["compaction_passes_given_up"] == 1
    assert part.log.cleaned.to == 0


def test_aborted_records_are_removed_and_supersede_nothing() -> None:
    part = Partition()
    part.put((b"a", b"kept"), (b"b", b"kept"))
    part.put((b"a", b"aborted"), (b"b", None), producer=1)
    part.end(1, commit=False)
    part.put((b"head", b""))
    part.compact()
    assert (part.offsets(), part.log.transactions.aborted()) == ([0, 1, 4, 5], [(1, 2, 4)])
    part.compact(RETENTION_S)
    assert (part.offsets(), part.log.transactions.aborted()) == ([0, 1, 5], [])


@pytest.mark.parametrize("level", [3, 4])
def test_open_transaction_stops_compaction(level: int) -> None:
    part = Partition(level=level)
    part.put((b"a", b"1"))
    part.put((b"b", b"1"))
    part.put((b"a", b"open"), producer=1)
    part.put((b"a", b"2"), (b"b", b"2"))
    part.put((b"head", b""))
    part.compact()
    assert part.offsets() == [0, 1, 2, 3, 4, 5], "read-committed readers cannot see the newer values yet"


def test_last_stable_batch_stays_so_that_readers_reach_the_end() -> None:
    part = Partition()
    part.put((b"a", b"aborted"), producer=1)
    part.end(1, commit=False)
    part.put((b"a", b"open"), producer=2)
    for _ in range(3):
        part.compact(RETENTION_S)
    assert part.offsets() == [1, 2]


def test_marker_outlives_an_unfinished_pass(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compaction, "CHANGES_MAX", 1)
    part = Partition()
    for _ in range(3):
        part.put((b"a", b"aborted"), producer=1)
    part.end(1, commit=False)
    part.put((b"head", b""))
    for left in ([1, 2, 3, 4], [2, 3, 4], [3, 4]):
        part.compact(RETENTION_S, turns=1)
        assert part.offsets() == left
        assert part.log.transactions.aborted() == [(1, 0, 3)]


def test_changelog_stays_bounded() -> None:
    part = Partition()
    for number in range(200):
        part.put((b"%d" % (number % 5), b"v"), producer=1)
        part.end(1, commit=bool(number % 3))
    part.compact()
    part.compact(RETENTION_S)
    assert len(part.stored()) == 5 + 1
    assert part.log.transactions.aborted() == []


def test_unsafe_commands_are_refused() -> None:
    part = Partition()
    part.put((b"a", b"aborted"), producer=1)
    part.end(1, commit=False)
    part.put((b"a", b"open"), producer=2)
    part.put((b"head", b""))
    assert command(part, 0, 1) == errors.INVALID_ARGUMENT, "the marker has not expired"
    assert command(part, 2) == errors.INVALID_ARGUMENT
    assert command(part, done_to=3) == errors.INVALID_ARGUMENT
    assert (part.offsets(), part.log.transactions.aborted()) == ([0, 1, 2, 3], [(1, 0, 1)])


def test_tombstone_stays_after_a_batch_that_cannot_be_decoded() -> None:
    part = Partition()
    part.put((b"early", None))
    foreign = bytearray(encode_batch([(b"k", b"v", [("name", b"")], 0)]).replace(b"name", b"\xff\xff\xff\xff"))
    sign(foreign)  # a header name that is not UTF-8, which other clients can read
    part.append(bytes(foreign))
    part.put((b"k", None))
    part.put((b"head", b""))
    for _ in range(4):
        part.compact(RETENTION_S)
    assert [part.log.entry(i).base_offset for i in range(part.log.count)] == [1, 2, 3]
    assert part.node.counters["compaction_passes"] == 2


def test_snapshot_in_progress_keeps_a_marker_with_its_range() -> None:
    part = Partition()
    part.put((b"a", b"aborted"), producer=1)
    part.end(1, commit=False)
    part.put((b"head", b""))
    part.compact()
    machine = part.group.machine
    before, capture = fingerprint(machine), Capture(machine)
    part.compact(RETENTION_S)
    assert part.offsets() == [2]
    restorer, twin = Restorer(machine.group, 1), Machine(machine.group, 1)
    for kind, pieces in capture.sections():
        restorer.take(kind, memoryview(b"".join(pieces)))
    capture.end()
    restorer.finish()
    restorer.adopt_into(twin)
    assert fingerprint(twin) == before
    for slot in range(twin.applied + 1, machine.applied + 1):
        twin.apply(slot, part.node.slots[0, slot])  # type: ignore[arg-type]
    assert fingerprint(twin) == fingerprint(machine)


def deleted_after_a_trim(level: int) -> Partition:
    """Offsets: 1 the value, in a batch that begins below the log start; 2 the tombstone; 3 another key."""
    part = Partition(level=level)
    part.put((b"trimmed", b""), (b"k", b"v"))
    part.put((b"k", None))
    part.put((b"head", b""))
    part.trim(1)
    return part


@pytest.mark.parametrize(("level", "left"), [(3, [2, 3]), (4, [3])])
def test_batch_that_contains_the_log_start_is_compacted(level: int, left: list[int]) -> None:
    part = deleted_after_a_trim(level)
    for _ in range(3):
        part.compact(RETENTION_S)
    assert part.offsets() == left


def test_older_passes_are_distrusted_if_the_log_starts_inside_a_batch() -> None:
    part = deleted_after_a_trim(3)
    assert command(part, done_to=3, left=True) == errors.OK  # release 0.3.0 skipped that batch
    part.compact(RETENTION_S)
    assert part.offsets() == [1, 2, 3]
    part.raise_level(4)
    for _ in range(2):
        part.compact(RETENTION_S)
    assert part.offsets() == [3]


def test_aborted_batch_that_contains_the_log_start_is_removed() -> None:
    part = Partition()
    part.put((b"a", b"aborted"), (b"b", b"aborted"), producer=1)
    part.end(1, commit=False)
    part.put((b"head", b""))
    part.trim(1)
    for _ in range(2):
        part.compact(RETENTION_S)
    assert part.offsets() == [3]


@pytest.mark.long
@pytest.mark.parametrize("seed", range(cases(15)))
def test_chunks_are_compacted_like_single_batches(seed: int) -> None:
    single, chunked, merges = Partition(), Partition(), Random(-seed)
    for step in range(80):
        for part in (single, chunked):
            part.act(Random(f"{seed}/{step}"))
            if step % 25 == 24:
                part.trim(min(part.log.start + 3, part.stable))
        if merges.random() < 0.4:
            chunked.merge(merges)
        assert chunked.stored() == single.stored()
        if single.log.transactions is not None:
            assert chunked.log.transactions.aborted() == single.log.transactions.aborted()
    assert any(entry.chunk for entry in map(chunked.log.entry, range(chunked.log.count)))


@pytest.mark.long
@pytest.mark.parametrize(("committed", "raw"), [(True, False), (False, False), (True, True)])
@pytest.mark.parametrize("seed", range(cases(5)))
def test_chunks_hide_the_same_batches_as_single_ones(seed: int, committed: bool, raw: bool) -> None:
    part, random = Partition(), Random(seed)
    values = Values(lambda group, slot, _done: part.node.slots[group, slot], lambda _group, _slot: 0)
    options = {"values": values, "waiter": None, "urgent": True, "committed": committed, "raw": raw}

    def read(offset, bytes_max):
        data, reached = b"", -1
        while offset < readable_end(part.log, committed=committed):
            got = gather_for_reader(part.log, part.group.id, offset, bytes_max=bytes_max, batches_max=5, **options)
            data, offset, reached = data + b"".join(got.buffers), got.next_offset, max(reached, got.reached)
        return data, reached

    for _ in range(60):
        part.act(random)
    before = [read(offset, 10**6) for offset in range(0, part.log.end, 5)]
    for _ in range(5):
        part.merge(random)
    for bytes_max in (1, 400, 10**6):
        assert [read(offset, bytes_max) for offset in range(0, part.log.end, 5)] == before
