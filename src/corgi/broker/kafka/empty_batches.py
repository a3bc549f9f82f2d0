"""Batches without records, which fill the offsets that a mirror or a fetch leaves out.

Kafka serves no such batch for a transaction, and some clients cannot pass one: kafka-go misreads the batch after it,
and KafkaJS fetches it again at once, for as long as it is the last. So a response omits them, since every client skips
a gap. The last batch must move the consumer on, and becomes a commit marker of no producer.
"""

from collections.abc import Iterator, Sequence

from corgi.base.batches.batch import HEADER_BYTES, PREFIX_BYTES, parse_header, patched_prefix
from corgi.base.cluster.command import Buffer
from corgi.core.state.atomic.transaction_rules import control_batch

_NOBODY = 0  # producer IDs derive from the date, so none is this low


def split(buffers: Sequence[Buffer], lengths: Sequence[int]) -> Iterator[memoryview]:
    """Yield the batches of one partition, which have these lengths."""
    data, at = memoryview(b"".join(buffers)), 0
    for length in lengths:
        yield data[at : at + length]
        at += length


def without_empty(batches: Sequence[Buffer]) -> list[Buffer]:
    """Return the batches to serve in place of these, of which there is at least one."""
    served = [batch for batch in batches if len(batch) > HEADER_BYTES]
    if len(batches[-1]) == HEADER_BYTES:
        header = parse_header(batches[-1])
        marker = control_batch(_NOBODY, 0, max(header.max_timestamp, 0), commit=True)
        prefix = patched_prefix(header.base_offset + header.last_offset_delta, len(marker), header.leader_epoch)
        served.append(prefix + marker[PREFIX_BYTES:])
    return served
