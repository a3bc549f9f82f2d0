"""Distinct, incompressible values for benchmarks, generated before timing starts."""

import random
import struct

HEADER = struct.Struct(">Qd")  # sequence number and due time in monotonic seconds
SIZE_MIN = HEADER.size
_POOL_BYTES = 1 << 20


def make_values(count: int, size: int, *, seed: int = 1) -> list[bytes]:
    """Return ``count`` distinct values of ``size`` random bytes each."""
    chance = random.Random(seed)
    return [index.to_bytes(8, "big") + chance.randbytes(size - 8) for index in range(count)]


class Stamps:
    """Builds values that start with their number and due time, padded with random bytes from a pool."""

    def __init__(self, size: int, *, seed: int = 1) -> None:
        self._fill = size - HEADER.size
        self._pool = random.Random(seed).randbytes(_POOL_BYTES + max(0, self._fill))

    def value(self, number: int, due_s: float) -> bytes:
        at = number * 4099 % _POOL_BYTES
        return HEADER.pack(number, due_s) + self._pool[at : at + self._fill]


def read_stamp(value: bytes) -> tuple[int, float]:
    """Return (number, due) from a value built by ``Stamps``."""
    number, due_s = HEADER.unpack_from(value)
    return int(number), float(due_s)
