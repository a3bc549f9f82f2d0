"""Records that a Kafka client publishes with the headers of a job that it has consumed.

Such a record is a new message. The SDK removes a job's identity itself, and this does so for Kafka clients.
"""

from corgi.base.batches.batch import ATTRIBUTE_CODEC, ATTRIBUTE_TRANSACTIONAL, check_batch
from corgi.base.errors import CorgiError
from corgi.base.jobs.dead_letters import codec_for_copy
from corgi.base.jobs.job_results import IDENTITY, without_identity
from corgi.base.records import encode_batch, may_hold, read_batch, restamped
from corgi.core.state.metadata.topics import Topic


def as_new_jobs(batch: memoryview, topic: Topic) -> memoryview:
    """Return a batch for a topic with queues without the identities of jobs. An invalid batch is unchanged."""
    if len(batch) > topic.settings.max_batch_bytes or not may_hold(batch, b"corgi-"):
        return batch
    try:
        header = check_batch(batch)
        records = read_batch(batch, checked=True)
    except CorgiError:
        return batch
    if not any(name in IDENTITY for record in records for name, _ in record.headers):
        return batch
    fields = [(one.key, one.value, without_identity(one.headers), one.timestamp) for one in records]
    encoded = encode_batch(fields, codec=codec_for_copy(batch) if header.attributes & ATTRIBUTE_CODEC else "none")
    producer = header.producer_id, header.producer_epoch, header.base_sequence
    return memoryview(restamped(encoded, *producer, transactional=bool(header.attributes & ATTRIBUTE_TRANSACTIONAL)))
