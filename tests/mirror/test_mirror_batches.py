"""Preparing fetched batches, and the decisions about one partition."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from corgi.base.batches.batch import HEADER, parse_header
from corgi.base.errors import CorgiError
from corgi.base.ids import Offset, TopicId
from corgi.base.mirroring.mirrors import BATCHES_MAX
from corgi.base.records import Record, decode_batch, encode_batch, sign
from corgi.core.state.mirroring.mirrored import place_batches
from corgi.core.state.partitions.compaction import NewestOffsets, survivors
from corgi.mirror.batches import Run, UncopyableError, empty_batch, prepare
from corgi.mirror.partition import REPORT_S, Partition
from corgi.mirror.source import Bounds, Fetched, Leader, SourceTopic
from corgi.wire.messages import TopicInfo
from corgi.wire.mirror_messages import MirrorInfo

TRANSACTIONAL, CONTROL, LOG_APPEND_TIME, DELETE_HORIZON = 0x10, 0x30, 0x08, 0x40


def stored(base: int, producer: int = -1, attributes: int = 0, *, epoch: int = 0, codec: str = "none") -> bytes:
    """Return a batch of one record, as a source serves it."""
    batch = bytearray(encode_batch([(b"k", b"%d" % base * 50, (("h", b"v"),), 1000 + base)], codec=codec))
    header = parse_header(batch)
    fields = header._replace(
        base_offset=base, leader_epoch=epoch, attributes=header.attributes | attributes, producer_id=producer
    )
    HEADER.pack_into(batch, 0, *fields)
    sign(batch)
    return bytes(batch)


def records_of(runs: list[Run]) -> list[Record]:
    found = []
    for run in runs:
        placed = place_batches(run.data, 0, len(run.data), run.after)
        assert placed is not None
        assert (len(placed), placed[-1][0] + placed[-1][3]) == (run.batches, run.end)
        found += [record for _, at, size, _, _ in placed for record in decode_batch(bytes(run.data[at : at + size]))]
    return found


@given(
    st.lists(st.tuples(st.integers(0, 2), st.sampled_from(["data", "data", "commit", "abort"])), max_size=25), st.data()
)
def test_only_committed_records_remain(steps: list[tuple[int, str]], data: st.DataObject) -> None:
    """Interleaved transactions of two producers and a plain one, fetched from any offset."""
    steps = [*steps, (1, "commit"), (2, "abort")]
    log, visible, aborted = [], [], []
    pending: dict[int, list[int]] = {1: [], 2: []}
    for offset, (producer, step) in enumerate(steps):
        if not producer:
            log.append(stored(offset))
            visible.append(offset)
        elif step == "data":
            log.append(stored(offset, producer, TRANSACTIONAL))
            pending[producer].append(offset)
        else:
            log.append(stored(offset, producer, CONTROL))
            offsets, pending[producer] = pending[producer], []
            visible += offsets if step == "commit" else []
            aborted += [(producer, offsets[0], offset)] if step == "abort" and offsets else []
    after = data.draw(st.integers(0, len(log) - 1))
    runs, compacted = prepare(b"".join(log[after:]), [one[:2] for one in aborted if one[2] >= after], after, 0)
    assert [record.offset for record in records_of(runs)] == sorted(offset for offset in visible if offset >= after)
    assert (runs[-1].end, compacted) == (len(log), False)
    assert all(run.is_whole for run in runs)


@pytest.mark.parametrize("codec", ["none", "gzip", "snappy", "lz4", "zstd"])
def test_records_pass_through_unchanged(codec: str) -> None:
    batch = stored(7, 3, TRANSACTIONAL | DELETE_HORIZON, epoch=4, codec=codec)
    (run,), compacted = prepare(batch, [], 5, 0)
    assert run.data[HEADER.size :] == batch[HEADER.size :]
    assert records_of([run]) == decode_batch(batch)
    assert (run.after, run.end, run.epoch, run.records, compacted) == (5, 8, 4, 1, True)
    assert not run.is_whole


def test_the_log_append_time_is_kept() -> None:
    (run,), _ = prepare(stored(0, 3, LOG_APPEND_TIME), [], 0, 0)
    assert parse_header(run.data).attributes == LOG_APPEND_TIME


@pytest.mark.parametrize("cut", [1, 12, 16, 17, 60, 70])
def test_an_incomplete_batch_is_left_for_the_next_fetch(cut: int) -> None:
    assert [run.end for run in prepare(stored(0) + stored(1)[:cut], [], 0, 0).runs] == [1]


def test_many_batches_are_divided_into_consecutive_runs() -> None:
    runs = prepare(b"".join(map(stored, range(BATCHES_MAX + 1))), [], 0, 0).runs
    assert [(run.after, run.end) for run in runs] == [(0, BATCHES_MAX - 1), (BATCHES_MAX - 1, BATCHES_MAX + 1)]


def test_filtered_offsets_end_with_an_empty_batch() -> None:
    assert prepare(b"", [], 3, 2, onward=9).runs == [Run(3, 9, 2, empty_batch(8), 1, 0, is_whole=False)]
    assert prepare(b"", [], 3, 2).runs == []


def test_compaction_drops_an_empty_batch() -> None:
    assert survivors(empty_batch(8), Offset(8), NewestOffsets(), Offset(0)).batch is None


def test_damage_is_not_given_a_new_checksum() -> None:
    with pytest.raises(CorgiError, match="offset 0 is damaged"):
        prepare(stored(0, 3)[:-1] + b"\xff", [], 0, 0)


@pytest.mark.parametrize(
    ("records", "explanation"),
    [
        (stored(4), "truncated"),
        (stored(5)[:16] + b"\x01" + stored(5)[17:], "before Kafka 0.11"),
        (stored(5)[:8] + (2**25).to_bytes(4, "big") + stored(5)[12:], "limit"),
    ],
    ids=["overlap", "old format", "too large"],
)
def test_what_cannot_be_copied_is_explained(records: bytes, explanation: str) -> None:
    with pytest.raises(UncopyableError, match=explanation):
        prepare(records, [], 5, 0)


def partition(end: int, behind_s: int = 0, **settings: str) -> Partition:
    found = Partition(SourceTopic("t", "c", "id", (Leader(1, 0),)), TopicInfo("t", TopicId(16), (0,), settings), 0)
    found.load(MirrorInfo(TopicId(16), 0, Offset(0), Offset(end), 0, end, 0, behind_s * 1000, "", False, 0), 0.0)
    return found


@pytest.mark.parametrize(
    ("end", "behind_s", "cleanup", "base", "held"),
    [(5, 61, "compact", 7, True), (5, 59, "compact", 7, False), (5, 61, "compact", 5, False),
     (0, 61, "compact", 7, False), (5, 61, "delete", 7, False)],
)  # fmt: skip
def test_a_copy_that_may_lack_tombstones_stays_incomplete(
    end: int, behind_s: int, cleanup: str, base: int, held: bool
) -> None:
    one = partition(end, behind_s, cleanup=cleanup, delete_retention_ms="60000")
    bounds = Bounds(0, base + 2, base + 2)
    assert len(one.fetched(Fetched(bounds, stored(base)), 0.0, 0.0)) == 1
    writes = one.fetched(Fetched(bounds, stored(base + 1)), 0.0, 0.0)
    assert (one.unchecked is not None, not writes) == (held, held)
    (write,) = writes or one.release(bounds, 0.0)
    assert (write.entry.end, one.end, one.unchecked) == (base + 1, base + 2, None)


def test_a_restarted_mirror_checks_gaps_that_were_crossed_before() -> None:
    one = partition(5, cleanup="compact", delete_retention_ms="60000")
    one.load(MirrorInfo(TopicId(16), 0, Offset(0), Offset(5), 0, 6, 0, 61_000, "", False, 0), 0.0)
    assert one.fetched(Fetched(Bounds(0, 6, 6), stored(5)), 0.0, 0.0) == []
    assert one.unchecked is not None


def test_an_idle_partition_is_reported_now_and_then() -> None:
    one, idle = partition(5), Fetched(Bounds(0, 5, 5))
    assert [len(one.fetched(idle, now, now)) for now in (0.0, 1.0, REPORT_S)] == [1, 0, 1]


def test_an_offset_out_of_range_is_judged_by_the_current_bounds() -> None:
    overtaken = partition(5)
    [write] = overtaken.out_of_range(Bounds(7, 7, 7), 0.0, 0.0)
    assert (write.entry.source_start, write.entry.stop, overtaken.position[2:]) == (7, False, (7, -1))
    assert "truncated" in partition(5).out_of_range(Bounds(0, 4, 4), 0.0, 0.0)[0].entry.problem
    assert partition(5).out_of_range(Bounds(5, 5, 5), 0.0, 0.0) == []


def test_overtaken_copy_continues_with_the_batch_that_contains_the_start() -> None:
    batch = bytearray(encode_batch([(b"k", b"deleted", (), 1000), (b"k", b"kept", (), 1000)]))
    HEADER.pack_into(batch, 0, *parse_header(batch)._replace(base_offset=6))
    bounds = Bounds(7, 8, 8)
    overtaken = partition(5)
    writes = overtaken.out_of_range(bounds, 0.0, 0.0)
    assert overtaken.position[2:] == (7, -1)
    writes += overtaken.fetched(Fetched(bounds, bytes(batch)), 0.0, 0.0)
    assert [write.entry.problem for write in writes] == [""]
    assert (writes[0].entry.source_start, writes[0].records, overtaken.end) == (7, 2, 8)


def test_overtaken_copy_is_verified_at_its_own_end_after_a_reload() -> None:
    overtaken = partition(5)
    overtaken.out_of_range(Bounds(7, 9, 9), 0.0, 0.0)
    overtaken.load(MirrorInfo(TopicId(16), 0, Offset(0), Offset(5), 0, 5, 0, 0, "", False, 0), 0.0)
    assert overtaken.position[2:] == (5, 0)


def test_an_empty_copy_waits_for_the_batch_that_contains_the_start() -> None:
    one = partition(0)
    one.out_of_range(Bounds(6, 9, 9), 0.0, 0.0)
    assert [write.data for write in one.fetched(Fetched(Bounds(6, 9, 9)), 0.0, 0.0)] == [b""]
    assert (one.end, one.position.offset) == (0, 6)
