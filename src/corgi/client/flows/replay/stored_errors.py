"""The exception of a failed step as JSON, and the one that a replay raises in its place.

That has the same class and text, and the attributes that are JSON, members of enums or of the classes in ``_SCALARS``.
No constructor of the application runs, and no module is imported. An attribute that is another object is replaced by
a ``_Lost``. If the text depends on one, the exception is of a subclass.
"""

import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from types import MemberDescriptorType
from typing import Any, NoReturn, cast, override
from uuid import UUID

import msgspec

from corgi.base.errors import BY_CODE, CorgiError
from corgi.client.codecs import codec_for
from corgi.client.consume.retry_policy import error_text
from corgi.client.values.supplements import supplement_of, supplemented

VALUE_BYTES_MAX = 16_384  # of a text or an attribute
PART_BYTES_MAX = 200  # of an attribute of an attribute
ERROR_BYTES_MAX = 262_144
DEPTH_MAX = 4  # of exceptions within exceptions
Refuse = Callable[[str], NoReturn]
_DECODER = msgspec.json.Decoder()
_SCALARS = (Decimal, UUID, date, datetime, time, timedelta)
_USES = (
    "bool", "str", "format", "bytes", "int", "float", "index", "len", "iter", "contains", "getitem", "call", "hash",
    "eq", "ne", "lt", "le", "gt", "ge", "add", "radd", "sub", "rsub", "mul", "rmul",
)  # fmt: skip


class _Scalar(msgspec.Struct, array_like=True):
    """A member of an enum, or a value of one of ``_SCALARS``: its class, and its encoding."""

    module: str
    name: str
    data: str
    supplement: str = ""


class _Stored(msgspec.Struct, omit_defaults=True):
    """One exception.

    Attributes:
        classes: The module and the name of its class, and of each base.
        arguments: Its ``args``, with None for those that are not JSON. ``lost`` and ``errors`` have their positions.
        lost: The attributes that are not JSON, each with those of its own that are.
        scalars: Those of ``lost`` that a replay can restore.
        errors: The attributes that are exceptions, and its ``__cause__``.
    """

    classes: list[tuple[str, str]]
    text: str
    arguments: list[Any] = []
    attributes: dict[str, Any] = {}
    lost: dict[str, dict[str, Any]] = {}
    errors: dict[str, _Stored] = {}
    members: list[_Stored] = []
    scalars: dict[str, _Scalar] = {}


_STORED = msgspec.json.Decoder(_Stored)


class _Lost:
    """It has an object's short JSON attributes, such as the status of a response. Any other use is refused."""

    def __init__(self, attributes: dict[str, Any], refuse: Callable[[], NoReturn]) -> None:
        object.__setattr__(self, "_parts", (attributes, refuse))

    @override
    def __getattribute__(self, name: str) -> Any:
        attributes, refuse = object.__getattribute__(self, "_parts")
        return attributes[name] if name in attributes else refuse()

    @override
    def __repr__(self) -> str:
        return "<not stored>"


for _use in _USES:
    setattr(_Lost, f"__{_use}__", lambda lost, *_: object.__getattribute__(lost, "_parts")[1]())


class _Unknown(Exception):
    """Something that cannot be restored, before the function has the exception."""


def encode_error(error: Exception) -> bytes:
    encoded = msgspec.json.encode(_stored(error, DEPTH_MAX))
    return encoded if len(encoded) <= ERROR_BYTES_MAX else msgspec.json.encode(_stored(error, 0))


def decode_error(value: bytes, refuse: Refuse) -> BaseException:
    """``refuse`` is called with the description of what cannot be restored, at once or when the function reads it."""
    is_restored = False

    def refuse_later(subject: str) -> NoReturn:
        if is_restored:
            refuse(subject)
        raise _Unknown(subject)

    try:
        error = _restored(_STORED.decode(value), refuse_later)
    except _Unknown as unknown:
        refuse(str(unknown))
    is_restored = True
    return error


