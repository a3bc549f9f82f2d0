"""Decoding of message headers for any message family, with one compiled decoder per frame type."""

from collections.abc import Mapping
from typing import ClassVar

import msgspec

from corgi.base.errors import CorgiError
from corgi.wire.frame import EXTENDED, EXTENDED_BYTES, SHORT_TYPE_MAX, Frame


class Codec[M: msgspec.Struct]:
    """Decodes the headers of the given frame types. msgspec checks counts against the length before allocating.

    Attributes:
        is_lazy: Whether later codecs compile each decoder at its first use. That is safe only in a process that
            decodes in one thread; see ``client/decoding``.
    """

    __slots__ = ("_decoders", "_types")
    is_lazy: ClassVar[bool] = False

    def __init__(self, types: Mapping[int, type[M]]) -> None:
        self._types = dict(types)
        self._decoders = {} if self.is_lazy else {number: msgspec.msgpack.Decoder(one) for number, one in types.items()}

    def decode(self, frame: Frame) -> M:
        """Decode a frame's message.

        Raises CorgiError "unsupported-version" for an unknown type, or "malformed-frame" for an invalid header.
        """
        decoder = self._decoders.get(frame.type)
        if decoder is None and frame.type in self._types:
            decoder = self._decoders[frame.type] = msgspec.msgpack.Decoder(self._types[frame.type])
        if decoder is None:
            if frame.type == EXTENDED and (kind := int.from_bytes(frame.header[:EXTENDED_BYTES])) > SHORT_TYPE_MAX:
                return self.decode(Frame(kind, frame.correlation, frame.header[EXTENDED_BYTES:], frame.payload))
            raise CorgiError("unsupported-version", f"unknown frame type {frame.type}")
        try:
            return decoder.decode(frame.header)
        except (msgspec.DecodeError, RecursionError, ValueError) as error:  # ValueError: invalid UTF-8
            raise CorgiError("malformed-frame", f"frame type {frame.type}: {error}") from None
