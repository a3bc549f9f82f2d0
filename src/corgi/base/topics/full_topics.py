"""The batches that a topic accepts although it has reached ``max_bytes`` (ADR 64)."""

from corgi.base.cluster.command import Buffer
from corgi.base.jobs.job_headers import FOLLOWS, FOLLOWS_ELSEWHERE, RETRY_OF
from corgi.base.records import iter_batch


def is_needed_to_shrink(batch: Buffer, *, compacted: bool, queues: bool) -> bool:
    """Return whether a batch has only tombstones of a compacted topic, or only tasks that its workers wait to store."""
    if compacted:
        return all(record.value is None for record in iter_batch(batch, checked=True))
    headers = (dict(record.headers) for record in iter_batch(batch, checked=True))
    return queues and all(RETRY_OF in one or one.get(FOLLOWS) not in (None, b"", FOLLOWS_ELSEWHERE) for one in headers)
