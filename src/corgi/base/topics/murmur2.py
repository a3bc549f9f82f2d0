"""The hash murmur2 of Kafka's Java client, and the slices of a partition. Partitions are in ``partitioners``."""

import struct

_SEED = 0x9747B28C
_M = 0x5BD1E995
_MASK = 0xFFFF_FFFF
_WORDS = [struct.Struct(f"<{count}I").unpack_from for count in range(64)]
CACHED_KEYS_MAX = 65_536  # keys repeat, and a cache hit takes 0.05 µs against 2 µs to hash a short key
CACHED_KEY_BYTES_MAX = 4 * 1024 * 1024  # of all keys in one cache


def murmur2(data: bytes) -> int:
    """Return the unsigned 32-bit hash of ``org.apache.kafka.common.utils.Utils.murmur2``."""
    size = len(data)
    value = _SEED ^ size
    count = size >> 2
    words = _WORDS[count](data) if count < 64 else struct.unpack_from(f"<{count}I", data)
    for word in words:
        word = word * _M & _MASK
        value = (value * _M ^ (word ^ word >> 24) * _M) & _MASK
    rest = size & 3
    if rest:
        value = (value ^ int.from_bytes(data[-rest:], "little")) * _M & _MASK
    value = (value ^ value >> 13) * _M & _MASK
    return value ^ value >> 15


def slice_of(key: bytes | None, offset: int, slices: int) -> int:
    """Return the slice of a record, when several consumers share a partition by key."""
    return offset % slices if key is None else (murmur2(key) >> 16) % slices
