"""A fingerprint of a group's whole state, used to compare replicas and in tests.

``Machine.digest`` shows that the same values were applied with the same outcomes. The fingerprint shows that the
resulting state is the same. It takes time proportional to the size of the state.

Invariant: every field is included unless it is listed here, so new fields are covered automatically.
"""

from array import array
from hashlib import blake2b

import msgspec

from corgi.base.auth.directory import Directory, TokenRecord, UserRecord
from corgi.core.state.consumers.cursors import NO_RESET
from corgi.core.state.delays.dedup import DedupIds
from corgi.core.state.delays.schedules import Schedule
from corgi.core.state.delays.timer_history import TimerHistory
from corgi.core.state.delays.timer_table import TimerTable
from corgi.core.state.group_state import GroupState
from corgi.core.state.metadata.nodes import View
from corgi.core.state.partitions.blocks import ChunkColumns
from corgi.core.state.partitions.index import Cleaned
from corgi.core.state.queues.ending_ranges import Chunk, EndingRanges
from corgi.core.state.queues.settled import PIECE, Settled

# Process-local fields: pending notifications for readers and snapshots, search bounds, indexes, and the
# undo log of the current command.
_PROCESS_LOCAL = frozenset(
    {"_moved", "_opened", "_topic_changes", "_undo", "_watches"}
    | {
        "added",
        "before_change",
        "changed",
        "dropped",
        "why_ended",
        "moved",
        "renewed",
        "unsplit",
        "stored",
        "timeline",
        "work",
    }
    | {"_longest", "append_time_topics", "remote_end", "tiered_topics", "time_bounds"}
    | {"_families", "eventful", "partitions_by_group", "was_change"}
)
_COMPARED_SEPARATELY = frozenset({"digest"})  # covers everything applied, including rejected commands
_DERIVED = frozenset(  # caches and indexes
    {"_full_bytes", "measured", "settings", "filters", "deletion_fences", "open_resets", "id_keys", "prepared_bytes"}
)
_OMITTED = _PROCESS_LOCAL | _COMPARED_SEPARATELY | _DERIVED
# So that the states of earlier releases keep their fingerprints.
_OMITTED_IF_EMPTY = frozenset(
    {"committed_ms", "deleted_names", "digests", "endings", "idle_from_ms", "pages", "reset_numbers", "written_ms"}
)
_IN_ORDER = frozenset({"by_producer", "open"})  # dictionaries whose order is significant

_encode = msgspec.msgpack.Encoder(order="deterministic").encode


def fingerprint(state: GroupState) -> str:
    """Return 32 hex digits that are equal for equal states, regardless of insertion order."""
    return blake2b(_encode(_plain(state)), digest_size=16).hexdigest()


def _plain(thing: object) -> object:
    """Convert ``thing`` recursively to types that can be encoded."""
    match thing:
        case Settled(floor, pieces, tries, workers, controls, resets, cancelled, created_ms, examined, unstarted):
            bits = [(number, piece.to_bytes(PIECE // 8, "little")) for number, piece in sorted(pieces.items())]
            return (
                floor,
                bits,
                list(tries.rows()),
                sorted(workers.items()),
                controls.stored_fields(),
                resets,
                *sorted(cancelled.items()),
                *([created_ms] if created_ms else []),
                *([examined, unstarted] if examined or unstarted else []),
                *([thing.partitions] if thing.partitions else []),
                *([("reset", thing.reset_number)] if thing.reset_number != NO_RESET else []),
                *([thing.declared] if thing.declared is not None else []),
            )
        case Directory():
            return [_plain(part) for part in msgspec.structs.astuple(thing)]
        case View():
            return [_plain(part) for part in thing.encodable()]
        case DedupIds():
            return list(thing.freeze().sections())
        case TimerTable():
            return sorted(thing.items()), sorted(thing.counts.items())
        case TimerHistory():
            return len(thing), list(thing.items())
        case ChunkColumns() | EndingRanges() | Chunk() | (Chunk(), *_):
            return [_plain(column) for column in thing]
        case None | int() | str() | bytes() | memoryview() | tuple() | msgspec.Struct():
            return _as_released(thing)
        case array():
            return thing.typecode, thing.tobytes()
        case list():
            return [_plain(one) for one in thing]
        case dict():
            return [(key, _plain(value)) for key, value in sorted(thing.items())]
    names = vars(thing) if hasattr(thing, "__dict__") else type(thing).__slots__  # type: ignore[attr-defined]
    names = [name for name in names if name not in _OMITTED_IF_EMPTY or getattr(thing, name)]
    return {name: _field(name, getattr(thing, name)) for name in names if name not in _OMITTED}


def _as_released(thing: object) -> object:
    """Omit the unused fields of feature levels from 7 on, so that a record has the fingerprint that it had before."""
    if isinstance(thing, UserRecord) and not thing.unconfirmed:
        return msgspec.structs.astuple(thing)[: -1 if thing.old_until_ms else -2 if thing.old_credentials else -3]
    if isinstance(thing, TokenRecord) and not thing.unconfirmed:
        return msgspec.structs.astuple(thing)[:-1]
    if isinstance(thing, Schedule) and not (thing.generation or thing.phase or thing.origin):
        fields, owner = thing.stored_fields()[:-1], thing.owner
        return *fields, owner if owner is None or owner.subject else (owner.user, owner.version)
    return thing.stored_fields() if isinstance(thing, Schedule | Cleaned) else thing


def _field(name: str, value: object) -> object:
    if name in _IN_ORDER and isinstance(value, dict):
        return list(value.items())
    if name == "open_partitions" and isinstance(
        value, dict
    ):  # the lists are in opening order, which is not significant
        value = {topic: sorted(partitions) for topic, partitions in value.items()}
    return _plain(value)
