"""Unique names, which submitted jobs hold until they end (feature level 9).

A name is a portable entry of the deduplication table that never expires, so snapshots, backups and standbys carry it.
The entry names its job: a timer, and from the command that fires it, an offset. No ending has to free the name, because
the entry counts only while that job is unfinished. Later entries and ticks sweep out the names of jobs that have ended.

Invariant: a job that has ended never holds its name again, even if a reset reopens it.
"""

from collections.abc import Sequence
from hashlib import blake2b

from corgi.base import levels
from corgi.base.batches.batch import ATTRIBUTE_CODEC, ATTRIBUTES_AT
from corgi.base.batches.compiled_codec import DecodedRecord
from corgi.base.cluster.command import Append, Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import TopicId
from corgi.base.jobs.job_results import token_of
from corgi.base.jobs.origin_headers import UNIQUE
from corgi.base.records import may_hold, read_batch
from corgi.core.state.delays.dedup import ID_BYTES, Published, portable_key
from corgi.core.state.group_state import GroupState
from corgi.core.state.outcomes import AppendResult
from corgi.core.state.queues.ending_ranges import Reason


def name_key(topic: int, partition: int, message: DecodedRecord) -> bytes:
    """Return the table's key for the name of a job. It applies to one message key, which selects the partition."""
    name = dict(message.headers).get(UNIQUE) or b""
    scope = b"-" if message.key is None else b"+" + message.key
    digest = blake2b(b"%d/%b%b" % (len(name), name, scope), digest_size=ID_BYTES, person=b"unique").digest()
    return portable_key(topic, partition, digest)


def plain_messages(batch: Buffer) -> list[DecodedRecord]:
    """Return the messages of a batch with a whole header, or none if it is compressed or damaged."""
    try:
        return [] if batch[ATTRIBUTES_AT] & ATTRIBUTE_CODEC else read_batch(batch, checked=True)
    except CorgiError:
        return []


def has_ended(state: GroupState, topic: TopicId, partition: int, job: Published) -> bool:
    """Return whether a job has given up its name. On a standby, only the primary decides that."""
    log = state.partitions.get((topic, partition))
    if log is None:
        return True
    if log.mirror is not None:
        return False
    if job.offset < 0:
        return job.token not in state.timers.by_id
    if job.offset >= log.end or state.ending_of(log, job.offset) is not None:
        return True
    earlier_ending = state.settled.endings_of(log).at(job.offset).reason  # of a job that was reopened
    return earlier_ending not in (Reason.NONE, Reason.FORGOTTEN)


def follow_fired(state: GroupState, value: Buffer, appends: Sequence[Append], results: Sequence[AppendResult]) -> None:
    """Record the offsets of the unique jobs among the messages that a command has published from timers."""
    if state.level < levels.UNIQUE_JOBS:
        return
    for (topic, partition, at, length), result in zip(appends, results, strict=True):
        log = state.partitions.get((topic, partition))
        batch = value[at : at + length]
        if log is None or not log.settings.results_group or not may_hold(batch, UNIQUE.encode()):
            continue
        for offset, message in enumerate(plain_messages(batch), result.base_offset):
            key = name_key(topic, partition, message)
            job = state.dedup_ids.name_holder(key)
            if job is not None and job.offset < 0 and job.token.hex().encode() == token_of(message.headers):
                state.dedup_ids.put_name(key, job._replace(offset=offset))
