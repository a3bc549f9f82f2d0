"""What a function declares about its queue, and who has set each of the queue's limits (ADR 92).

The types are the same on the wire and on disk. ``broker/queues/takeovers`` decides which declaration is in force.

Invariant: a takeover never changes a limit that an operator has set.
"""

from enum import IntEnum

import msgspec
from msgspec.structs import replace

from corgi.base.errors import CorgiError
from corgi.base.jobs.queue_controls import LIMITS, NO_CONTROLS, ControlChange, Controls

FINGERPRINT_BYTES = 8
KNOWN_MAX = 256  # fingerprints that a queue remembers; an older declaration counts as new again
ARGUMENT_TYPE = "corgi-argument-type"  # a job's header with the hash of its argument's type
TYPE_HASH_BYTES_MAX = 16


class Origin(IntEnum):
    """Who has set a limit or a schedule."""

    UNKNOWN = 0  # stored below level 11, or changed by an older client; it is the app's if a declaration agrees
    OPERATOR = 1
    APP = 2  # ``corgi app apply``, or an older client that added what was missing, as workers of 0.10.0 do
    TAKEOVER = 3


class Cron(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A function's schedule, which has the name of its topic. ``value`` is its default argument."""

    expression: str
    zone: str
    value: bytes | None
    headers: tuple[tuple[str, bytes | None], ...] = ()  # those that describe the value


class Declaration(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A function's options. The worker computes the fingerprint, so it can cover fields that a node does not know."""

    fingerprint: bytes
    limits: ControlChange
    schedule: Cron | None
    argument_type: bytes = b""  # its hash
    result_type: bytes = b""  # likewise; stored from level 12 on

    def limit(self, name: str) -> int | str:
        """Return the declared value of a limit, or its default."""
        default: int | str = getattr(NO_CONTROLS, name)
        return self.limits.limits.get(name, default)


class Takeover(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The record that puts a declaration in force in one partition.

    Attributes:
        number: Orders the takeovers. A partition ignores one that is older than its last.
        partitions: The topic's partition count.
        scheduled: If not None, the record only completes the takeover, and sets ``Declared.scheduled``.
    """

    number: int
    declaration: Declaration
    partitions: int
    scheduled: bool | None = None


class Declared(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The declarations of a consumer group in one partition. Partition 0 decides, and only it records completion.

    Attributes:
        foreign: The limits that are not the app's, with their origins, sorted.
        number: That of the last takeover.
        known: The fingerprints of all declarations, in the order of their first takeovers.
        is_complete: All partitions and the schedule have the last takeover.
        scheduled: The last complete takeover declared a schedule and provided for it, so only an operator can have
            deleted it.
        types: The hashes of the argument's types, in the order of their first takeovers, which no rollback changes.
        result_types: The same for the result (level 12).
    """

    foreign: tuple[tuple[str, Origin], ...] = ()
    number: int = 0
    in_force: Declaration | None = None
    known: tuple[bytes, ...] = ()
    is_complete: bool = True
    scheduled: bool = False
    types: tuple[bytes, ...] = ()
    result_types: tuple[bytes, ...] = ()


def inherited(controls: Controls, *, is_started: bool) -> Declared:
    """Return the first record of a consumer group. In one that has run, a ``key_concurrency`` of 1 may be a choice."""
    names = [name for name in LIMITS if _is_set(controls, name) or (is_started and name == "key_concurrency")]
    return Declared(tuple([(name, Origin.UNKNOWN) for name in sorted(names)]))


def for_standby(declared: Declared) -> Declared:
    """Return a record with no declaration in force, since a standby may have only a part of the last takeover."""
    fits = len(declared.foreign) <= len(LIMITS) and len(declared.known) <= KNOWN_MAX
    for types in (declared.types, declared.result_types):
        fits = fits and len(types) <= KNOWN_MAX and all(len(one) <= TYPE_HASH_BYTES_MAX for one in types)
    has_limits = all(name in LIMITS for name, _ in declared.foreign)
    if not (fits and has_limits and all(len(one) == FINGERPRINT_BYTES for one in declared.known)):
        raise CorgiError("invalid-argument", "the origins of a consumer group's limits are malformed")
    return replace(declared, number=0, in_force=None, is_complete=True)


def after_change(declared: Declared, before: Controls, change: ControlChange, origin: Origin) -> Declared:
    """Return the record after a client has set limits."""
    foreign = dict(declared.foreign)
    for name, value in change.limits.items():
        is_unset = not _is_set(before, name) and foreign.get(name) is not Origin.OPERATOR
        is_added = origin is Origin.UNKNOWN and is_unset and value != getattr(before, name)
        if origin is Origin.APP or is_added or _is_withdrawn(name, value, declared.in_force):
            foreign.pop(name, None)
        elif origin is Origin.OPERATOR or value != getattr(before, name):
            foreign[name] = origin
    return replace(declared, foreign=tuple(sorted(foreign.items())))


def after_takeover(declared: Declared, controls: Controls, takeover: Takeover) -> tuple[Declared, ControlChange]:
    """Return the record after a takeover, and the change of the limits."""
    if takeover.scheduled is not None and takeover.number == declared.number:
        return replace(declared, is_complete=True, scheduled=takeover.scheduled), ControlChange()
    if takeover.scheduled is not None or takeover.number < declared.number:
        return declared, ControlChange()
    new = takeover.declaration
    kept = [name for name, origin in declared.foreign if _is_operators(name, getattr(controls, name), origin, new)]
    known, types = _with(declared.known, new.fingerprint), _with(declared.types, new.argument_type)
    result_types = _with(declared.result_types, new.result_type) if new.result_type else declared.result_types
    foreign = tuple([(name, Origin.OPERATOR) for name in kept])
    limits = {name: new.limit(name) for name in LIMITS if name not in kept}
    change = replace(ControlChange(partitions=takeover.partitions), **limits)
    return Declared(foreign, takeover.number, new, known, False, declared.scheduled, types, result_types), change


def _with(known: tuple[bytes, ...], new: bytes) -> tuple[bytes, ...]:
    return known if new in known else (*known, new)[-KNOWN_MAX:]


def _is_operators(name: str, value: int | str, origin: Origin, new: Declaration) -> bool:
    if origin is Origin.UNKNOWN:
        return value != new.limit(name)
    return not _is_withdrawn(name, value, new)


def _is_withdrawn(name: str, value: int | str, declaration: Declaration | None) -> bool:
    """Return whether a value sets no limit where the code sets none either, which leaves that limit to later code."""
    if declaration is None:
        return name != "key_concurrency" and value == getattr(NO_CONTROLS, name)
    return bool(value == declaration.limit(name) == getattr(NO_CONTROLS, name))


def _is_set(controls: Controls, name: str) -> bool:
    return bool(getattr(controls, name) != getattr(NO_CONTROLS, name))
