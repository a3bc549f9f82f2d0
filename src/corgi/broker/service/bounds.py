"""Limits on the work that one client request may cause, and checks whose errors name the argument.

The wire protocol checks fixed ranges. Sessions without it (embedded nodes, the simulator) rely on the checks here.
"""

from corgi.base.errors import CorgiError
from corgi.base.limits import KIB, MIB

REQUEST_BATCHES_MAX = 512  # per Produce; checking and splitting this many takes about 5 ms
REQUEST_PARTITIONS_MAX = 1_000  # partitions in one Fetch or ListOffsets, names in one Metadata
TIMEOUT_MS_MAX = 2**31 - 1  # the largest that a client may send
TIMEOUT_S_MAX = 600.0  # longer timeouts are reduced to this
INT64_MAX = 2**63 - 1
UINT32_MAX = 2**32 - 1
COMMAND_FILL_MAX = 256 * KIB  # one request's batches in one command; a slow link takes the commands one by one
GATHERED_BYTES_MAX = 8 * KIB  # smaller batches share a command, at the cost of one more copy
SILENT_BYTES_HIGH = 8 * MIB  # unfinished produces with acks 0 at which the connection is paused
SILENT_BYTES_LOW = 4 * MIB  # it is resumed at this level
SILENT_BYTES_MAX = 32 * MIB  # beyond this, requests of a session that cannot be paused are dropped
NODE_PRODUCE_BYTES_MAX = 256 * MIB  # unfinished produces of all clients; more are refused as "overloaded"

assert SILENT_BYTES_LOW < SILENT_BYTES_HIGH < SILENT_BYTES_MAX <= NODE_PRODUCE_BYTES_MAX


def check_range(name: str, value: int, minimum: int, maximum: int) -> None:
    """Raise CorgiError "invalid-argument", naming the argument and its range, if the value is outside it."""
    if not minimum <= value <= maximum:
        raise CorgiError("invalid-argument", f"{name} is {value}, but must be from {minimum} to {maximum}")


def check_count(name: str, count: int, maximum: int) -> None:
    """Raise CorgiError "invalid-argument" for a list that is empty or too long."""
    if not 1 <= count <= maximum:
        raise CorgiError("invalid-argument", f"a request must have 1 to {maximum} {name}, but has {count}")


def timeout_s(timeout_ms: int) -> float:
    """Return the effective timeout in seconds. Raises CorgiError "invalid-argument" if it is out of range."""
    if not 0 < timeout_ms <= TIMEOUT_MS_MAX:
        check_range("timeout_ms", timeout_ms, 1, TIMEOUT_MS_MAX)
    seconds = timeout_ms / 1000
    return seconds if seconds < TIMEOUT_S_MAX else TIMEOUT_S_MAX
