"""The keys of prepared messages in `__transactions`.

From feature level 7, a key ends with the topic and the partition, so that an id applies to one partition. An earlier
message keeps the key without them, which all partitions of its Paxos group share.
"""

import struct

from corgi.core.state.atomic.transaction_records import PREPARED

_END_OF_ID = b"\xff"  # occurs in no UTF-8 text
_PLACE = struct.Struct(">IH")


def prepared_keys(id_: str, topic: int, partition: int) -> tuple[bytes, bytes]:
    """Return the key under which a message is stored and the one that old logs have for it."""
    shared = PREPARED + id_.encode()
    own = shared + _END_OF_ID + _PLACE.pack(topic, partition)
    return own, shared


def prepared_id(key: bytes) -> str:
    return key[len(PREPARED) :].partition(_END_OF_ID)[0].decode()
