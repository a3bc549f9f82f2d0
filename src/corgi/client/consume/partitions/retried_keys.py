"""The order of a consumer that receives messages as they are in the log, without waiting for earlier ones of a key.

A key has a lane only while one of its messages is being retried. Its later messages wait there.
"""

from collections.abc import Sequence
from math import inf
from operator import attrgetter

from corgi.client.consume.partitions.units import AssignedUnit, UnitMessage


def hold_key(unit: AssignedUnit, message: UnitMessage) -> bool:
    """Hold back the messages that follow a failed one. Return False if it was itself queued behind another."""
    if message.key in unit.head_offsets:
        return not queue_behind_retry(unit, message)
    unit.failing[message.offset] = message
    if message.key is not None:
        unit.head_offsets[message.key] = message.offset
        unit.lanes.enter(message.key, message)
    return True


def queue_behind_retry(unit: AssignedUnit, message: UnitMessage) -> bool:
    """Queue a message if an earlier one of its key is being retried, and return whether one is."""
    return message.offset > unit.head_offsets.get(message.key, inf) and not unit.lanes.enter(message.key, message)


def release_key(unit: AssignedUnit, message: UnitMessage) -> Sequence[UnitMessage]:
    """Return the messages that have waited for the last attempt of this one, in order."""
    if message.key is None:
        return ()
    del unit.head_offsets[message.key]
    return sorted(unit.lanes.remove(message.key), key=attrgetter("offset"))
