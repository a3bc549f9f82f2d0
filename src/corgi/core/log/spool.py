"""Binary format of spool files: one frame per write, so that a torn write is discarded entirely.

    frame   "CSP1" | crc32c u32 | length u32 | body: batches, laid out as in a DATA command

The checksum covers the cluster id, the frame's file offset and the body, so neither another cluster's file nor a frame
embedded in a message passes as valid. The contents do not identify the node, so any node can drain a file.
"""

import re
import struct
from collections.abc import Sequence

import crc32c

from corgi.base.cluster.command import Buffer, decode_data, encode_data
from corgi.base.ids import GroupId, NodeId, TopicId
from corgi.base.ports import SpoolName

Entry = tuple[TopicId, int, Buffer]  # topic, partition, batch

_MAGIC = b"CSP1"
_HEADER = struct.Struct(">4sII")
_NAME = re.compile(r"g(\d+)-(\d+)-n(\d+)\.spool", re.ASCII)


def file_name(name: SpoolName) -> str:
    return f"g{name.group}-{name.number:020d}-n{name.node}.spool"


def name_of(text: str) -> SpoolName | None:
    """Parse a spool file name. Return None if it is not one."""
    found = _NAME.fullmatch(text)
    if found is None:
        return None
    name = SpoolName(GroupId(int(found[1])), int(found[2]), NodeId(int(found[3])))
    return name if file_name(name) == text else None


def encode_frame(cluster: bytes, at: int, entries: Sequence[Entry]) -> bytes:
    """Encode the frame to write at file offset ``at``."""
    body = encode_data(entries)
    return _HEADER.pack(_MAGIC, _checksum(cluster, at, body), len(body)) + body


def decode_file(cluster: bytes, content: bytes) -> tuple[list[Entry], int]:
    """Return the batches of all intact frames, including those after corruption, and the number of bad bytes."""
    view = memoryview(content)
    entries: list[Entry] = []
    at = sound = 0
    while 0 <= (at := content.find(_MAGIC, at)) <= len(content) - _HEADER.size:
        _, checksum, length = _HEADER.unpack_from(content, at)
        start = at + _HEADER.size
        body = view[start : start + length]
        if len(body) != length or _checksum(cluster, at, body) != checksum:
            at += 1
            continue
        appends = decode_data(body, start).appends
        entries += [(one.topic, one.partition, view[one.at : one.at + one.length]) for one in appends]
        sound += _HEADER.size + length
        at = start + length
    return entries, len(content) - sound


def _checksum(cluster: bytes, at: int, body: Buffer) -> int:
    return crc32c.crc32c(body, crc32c.crc32c(cluster + at.to_bytes(8, "big")))
