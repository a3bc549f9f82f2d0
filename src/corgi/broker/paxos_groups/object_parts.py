"""The parts of an object that can be read on their own: its head, one of its blocks, or all of it (ADR 48).

Readers ask for values by slot, so a part has a number of the same kind: the object's number, with higher bits that
select the part. Such numbers are never stored or sent.
"""

from typing import NamedTuple

from corgi.base.batches.object_blocks import ObjectBlock
from corgi.base.ids import GroupId, Slot

_OBJECT_MASK = (1 << 64) - 1
_BLOCK_SHIFT = 64
_HEAD_SHIFT = 80

PartKey = tuple[GroupId, Slot]


class Head(NamedTuple):
    """The first bytes of an object, and the table that they contain."""

    content: bytes
    blocks: list[ObjectBlock]


def object_of(part: Slot) -> Slot:
    return Slot(part & _OBJECT_MASK)


def head_part(slot: Slot, size: int) -> Slot:
    return Slot(slot | size << _HEAD_SHIFT)


def head_size(part: Slot) -> int:
    """Return the size of a head, or 0 for another part."""
    return part >> _HEAD_SHIFT


def block_part(slot: Slot, number: int) -> Slot:
    return Slot(slot | number + 1 << _BLOCK_SHIFT)


def block_number(part: Slot) -> int | None:
    """Return the number of a block in its object, or None for another part."""
    if head_size(part) or part == object_of(part):
        return None
    return (part >> _BLOCK_SHIFT) - 1
