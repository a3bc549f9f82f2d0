"""Reading a value with its writer's classes, after a deploy has widened a field to a union (ADR 98).

Only Pydantic allows a union of classes that accept the same JSON, and it chooses by the JSON alone. So the writer lists
the classes that its fields declare, and a reader that has chosen another one reads that field again.
"""

from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from types import UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin, get_type_hints

import msgspec

from corgi.client.decoding import DECODER_LOCK
from corgi.client.values.parts import (
    SETS,
    Place,
    RefusalError,
    adapter_of,
    field_names,
    is_model,
    is_record,
    parts_of,
    validators_of,
    with_parts,
)
from corgi.client.values.supplements import Classes

_JSON_CLASSES = ("str", "int", "float", "bool", "NoneType", "list", "dict")  # a field with only these is not listed
_ROOT = "root"  # the field of a RootModel, which may take the place of the whole type
_HINT = "give the classes of the union a Literal field that differs, or put the earlier class first, and retry the job"


def classes_of(annotation: Any) -> Classes:
    """Return the classes that the fields of a type declare, or nothing if it has no Pydantic model."""
    records: dict[Any, dict[str, tuple[str, ...]]] = {}
    pending = [annotation]
    while pending:
        for cls in _mentioned(pending.pop()):
            if isinstance(cls, type) and cls not in records and field_names(cls) is not None:
                pending += [declared for _, declared in _fields(cls).values()]
                names = {key: _names(declared) for key, declared in _fields(cls).values()}
                records[cls] = {key: one for key, one in names.items() if not set(one).issubset(_JSON_CLASSES)}
    if not any(map(is_model, records)):
        return {}
    return {cls.__name__: fields for cls, fields in records.items()} | {"": {_ROOT: _names(annotation)}}


class WidenedReader:
    """A reader of the values of another deploy. Both arguments are results of ``classes_of``."""

    def __init__(self, sent: Classes, own: Classes) -> None:
        self._sent = sent
        self._renamed = [fields for name, fields in sent.items() if name not in own or not name]

    def corrected(self, value: Any, raw: Any, *, is_fixed: bool = False) -> Any:
        """Return a decoded value with the writer's classes. Raises RefusalError.

        Args:
            value: What the reader's type has made of ``raw``.
            raw: The parsed JSON, or UNSET if it is not known.
            is_fixed: Code of the application has seen the value, and may have derived something from its classes.
        """
        if not (parts := parts_of(value)):
            return value
        cls, changed = value.__class__, {}
        if isinstance(value, SETS):  # the JSON has another order
            raw = msgspec.UNSET
        elif isinstance(raw, dict) and 0 in parts:
            raw = list(raw.items())
        fields = _fields(cls) if is_record(value) else {}
        for place, part in parts.items():
            key, declared = fields.get(str(place), (place, Any))
            inner = raw if getattr(cls, "__pydantic_root_model__", False) else _part_of(raw, key)
            is_seen = is_fixed or (bool(fields) and _runs_code(cls, str(place)))
            try:
                exact = part
                if declared is not Any and (inner is not msgspec.UNSET or not isinstance(raw, dict)):
                    exact = self._field(cls, str(place), part, inner, is_fixed=is_seen)
                if (exact := self.corrected(exact, inner, is_fixed=is_seen)) is not part:
                    changed[place] = exact
            except RefusalError as refusal:
                raise refusal.at(place) from None
        return with_parts(value, parts | changed) if changed else value

    def _field(self, cls: Any, name: str, part: Any, raw: Any, *, is_fixed: bool) -> Any:
        key, declared = _fields(cls)[name]
        listed = self._sent.get(cls.__name__, next((one for one in self._renamed if key in one), None))
        if listed is None:
            return part
        own = _names(declared)
        sent = listed.get(key) or tuple([one for one in own if one in _JSON_CLASSES])
        is_added = any(base.__name__ in own and base.__name__ not in sent for one in _kinds(part) for base in one.mro())
        if not set(sent).issubset(own) or (not is_added and sent == tuple([one for one in own if one in sent])):
            return part
        try:
            adapter = adapter_of(_narrowed(declared, sent))
            exact = adapter.validate_json(msgspec.json.encode(raw), strict=None if key in listed else True)
        except TypeError, ValueError:
            if key not in listed or not is_added:  # the deploy has changed the field in another way
                return part
        else:
            if _kinds(exact) == _kinds(part):
                return part
            if not is_fixed:
                return exact
        raise RefusalError(f"was submitted as {' or '.join(sent)}, and would arrive as another class", _HINT)


