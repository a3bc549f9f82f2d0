"""The frame format of both client and peer connections. All integers are big-endian.

    length u32 (bytes after this field) | correlation u32 | header length u32 | type u8 | flags u8 | reserved u16
    header (msgpack) | payload (raw)

``correlation`` is 0 in frames that are neither requests nor responses: pushes and peer messages.
"""

from __future__ import annotations

import struct
from typing import NamedTuple

import msgspec

FRAME = struct.Struct(">IIIBBH")
FRAME_BYTES = FRAME.size  # 16
LENGTH_BYTES = 4

assert FRAME_BYTES == 16

_encoder = msgspec.msgpack.Encoder()


class Frame(NamedTuple):
    """A received frame. Header and payload are slices of one buffer."""

    type: int
    correlation: int
    header: memoryview
    payload: memoryview


def encode_frame(kind: int, message: msgspec.Struct, correlation: int, payload_bytes: int) -> bytes:
    """Encode a frame's prefix and header. Its payload of ``payload_bytes`` bytes is sent separately."""
    header = _encoder.encode(message)
    size = len(header)
    return FRAME.pack(FRAME_BYTES - LENGTH_BYTES + size + payload_bytes, correlation, size, kind, 0, 0) + header
