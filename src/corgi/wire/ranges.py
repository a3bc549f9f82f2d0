"""The checks that requests share. Those of a field raise CorgiError "invalid-argument" with the field's name."""

from collections.abc import Iterable

from corgi.base.batches.batch import HEADER_BYTES
from corgi.base.errors import CorgiError
from corgi.base.limits import PARTITIONS_MAX
from corgi.wire.group_bounds import NAME_CHARS_MAX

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


def check_name(what: str, name: str) -> None:
    if not 1 <= len(name) <= NAME_CHARS_MAX:
        text = f"a {what} needs a name of 1 to {NAME_CHARS_MAX} characters, not {len(name)}"
        raise CorgiError("invalid-argument", text)


def check_count(what: str, count: int, maximum: int) -> None:
    if count > maximum:
        raise CorgiError("invalid-argument", f"a request may have at most {maximum} {what}, not {count}")


def check_text(name: str, value: str) -> None:
    if len(value) > NAME_BYTES_MAX:
        raise CorgiError("invalid-argument", f"{name} has {len(value)} characters; the limit is {NAME_BYTES_MAX}")


def check_batches(lengths: Iterable[int], payload: memoryview) -> None:
    """Raise "malformed-frame" unless the batch lengths match the payload."""
    total = 0
    for length in lengths:
        if length < HEADER_BYTES:
            raise CorgiError("malformed-frame", f"a batch has {length} bytes; the minimum is {HEADER_BYTES}")
        total += length
    if total != len(payload):
        raise CorgiError(
            "malformed-frame", f"the batch lengths total {total} bytes, but the payload has {len(payload)}"
        )
