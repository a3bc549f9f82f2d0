"""How attrs and Pydantic build a record from the fields of its encoding."""

import dataclasses
import importlib
import re
from abc import ABC, abstractmethod
from functools import cached_property
from types import get_original_bases
from typing import Annotated, Any, TypedDict, TypeVar, get_args, get_origin, get_type_hints, override

import msgspec

from corgi.client.values.comparison import compare
from corgi.client.values.defaults import validates_default
from corgi.client.values.parts import RefusalError, adapter_of, field_names, is_pydantic_dataclass

Fields = dict[str, Any]
_SPACES_AND_QUOTES = re.compile(r'\s|\\[nrt]|"')  # in JSON


def library_class(annotation: Any) -> LibraryClass | None:
    """Return the builder of a dataclass or an attrs class, or None if msgspec builds it as its library would."""
    cls = get_origin(annotation) or annotation
    if is_pydantic_dataclass(cls):
        return _PydanticDataclass(annotation)
    has_converters = any(field.converter is not None for field in getattr(cls, "__attrs_attrs__", ()))
    return _AttrsClass(annotation) if has_converters else None


class LibraryClass(ABC):
    """A class of records. ``fields`` is the type of a dict with any of its fields."""

    def __init__(self, annotation: Any) -> None:
        self._cls: Any = get_origin(annotation) or annotation
        self._names = field_names(self._cls) or ()
        hints, typed_dict = _hints_of(annotation), TypedDict
        self.fields: Any = typed_dict("Fields", {name: hints.get(name, Any) for name in self._names}, total=False)  # type: ignore[operator]

    def build(self, given: Fields) -> Any:
        """Return the record with these fields. Raises TypeError or ValueError."""
        try:
            record = self._constructed(given)
            if self._keeps(record, given) or self._only_normalises(record, given):
                return record
        except Exception as error:  # a converter may raise anything for its own result
            if self._is_refusal(error):
                raise
        record = object.__new__(self._cls)
        self._fill(record, given)
        return record

    def _keeps(self, record: Any, fields: Fields) -> bool:
        try:
            compare(fields, {name: getattr(record, name, None) for name in fields})
        except RefusalError:
            return False
        return True

    def _only_normalises(self, record: Any, given: Fields) -> bool:
        """Return whether the constructor has changed only the form of its arguments, and leaves its results alone.

        The latter is not enough: ``text == "yes"`` turns a stored True into False, and then leaves that alone.
        """
        results = {name: getattr(record, name, None) for name in given}
        others = {name: part for name, part in given.items() if name not in self._arguments}
        is_same = all(_content(part) == _content(results[name]) for name, part in given.items())
        return is_same and self._keeps(record, others) and self._keeps(self._constructed(results), results)

    @property
    @abstractmethod
    def _arguments(self) -> dict[str, Any]:
        """The library's description of each field that the constructor takes."""

    @abstractmethod
    def _constructed(self, given: Fields) -> Any: ...

    @abstractmethod
    def _is_refusal(self, error: Exception) -> bool:
        """Return whether an error of the constructor says that the fields are invalid, which ``_fill`` would miss."""

    @abstractmethod
    def _fill(self, record: Any, given: Fields) -> None:
        """Initialise a record with the given fields unchanged, and the class's defaults for the others."""


