"""Sealed cursors: a range of offsets that a client can send back, but can neither read, compare nor forge.

The construction is SIV with HMAC-SHA-256: the tag authenticates the content, and derives the pad that encrypts it. A
nonce makes two cursors of the same range differ.
"""

import hmac
import struct

NONCE_BYTES = 8
_TAG_BYTES = 16
_CONTENT = struct.Struct(f">qq{NONCE_BYTES}s")


def seal(key: bytes, start: int, end: int, nonce: bytes) -> bytes:
    """Return the cursor of a range."""
    content = _CONTENT.pack(start, end, nonce)
    tag = _tag(key, content)
    return tag + _padded(key, tag, content)


def unseal(key: bytes, cursor: bytes) -> tuple[int, int] | None:
    """Return the range in a cursor, or None if it was not sealed with this key."""
    if len(cursor) != _TAG_BYTES + _CONTENT.size:
        return None
    tag = cursor[:_TAG_BYTES]
    content = _padded(key, tag, cursor[_TAG_BYTES:])
    start, end, _ = _CONTENT.unpack(content)
    return (start, end) if hmac.compare_digest(tag, _tag(key, content)) else None


def _tag(key: bytes, content: bytes) -> bytes:
    return hmac.digest(key, b"tag" + content, "sha256")[:_TAG_BYTES]


def _padded(key: bytes, tag: bytes, content: bytes) -> bytes:
    pad = hmac.digest(key, b"pad" + tag, "sha256")
    return bytes([left ^ right for left, right in zip(content, pad, strict=False)])
