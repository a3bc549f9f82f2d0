"""The header fields that a node fills in for Kafka producers, which takes decoding their records.

- The maximum timestamp, which sarama before 1.45.1 leaves out. The index, and so every lookup by time, goes by it.
- A digest for KafkaJS, which reuses sequence numbers and gives the records of each retry new timestamps.
"""

from __future__ import annotations

from corgi.base.batch import HEADER, check_batch, parse_header
from corgi.base.batch_digests import stated_digest
from corgi.base.errors import CorgiError
from corgi.base.records import read_batch, sign


def completed(batch: memoryview, bytes_max: int, *, with_digest: bool) -> memoryview:
    """Return the batch with those fields. One that needs none, or that the node will refuse, is unchanged."""
    header = parse_header(batch)
    with_digest = with_digest and header.producer_id >= 0
    if (header.max_timestamp >= 0 and not with_digest) or len(batch) > bytes_max:
        return batch
    try:
        check_batch(batch)
        records = read_batch(batch, checked=True)
    except CorgiError:
        return batch
    header = header._replace(max_timestamp=max([record.timestamp for record in records]))
    if with_digest:
        header = header._replace(leader_epoch=stated_digest(records))
    copy = bytearray(batch)
    HEADER.pack_into(copy, 0, *header)
    sign(copy)
    return memoryview(copy)