@lru_cache(maxsize=1024)
def _fields(cls: Any) -> dict[str, tuple[str, Any]]:
    """Return the key in JSON and the annotation of each field of a record."""
    if is_model(cls):
        return {name: (one.serialization_alias or name, one.annotation) for name, one in cls.model_fields.items()}
    with suppress(NameError, TypeError), DECODER_LOCK:
        names, hints = field_names(cls) or (), get_type_hints(cls, include_extras=True)
        keys = getattr(cls, "__struct_encode_fields__", names)
        return {name: (key, hints.get(name, Any)) for name, key in zip(names, keys, strict=True)}
    return {}


def _runs_code(cls: Any, name: str) -> bool:
    """Return whether the construction of a record passes this field to the application's code."""
    hooks = [getattr(cls, hook, None) for hook in ("__post_init__", "__attrs_post_init__", "__pydantic_post_init__")]
    decorators = getattr(cls, "__pydantic_decorators__", None)
    return any(hooks) or bool(decorators and (decorators.model_validators or validators_of(cls, name)))


def _mentioned(annotation: Any, aliases: tuple[Any, ...] = ()) -> Iterator[Any]:
    """Yield the classes in an annotation, from left to right. ``aliases`` are those around it, which may recur."""
    origin, arguments = get_origin(annotation), get_args(annotation)
    if origin is None and hasattr(annotation, "__value__"):
        if annotation not in aliases:
            yield from _mentioned(annotation.__value__, (*aliases, annotation))
        return
    if origin not in (Annotated, Union, UnionType):
        yield origin or annotation
    for one in () if origin is Literal else arguments[:1] if origin is Annotated else arguments:
        yield from _mentioned(one, aliases)


def _names(annotation: Any) -> tuple[str, ...]:
    return tuple(dict.fromkeys(getattr(one, "__name__", "...") for one in _mentioned(annotation)))


def _narrowed(annotation: Any, names: tuple[str, ...], aliases: tuple[Any, ...] = ()) -> Any:
    """Return an annotation whose unions have only the members with these names, in this order."""
    origin, arguments = get_origin(annotation), get_args(annotation)
    if origin is None and hasattr(annotation, "__value__") and annotation not in aliases:
        return _narrowed(annotation.__value__, names, (*aliases, annotation))
    if origin is None or origin is Literal or not arguments:
        return annotation
    if origin is Annotated:
        return origin[_narrowed(arguments[0], names, aliases), *arguments[1:]]
    members = [_narrowed(one, names, aliases) for one in arguments]
    if origin in (Union, UnionType):
        kept = [one for one in members if set(_names(one)).issubset(names)]
        origin, members = Union, sorted(kept, key=lambda one: names.index(_names(one)[0])) or members
    return origin[tuple(members)]


def _kinds(value: Any) -> list[Any]:
    """Return the class of a value and, if it is a collection, those of its items."""
    items = () if is_record(value) else (parts_of(value) or {}).values()
    return [type(value), *[kind for item in items for kind in _kinds(item)]]


def _part_of(raw: Any, place: Place) -> Any:
    if isinstance(raw, dict) and isinstance(place, str):
        return raw.get(place, msgspec.UNSET)
    is_item = isinstance(raw, list | tuple) and isinstance(place, int) and place < len(raw)
    return raw[place] if is_item else msgspec.UNSET
