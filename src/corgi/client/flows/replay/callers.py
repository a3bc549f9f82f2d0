"""The header by which a child knows the flows above it. The retry of any of their dead letters can submit it again."""

from collections.abc import Sequence

import msgspec
from msgspec.structs import replace

from corgi.base.jobs.flows import Parent, derived_token, masked
from corgi.base.records import Header
from corgi.base.support.decoding import decode_or_none
from corgi.client.consume.delivered import Delivered

CALLERS = "corgi-callers"
CALLERS_MAX = 16  # the outermost ones
_decode = msgspec.json.Decoder(list[tuple[str, int, str]]).decode


def callers_of(job: Delivered[bytes], token: bytes) -> list[Parent]:
    """Return the flows that have called a job, starting with the outermost."""
    listed = decode_or_none(_decode, job.header(CALLERS) or b"[]") or []
    return _masked([Parent(topic, partition, text.encode()) for topic, partition, text in listed], token)


def callers_header(callers: Sequence[Parent], token: bytes) -> Header:
    """Return the header of the child with this token."""
    listed = [(one.topic, one.partition, one.token.decode()) for one in _masked(callers, token)]
    return CALLERS, msgspec.json.encode(listed)


def _masked(callers: Sequence[Parent], token: bytes) -> list[Parent]:
    """Hide or reveal their tokens, since a function may log its headers."""
    pads = [derived_token(CALLERS, token, depth) for depth in range(min(len(callers), CALLERS_MAX))]
    return [replace(one, token=masked(one.token, pad)) for one, pad in zip(callers, pads, strict=False)]