def _stored(error: BaseException, depth: int) -> _Stored:
    classes = [(one.__module__, one.__qualname__) for one in type(error).__mro__ if issubclass(one, BaseException)]
    text = error_text(error).removeprefix(type(error).__name__).removeprefix(": ")
    stored = _Stored(classes, text[:VALUE_BYTES_MAX])
    arguments = error.args
    if isinstance(error, BaseExceptionGroup):
        stored.members = [_stored(member, depth - 1) for member in error.exceptions] if depth else []
        arguments = (error.message,)
    values = {str(position): value for position, value in enumerate(arguments)} | dict(_attributes(error))
    for name, value in values.items():
        if depth and _is_json(value, VALUE_BYTES_MAX):
            stored.attributes[name] = value
        elif depth and isinstance(value, BaseException):
            stored.errors[name] = _stored(value, depth - 1)
        else:
            stored.lost[name] = _parts_of(value) if depth else {}
            if depth and (scalar := _scalar_of(value)) is not None:
                stored.scalars[name] = scalar
    stored.arguments = [stored.attributes.pop(str(position), None) for position in range(len(arguments))]
    if error.__cause__ is not None and depth:
        stored.errors["__cause__"] = _stored(error.__cause__, depth - 1)
    return stored


def _attributes(error: BaseException) -> Iterator[tuple[str, Any]]:
    """Yield those in its dictionary and its slots. The ``kind`` of a CorgiError follows from its code."""
    yield from [item for item in vars(error).items() if item[0] != "kind" or not isinstance(error, CorgiError)]
    for class_ in type(error).__mro__:
        for name, slot in vars(class_).items():
            if isinstance(slot, MemberDescriptorType) and class_ is not BaseExceptionGroup and name[:2] != "__":
                with suppress(AttributeError):
                    if (value := slot.__get__(error)) is not None or class_.__module__ != "builtins":
                        yield name, value


def _parts_of(value: object) -> dict[str, Any]:
    parts = {} if type(value) is _Lost else dict(getattr(value, "__dict__", {}))
    return {name: part for name, part in parts.items() if name[:1] != "_" and _is_json(part, PART_BYTES_MAX)}


def _scalar_of(value: Any) -> _Scalar | None:
    class_ = type(value)
    if issubclass(class_, Enum):  # a deploy may rename a member, and a combination of flags has no name
        plain = {"value": value.value} if _is_json(value.value, VALUE_BYTES_MAX) else {"name": value.name}
        return _Scalar(class_.__module__, class_.__qualname__, msgspec.json.encode(plain).decode())
    if class_ in _SCALARS:
        with suppress(CorgiError):
            data = codec_for(class_, "json").encode(value)
            return _Scalar(class_.__module__, class_.__qualname__, data.decode(), supplement_of(data).decode())
    return None


def _value_of(scalar: _Scalar) -> object:
    """Raises LookupError, ValueError or CorgiError if a deploy has removed the class or the member."""
    class_ = _named(scalar.module, scalar.name)
    if isinstance(class_, type) and issubclass(class_, Enum):
        plain = _DECODER.decode(scalar.data)
        return class_(plain["value"]) if "value" in plain else class_[plain["name"]]
    if class_ not in _SCALARS:
        raise LookupError(scalar.name)
    return codec_for(class_, "json").decode(supplemented(scalar.data.encode(), scalar.supplement.encode()))


def _is_json(value: object, bytes_max: int) -> bool:
    """Return whether JSON has this value with exactly its types, and it is small."""
    if type(value) not in (type(None), bool, int, float, str, list, dict):
        return False
    try:
        encoded = msgspec.json.encode(value)
        return len(encoded) <= bytes_max and repr(_DECODER.decode(encoded)) == repr(value)
    except Exception:  # noqa: BLE001 - it may run the application's code
        return False


