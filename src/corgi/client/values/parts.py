"""The parts of a value: the fields of a record, or the items of a collection.

A record is an instance of a dataclass, a msgspec struct, an attrs class or a Pydantic model. Only msgspec is a
dependency, so the classes of other libraries are recognised by their attributes.
"""

import dataclasses
import importlib
from collections import deque
from collections.abc import Mapping
from functools import lru_cache
from typing import Any, override

import msgspec

Place = str | int  # the name of a field, a key that is text, or a position
DEPTH_MAX = 200  # far below the recursion limit, so that a reader with a deeper stack can decode the value too
SCALARS = frozenset((str, int, float, bool, bytes, type(None)))
SEQUENCES = (list, tuple, deque)
SETS = (set, frozenset)
ROW_HINT = "pass the row's primary key and load it again, or copy its fields into a dataclass"
_PATH_PLACES_MAX = 12


class RefusalError(Exception):
    """A part that would not arrive equal. Its text never has the part's value, which may be confidential."""

    def __init__(self, problem: str, hint: str) -> None:
        self.problem = problem
        self.hint = hint
        self._places: list[Place] = []

    def at(self, place: Place) -> RefusalError:
        """Return this refusal, for the value that has the refused one in this place."""
        self._places.append(place)
        return self

    @override
    def __str__(self) -> str:
        path = [f"[{one}]" if isinstance(one, int) else f".{one:.100}" for one in reversed(self._places)]
        return f"`${''.join(path[:_PATH_PLACES_MAX])}{'...' * (len(path) > _PATH_PLACES_MAX)}` {self.problem}"


def is_model(cls: type) -> bool:
    """Return whether this is a Pydantic model."""
    return hasattr(cls, "model_dump") and hasattr(cls, "model_validate_json")


def is_pydantic_dataclass(cls: type) -> bool:
    """A plain dataclass that inherits from one has a constructor that does not validate."""
    return dataclasses.is_dataclass(cls) and "__pydantic_validator__" in vars(cls)


def adapter_of(annotation: Any) -> Any:
    """Return Pydantic's validator for a part of a model. Raises TypeError if it needs the model's configuration."""
    try:
        return importlib.import_module("pydantic").TypeAdapter(annotation)
    except RuntimeError as error:
        raise TypeError(error) from error


def validators_of(model: Any, name: str) -> list[Any]:
    """Return the application's validators for one field of a Pydantic class."""
    decorated = model.__pydantic_decorators__.field_validators.values()
    annotated = getattr(getattr(model, "model_fields", {}).get(name), "metadata", ())
    return [one for one in decorated if {name, "*"} & {*one.info.fields}] + [
        one for one in annotated if hasattr(one, "func")
    ]


@lru_cache(maxsize=1024)
def field_names(cls: Any) -> tuple[str, ...] | None:
    """Return the fields of a class of records, or None for any other class."""
    if is_model(cls):
        return tuple(cls.model_fields)
    if issubclass(cls, msgspec.Struct):
        return tuple(cls.__struct_fields__)
    if dataclasses.is_dataclass(cls):
        return tuple([field.name for field in dataclasses.fields(cls)])
    if hasattr(cls, "__attrs_attrs__"):
        return tuple([field.name for field in cls.__attrs_attrs__])
    return None


def is_record(value: Any) -> bool:
    return field_names(value.__class__) is not None


def row_state(value: object) -> Any:
    """Return the state of an instance that SQLAlchemy or SQLModel has mapped, or else None."""
    return getattr(value, "__dict__", {}).get("_sa_instance_state")


def parts_of(value: Any) -> dict[Place, Any] | None:
    """Return the parts of a value, or None if it has none. Unless a mapping's keys are text, its parts are pairs."""
    if (names := field_names(value.__class__)) is not None:
        return _fields_of(value, names)
    if isinstance(value, (*SEQUENCES, *SETS)):
        return dict(enumerate(value))
    if not isinstance(value, Mapping):
        return None
    if all(isinstance(key, str) for key in value):
        return {str.__str__(key): item for key, item in value.items()}
    return dict(enumerate(value.items()))


def with_parts(value: Any, parts: dict[Place, Any]) -> Any:
    """Return a decoded value with new parts in the places that ``parts_of`` gave. A mutable one is changed."""
    if is_record(value):
        for name, part in parts.items():
            _set_field(value, str(name), part)
        return value
    if isinstance(value, (tuple, *SETS)):
        return getattr(value, "_make", type(value))(parts.values())
    if isinstance(value, frozendict):
        return type(value)(parts.values() if 0 in parts else parts)
    if isinstance(value, dict) and 0 in parts:
        value.clear()  # an equal key would not be replaced
        parts = dict(parts.values())
    for place, part in parts.items():
        value[place] = part
    return value


def _fields_of(record: Any, names: tuple[str, ...]) -> dict[Place, Any]:
    if (row := row_state(record)) is not None:
        if row.has_identity and row.unloaded:  # reading it would query the database, perhaps in another thread
            raise RefusalError("is not loaded from the database", ROW_HINT).at(min(row.unloaded))
        names = (*names, *row.mapper.relationships.keys())
    fields: dict[Place, Any] = {name: getattr(record, name, msgspec.UNSET) for name in names}
    for others in _other_fields(record):
        fields |= others
    return fields


def _other_fields(record: Any) -> list[dict[Place, Any]]:
    """Return the extra fields and the private attributes of a Pydantic model."""
    return [one for name in ("__pydantic_extra__", "__pydantic_private__") if (one := getattr(record, name, None))]


def _set_field(record: Any, name: str, part: object) -> None:
    """Bypass freezing and validation, since the field keeps its meaning."""
    if others := [one for one in _other_fields(record) if name in one]:
        others[0][name] = part
    elif part is getattr(record, name, msgspec.UNSET):
        return
    elif isinstance(record, msgspec.Struct):
        msgspec.structs.force_setattr(record, name, part)
    else:
        object.__setattr__(record, name, part)
