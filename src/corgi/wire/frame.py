"""The frame format of both client and peer connections. All integers are big-endian.

    length u32 (bytes after this field) | correlation u32 | header length u32 | type u8 | flags u8 | reserved u16
    header (msgpack) | payload (raw)

``correlation`` is 0 in frames that are neither requests nor responses: pushes and peer messages.

A message whose type is above 255 travels in a frame of the type ``EXTENDED``, whose header begins with that type as a
u16. To a release that does not know this form it is one more unknown type, which it refuses without disconnecting.
"""

import struct
from typing import NamedTuple

import msgspec

from corgi.base.errors import CorgiError
from corgi.base.limits import FRAME_BYTES_MAX, HEADER_BYTES_MAX

FRAME = struct.Struct(">IIIBBH")
FRAME_BYTES = FRAME.size  # 16
LENGTH_BYTES = 4
EXTENDED = 127  # the frame type of all messages above SHORT_TYPE_MAX
EXTENDED_BYTES = 2  # of the type at the start of its header
SHORT_TYPE_MAX = 255
TYPE_MAX = 2**16 - 1

assert FRAME_BYTES == 16

encode_header = msgspec.msgpack.Encoder().encode


class Frame(NamedTuple):
    """A received frame. Header and payload are slices of one buffer."""

    type: int
    correlation: int
    header: memoryview
    payload: memoryview


def encode_frame(kind: int, message: msgspec.Struct, correlation: int, payload_bytes: int) -> bytes:
    """Encode a frame's prefix and header. Its payload of ``payload_bytes`` bytes is sent separately."""
    header = encode_header(message)
    if kind > SHORT_TYPE_MAX:
        header = kind.to_bytes(EXTENDED_BYTES) + header
        kind = EXTENDED
    size = len(header)
    return FRAME.pack(FRAME_BYTES - LENGTH_BYTES + size + payload_bytes, correlation, size, kind, 0, 0) + header


def size_error(request: msgspec.Struct, payload_bytes: int) -> CorgiError | None:
    """Return the error for a request that is too large. A node would close the connection, with all its requests."""
    header_bytes = len(encode_header(request)) + EXTENDED_BYTES
    if header_bytes > HEADER_BYTES_MAX:
        text = f"the arguments of the {type(request).__name__} request take {header_bytes} bytes"
        hint = "use shorter keys and names, or fewer in one call"
        return CorgiError("invalid-argument", f"{text}; the limit is {HEADER_BYTES_MAX}", hint=hint)
    if (size := FRAME_BYTES + header_bytes + payload_bytes) > FRAME_BYTES_MAX:
        text = f"the {type(request).__name__} request takes {size} bytes; the limit is {FRAME_BYTES_MAX}"
        return CorgiError("record-too-large", text, hint="send fewer or smaller messages in one call")
    return None