def _restored(stored: _Stored, refuse: Refuse) -> BaseException:
    class_ = _class_of(stored.classes, refuse)

    def refusal(name: str) -> Callable[..., NoReturn]:
        return lambda *_: refuse(f"the attribute {name!r} of its {class_.__name__}, which is not JSON")

    values = stored.attributes | {name: _Lost(parts, refusal(name)) for name, parts in stored.lost.items()}
    for name, scalar in stored.scalars.items():
        with suppress(LookupError, ValueError, CorgiError):
            values[name] = _value_of(scalar)
    for name, inner in stored.errors.items():
        try:
            values[name] = _restored(inner, refuse)
        except _Unknown:
            values[name] = None if name == "__cause__" else _Lost({}, refusal(name))
    arguments = [values.pop(str(position), value) for position, value in enumerate(stored.arguments)]
    arguments += [[_restored(member, refuse) for member in stored.members]] if stored.members else []
    with suppress(TypeError, ValueError, AttributeError):
        error = _instance(class_, arguments, values)
        if error_text(error) == f"{class_.__name__}: {stored.text}".removesuffix(": "):
            return error
    native = {name: property(refusal(name)) for name in _native_names(class_)}
    members = native | {name: values[name] for name in native.keys() & values} | {"__str__": lambda _: stored.text}
    try:
        subclass = _subclass(stored.classes[0], (class_,), members)
        return _instance(subclass, arguments, {name: value for name, value in values.items() if name not in native})
    except TypeError, ValueError, AttributeError:
        refuse(f"its {class_.__name__}, which only its own library can create")


def _native_names(class_: type) -> list[str]:
    """Return the public members that an extension module gives a class. They read what no replay can set."""
    bases = [one for one in class_.__mro__ if one.__module__ != "builtins"]
    names = [name for base in bases for name, member in vars(base).items() if hasattr(member, "__objclass__")]
    return [name for name in names if name[0] != "_" and name != "from_exception_data"]


def _instance(class_: Any, arguments: list[Any], values: dict[str, Any]) -> BaseException:
    if hasattr(class_, "from_exception_data"):  # Pydantic's ValidationError has no other constructor
        error = class_.from_exception_data("", [])
    else:
        creators = [vars(one).get("__new__") for one in class_.__mro__]
        create = next(one for one in creators if one is not None and not isinstance(one, staticmethod))
        error = create(class_, *arguments)
    BaseException.__init__(error, *arguments)
    for name, value in values.items():
        object.__setattr__(error, name, value)
    if hasattr(class_, "__getattr__"):  # a traceback asks for this
        vars(error).setdefault("__notes__", [])
    if isinstance(error, CorgiError):
        error.kind = BY_CODE[error.code]
    return cast("BaseException", error)


def _class_of(classes: list[tuple[str, str]], refuse: Refuse) -> type[BaseException]:
    """No code can name a class whose module is not imported, so one with the same name and bases replaces it."""
    found = [_find(module, name) for module, name in classes]
    if found[0] is not None:
        return found[0]
    if classes[0][0] in sys.modules:
        refuse(f"its class {'.'.join(classes[0])}, which no longer exists")
    bases = [one for one in found if one is not None]
    return _subclass(classes[0], tuple(bases), {})


def _find(module: str, name: str) -> type[BaseException] | None:
    """A class that a function creates has no attribute in its module. Each call makes another, and all count."""
    named = _named(module, name)
    if isinstance(named, type) and issubclass(named, BaseException):
        return named
    classes: list[type[BaseException]] = [BaseException] if module in sys.modules else []
    for class_ in classes:
        classes += [one for one in type.__subclasses__(class_) if "_is_restored" not in vars(one)]
    found = tuple(dict.fromkeys([one for one in classes if (one.__module__, one.__qualname__) == (module, name)]))
    return _subclass((module, name), found, {}) if len(found) > 1 else next(iter(found), None)


def _named(module: str, name: str) -> Any:
    named: object = sys.modules.get(module)
    for part in name.split("."):
        named = getattr(named, part, None)
    return named


def _subclass(like: tuple[str, str], bases: tuple[type, ...], members: dict[str, Any]) -> type[BaseException]:
    module, name = like
    members = members | {"__module__": module, "__qualname__": name, "_is_restored": True}
    return type(name.rpartition(".")[2], bases, members)
