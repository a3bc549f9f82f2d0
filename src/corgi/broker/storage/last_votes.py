"""Recovery of a chosen value that survives only as a vote. One lost disk is enough for that:

1. Nodes 2 and 3 choose a value. Node 2 stops before it has logged that the value was chosen.
2. Node 1 installs a snapshot from node 3, which loses its disk before node 1 has fetched the value.
3. The snapshot refers to the value, but node 2 cannot tell that its vote is that value.

A majority voted for the chosen value, and every vote in a higher ballot has the same value. So while any of those
votes survives, the highest vote of all members is the chosen value. If none survives, it may be another one, and so it
must also agree with everything that the index knows.
"""

from __future__ import annotations

from collections.abc import Iterable

from corgi.base.batch import LENGTH_OVERHEAD, MAGIC, parse_header
from corgi.base.ids import Slot
from corgi.state.index import PartitionLog


def matches_index(value: bytes, slot: Slot, logs: Iterable[PartitionLog]) -> bool:
    """Return whether the indexes refer to the slot, and the value has each batch that they describe."""
    found = [_has_batch(value, log, i) for log in logs for i in log.stored_in({slot})]
    return bool(found) and all(found)


def _has_batch(value: bytes, log: PartitionLog, i: int) -> bool:
    entry = log.entry(i)
    if entry.at + entry.length > len(value):
        return False
    header = parse_header(value, entry.at)
    if (header.magic, header.length + LENGTH_OVERHEAD) != (MAGIC, entry.length):
        return False
    if log.cleaned.commands:  # records and earlier batches may have been removed
        return header.max_timestamp <= entry.max_timestamp
    earlier_ms = log.entry(i - 1).max_timestamp if i else entry.max_timestamp
    return (header.last_offset_delta + 1, max(header.max_timestamp, earlier_ms)) == (entry.records, entry.max_timestamp)
