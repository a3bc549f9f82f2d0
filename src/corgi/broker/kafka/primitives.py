"""The primitive types of Kafka's protocol: reading and writing numbers, counts and strings.

Decoding is bounded: counts are checked against the remaining bytes before allocating, and a request has at most
ELEMENTS_MAX elements and tags in total.
"""

import struct
from typing import Any

from corgi.base.errors import CorgiError

UVARINT_BYTES_MAX = 5
STRING_BYTES_MAX = 32_767
ELEMENTS_MAX = 100_000  # 32 MiB could hold millions, which would stall the node for seconds

_INT16 = struct.Struct(">h")
_INT32 = struct.Struct(">i")


class Reader:
    """A position in a request, and its remaining element budget. Reading past the end raises "malformed-frame"."""

    __slots__ = ("at", "end", "left", "view")

    def __init__(self, view: memoryview, at: int = 0) -> None:
        self.view = view
        self.at = at
        self.end = len(view)
        self.left = ELEMENTS_MAX

    def fixed(self, form: struct.Struct) -> Any:
        """Read one fixed-size value."""
        at = self.at
        self.at = at + form.size
        if self.at > self.end:
            raise short()
        return form.unpack_from(self.view, at)[0]

    def take(self, count: int) -> memoryview:
        """Return the next ``count`` bytes without copying."""
        at = self.at
        if count < 0 or at + count > self.end:
            raise short()
        self.at = at + count
        return self.view[at : at + count]

    def uvarint(self) -> int:
        """Read an unsigned varint of at most 32 bits."""
        value = shift = 0
        view, at = self.view, self.at
        if at < self.end and view[at] < 0x80:  # most are short
            self.at = at + 1
            return view[at]
        for _ in range(UVARINT_BYTES_MAX):
            if at >= self.end:
                raise short()
            byte = view[at]
            at += 1
            value |= (byte & 0x7F) << shift
            if byte < 0x80:
                self.at = at
                if value > 0xFFFF_FFFF:
                    break
                return value
            shift += 7
        raise CorgiError("malformed-frame", "a varint has more than 32 bits")

    def length(self, *, compact: bool, short_form: bool) -> int:
        """Read the length of a string, bytes or an array; -1 means null."""
        if compact:
            return self.uvarint() - 1
        length: int = self.fixed(_INT16 if short_form else _INT32)
        if length < -1:
            raise CorgiError("malformed-frame", f"invalid length {length}")
        return length

    def count(self, *, compact: bool, bytes_each: int) -> int:
        """Read the length of an array whose elements take at least ``bytes_each`` bytes; null counts as 0."""
        count = max(0, self.length(compact=compact, short_form=False))
        self.expect(count, bytes_each)
        return count

    def expect(self, count: int, bytes_each: int) -> None:
        """Check that so many elements or tags can follow. Raises "invalid-argument" if they exceed the budget."""
        if count * bytes_each > self.end - self.at:
            raise short()
        self.left -= count
        if self.left < 0:
            raise CorgiError("invalid-argument", f"a request may have at most {ELEMENTS_MAX} elements in total")

    def text(self, *, compact: bool) -> str:
        """Read a string. Null becomes "", and invalid UTF-8 is replaced, so that it matches no existing name."""
        return str(self.take(max(0, self.length(compact=compact, short_form=True))), "utf-8", "replace")

    def skip_tags(self) -> None:
        """Skip a section of tagged fields."""
        at = self.at
        if at < self.end and not self.view[at]:
            self.at = at + 1  # the usual case: no tags
            return
        count = self.uvarint()
        self.expect(count, 1)
        for _ in range(count):
            self.uvarint()
            self.take(self.uvarint())


def short() -> CorgiError:
    """Return the error for a truncated request."""
    return CorgiError("malformed-frame", "a request is shorter than its declared contents")


def put_uvarint(out: bytearray, value: int) -> None:
    """Append an unsigned varint."""
    while value >= 0x80:
        out.append(value & 0x7F | 0x80)
        value >>= 7
    out.append(value)


def put_count(out: bytearray, count: int, *, compact: bool) -> None:
    """Append the length of an array or bytes; -1 means null."""
    if compact:
        put_uvarint(out, count + 1)
    else:
        out += _INT32.pack(count)


def put_text(out: bytearray, text: str | None, *, compact: bool) -> None:
    """Append a nullable string."""
    data = b"" if text is None else text.encode()[:STRING_BYTES_MAX]
    size = -1 if text is None else len(data)
    if compact and size < 0x7F:
        out.append(size + 1)
    elif compact:
        put_uvarint(out, size + 1)
    else:
        out += _INT16.pack(size)
    out += data
