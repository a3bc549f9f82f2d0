"""Range checks for request fields. Each raises "invalid-argument" with the field's name."""

from __future__ import annotations

from corgi.base.errors import CorgiError
from corgi.base.limits import PARTITIONS_MAX

U32 = 2**32 - 1
I64 = 2**63 - 1
TIMEOUT_MS_MAX = 2**31 - 1
NAME_BYTES_MAX = 1024  # for any name; the rule for topic names is stricter


def check_partition(topic: int, partition: int) -> None:
    check_range("topic id", topic, 0, U32)
    check_range("partition", partition, 0, PARTITIONS_MAX - 1)


def check_range(name: str, value: int, minimum: int, maximum: int) -> None:
    if not minimum <= value <= maximum:
        raise CorgiError("invalid-argument", f"{name} is {value}; it must be from {minimum} to {maximum}")


def check_text(name: str, value: str) -> None:
    if len(value) > NAME_BYTES_MAX:
        raise CorgiError("invalid-argument", f"{name} has {len(value)} characters; the limit is {NAME_BYTES_MAX}")
