"""The CHUNKED command, which replaces consecutive entries of a partition's index with one chunk (ADR 44).

Like COMPACTED, it says how many commands had replaced batches of the partition when its batches were read. Apart from
those commands, the index changes only at its two ends. So if that count still holds and the entries still exist, they
are the ones that the leader read.

Invariant: a chunk holds neither the newest batch, nor the last batch before an open transaction, nor any later one.
"""

import struct

from corgi.base import errors, levels
from corgi.base.batches.chunks import directory_of
from corgi.base.cluster.command import Buffer
from corgi.base.ids import FIRST_USER_TOPIC, Offset, TopicId
from corgi.core.state.group_state import GroupState
from corgi.core.state.partitions.index import PartitionLog, chunk_change

ENTRIES_MAX = 8192  # that one chunk replaces; limits the time to apply it

_HEAD = struct.Struct(">IIQ")  # topic, partition, index version

Verdict = tuple[int, str]
_DONE: Verdict = (errors.OK, "")
_MALFORMED: Verdict = (errors.INVALID_ARGUMENT, "the chunk does not decode")
_OUTDATED: Verdict = (errors.UNSETTLED, "the partition's index has changed since the batches were read")
_UNSUPPORTED: Verdict = (errors.BY_CODE["unsupported-version"].number, "chunks need feature level 5")


def encode_chunked(topic: TopicId, partition: int, version: int, chunk: bytes) -> bytes:
    """Return the body of the command. ``version`` is the partition's ``Cleaned.commands`` when it was read."""
    return _HEAD.pack(topic, partition, version) + chunk


def chunkable_count(log: PartitionLog) -> int:
    """Return how many entries, from the first on, may become part of a chunk."""
    if log.transactions is None:
        return max(0, log.count - 1)
    return max(0, log.find(log.transactions.stable_end(log.end)) - 1)


def apply_chunked(state: GroupState, value: Buffer, at: int, end: int) -> Verdict:
    """Apply the command whose body is ``value[at:end]``, completely or not at all."""
    if state.level < levels.CHUNKS:
        return _UNSUPPORTED
    chunk_at = at + _HEAD.size
    directory = directory_of(memoryview(value)[chunk_at:end])
    if directory is None:
        return _MALFORMED
    topic, partition, version = _HEAD.unpack_from(value, at)
    log = state.partitions.get((TopicId(topic), partition))
    if log is None or log.topic < FIRST_USER_TOPIC or log.cleaned.commands != version:
        return _OUTDATED
    end_offset = directory.offset_before(directory.count)
    first, last = log.find(directory.first), log.find(Offset(end_offset - 1))
    if last >= chunkable_count(log) or log.entry(first).base_offset != directory.first:
        return _OUTDATED
    change = chunk_change(directory.first, chunk_at, directory)
    if log.entry(last).end_offset != end_offset or log.bytes_from(first, last + 1) != change.length:
        return errors.CORRUPT_BATCH, "the chunk does not match the batches that it replaces"
    state.touch(log)
    state.dropped.extend(log.replace(state.applied, [change._replace(entries=last + 1 - first)]))
    state.stored += 1
    state.work += (last - first) // 64
    log.cleaned = log.cleaned._replace(commands=version + 1)
    return _DONE
