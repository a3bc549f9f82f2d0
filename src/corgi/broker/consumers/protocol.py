"""The parts of Kafka's "consumer" protocol that the broker reads: subscribed topics and assigned partitions.

The classic group protocol itself treats these as opaque bytes.

    subscription  version i16 | topics: count i32, strings | user data | ...
    assignment    version i16 | topics: count i32, (string, partitions: count i32, i32 ...) | user data | ...

A string is an i16 length followed by UTF-8. Bytes that do not decode are read as empty, since the client may be using
another format.
"""

import struct
from collections.abc import Iterable, Sequence
from itertools import islice

TYPE = "consumer"
KNOWN_MAX = 8  # lists of topics with which a subscription is compared before it is parsed
_I16, _I32 = struct.Struct(">h"), struct.Struct(">i")
EMPTY_ASSIGNMENT = _I16.pack(0) + _I32.pack(0) + _I32.pack(-1)  # some clients reject an assignment of zero bytes


def empty_assignment(protocol_type: str) -> bytes:
    """Return the assignment for a member that the leader left out."""
    return EMPTY_ASSIGNMENT if protocol_type == TYPE else b""


def topics_wanted(subscription: bytes) -> tuple[str, ...]:
    try:
        count, at = _array(subscription, 2)
        topics = []
        for _ in range(count):
            topic, at = _string(subscription, at)
            topics.append(topic)
    except struct.error, ValueError:
        return ()
    return tuple(topics)


def topics_prefix(subscription: bytes, known: Iterable[bytes] = ()) -> bytes:
    """Return a subscription up to the end of its topics, or b"" if it does not decode.

    Members with the same topics share this part. The rest differs, since it has the partitions that each one owns.
    ``known`` are earlier results, which are much faster to compare than to parse.
    """
    for prefix in islice(known, KNOWN_MAX):
        if prefix and subscription.startswith(prefix):
            return prefix
    try:
        count, at = _array(subscription, 2)
        for _ in range(count):
            _, at = _string(subscription, at)
    except struct.error, ValueError:
        return b""
    return subscription[:at]


def topics_wanted_by_any(subscriptions: Iterable[bytes]) -> set[str]:
    prefixes: set[bytes] = set()
    for subscription in subscriptions:
        prefixes.add(topics_prefix(subscription, prefixes))
    return {topic for prefix in prefixes for topic in topics_wanted(prefix)}


def partitions_assigned(assignment: bytes) -> tuple[tuple[str, int], ...]:
    """Return the (topic, partition) pairs of an assignment, in order."""
    found = []
    try:
        count, at = _array(assignment, 2)
        for _ in range(count):
            topic, at = _string(assignment, at)
            partitions, at = _array(assignment, at)
            if at + 4 * partitions > len(assignment):
                return ()
            found += [(topic, number) for (number,) in _I32.iter_unpack(assignment[at : at + 4 * partitions])]
            at += 4 * partitions
    except struct.error, ValueError:
        return ()
    return tuple(found)


def encode_subscription(topics: Iterable[str]) -> bytes:
    names = [_text(topic) for topic in topics]
    return b"".join((_I16.pack(0), _I32.pack(len(names)), *names, _I32.pack(-1)))


def encode_assignment(partitions: Iterable[tuple[str, int]]) -> bytes:
    by_topic: dict[str, list[int]] = {}
    for topic, number in partitions:
        by_topic.setdefault(topic, []).append(number)
    parts = [_I16.pack(0), _I32.pack(len(by_topic))]
    for topic, numbers in by_topic.items():
        parts += [_text(topic), _numbers(numbers)]
    return b"".join((*parts, _I32.pack(-1)))


def _text(text: str) -> bytes:
    encoded = text.encode()
    return _I16.pack(len(encoded)) + encoded


def _numbers(numbers: Sequence[int]) -> bytes:
    return struct.pack(f">i{len(numbers)}i", len(numbers), *numbers)


def _array(data: bytes, at: int) -> tuple[int, int]:
    """Return an array's count, checked against the bytes left, and its start. Raises ValueError or struct.error."""
    (count,) = _I32.unpack_from(data, at)
    if count > len(data) - at:
        raise ValueError("an array count exceeds the data")
    return max(count, 0), at + 4


def _string(data: bytes, at: int) -> tuple[str, int]:
    (length,) = _I16.unpack_from(data, at)
    end = at + 2 + length
    if length < 0 or end > len(data):
        raise ValueError("a string length exceeds the data")
    return data[at + 2 : end].decode(), end
