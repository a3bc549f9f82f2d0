"""Message filters for trace searches."""

from corgi.base.batches.compiled_codec import DecodedRecord
from corgi.base.cluster.command import Buffer
from corgi.base.records import may_hold
from corgi.wire.trace_messages import FindMessages


def may_match(request: FindMessages, batch: Buffer) -> bool:
    """Return False if no record of ``batch`` can match, without decoding it."""
    if request.key is not None and not may_hold(batch, request.key):
        return False
    return request.header is None or may_hold(batch, request.header[1])


def matches(request: FindMessages, record: DecodedRecord) -> bool:
    """Return whether the key and the header of ``record`` match."""
    if request.key is not None and record.key != request.key:
        return False
    return request.header is None or request.header[1] in (dict(record.headers).get(request.header[0]) or b"")


def in_time(request: FindMessages, timestamp: int) -> bool:
    return (timestamp >= request.since_ms or not request.since_ms) and not 0 <= request.until_ms <= timestamp
