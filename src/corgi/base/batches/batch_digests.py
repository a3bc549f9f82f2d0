"""Digests of a batch's records, which tell a producer's retry from other records under the same sequence numbers.

A digest ignores the header's timestamps, because KafkaJS stamps each retry anew. There are two kinds:

- An *implied* digest is the batch's CRC together with the header fields that the CRC covers. Taking it reads no
  record. Only a comparison does: it computes the CRC that the new records would have had under the old header.
- A *stated* digest is a hash of the decoded keys, values and headers, which a node has put into the batch. It also
  ignores each record's own timestamp, and survives in a placeholder. It takes the place of the leader epoch, which
  no stored batch uses, as a number below -1.

Both are the same excerpt of the header, from the leader epoch to the maximum timestamp.
"""

import struct
from collections.abc import Iterable

import msgspec
lazy import crc32c

from corgi.base.batches.batch import CRC_FROM, HEADER_BYTES
from corgi.base.batches.compiled_codec import DecodedRecord
from corgi.base.cluster.command import Buffer

DIGEST_FROM, DIGEST_TO = 12, 43  # the excerpt's position in the header
DIGEST_BYTES = DIGEST_TO - DIGEST_FROM
NO_DIGEST = bytes(DIGEST_BYTES)
_START = struct.Struct(">ixI")  # leader epoch, magic, CRC
_STATED_MAX = -2
_STATED_VALUES = 2**31 - 1

_encode = msgspec.msgpack.Encoder().encode


def stated_digest(records: Iterable[DecodedRecord]) -> int:
    """Return the value for the leader epoch of a batch with these records."""
    contents = _encode([(record.key, record.value, record.headers) for record in records])
    return _STATED_MAX - crc32c.crc32c(contents) % _STATED_VALUES


def is_stated(digest: Buffer) -> bool:
    """Return whether a node computed the digest from decoded records."""
    return bool(_START.unpack_from(digest)[0] <= _STATED_MAX)


def digest_of(batch: Buffer) -> bytes:
    """Return the digest of a batch. A placeholder has only a stated one."""
    digest = bytes(batch[DIGEST_FROM:DIGEST_TO])
    return digest if len(batch) > HEADER_BYTES or is_stated(digest) else NO_DIGEST


def has_other_records(batch: Buffer, stored: bytes) -> bool:
    """Return whether the digests prove that a batch differs from a stored one with the same producer and sequence."""
    digest = digest_of(batch)
    if digest == stored or NO_DIGEST in (digest, stored) or is_stated(digest) != is_stated(stored):
        return False
    stated, crc = _START.unpack_from(stored)
    if is_stated(stored):
        return bool(stated != _START.unpack_from(digest)[0])
    old_header_crc = crc32c.crc32c(stored[CRC_FROM - DIGEST_FROM :])
    return bool(crc32c.crc32c(memoryview(batch)[DIGEST_TO:], old_header_crc) != crc)
