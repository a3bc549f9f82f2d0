"""Damaged snapshots, spool files and segments are refused or reported, and never read as valid data."""

import struct

import crc32c
import pytest
from log_world import IDENTITY, SEGMENT_BYTES, Log, accept, state

from corgi.base.errors import CorgiError
from corgi.base.ids import Ballot, GroupId, NodeId, Position, Slot, TopicId
from corgi.base.ports import FaultyRecord, Hole, LogRecord, SnapshotName, SpoolName
from corgi.core.log import snapshot, spool
from corgi.core.log.record import (
    BATCH_HEADER_BYTES,
    BATCH_MAGIC,
    DATA_FROM,
    RECORD_HEADER_BYTES,
    SECOND_HEADER_AT,
    Damage,
    check_in_place,
)
from corgi.core.log.scrub import scrub_segment

HEADER = snapshot.encode_header(GroupId(3), Slot(9), Ballot(5))
CLUSTER = b"c" * 16


def flipped(content: bytes, at: int) -> bytes:
    return content[:at] + bytes([content[at] ^ 1]) + content[at + 1 :]


# -- snapshots --------------------------------------------------------------------------------------------------------


def section(kind: int, body: bytes, version: int = 1) -> bytes:
    start = struct.pack(">HHQ", kind, version, len(body))
    return start + crc32c.crc32c(start + body).to_bytes(4, "big") + body


def read_snapshot(content: bytes) -> list[tuple[int, bytes]]:
    snapshot.decode_header(content)
    return [(kind, bytes(body)) for kind, body in snapshot.read_sections(memoryview(content))]


def test_every_changed_byte_and_truncation_of_a_snapshot_is_refused() -> None:
    parts = snapshot.encode_snapshot(GroupId(3), Slot(9), Ballot(5), [(1, [b"one"]), (2, [b"t", b"wo"])])
    content = b"".join(chunk for part in parts for chunk in part)
    assert read_snapshot(content) == [(1, b"one"), (2, b"two")]
    for at in range(len(content)):
        for damaged in (flipped(content, at), content[:at]):
            with pytest.raises(CorgiError) as raised:
                read_snapshot(damaged)
            assert raised.value.code == "snapshot-damaged"


def test_a_snapshot_of_a_later_format_is_unsupported_and_not_damaged() -> None:
    fields = HEADER[:8] + (snapshot.FORMAT_VERSION + 1).to_bytes(2, "big") + HEADER[10:-4]
    with pytest.raises(CorgiError) as raised:
        snapshot.decode_header(fields + crc32c.crc32c(fields).to_bytes(4, "big"))
    assert raised.value.code == "unsupported-version"


@pytest.mark.parametrize(
    ("content", "code", "text"),
    [
        (section(1, b"body", version=2), "unsupported-version", "has version 2"),
        (section(snapshot.END, (1).to_bytes(8, "big")), "snapshot-damaged", "count is wrong"),
        (section(snapshot.END, b""), "snapshot-damaged", "count is wrong"),
        (struct.pack(">HHQI", 1, 1, snapshot.SECTION_BYTES_MAX + 1, 0), "snapshot-damaged", "declares"),
    ],
)
def test_a_refused_section_does_not_advance_the_reader(content: bytes, code: str, text: str) -> None:
    reader = snapshot.SectionReader()
    with pytest.raises(CorgiError, match=text) as raised:
        reader.take(memoryview(content), 0)
    assert (raised.value.code, reader.ended) == (code, False)
    reader.take(memoryview(b"".join(snapshot.encode_end(0))), 0)
    assert reader.ended


@pytest.mark.parametrize("size", [0, 15, 16, 27, 29])
def test_a_slot_table_of_the_wrong_size_is_refused(size: int) -> None:
    one_slot = struct.pack("<QIIqI", 7, 1, 0, 4096, 10)
    assert list(snapshot.decode_run(one_slot).lengths) == [10]
    with pytest.raises(CorgiError, match="a slot table") as raised:
        snapshot.decode_run((one_slot + b"\0")[:size])
    assert raised.value.code == "snapshot-damaged"


def test_a_holding_section_of_the_wrong_size_is_refused() -> None:
    _, body = snapshot.encode_holding(Position(77), absent=True)
    assert snapshot.decode_holding(body) == (True, 77)
    with pytest.raises(CorgiError, match="wrong size") as raised:
        snapshot.decode_holding(body[:-1])
    assert raised.value.code == "snapshot-damaged"


def test_other_files_are_not_taken_for_snapshots() -> None:
    name = SnapshotName(GroupId(10), Slot(11), 12)
    text = snapshot.stem(name)
    assert snapshot.name_of(text) == name
    assert not any(map(snapshot.name_of, ["", text + ".part", text[1:], text.upper()]))


# -- spools -----------------------------------------------------------------------------------------------------------


def frames(*batches: bytes) -> list[bytes]:
    result: list[bytes] = []
    for batch in batches:
        result.append(spool.encode_frame(CLUSTER, sum(map(len, result)), [(TopicId(16), 0, batch)]))
    return result


def read_spool(content: bytes, cluster: bytes = CLUSTER) -> tuple[list[bytes], int]:
    entries, bad_bytes = spool.decode_file(cluster, content)
    return [bytes(batch) for _, _, batch in entries], bad_bytes


