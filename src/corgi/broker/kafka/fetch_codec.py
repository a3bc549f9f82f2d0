"""The encoding of Fetch, versions 4 to 16, without the generic codec.

Most clients name all their partitions in every request, so the usual partition is decoded without a function call.
A topic stays in its encoded form, the *key*: its id from version 13 on (KIP-516), and its name with a length before.
"""

import struct
from collections.abc import Sequence
from typing import NamedTuple

from corgi.base.cluster.command import Buffer
from corgi.broker.kafka.primitives import Reader, put_count, put_text
from corgi.core.delivery.parts import PartAnswer

FLEXIBLE = 12
BY_ID = 13
NO_SESSION = 0
FIRST_EPOCH = 0  # a full request that asks for a session
FINAL_EPOCH = -1  # a full request that asks for none
NO_REPLICA = -1
_READ_COMMITTED = 1
_SESSIONS = 7
_RACKS = 11
_NO_REPLICA_ID = 15  # it became a tagged field, which only Kafka's brokers send
_ID_BYTES = 16
_INT32 = struct.Struct(">i")
_HEAD = struct.Struct(">iiib")  # wait ms, bytes min, bytes max, isolation
_SESSION = struct.Struct(">ii")
_RESULT = struct.Struct(">ihi")  # throttle ms, error, session
_OFFSETS = struct.Struct(">ihqqq")  # partition, error, high watermark, last stable offset, log start offset
_ABORTED = struct.Struct(">qq")
_TAGGED_PARTITION = struct.Struct(">iiq12xi")  # followed by its tagged fields
_PARTITION = {
    4: struct.Struct(">iqi"),
    **dict.fromkeys(range(5, 9), struct.Struct(">iq8xi")),
    **dict.fromkeys(range(9, FLEXIBLE), struct.Struct(">iiq8xi")),
    **dict.fromkeys(range(FLEXIBLE, 17), struct.Struct(">iiq12xix")),
}

Wanted = tuple[int, ...]
"""A requested partition: its number, the leader epoch (from version 9 on), the offset and the size limit."""

Named = tuple[bytes, bytes, list[Wanted]]
"""A requested topic: its key, the key and the number of partitions as a response has them, and the partitions."""


class Request(NamedTuple):
    """A decoded request. ``forgotten`` has the key and the number of each partition that leaves the session."""

    wait_ms: int
    bytes_min: int
    bytes_max: int
    committed: bool
    session: int
    session_epoch: int
    topics: list[Named]
    forgotten: list[tuple[bytes, int]]
    rack: str


def read(reader: Reader, version: int) -> Request:
    """Decode a request, ignoring its final tagged fields."""
    if version < _NO_REPLICA_ID:
        reader.take(_INT32.size)
    wait_ms, bytes_min, bytes_max, isolation = _HEAD.unpack(reader.take(_HEAD.size))
    session, epoch = NO_SESSION, FINAL_EPOCH
    if version >= _SESSIONS:
        session, epoch = _SESSION.unpack(reader.take(_SESSION.size))
    topics = _read_topics(reader, version)
    forgotten = _read_forgotten(reader, version) if version >= _SESSIONS else []
    rack = reader.text(compact=version >= FLEXIBLE) if version >= _RACKS else ""
    return Request(wait_ms, bytes_min, bytes_max, isolation == _READ_COMMITTED, session, epoch, topics, forgotten, rack)


def _read_topics(reader: Reader, version: int) -> list[Named]:
    """Decode the topics. One with an id, a count of one byte and no tagged fields takes the short path."""
    count = reader.count(compact=version >= FLEXIBLE, bytes_each=2)
    if version < BY_ID:
        return [read_topic(reader, version) for _ in range(count)]
    form = _PARTITION[version]
    size = form.size
    data = bytes(reader.view)
    topics = []
    for _ in range(count):
        at = reader.at
        first = at + _ID_BYTES + 1
        partitions = data[first - 1] - 1 if first <= reader.end else -1
        end = first + partitions * size
        is_short = 0 <= partitions < 0x7F and partitions <= reader.left and end < reader.end
        if is_short and not data[end] and not any(data[first + size - 1 : end : size]):
            topics.append((data[at : first - 1], data[at:first], list(form.iter_unpack(data[first:end]))))
            reader.at = end + 1
            reader.left -= partitions
        else:
            topics.append(read_topic(reader, version))
    return topics


