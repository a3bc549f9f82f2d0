"""Delayed messages that are published together share batches, and keep their keys, values, headers and timestamps."""

from corgi.base.batches.batch import parse_header
from corgi.base.ids import TopicId
from corgi.base.records import decode_batch, encode_batch
from corgi.broker.delays.batches import Batches

T = TopicId(20)
NOW_MS = 5_000


def test_records_are_batched_per_partition_in_order() -> None:
    batches = Batches(NOW_MS)
    records = [(b"k%d" % n, None if n == 3 else b"v%d" % n, [("h", b"%d" % n)], 9_000 - 1_000 * n) for n in range(6)]
    for record in records:
        batches.add(T, record[3] % 2_000 // 1_000, encode_batch([record]), 1_000)
    batches.add(T, 0, encode_batch(records[:2]), 1_000)
    first, second = batches.take()
    assert (batches.count, first[:2], second[:2]) == (7, (T, 1), (T, 0))
    assert [(r.key, r.value, list(r.headers), r.timestamp) for r in decode_batch(first[2])] == records[::2]
    assert [(r.key, r.value, list(r.headers), r.timestamp) for r in decode_batch(second[2])] == [
        *records[1::2],
        *records[:2],
    ]
    assert [parse_header(batch).max_timestamp for _, _, batch in (first, second)] == [9_000, 9_000]


def test_batches_respect_the_topic_limit_and_keep_compression() -> None:
    batches = Batches(NOW_MS)
    plain, squeezed = encode_batch([(b"k", b"v" * 300, (), 1)]), encode_batch([(b"k", b"v" * 300, (), 1)], codec="gzip")
    for batch in (plain, plain, plain, squeezed, plain):
        batches.add(T, 0, batch, 800)
    found = [parse_header(batch) for _, _, batch in batches.take()]
    assert [(header.record_count, bool(header.attributes)) for header in found] == [
        (2, False),
        (1, False),
        (1, True),
        (1, False),
    ]
    assert {header.max_timestamp for header in found} == {NOW_MS}
