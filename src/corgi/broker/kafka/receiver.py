"""Kafka's framing: an int32 size, followed by that many bytes."""

from typing import override

from corgi.base.errors import CorgiError
from corgi.base.limits import KIB
from corgi.base.support.tuples import new
from corgi.wire.frame import Frame
from corgi.wire.receiver import Receiving, Scratch

SIZE_BYTES = 4
HEADER_BYTES_MIN = 8  # api key, version, correlation id
TOKEN_BYTES_MIN = 0  # a raw SASL token may be empty
EAGER_BYTES = 16 * KIB  # the initial buffer of a large request
MODEST_BYTES = 56 * KIB  # its limit until that much has arrived, so that a slow sender costs at most 64 KiB
_NO_HEADER = memoryview(b"")


class KafkaReceiver(Receiving):
    """The receiving side of one connection. Each request becomes the payload of a ``Frame``.

    The size limits may change during the connection's life.
    """

    __slots__ = ("bytes_max", "bytes_min")

    def __init__(self, scratch: Scratch, bytes_max: int, bytes_min: int = HEADER_BYTES_MIN) -> None:
        super().__init__(scratch, EAGER_BYTES)
        self.bytes_max = bytes_max
        self.bytes_min = bytes_min

    @override
    def _cut(self, end: int) -> list[Frame]:
        frames: list[Frame] = []
        scratch = self._scratch
        at = need = 0
        while end - at >= SIZE_BYTES:
            size = int.from_bytes(scratch[at : at + SIZE_BYTES], signed=True)
            if not self.bytes_min <= size <= self.bytes_max:
                self._fail(size)
                return frames
            need = SIZE_BYTES + size
            if need > end - at:
                break
            frames.append(self._whole(memoryview(bytes(scratch[at : at + need]))))
            at += need
            need = 0
        if at < end or self._rest:
            self._remember(at, end, need)
        return frames

    @override
    def _buffer_limit(self, arrived: int) -> int:
        room = super()._buffer_limit(arrived)
        return room if arrived >= MODEST_BYTES else min(room, MODEST_BYTES)

    @override
    def _whole(self, view: memoryview) -> Frame:
        return new(Frame, (0, 0, _NO_HEADER, view[SIZE_BYTES:]))

    def _fail(self, size: int) -> None:
        self._rest = b""
        if size > self.bytes_max:
            text = f"a request of {size} bytes exceeds the limit of {self.bytes_max}"
            self.failure = CorgiError("frame-too-large", text)
        else:
            self.failure = CorgiError("malformed-frame", f"{size} bytes is not a valid size for a Kafka request")