def read_topic(reader: Reader, version: int) -> Named:
    """Decode any topic of a request."""
    compact = version >= FLEXIBLE
    form = _PARTITION[version]
    key = _read_key(reader, version)
    count = reader.count(compact=compact, bytes_each=form.size)
    end = reader.at + count * form.size
    if compact and any(reader.view[reader.at + form.size - 1 : end : form.size]):
        partitions = []
        for _ in range(count):
            partitions.append(_TAGGED_PARTITION.unpack(reader.take(_TAGGED_PARTITION.size)))
            reader.skip_tags()
    else:
        partitions = list(form.iter_unpack(reader.take(count * form.size)))
    if compact:
        reader.skip_tags()
    return key, topic_head(key, count, version), partitions


def _read_forgotten(reader: Reader, version: int) -> list[tuple[bytes, int]]:
    compact = version >= FLEXIBLE
    forgotten = []
    for _ in range(reader.count(compact=compact, bytes_each=2)):
        key = _read_key(reader, version)
        count = reader.count(compact=compact, bytes_each=_INT32.size)
        forgotten += [(key, partition) for (partition,) in _INT32.iter_unpack(reader.take(count * _INT32.size))]
        if compact:
            reader.skip_tags()
    return forgotten


def _read_key(reader: Reader, version: int) -> bytes:
    if version >= BY_ID:
        return bytes(reader.take(_ID_BYTES))
    key = bytearray()
    put_text(key, reader.text(compact=version >= FLEXIBLE), compact=version >= FLEXIBLE)
    return bytes(key)


def name_in(key: bytes, version: int) -> str:
    """Return the topic name in a key of a version below 13."""
    return Reader(memoryview(key)).text(compact=version >= FLEXIBLE)


def topic_head(key: bytes, partitions: int, version: int) -> bytes:
    """Encode what precedes a topic's partitions in a response."""
    head = bytearray(key)
    put_count(head, partitions, compact=version >= FLEXIBLE)
    return bytes(head)


def response_head(version: int, code: int, session: int, topics: int) -> bytearray:
    """Encode what precedes the topics of a response."""
    head = bytearray(_RESULT.pack(0, code, session) if version >= _SESSIONS else _INT32.pack(0))
    put_count(head, topics, compact=version >= FLEXIBLE)
    return head


def partition_head(
    version: int,
    partition: int,
    code: int,
    answer: PartAnswer,
    aborted: Sequence[tuple[int, int]] | None,
    replica: int,
    size: int,
) -> bytearray:
    """Encode what precedes a partition's ``size`` bytes of records. ``replica`` is the preferred read replica."""
    compact = version >= FLEXIBLE
    head = bytearray(_OFFSETS.pack(partition, code, answer.end, answer.stable, answer.start))
    if version < 5:
        del head[-8:]
    put_count(head, -1 if aborted is None else len(aborted), compact=compact)
    for producer_id, first in aborted or ():
        head += _ABORTED.pack(producer_id, first)
        if compact:
            head.append(0)
    if version >= _RACKS:
        head += _INT32.pack(replica)
    put_count(head, size, compact=compact)
    return head


def joined(pieces: list[Buffer], records: dict[int, list[Buffer]], version: int) -> list[Buffer]:
    """Join the pieces of a response, without copying the ``records`` that follow the pieces at some positions."""
    out: list[Buffer] = []
    at = 0
    for position in sorted(records):
        out.append(b"".join(pieces[at : position + 1]))
        out += records[position]
        pieces[position] = b"\0" if version >= FLEXIBLE else b""  # the partition's tagged fields
        at = position
    out.append(b"".join(pieces[at:]))
    return out