class _PydanticDataclass(LibraryClass):
    @cached_property
    def _adapter(self) -> Any:
        return adapter_of(self._cls)

    @cached_property
    @override
    def _arguments(self) -> dict[str, Any]:
        return {name: field for name, field in self._cls.__pydantic_fields__.items() if field.init is not False}

    @override
    def _constructed(self, given: Fields) -> Any:
        """Pydantic does not validate a default, and might reject it, so that is not passed."""
        adapter, fields = self._adapter, self._arguments  # the adapter resolves forward references
        passed = {name: part for name, part in given.items() if name in fields and not _is_default(part, fields[name])}
        return adapter.validate_python(passed, strict=False, by_alias=False, by_name=True)

    @override
    def _is_refusal(self, error: Exception) -> bool:
        return isinstance(error, ValueError)

    @override
    def _fill(self, record: Any, given: Fields) -> None:
        values = dict(given)
        for name, field in self._cls.__pydantic_fields__.items():
            if name not in values and not field.is_required():
                values[name] = self._default(field, values)
            elif name not in values and name in self._arguments:
                raise _missing(name)
        for field in dataclasses.fields(self._cls):
            if field.name in values:
                object.__setattr__(record, field.name, values[field.name])
        if hasattr(record, "__post_init__"):
            record.__post_init__()

    def _default(self, field: Any, others: Fields) -> Any:
        default = field.get_default(call_default_factory=True, validated_data=others)
        if not validates_default(field, self._cls.__pydantic_config__):
            return default
        return adapter_of(Annotated[field.annotation, *field.metadata, None]).validate_python(default)


class _AttrsClass(LibraryClass):
    def __init__(self, annotation: Any) -> None:
        super().__init__(annotation)
        self._attr = importlib.import_module("attr")

    @cached_property
    @override
    def _arguments(self) -> dict[str, Any]:
        return {field.name: field for field in self._cls.__attrs_attrs__ if field.init}

    @override
    def _constructed(self, given: Fields) -> Any:
        return self._cls(**{field.alias: given[name] for name, field in self._arguments.items() if name in given})

    @override
    def _is_refusal(self, error: Exception) -> bool:
        return False

    @override
    def _fill(self, record: Any, given: Fields) -> None:
        if hasattr(record, "__attrs_pre_init__"):
            record.__attrs_pre_init__()
        for field in self._cls.__attrs_attrs__:
            if field.name in given:
                object.__setattr__(record, field.name, given[field.name])
            elif field.default is not self._attr.NOTHING:
                object.__setattr__(record, field.name, self._default(record, field))
            elif field.init:
                raise _missing(field.name)
        self._attr.validate(record)
        if hasattr(record, "__attrs_post_init__"):
            record.__attrs_post_init__()

    def _default(self, record: Any, field: Any) -> Any:
        default = field.default.factory() if isinstance(field.default, self._attr.Factory) else field.default
        if isinstance(converter := field.converter, self._attr.Converter):
            return converter.converter(default, *[record] * converter.takes_self, *[field] * converter.takes_field)
        return default if converter is None else converter(default)


def _content(part: object) -> str:
    """Return a part as text, without its type, its case and its white space."""
    return _SPACES_AND_QUOTES.sub("", msgspec.json.encode(part, enc_hook=repr).decode()).casefold()


def _is_default(part: object, field: Any) -> bool:
    return type(part) is type(field.default) and repr(part) == repr(field.default)


def _missing(name: str) -> ValueError:
    return ValueError(f"Object missing required field `{name}`")


def _hints_of(annotation: Any) -> dict[str, Any]:
    """Return the annotations of a class, with the arguments of it and of its bases in place of their type variables."""
    cls = get_origin(annotation) or annotation
    arguments = dict(zip(getattr(cls, "__parameters__", ()), get_args(annotation), strict=False))
    hints = {name: _bound(hint, arguments) for name, hint in get_type_hints(cls, include_extras=True).items()}
    for base in reversed(get_original_bases(cls)):
        if field_names(get_origin(base) or base) is not None:
            inherited = _hints_of(_bound(base, arguments))
            hints |= {name: hint for name, hint in inherited.items() if name not in cls.__annotations__}
    return hints


def _bound(hint: Any, arguments: dict[Any, Any]) -> Any:
    if isinstance(hint, TypeVar):
        return arguments.get(hint, hint)
    variables = getattr(hint, "__parameters__", ()) if get_origin(hint) is not None else ()
    return hint[tuple([arguments.get(one, one) for one in variables])] if variables else hint
