"""The copies with which dead letters are retried, which only the consumer group that failed may receive.

Kafka's consumers have no dead letters, so a fetch has a batch without records in place of each (``empty_batches``).
"""

from collections.abc import Iterable
from contextlib import suppress

from corgi.base.batches.batch import parse_header
from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.jobs.job_headers import RETRY_CHECK, retried_for
from corgi.base.records import encode_placeholder, may_hold, read_batch

_CHECK = RETRY_CHECK.encode()


def without_copies(topic: str, batches: Iterable[memoryview]) -> list[Buffer]:
    """Return the batches of one partition, with placeholders for the copies."""
    return [encode_placeholder(parse_header(batch)) if _is_copy(topic, batch) else batch for batch in batches]


def _is_copy(topic: str, batch: memoryview) -> bool:
    """A copy is alone in a batch without a producer."""
    header = parse_header(batch)
    if header.record_count == 1 and header.producer_id < 0 and may_hold(batch, _CHECK):
        with suppress(CorgiError):  # the consumer reports a malformed batch
            return retried_for(topic, read_batch(batch, checked=True)[0]) is not None
    return False
