"""The functions that map a key to a partition. A topic's setting ``partitioner`` selects one of them.

Each is the default of a family of Kafka clients, so that those producers agree with Corgi without configuration.
Other modules take a topic's function from its settings, and never name a hash.

Invariant: a function never changes, because stored keys would move.
"""

from collections.abc import Callable
from typing import NamedTuple
from zlib import crc32

from corgi.base.topics.murmur2 import CACHED_KEY_BYTES_MAX, CACHED_KEYS_MAX, murmur2

DEFAULT = "murmur2"
_FNV_OFFSET_BASIS = 0x811C_9DC5
_FNV_PRIME = 0x0100_0193


class Partitioner(NamedTuple):
    """A value of the setting.

    Attributes:
        hash_of: Returns a number from 0, whose remainder is the partition.
        clients: The Kafka clients that use it by default.
        in_librdkafka: The value of librdkafka's setting ``partitioner`` that error messages recommend.
    """

    hash_of: Callable[[bytes], int]
    clients: str
    in_librdkafka: str


def _java_hash(key: bytes) -> int:
    return murmur2(key) & 0x7FFF_FFFF


def _sarama_hash(key: bytes) -> int:
    """Return the absolute value of the 32-bit FNV-1a hash, read as a signed number. Java clears the sign instead."""
    value = _FNV_OFFSET_BASIS
    for byte in key:
        value = (value ^ byte) * _FNV_PRIME & 0xFFFF_FFFF
    return 2**32 - value if value >= 2**31 else value


PARTITIONERS = {
    DEFAULT: Partitioner(_java_hash, "Kafka's Java client", "murmur2_random"),
    "crc32": Partitioner(crc32, "librdkafka", "consistent_random, or consistent if keys may be empty"),
    "fnv1a": Partitioner(_sarama_hash, "sarama", "fnv1a_random"),
}


def partition_of(key: bytes, partitions: int, partitioner: str) -> int:
    """Return the partition for a record with this key."""
    return PARTITIONERS[partitioner].hash_of(key) % partitions


class KeyedPartitions(dict[bytes, int]):
    """A mapping from key to partition that caches recently used keys."""

    __slots__ = ("_hash_of", "_key_bytes", "count", "partitioner")

    def __init__(self, count: int, partitioner: str) -> None:
        super().__init__()
        self.count = count
        self.partitioner = partitioner
        self._hash_of = PARTITIONERS[partitioner].hash_of
        self._key_bytes = 0

    def __missing__(self, key: bytes) -> int:
        self._key_bytes += len(key)
        if len(self) >= CACHED_KEYS_MAX or self._key_bytes > CACHED_KEY_BYTES_MAX:
            self.clear()
            self._key_bytes = len(key)
        partition = self[bytes(key)] = 0 if self.count == 1 else self._hash_of(key) % self.count
        return partition
