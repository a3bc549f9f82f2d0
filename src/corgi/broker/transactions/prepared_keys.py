"""The keys of prepared messages in `__transactions`.

From feature level 7, a key ends with the topic and the partition, so that an id applies to one partition. An earlier
message keeps the key without them, which all partitions of its Paxos group share.
"""

from __future__ import annotations

import struct

from corgi.base import levels
from corgi.core.state.transaction_records import PREPARED

_END_OF_ID = b"\xff"  # occurs in no UTF-8 text
_PLACE = struct.Struct(">IH")


def prepared_keys(id_: str, topic: int, partition: int, level: levels.Level = levels.NEWEST) -> tuple[bytes, bytes]:
    """Return the key under which a message is stored at this level, and the one that it would have at another."""
    shared = PREPARED + id_.encode()
    own = shared + _END_OF_ID + _PLACE.pack(topic, partition)
    return (own, shared) if level >= levels.PARTITION_PREPARED_IDS else (shared, own)


def prepared_id(key: bytes) -> str:
    return key[len(PREPARED) :].partition(_END_OF_ID)[0].decode()
