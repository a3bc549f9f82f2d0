"""Partition selection, which must match Kafka's clients."""

import re
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

import corgi
from corgi.base.topics import partitioners
from corgi.base.topics.murmur2 import murmur2
from corgi.base.topics.partitioners import DEFAULT, KeyedPartitions, partition_of
from corgi.client.core.slices import KeyedSlices


# From org.apache.kafka.common.utils.UtilsTest.testMurmur2, as Java's signed integers.
@pytest.mark.parametrize(
    ("key", "java"),
    [
        (b"21", -973932308),
        (b"foobar", -790332482),
        (b"a-little-bit-long-string", -985981536),
        (b"a-little-bit-longer-string", -1486304829),
        (b"lkjh234lh9fiuh90y23oiuhsafujhadof229phr9h19h89h8", -58897971),
        (b"abc", 479470107),
    ],
)
def test_hash_matches_the_java_client(key: bytes, java: int) -> None:
    assert murmur2(key) == java % 2**32


def slow_murmur2(data: bytes) -> int:
    """Compute the hash byte by byte, like the reference implementation."""
    m, mask = 0x5BD1E995, 0xFFFFFFFF
    h = 0x9747B28C ^ len(data)
    at = 0
    while len(data) - at >= 4:
        k = int.from_bytes(data[at : at + 4], "little") * m & mask
        k = (k ^ k >> 24) * m & mask
        h = (h * m & mask) ^ k
        at += 4
    rest = data[at:]
    if len(rest) == 3:
        h ^= rest[2] << 16
    if len(rest) >= 2:
        h ^= rest[1] << 8
    if len(rest) >= 1:
        h = (h ^ rest[0]) * m & mask
    h = (h ^ h >> 13) * m & mask
    return h ^ h >> 15


@given(st.binary(max_size=600))
def test_fast_hash_matches_the_reference(data: bytes) -> None:
    assert murmur2(data) == slow_murmur2(data)


@given(st.binary(max_size=40), st.integers(1, 10_000))
def test_the_sign_bit_is_dropped_before_the_remainder(key: bytes, partitions: int) -> None:
    assert partition_of(key, partitions, DEFAULT) == (slow_murmur2(key) & 0x7FFFFFFF) % partitions


def test_remembered_keys_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(partitioners, "CACHED_KEYS_MAX", 10)
    partitions = KeyedPartitions(7, DEFAULT)
    for number in range(100):
        key = b"%d" % number
        assert partitions[key] == partition_of(key, 7, DEFAULT)
        assert partitions[key] == partition_of(key, 7, DEFAULT)
        assert len(partitions) <= 10


def test_remembered_keys_are_bounded_in_bytes() -> None:
    for cache in (KeyedPartitions(7, "crc32"), KeyedSlices(1)):
        for number in range(100):
            assert cache[bytes([number]) * 60_000] >= 0
        assert 0 < sum(map(len, cache)) <= partitioners.CACHED_KEY_BYTES_MAX


# The partitions of the keys below among 7, 12 and 1,000, as librdkafka's and sarama's default partitioners chose them.
KEYS = (b"ada", b"grace", b"order-1042", "größe".encode(), b"\xff\x00\x80", b"k" * 300)
CHOSEN = {
    "crc32": [[1, 4, 1, 3, 0, 6], [0, 3, 11, 5, 11, 5], [152, 803, 303, 153, 527, 713]],
    "fnv1a": [[3, 5, 3, 6, 2, 4], [7, 9, 5, 2, 10, 7], [163, 669, 769, 382, 802, 223]],
}


@pytest.mark.parametrize("name", CHOSEN)
def test_partitions_match_the_real_clients(name: str) -> None:
    assert [[KeyedPartitions(count, name)[key] for key in KEYS] for count in (7, 12, 1000)] == CHOSEN[name]


def test_no_other_module_places_keys_by_murmur2() -> None:
    """Slices and the lanes of an outbox use that hash for every topic. Partitions follow the topic's setting."""
    root = Path(corgi.__file__).parent
    texts = {str(path.relative_to(root)): path.read_text(encoding="utf-8") for path in root.rglob("*.py")}
    hashing = {name for name, text in texts.items() if re.search(r"\bmurmur2\(", text)}
    assert hashing == {"base/topics/murmur2.py", "base/topics/partitioners.py", "contrib/stored_outbox/rows.py"}
    assuming = re.compile(r'(partition_of|KeyedPartitions)\(.*(DEFAULT|"murmur2")')
    assert {name.partition("/")[0] for name, text in texts.items() if assuming.search(text)} <= {"lab"}
