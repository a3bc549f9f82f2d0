"""The defaults of a Pydantic model's unset fields.

Without ``validate_default``, Pydantic validates a default only when it reads it from JSON. It may convert it, such as
the text of an ``HttpUrl``, or reject it, as in ``name: str = None``. A reader undoes the conversion. A writer omits the
rejected ones.
"""

from collections.abc import Mapping
from contextlib import suppress
from copy import deepcopy
from enum import Enum
from functools import lru_cache
from typing import Annotated, Any

from corgi.client.values.parts import SCALARS, adapter_of, is_model, parts_of, validators_of, with_parts

_REJECTED = sentinel("_REJECTED")
_TEXTS = (str, float, Enum)  # a model's configuration may convert these too


def restore_defaults(model: Any) -> None:
    """Give a decoded model's unset fields their defaults again, where validation has only converted them."""
    for name, default, validated in _convertible_defaults(model.__class__):
        is_changed = name not in model.model_fields_set and (part := getattr(model, name)) != default
        if is_changed and (part == validated or (isinstance(default, _TEXTS) and _text(part) == _text(default))):
            with_parts(model, {name: deepcopy(default)})


def unreadable_defaults(value: Any) -> dict[Any, Any]:
    """Return the unset fields whose defaults validation may reject or change, as ``exclude`` for ``model_dump``."""
    parts = value if isinstance(value, Mapping) else parts_of(value) or {}
    found: dict[Any, Any] = {
        place: inner
        for place, part in parts.items()
        if type(part) not in SCALARS and (inner := unreadable_defaults(part))
    }
    if is_model(cls := value.__class__):
        for name, _, validated in _defaults(cls):
            if name not in value.model_fields_set and (validated is _REJECTED or validators_of(cls, name)):
                found[name] = True
    return found.get("root", {}) if getattr(cls, "__pydantic_root_model__", False) else found


def validates_default(field: Any, config: Mapping[str, Any]) -> bool:
    """Return whether Pydantic validates the default of a field, in a class with this configuration."""
    return bool(config.get("validate_default") if field.validate_default is None else field.validate_default)


@lru_cache(maxsize=1024)
def _defaults(model: Any) -> list[tuple[str, object, object]]:
    """Return the fields with a constant default, each with that default and what its annotation makes of it."""
    return [
        (name, field.default, _validated(field))
        for name, field in model.model_fields.items()
        if not field.is_required() and field.default_factory is None
    ]


@lru_cache(maxsize=1024)
def _convertible_defaults(model: Any) -> list[tuple[str, object, object]]:
    return [
        (name, default, validated)
        for name, default, validated in _defaults(model)
        if isinstance(default, _TEXTS) or (validated is not _REJECTED and repr(validated) != repr(default))
        if not validates_default(model.model_fields[name], model.model_config)
    ]


def _validated(field: Any) -> object:
    with suppress(Exception):  # also from the application's validators
        return adapter_of(Annotated[field.annotation, *field.metadata, None]).validate_python(deepcopy(field.default))
    return _REJECTED


def _text(value: object) -> str:
    return str(value.value if isinstance(value, Enum) else value)
