"""The names under which the key index files messages: positive numbers of 63 bits.

A name is the hash of the key. All messages without a key have the name KEYLESS. In a topic with priorities, four bits
of the name are replaced with the message's priority, so each key has one queue per priority.
"""

from corgi.base.limits import PRIORITIES_MAX

_PRIORITY_SHIFT = 16  # the low bits select a shard of the dispatcher's table, and the high bits must stay uniform
PRIORITY_MASK = (PRIORITIES_MAX - 1) << _PRIORITY_SHIFT
KEYLESS = (2**63 - 1) & ~PRIORITY_MASK

assert PRIORITIES_MAX & PRIORITIES_MAX - 1 == 0


def with_priority(name: int, priority: int) -> int:
    return name & ~PRIORITY_MASK | priority << _PRIORITY_SHIFT or 1


def priority_in(name: int) -> int:
    """Return the priority in a name of a topic that has priorities."""
    return (name & PRIORITY_MASK) >> _PRIORITY_SHIFT


def without_priority(name: int) -> int:
    """Return what the names of one key have in common, in a topic that has priorities."""
    return name & ~PRIORITY_MASK


def is_keyless(name: int) -> bool:
    return name & ~PRIORITY_MASK == KEYLESS
