"""The rewriting of a chunk without some of its records, for compaction and ``cleanup=settled``."""

from corgi.base.batches.batch import PREFIX_BYTES, patched_prefix
from corgi.base.batches.chunks import ChunkBuilder
from corgi.base.cluster.command import Buffer
from corgi.core.state.partitions.index import Entry


class ChunkRewrite:
    """Visits the batches of a chunk in order. The caller passes ``keep`` what is left of each.

    Attributes:
        batch: The batch to decide on, or None after the last one.
        changed: Whether anything was removed so far.
    """

    def __init__(self, chunk: Entry, value: Buffer) -> None:
        self.chunk = chunk
        self.changed = False
        self._value = value
        self._directory = chunk.directory(value)
        self._builder = ChunkBuilder()
        self._number = 0
        self.batch: Entry | None = chunk.numbered(value, self._directory, 0)

    @property
    def data(self) -> memoryview:
        """The bytes of ``batch``."""
        assert self.batch is not None
        return self.batch.data(self._value)

    def keep(self, rest: Buffer | None, *, changed: bool) -> None:
        """Keep the batch or its replacement, or nothing for None, and go to the next one."""
        batch = self.batch
        assert batch is not None
        self.changed |= changed
        if rest is not None:
            if changed:
                rest = patched_prefix(batch.base_offset, len(rest), batch.epoch) + rest[PREFIX_BYTES:]
            provenance = self._directory.provenance(self._number)
            self._builder.add(rest, batch.base_offset, batch.end_offset, batch.max_timestamp, provenance)
        self._number += 1
        more = self._number < self._directory.count
        self.batch = self.chunk.numbered(self._value, self._directory, self._number) if more else None

    def result(self) -> bytes:
        """Return the new chunk, or no bytes if nothing is left."""
        return self._builder.build()
