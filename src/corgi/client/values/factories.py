"""The fields that a reader fills from a default factory, such as ``uuid4``, because an encoding lacks them."""

import dataclasses
from collections.abc import Iterator, Mapping
from functools import lru_cache
from typing import Any, NamedTuple, TypeAliasType, get_args, get_origin, get_type_hints, is_typeddict

import msgspec

from corgi.client.values.parts import Place, field_names, is_model

_CONSTANT = (None, list, dict, frozendict, set, frozenset, tuple, str, dataclasses.MISSING, msgspec.NODEFAULT)
Path = tuple[Place, ...]


class _Field(NamedTuple):
    name: str
    keys: tuple[object, ...]  # those under which an encoding may have it
    has_factory: bool


def has_factories(annotation: Any, seen: frozenset[type] = frozenset()) -> bool:
    """Return whether a value of this type may have such a field."""
    if isinstance(annotation, TypeAliasType):
        return True  # it may be recursive
    if (origin := get_origin(annotation)) is not None:
        return any(has_factories(one, seen) for one in (origin, *get_args(annotation)))
    if not isinstance(annotation, type) or annotation in seen:
        return False
    if field_names(annotation) is None and not (is_typeddict(annotation) or hasattr(annotation, "_fields")):
        return False
    try:
        models: Any = getattr(annotation, "__pydantic_fields__", None)
        types = [one.annotation for one in models.values()] if models else get_type_hints(annotation).values()
    except NameError, TypeError:
        return True
    is_own = any(field.has_factory for field in _fields_of(annotation))
    return is_own or any(has_factories(one, seen | {annotation}) for one in types)


def generated_fields(value: Any, plain: Any, path: Path = ()) -> Iterator[tuple[Any, Path]]:
    """Yield the record and the path of each such field. ``plain`` is the value's JSON, decoded without a type."""
    if fields := _fields_of(value.__class__):
        if is_model(value.__class__) and value.__pydantic_root_model__:
            plain = {"root": plain}
        elif isinstance(plain, list):  # a struct that is encoded as an array
            plain = dict(zip([field.name for field in fields], plain, strict=False))
        for name, keys, has_factory in fields if isinstance(plain, dict) else ():
            if found := [plain[key] for key in keys if key in plain]:
                yield from generated_fields(getattr(value, name, None), found[0], (*path, name))
            elif has_factory:
                yield value, (*path, name)
    elif isinstance(value, Mapping) and isinstance(plain, dict):
        for (key, part), (text, inner) in zip(value.items(), plain.items(), strict=False):
            item = (key, plain[key]) if type(key) is str and key in plain else (text, inner)  # a TypedDict reorders
            yield from generated_fields(part, item[1], (*path, item[0]))
    elif isinstance(value, list | tuple) and isinstance(plain, list):
        for position, (part, inner) in enumerate(zip(value, plain, strict=False)):
            yield from generated_fields(part, inner, (*path, position))


@lru_cache(maxsize=1024)
def _fields_of(cls: Any) -> tuple[_Field, ...]:
    found: list[tuple[str, tuple[object, ...], object]] = []
    if models := getattr(cls, "__pydantic_fields__", None):
        for name, one in models.items():
            aliases = (one.serialization_alias, *getattr(one.validation_alias, "choices", [one.validation_alias]))
            found.append((name, tuple([key for key in aliases if isinstance(key, str)]), one.default_factory))
    elif issubclass(cls, msgspec.Struct):
        defaults = (*[None] * len(cls.__struct_fields__), *cls.__struct_defaults__)[-len(cls.__struct_fields__) :]
        described = zip(cls.__struct_fields__, cls.__struct_encode_fields__, defaults, strict=True)
        found = [(name, (key,), getattr(default, "factory", None)) for name, key, default in described]
    elif dataclasses.is_dataclass(cls):
        found = [(one.name, (), one.default_factory) for one in dataclasses.fields(cls)]
    else:
        found = [(one.name, (), getattr(one.default, "factory", None)) for one in getattr(cls, "__attrs_attrs__", ())]
    return tuple([_Field(name, (*keys, name), factory not in _CONSTANT) for name, keys, factory in found])