def test_a_damaged_spool_frame_loses_only_itself() -> None:
    first, second, third = frames(b"one", b"two", b"three")
    for at in range(len(second)):
        assert read_spool(first + flipped(second, at) + third) == ([b"one", b"three"], len(second))


def test_a_torn_spool_frame_is_discarded_whole() -> None:
    first, second = frames(b"one", b"two")
    for size in range(len(second)):
        assert read_spool(first + second[:size]) == ([b"one"], size)


def test_the_spool_of_another_cluster_has_no_batches() -> None:
    (frame,) = frames(b"one")
    assert read_spool(frame, b"d" * 16) == ([], len(frame))


def test_a_frame_inside_a_damaged_frames_message_is_not_read() -> None:
    (outer,) = frames(*frames(b"inner"))
    assert read_spool(flipped(outer, 0)) == ([], len(outer))


def test_other_files_are_not_taken_for_spools() -> None:
    name = SpoolName(GroupId(1), 2, NodeId(3))
    text = spool.file_name(name)
    assert spool.name_of(text) == name
    assert not any(map(spool.name_of, ["", text + ".part", "g1-2-n3.spool", text.replace("g1", "g01")]))


# -- segments ---------------------------------------------------------------------------------------------------------


class Segment:
    """A sealed segment. Its first batch has a STATE record and slots 1 to 3, and each later batch has three slots."""

    def __init__(self, payload: bytes = b"v" * 400) -> None:
        log = Log(states=lambda: [state()])
        for slot in range(1, 61):
            log.journal.append(accept(slot, payload))
            if slot % 3 == 0:
                log.write_all()
        assert log.journal.segment > 1
        self.log = log
        self.content = log.segments[1]
        records = [record for record in log.scan()[0] if record.position // SEGMENT_BYTES == 1]
        self.payload_at = {record.slot: record.position % SEGMENT_BYTES for record in records[1:]}

    def scrub(self) -> tuple[list[LogRecord | Hole], list[int]]:
        """Return the findings, and the offsets of the intact payloads."""
        found: list[LogRecord | Hole] = []
        intact: list[int] = []
        steps = scrub_segment(
            1, SEGMENT_BYTES, IDENTITY, found.append, lambda _, position, __: intact.append(position % SEGMENT_BYTES)
        )
        offset, length = next(steps)
        for _ in range(1_000):
            try:
                offset, length = steps.send(bytes(self.content[offset : offset + length]))
            except StopIteration:
                return found, intact
        raise AssertionError("the scrub does not end")


def spans(found: list[LogRecord | Hole]) -> list[tuple[int, int] | int]:
    """Return the range of each hole, and the slot of each faulty record."""
    assert all(isinstance(item, Hole | FaultyRecord) for item in found)
    return [(item.start, item.end) if isinstance(item, Hole) else item.slot for item in found]


def test_a_segment_is_one_hole_once_both_copies_of_its_header_are_damaged() -> None:
    segment = Segment()
    segment.content[20] ^= 1
    assert segment.scrub()[0] == []
    segment.content[SECOND_HEADER_AT + 20] ^= 1
    found, intact = segment.scrub()
    assert (spans(found), intact) == ([(0, SEGMENT_BYTES)], [])


def test_the_scrub_continues_after_a_damaged_record_header() -> None:
    segment = Segment()
    at = segment.payload_at
    segment.content[at[1] - RECORD_HEADER_BYTES + 8] ^= 1
    segment.content[at[3]] ^= 1
    found, intact = segment.scrub()
    assert spans(found) == [(at[1] - RECORD_HEADER_BYTES, at[2] - RECORD_HEADER_BYTES), 3]
    assert at[4] in intact


def test_the_batch_magic_in_a_message_does_not_end_a_hole() -> None:
    segment = Segment((BATCH_MAGIC + bytes(4)) * 50)
    segment.content[DATA_FROM + 8] ^= 1
    found, intact = segment.scrub()
    assert spans(found) == [(DATA_FROM, segment.payload_at[4] - RECORD_HEADER_BYTES - BATCH_HEADER_BYTES)]
    assert intact[0] == segment.payload_at[4]


def test_a_damaged_state_record_is_a_hole_because_no_peer_can_repair_it() -> None:
    segment = Segment()
    start = DATA_FROM + BATCH_HEADER_BYTES
    segment.content[start + RECORD_HEADER_BYTES] ^= 1
    items, _ = segment.log.items()
    damaged = [item for item in items if isinstance(item, Hole | FaultyRecord)]
    assert spans(damaged) == [(start, segment.payload_at[1] - RECORD_HEADER_BYTES)]


def test_only_the_original_payload_may_be_rewritten_in_place() -> None:
    payload = b"v" * 400
    segment = Segment(payload)
    page = bytes(segment.content[:DATA_FROM])
    header = bytes(segment.content[segment.payload_at[1] - RECORD_HEADER_BYTES : segment.payload_at[1]])
    check_in_place(page, header, payload, IDENTITY, 1)
    for wrong_header, wrong_payload, number in [
        (header, flipped(payload, 0), 1),
        (header, payload[:-8], 1),
        (header[:-1], payload, 1),
        (flipped(header, 8), payload, 1),
        (header, payload, 2),
    ]:
        with pytest.raises(Damage):
            check_in_place(page, wrong_header, wrong_payload, IDENTITY, number)
