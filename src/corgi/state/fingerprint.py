"""A fingerprint of everything a group's state holds, for comparing replicas and for tests.

``Machine.digest`` tells that the same values were applied with the same outcomes; this tells that what they left
behind is the same. It costs time in proportion to the state.

Invariant: a field of the state counts unless it is named here; so a new one is seen without having to be named.
"""

from __future__ import annotations

from array import array
from hashlib import blake2b

import msgspec

from corgi.state.group_state import GroupState
from corgi.state.nodes import View
from corgi.state.settled import PIECE, Settled
from corgi.state.timer_history import TimerHistory
from corgi.state.timer_table import TimerTable

# What readers and snapshots of one process have still to be told, and what a command under way could take back.
_OF_THE_PROCESS = frozenset(
    {"_moved", "_opened", "_topic_changes", "_undo", "_watches"}
    | {"added", "before_change", "changed", "dropped", "why_ended", "moved", "renewed", "stored", "timeline", "work"}
)
_TOLD_ELSEWHERE = frozenset({"digest"})  # of what was applied, refusals included
_IN_ORDER = frozenset({"by_producer", "open"})  # dictionaries whose first entry means something

_encode = msgspec.msgpack.Encoder(order="deterministic").encode


def fingerprint(state: GroupState) -> str:
    """32 hex digits, equal for equal states, in whatever order their parts came to be."""
    return blake2b(_encode(_plain(state)), digest_size=16).hexdigest()


def _plain(thing: object) -> object:
    """Only what can be encoded, with everything that ``thing`` holds."""
    match thing:
        case Settled(floor, pieces, tries, workers):
            bits = [(number, piece.to_bytes(PIECE // 8, "little")) for number, piece in sorted(pieces.items())]
            return floor, bits, list(tries.entries()), sorted(workers.items())
        case View():
            return [_plain(part) for part in thing]
        case TimerTable():
            return sorted(thing.items()), sorted(thing.counts.items())
        case TimerHistory():
            return len(thing), list(thing.items())
        case None | int() | str() | bytes() | memoryview() | tuple() | msgspec.Struct():
            return thing
        case array():
            return thing.typecode, thing.tobytes()
        case list():
            return [_plain(one) for one in thing]
        case dict():
            return [(key, _plain(value)) for key, value in sorted(thing.items())]
    names = vars(thing) if hasattr(thing, "__dict__") else type(thing).__slots__  # type: ignore[attr-defined]
    return {name: _field(name, getattr(thing, name)) for name in names if name not in _OF_THE_PROCESS | _TOLD_ELSEWHERE}


def _field(name: str, value: object) -> object:
    if name in _IN_ORDER and isinstance(value, dict):
        return list(value.items())
    if name == "held" and isinstance(value, dict):  # in the order of their opening, which nobody looks at
        value = {topic: sorted(partitions) for topic, partitions in value.items()}
    return _plain(value)
