"""The comparison of a value with what a reader would get from its encoding.

It goes part by part, since a class's own ``==`` may ignore fields or compare identities. Equal collections of a related
class pass, such as a list for a tuple, and so do equal scalars, such as a ``str`` for a subclass of it.
"""

from collections.abc import Container, Mapping
from datetime import UTC, datetime, time
from math import isfinite
from numbers import Number
from typing import Any

from corgi.client.values.parts import (
    ROW_HINT,
    SCALARS,
    SEQUENCES,
    SETS,
    Place,
    RefusalError,
    is_model,
    is_record,
    parts_of,
    row_state,
)
from corgi.client.values.supplements import zone_name

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_SECRET_HINT = "a queue would show it, so pass the name under which the reader can look it up"
_CLASS_HINT = (
    "declare its exact type, for a step with returns=TYPE; give the classes of a union a Literal field that differs"
)
_VALUE_HINT = (
    "a field must be neither private nor excluded, have the same alias in both directions, "
    "and have no validator or __post_init__ that changes it again"
)
_ZONE_HINT = "convert it with astimezone() to UTC or to a zoneinfo.ZoneInfo, and use a list for several zones"
_NUMBER_HINT = "JSON has no infinity and no NaN, so use None"


def compare(sent: Any, received: Any) -> None:
    """Raise RefusalError for the first part that differs."""
    parts, others = parts_of(sent), parts_of(received)
    if parts is None and others is None:
        _compare_scalars(sent, received)
        return
    if parts is None or others is None or not _is_same_kind(sent, received):
        raise _changed(sent, received)
    if isinstance(sent, Mapping) and (0 in parts) != (0 in others) and parts and others:
        raise RefusalError("would arrive with keys of another type", "declare their type, as in dict[int, str]")
    if isinstance(sent, SETS):
        members = {member: member for member in received}
        others = {place: members[member] for place, member in parts.items() if member in members}
        if len(members) != len(parts):
            raise _changed(sent, received)
    for place, part in parts.items():
        try:
            if place not in others:
                raise RefusalError("would not arrive", "declare it in the type, or remove it from the value")
            other = others[place]
            if not (type(part) in SCALARS and type(other) is type(part) and part == other):
                compare(part, other)
        except RefusalError as refusal:
            refusal.hint = refusal.hint if row_state(sent) is None else ROW_HINT
            raise refusal.at(place) from None
    if len(others) > len(parts):
        raise RefusalError("would be added", _VALUE_HINT).at(next(place for place in others if place not in parts))
    if is_record(sent):
        _compare_beside_fields(sent, received, parts)


def refusal_of_secret(value: object) -> RefusalError | None:
    """Return the refusal of a value that would not arrive, if it is one of Pydantic's secrets."""
    return RefusalError("is a secret", _SECRET_HINT) if hasattr(type(value), "get_secret_value") else None


def _compare_beside_fields(sent: Any, received: Any, fields: Container[Place]) -> None:
    """Compare what a record keeps beside its fields, such as the attributes that ``__post_init__`` has made."""
    if is_model(type(sent)) and (names := sent.model_fields_set ^ received.model_fields_set):
        hint = f"{_VALUE_HINT}; the models in a set must have the same fields set"
        raise RefusalError("would differ in model_fields_set", hint).at(min(names))
    for name, other in getattr(received, "__dict__", {}).items():
        if name not in fields and not _has_same_data(vars(sent).get(name, other), other):
            raise RefusalError("is not a field, and would change", "declare it as a field").at(name)


def _has_same_data(sent: Any, received: Any) -> bool:
    """A lock or a client is no data, and a record here is often a link back to the value's owner."""
    if sent is received or callable(sent) or not _defines_equality(type(sent)):
        return True
    if is_record(sent):
        return type(sent) is type(received)
    if isinstance(sent, SETS) or (parts := parts_of(sent)) is None:
        return _are_equal(sent, received)
    others = parts_of(received) or {}
    return parts.keys() == others.keys() and all(_has_same_data(parts[place], others[place]) for place in parts)


def _is_same_kind(sent: Any, received: Any) -> bool:
    if is_record(sent) or is_record(received):
        return _class_of(sent) is _class_of(received)
    if hasattr(type(sent), "_fields") and not isinstance(received, tuple):  # a named tuple
        return False
    return any(isinstance(sent, kind) and isinstance(received, kind) for kind in (SEQUENCES, SETS, Mapping))


def _class_of(record: Any) -> Any:
    """Pydantic makes a subclass for each parameter of a generic model."""
    return getattr(record, "__pydantic_generic_metadata__", {}).get("origin") or type(record)


def _compare_scalars(sent: Any, received: Any) -> None:
    if isinstance(sent, datetime) and isinstance(received, datetime) and sent.tzinfo and received.tzinfo:
        _compare_times(sent, received)
    elif isinstance(sent, time) and isinstance(received, time) and sent.tzinfo and not received.tzinfo:
        raise RefusalError("would lose its time zone", "give it a zoneinfo.ZoneInfo")
    elif not _are_equal(sent, received):
        if type(sent) is not type(received) or _defines_equality(type(sent)):
            raise _changed(sent, received)
        compare(getattr(sent, "__dict__", {}), getattr(received, "__dict__", {}))


def _defines_equality(cls: type) -> bool:
    return any("__eq__" in vars(base) for base in cls.__mro__[:-1])


def _are_equal(sent: Any, received: Any) -> bool:
    equal = sent == received
    if hasattr(equal, "all"):  # NumPy compares each element
        equal = equal.all()
    return bool(equal) or (isinstance(sent, Number) and sent != sent and received != received)


def _compare_times(sent: datetime, received: datetime) -> None:
    """``==`` ignores the zone, and around a change of the clocks it does not compare instants."""
    if sent - _EPOCH != received - _EPOCH:
        raise RefusalError("would arrive as another time", _ZONE_HINT)
    if zone_name(sent) is not None:
        keeps_zone = zone_name(sent) == zone_name(received)
    else:  # the arithmetic of pytz keeps the offset
        is_fixed = hasattr(sent.tzinfo, "localize") or (sent.tzinfo and sent.tzinfo.utcoffset(None)) is not None
        keeps_zone = is_fixed and sent.utcoffset() == received.utcoffset()
    if not keeps_zone:
        raise RefusalError("would lose its time zone", _ZONE_HINT)


def _changed(sent: Any, received: Any) -> RefusalError:
    if (secret := refusal_of_secret(sent)) is not None:
        return secret
    if isinstance(sent, float) and not isfinite(sent):
        return RefusalError("is not a finite number", _NUMBER_HINT)
    if type(sent) is type(received):
        return RefusalError("would arrive with another value", _VALUE_HINT)
    problem = f"would arrive as {type(received).__name__} instead of {type(sent).__name__}"
    return RefusalError(problem, _VALUE_HINT if received is None else _CLASS_HINT)
