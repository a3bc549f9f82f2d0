"""The header fields that a node fills in for Kafka producers, which takes decoding their records.

- The maximum timestamp, by which retention and every lookup by time go. sarama before 1.45.1 leaves it out. The
  ``Conn`` of kafka-go states that of the last record, and KafkaJS ignores the records that it dates itself.
- A digest for KafkaJS, which reuses sequence numbers and gives the records of each retry new timestamps.

Decoding also finds malformed records, such as sarama's header without a name, which would stop other clients'
consumers at that offset. The batches of librdkafka, Java and franz-go need none of this, and are stored unread.
"""

from corgi.base.batches.batch import HEADER, check_batch
from corgi.base.batches.batch_digests import stated_digest
from corgi.base.errors import CorgiError
from corgi.base.records import read_batch, sign


def completed(batch: memoryview, bytes_max: int, *, with_digest: bool) -> memoryview:
    """Return the batch with those fields. One that has them, or that the node will refuse, is unchanged.

    Raises CorgiError "corrupt-batch" if the checksum is right, but the records cannot be decoded.
    """
    if len(batch) > bytes_max:
        return batch
    try:
        sent = check_batch(batch)
    except CorgiError:
        return batch
    records = read_batch(batch, checked=True, lenient=True)
    header = sent._replace(max_timestamp=max([record.timestamp for record in records]))
    if with_digest and header.producer_id >= 0:
        header = header._replace(leader_epoch=stated_digest(records))
    if header == sent:
        return batch
    copy = bytearray(batch)
    HEADER.pack_into(copy, 0, *header)
    sign(copy)
    return memoryview(copy)
