"""The blocks of an object: each is a chunk of its own, and no changed byte passes its checksums."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from corgi.base.batches.chunks import ChunkBuilder, Directory, Provenance, directory_of
from corgi.base.batches.object_blocks import HEAD_BYTES, decode_table, encode_table, join_block
from corgi.base.batches.objects import CHUNK_AT, encode_object, is_intact, object_slot

SLOT = object_slot(3, 7)
BATCHES = st.lists(
    st.tuples(st.integers(61, 300), st.integers(0, 3), st.integers(1, 5), st.binary(max_size=4)),
    min_size=1,
    max_size=40,
)


def built(batches, block_bytes):
    """Return an object of batches with these sizes, gaps, record counts and notes, and its chunk."""
    builder, offset = ChunkBuilder(), 100
    for number, (size, gap, records, note) in enumerate(batches):
        offset += gap + records
        builder.add(bytes([number % 256]) * size, offset - records, offset, number, Provenance(number + 1, 2, note))
    chunk = builder.build()
    steps = encode_table(0, SLOT, chunk, directory_of(chunk), block_bytes)
    try:
        while True:
            next(steps)
    except StopIteration as end:
        return encode_object(0, SLOT, 100, 0, chunk, end.value), chunk


def described(chunk, directory):
    return [
        (
            chunk[directory.position(number) : directory.ends[number]],
            directory.offset_before(number),
            directory.offset_before(number + 1),
            directory.times[number],
            directory.provenance(number),
        )
        for number in range(directory.count)
    ]


def chunks_of(content):
    blocks = decode_table(content, 0, SLOT)
    parts = [(block, content[slice(*block.batches)], content[slice(*block.directory)]) for block in blocks or ()]
    return [(block, join_block(block, *rest)) for block, *rest in parts]


@given(BATCHES, st.integers(1, 2_000))
def test_blocks_together_have_the_batches_of_the_chunk(batches, block_bytes):
    content, chunk = built(batches, block_bytes)
    assert is_intact(content, 0, SLOT)
    assert content.endswith(chunk)
    if len(content) == CHUNK_AT + len(chunk):
        assert len(batches) == 1 or sum(size for size, *_ in batches) <= block_bytes
        return
    found = []
    for block, joined in chunks_of(content):
        directory = Directory(joined, block.size)
        assert block.size <= block_bytes or directory.count == 1
        found += described(joined, directory)
        assert (block.first, block.end, block.last_ms) == (directory.first, found[-1][2], found[-1][3])
    assert found == described(chunk, directory_of(chunk))


def test_every_changed_byte_of_the_table_and_the_blocks_is_detected():
    content, _ = built([(70, 0, 2, b"n")] * 4, 150)
    end = chunks_of(content)[-1][0].batches.stop
    for at in range(CHUNK_AT, end):
        chunks = chunks_of(content[:at] + bytes([content[at] ^ 1]) + content[at + 1 :])
        assert not chunks or None in [chunk for _, chunk in chunks], at


@pytest.mark.parametrize(("group", "slot"), [(1, SLOT), (0, SLOT + 1)])
def test_table_of_another_object_is_refused(group, slot):
    content, _ = built([(70, 0, 2, b"")] * 4, 150)
    assert decode_table(content, group, slot) is None


def test_table_fits_into_the_first_request_however_small_the_blocks_are():
    content, _ = built([(61, 0, 1, b"")] * 5_000, 1)
    assert decode_table(content[:HEAD_BYTES], 0, SLOT) == decode_table(content, 0, SLOT) is not None
