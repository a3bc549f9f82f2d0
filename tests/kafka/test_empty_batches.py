"""What a fetch serves in place of batches without records."""

from corgi.base.batches.batch import ATTRIBUTE_CONTROL, parse_header
from corgi.base.records import decode_batch, encode_batch
from corgi.broker.kafka.empty_batches import without_empty
from corgi.mirror.batches import empty_batch

FULL = encode_batch([(None, b"value", (), 1)])


def test_empty_batch_before_another_is_omitted():
    assert without_empty([empty_batch(1), FULL, empty_batch(3), FULL]) == [FULL, FULL]


def test_last_empty_batch_becomes_a_commit_marker_at_its_offset():
    first, marker = without_empty([FULL, empty_batch(4), empty_batch(7)])
    assert first == FULL
    assert parse_header(marker).attributes & ATTRIBUTE_CONTROL
    assert [(record.offset, record.key) for record in decode_batch(marker)] == [(7, b"\0\0\0\1")]
