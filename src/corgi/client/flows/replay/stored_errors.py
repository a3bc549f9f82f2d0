"""The exception of a failed step as JSON, and the one that a replay raises in its place.

That has the same class, text and JSON attributes. No constructor runs, and no module is imported.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from types import MemberDescriptorType
from typing import Any, NoReturn

import msgspec

from corgi.base.errors import BY_CODE, CorgiError
from corgi.client.consume.retry_policy import error_text

VALUE_BYTES_MAX = 16_384  # of a text or an attribute
ERROR_BYTES_MAX = 262_144
DEPTH_MAX = 4  # of causes and groups
Refuse = Callable[[str], NoReturn]


class _Stored(msgspec.Struct, omit_defaults=True):
    """``classes`` has the module and the name of its class and of each base. ``lost`` names the other attributes."""

    classes: list[tuple[str, str]]
    text: str
    arguments: list[Any] = []
    attributes: dict[str, Any] = {}
    lost: list[str] = []
    members: list[_Stored] = []
    cause: _Stored | None = None


def encode_error(error: Exception) -> bytes:
    encoded = msgspec.json.encode(_stored(error, DEPTH_MAX))
    return encoded if len(encoded) <= ERROR_BYTES_MAX else msgspec.json.encode(_stored(error, 0))


def decode_error(value: bytes, refuse: Refuse) -> BaseException:
    """``refuse`` is called with the description of what cannot be restored, at once or when the function reads it."""
    return _restored(msgspec.json.decode(value, type=_Stored), refuse)


def _stored(error: BaseException, depth: int) -> _Stored:
    classes = [(one.__module__, one.__qualname__) for one in type(error).__mro__ if issubclass(one, BaseException)]
    text = error_text(error).removeprefix(type(error).__name__).removeprefix(": ")
    stored = _Stored(classes, text[:VALUE_BYTES_MAX])
    values = dict(_attributes(error))
    if isinstance(error, CorgiError):
        del values["kind"]  # it follows from the code
    if isinstance(error, BaseExceptionGroup):
        stored.members = [_stored(member, depth - 1) for member in error.exceptions] if depth else []
        stored.arguments = [_cut(error.message)]
    elif _is_json(list(error.args)):
        stored.arguments = list(error.args)
    else:
        stored.lost.append("args")
    for name, value in values.items():
        if depth and _is_json(value):
            stored.attributes[name] = value
        else:
            stored.lost.append(name)
    if error.__cause__ is not None and depth:
        stored.cause = _stored(error.__cause__, depth - 1)
    return stored


def _attributes(error: BaseException) -> Iterator[tuple[str, Any]]:
    """Yield those in its dictionary and its slots."""
    yield from vars(error).items()
    for class_ in type(error).__mro__:
        for name, slot in vars(class_).items():
            if isinstance(slot, MemberDescriptorType) and class_ is not BaseExceptionGroup and name[:2] != "__":
                with suppress(AttributeError):
                    if (value := slot.__get__(error)) is not None or class_.__module__ != "builtins":
                        yield name, value


def _is_json(value: object) -> bool:
    """Return whether JSON has this value with exactly its types, and it is small."""
    try:
        encoded = msgspec.json.encode(value)
        return len(encoded) <= VALUE_BYTES_MAX and repr(msgspec.json.decode(encoded)) == repr(value)
    except Exception:  # noqa: BLE001 - it may run the application's code
        return False


def _cut(text: str) -> str:
    return text.encode(errors="backslashreplace").decode()[:VALUE_BYTES_MAX]


def _restored(stored: _Stored, refuse: Refuse) -> BaseException:
    class_ = _class_of(stored.classes, refuse)
    arguments = stored.arguments + ([[_restored(one, refuse) for one in stored.members]] if stored.members else [])

    def lost(name: str) -> property:
        return property(lambda _: refuse(f"the attribute {name!r} of its {class_.__name__}, which is not JSON"))

    try:
        error = None if stored.lost else _instance(class_, arguments, stored)
        if error is None or error_text(error) != f"{class_.__name__}: {stored.text}".removesuffix(": "):
            overrides = {"__str__": lambda _: stored.text} | {name: lost(name) for name in stored.lost}
            error = _instance(_subclass(stored.classes[0], (class_,), overrides), arguments, stored)
    except (TypeError, ValueError, AttributeError):
        refuse(f"its {class_.__name__}, which only its own library can create")
    if stored.cause is not None:
        with suppress(AttributeError):  # a cause is only for the traceback
            error.__cause__ = _restored(stored.cause, _skip)
    return error


def _instance(class_: type[BaseException], arguments: list[Any], stored: _Stored) -> BaseException:
    builtin: Any = next(one for one in class_.__mro__ if one.__module__ == "builtins")
    error: BaseException = builtin.__new__(class_, *arguments)
    BaseException.__init__(error, *arguments)
    for name, value in stored.attributes.items():
        object.__setattr__(error, name, value)
    if isinstance(error, CorgiError):
        error.kind = BY_CODE[error.code]
    return error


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
    named: object = sys.modules.get(module)
    for part in name.split("."):
        named = getattr(named, part, None)
    if isinstance(named, type) and issubclass(named, BaseException):
        return named
    classes: list[type[BaseException]] = [BaseException] if module in sys.modules else []
    for class_ in classes:
        classes += [one for one in type.__subclasses__(class_) if "_is_restored" not in vars(one)]
    found = tuple(dict.fromkeys([one for one in classes if (one.__module__, one.__qualname__) == (module, name)]))
    return _subclass((module, name), found, {}) if len(found) > 1 else next(iter(found), None)


def _subclass(like: tuple[str, str], bases: tuple[type, ...], members: dict[str, Any]) -> type[BaseException]:
    module, name = like
    members = members | {"__module__": module, "__qualname__": name, "_is_restored": True}
    return type(name.rpartition(".")[2], bases, members)


def _skip(_: str) -> NoReturn:
    raise AttributeError
