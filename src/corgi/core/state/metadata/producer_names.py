"""The names of producers. This state is derived only from the batches in `__events/0`.

Messages carry their producer's id and epoch. One record maps those to the client's name, so that the messages need not
repeat it.

Invariant: every replica has the names of the same, newest NAMES_MAX producers.
"""

import struct
from collections.abc import Iterable

from corgi.base.batches.batch import ATTRIBUTE_CODEC, parse_header
from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.records import decode_batch, encode_batch

NAMES_MAX = 50_000  # about 200 bytes of memory each
NAME_CHARS_MAX = 100
EPOCHS_PER_NAME = 256  # a producer that begins an epoch with each transaction is named again after this many
_KEY = struct.Struct(">QH")  # producer id, epoch
_EPOCHS = 1 << 16


def key_of(producer_id: int, epoch: int) -> bytes:
    return _KEY.pack(producer_id, epoch % _EPOCHS)


def encode_name(producer_id: int, epoch: int, name: str, timestamp_ms: int) -> bytes:
    """Return the batch to append to `__events/0`. A long name is truncated."""
    return encode_batch([(key_of(producer_id, epoch), name[:NAME_CHARS_MAX].encode(), (), timestamp_ms)])


class ProducerNames:
    """Producer names by record key, oldest first."""

    __slots__ = ("by_producer",)

    def __init__(self) -> None:
        self.by_producer: dict[bytes, str] = {}

    def find(self, producer_id: int, epoch: int) -> str:
        """Return the producer's name at this epoch or a recent one, or "" if none is known."""
        if producer_id < 0:
            return ""
        for earlier in range(epoch, epoch - epoch % EPOCHS_PER_NAME - 1, -1):
            if name := self.by_producer.get(key_of(producer_id, earlier)):
                return name
        return ""

    def take(self, batch: Buffer) -> None:
        """Apply a batch. Raises CorgiError, the same on every replica, and then changes nothing."""
        if parse_header(batch).attributes & ATTRIBUTE_CODEC:
            raise CorgiError("corrupt-batch", "batches of __events must not be compressed")
        try:
            names = [(record.key or b"", (record.value or b"").decode()) for record in decode_batch(batch)]
        except CorgiError, UnicodeDecodeError:
            raise CorgiError("corrupt-batch", "a batch of __events does not decode") from None
        if not all(len(key) == _KEY.size and 0 < len(name) <= NAME_CHARS_MAX for key, name in names):
            raise CorgiError("invalid-argument", "a record of __events has an invalid producer id or name")
        self.put(names)

    def put(self, names: Iterable[tuple[bytes, str]]) -> None:
        """Add names, and evict the oldest ones beyond NAMES_MAX."""
        self.by_producer.update(names)
        while len(self.by_producer) > NAMES_MAX:
            del self.by_producer[next(iter(self.by_producer))]
