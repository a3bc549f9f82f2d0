"""Marks in the log for the cancelled jobs that a lender holds, such as an HTTP stream.

Only logs from before feature level 6 have them. Today, ``Settled.cancelled`` records such jobs.

A new leader releases a lender's settled messages, because their consumer has acknowledged them through another
connection. A cancelled job is settled too, but may still run. Its mark tells the two apart.

A mark is a deduplication ID that is taken just before the cancellation. So it outlives the message, and expires
without a write. A mark that no cancellation follows can only make the key wait until the lender's lease lapses.
"""

from hashlib import blake2b

from corgi.base.ids import Offset
from corgi.broker.queues.workers import Worker
from corgi.core.state.delays import dedup


def is_marked(worker: Worker, offset: Offset) -> bool:
    part = worker.at.part
    job = b"cancelled job/%d/%d/%d/%b" % (part.log.topic, part.log.partition, offset, worker.name.encode())
    id_ = blake2b(job, digest_size=dedup.ID_BYTES).digest()
    return part.shared.host.groups[part.group].machine.dedup_ids.find(id_) is not None
