"""Decoding the batches of a partition. A plain topic stores a batch whose checksum is right without decoding it."""

from corgi.base.batches.batch import parse_header
from corgi.base.batches.compiled_codec import DecodedRecord
from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError, reworded
from corgi.base.records import read_batch


def read_stored(topic: str, partition: int, batch: Buffer) -> list[DecodedRecord]:
    """Return the records of a batch whose checksum is verified. Raises CorgiError "corrupt-batch", which names it."""
    try:
        return read_batch(batch, checked=True, lenient=True)
    except CorgiError as error:
        raise unreadable(topic, partition, batch, error) from None


def unreadable(topic: str, partition: int, batch: Buffer, error: CorgiError) -> CorgiError:
    """Return ``error`` with the position of the stored batch that has caused it."""
    header = parse_header(batch)
    text = f"the batch at offset {header.base_offset} of {topic}/{partition} cannot be read: {error.message}"
    following = header.base_offset + header.last_offset_delta + 1
    return reworded(error, text, hint=f"fix its producer; to skip the batch, continue at offset {following}")
