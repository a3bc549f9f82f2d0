"""The appends of one release command: the messages of many timers, merged into few batches per partition.

A separate batch for each message would cost every replica and reader more than the message itself.
"""

from corgi.base.batches.batch import parse_header
from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import TopicId
from corgi.base.limits import KIB
from corgi.base.records import BatchBuilder, read_batch, restamped, sign

TOGETHER_BYTES_MAX = 64 * KIB  # of a merged batch
MAX_TIMESTAMP_AT = 35  # in the header of a batch
UNBOUNDED = 2**31 - 1

Append = tuple[TopicId, int, Buffer]


class Batches:
    """Collects messages. ``count`` is the number of timers so far, and ``size`` the bytes of their batches.

    Each batch's maximum timestamp is raised to ``now_ms``, because retention and lookups by time use it.
    """

    def __init__(self, now_ms: int) -> None:
        self.size = self.count = 0
        self._now_ms = now_ms
        self._done: list[Append] = []
        self._open: dict[tuple[TopicId, int], BatchBuilder] = {}

    def add(self, topic: TopicId, partition: int, batch: Buffer, bytes_max: int) -> None:
        """Add a timer's batch after the partition's earlier ones. ``bytes_max`` is the topic's batch size limit."""
        self.count += 1
        self.size += len(batch)
        key = topic, partition
        builder = self._open.get(key)
        if builder is not None and builder.size + len(batch) > min(bytes_max, TOGETHER_BYTES_MAX):
            self._close(key)
            builder = None
        try:
            if parse_header(batch).attributes or len(batch) > TOGETHER_BYTES_MAX:
                raise CorgiError("invalid-argument", "compressed and large batches are not merged")
            records = read_batch(batch, checked=True)
        except CorgiError:
            self._close(key)
            self._done.append((topic, partition, self._stamped(batch)))
            return
        if builder is None:
            builder = self._open[key] = BatchBuilder(UNBOUNDED)
        builder.extend([(one.key, one.value, one.headers, one.timestamp) for one in records])

    def take(self) -> list[Append]:
        """Return all appends. Nothing may be added afterwards."""
        for key in list(self._open):
            self._close(key)
        return self._done

    def _close(self, key: tuple[TopicId, int]) -> None:
        builder = self._open.pop(key, None)
        if builder is not None:
            self._done.append((*key, self._stamped(builder.build())))

    def _stamped(self, batch: Buffer) -> bytearray:
        out = restamped(batch, -1, -1, -1)
        newest_ms = int.from_bytes(out[MAX_TIMESTAMP_AT : MAX_TIMESTAMP_AT + 8], "big")
        out[MAX_TIMESTAMP_AT : MAX_TIMESTAMP_AT + 8] = max(newest_ms, self._now_ms).to_bytes(8, "big")
        sign(out)
        return out
