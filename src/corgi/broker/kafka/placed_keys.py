"""Repartitioning of the batches that a Kafka client sends to a topic with queues with acks=0.

Such a topic refuses a key outside its partition, which this client would never learn. It learns no partition or offset
either, so the node stores each record in its key's partition.
"""

from corgi.base.batches.batch import ATTRIBUTE_CODEC, ATTRIBUTE_TRANSACTIONAL, check_batch
from corgi.base.errors import CorgiError
from corgi.base.jobs.dead_letters import codec_for_copy
from corgi.base.records import RecordFields, encode_batch, read_batch
from corgi.base.topics.partitioners import partition_of
from corgi.core.state.metadata.topics import Topic


def by_key(batch: memoryview, topic: Topic, partition: int) -> dict[int, memoryview]:
    """Split a batch by the partitions of its keys, keeping their order. A record without a key stays in ``partition``.

    A batch is unchanged if it is invalid, or has a producer, whose sequence numbers belong to one partition.
    """
    unchanged = {partition: batch}
    if len(batch) > topic.settings.max_batch_bytes:
        return unchanged
    try:
        header = check_batch(batch)
        if header.producer_id >= 0 or header.attributes & ATTRIBUTE_TRANSACTIONAL:
            return unchanged
        placed: dict[int, list[RecordFields]] = {}
        for one in read_batch(batch, checked=True):
            own = partition if one.key is None else partition_of(one.key, topic.partitions, topic.settings.partitioner)
            placed.setdefault(own, []).append((one.key, one.value, one.headers, one.timestamp))
        if len(placed) == 1:
            return dict.fromkeys(placed, batch)
        codec = codec_for_copy(batch) if header.attributes & ATTRIBUTE_CODEC else "none"
        return {own: memoryview(encode_batch(records, codec=codec)) for own, records in placed.items()}
    except CorgiError:
        return unchanged
