"""Refusing a step that changes the plain data in its arguments. A replay skips the step, and would lack the change.

Plain data are the built-in containers, and *records*: dataclasses, attrs classes, structs and Pydantic models.
A *service*, such as a session or a client, is an object that equals only itself. It is never examined or copied, and
neither is a record that holds one. Nor is an ORM's row, which a replay loads again, unless it has yet to get its key.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from copy import deepcopy
from enum import Enum
from functools import lru_cache
from typing import Any, NamedTuple

from corgi.client.flows.replay.transactions import UnreplayableError

OBJECTS_MAX = 1_000  # the containers and records of one argument that are examined, the outermost first
_SCALARS = frozenset((type(None), bool, int, float, str, bytes))
_COLLECTIONS = frozenset((list, tuple, set, frozenset, deque))
_MAPPINGS = frozenset((dict, defaultdict, OrderedDict, Counter))
_FIELD_TABLES = ("__dataclass_fields__", "__struct_fields__", "__pydantic_fields__")
Arguments = tuple[Any, ...]


class _Outline(NamedTuple):
    """``contents`` has the type and the members of each examined object. ``leaves`` has all others, by their ``id``."""

    contents: list[object]
    leaves: dict[int, object]


def unchanged(name: str, arguments: Arguments, *, is_shared: bool) -> AbstractContextManager[Arguments]:
    """Yield the arguments for a step's work, and raise UnreplayableError if the block changes them.

    Other branches may change an argument that ``is_shared`` with them, so the work then gets a copy.
    """
    if _SCALARS.issuperset(map(type, arguments)):
        return nullcontext(arguments)
    return _unchanged(name, arguments, is_shared=is_shared)


@contextmanager
def _unchanged(name: str, arguments: Arguments, *, is_shared: bool) -> Iterator[Arguments]:
    own = tuple(map(_copy_of, arguments)) if is_shared else arguments
    before = [_outline_of(one).contents for one in own]
    try:
        yield own
    except Exception:
        _check(name, own, before)
        raise
    _check(name, own, before)


def _check(name: str, arguments: Arguments, before: list[list[object]]) -> None:
    for number, (argument, contents) in enumerate(zip(arguments, before, strict=True), 1):
        if not _are_equal(_outline_of(argument).contents, contents):
            text = f"the step {name!r} has changed its argument {number} ({type(argument).__name__})"
            hint = "let the step change a copy, and return what the flow needs"
            raise UnreplayableError("invalid-step", f"{text}, and a replay would lack that change", hint=hint)


def _are_equal(first: list[object], second: list[object]) -> bool:
    with suppress(Exception):  # two different arrays have no truth value
        return first == second
    return False


def _copy_of(argument: object) -> object:
    with suppress(Exception):  # its class refuses to be copied
        return deepcopy(argument, _outline_of(argument).leaves)
    return argument


def _outline_of(argument: object) -> _Outline:
    outline, waiting, examined = _Outline([], {}), deque([argument]), dict[int, int]()
    while waiting:
        value = waiting.popleft()
        if id(value) in examined:
            outline.contents.append(examined[id(value)])
        elif len(examined) < OBJECTS_MAX and (members := _members_of(value)) is not None:
            examined[id(value)] = len(examined)
            if not _SCALARS.issuperset(map(type, members)):
                waiting += [one for one in members if type(one) not in _SCALARS]
                members = [one if type(one) in _SCALARS else ... for one in members]
            outline.contents.append((type(value), members))
        else:
            outline.leaves[id(value)] = value
            outline.contents.append((value, _lacks_key(value)))
    return outline


def _members_of(value: Any) -> list[object] | None:
    """Return None unless it is plain data."""
    kind: Any = type(value)
    if kind in _COLLECTIONS or isinstance(value, tuple):
        return list(value)
    if kind in _MAPPINGS:
        return [*value, *value.values()]
    if (fields := _fields_of(kind)) is None:
        return None
    members = [getattr(value, field, None) for field in fields]
    others = [*getattr(value, "__dict__", {}).values(), *(getattr(value, "__pydantic_private__", None) or {}).values()]
    return None if any(map(_is_service, members + others)) else members


@lru_cache(maxsize=1024)
def _fields_of(kind: type[Any]) -> tuple[str, ...] | None:
    """Return None unless it is a record. Reading a field of SQLAlchemy's could run a query."""
    if _has_identity(kind) or hasattr(kind, "_sa_class_manager"):
        return None
    if hasattr(kind, "__attrs_attrs__"):
        return tuple([field.name for field in kind.__attrs_attrs__])
    return next((tuple(getattr(kind, table)) for table in _FIELD_TABLES if hasattr(kind, table)), None)


def _is_service(value: object) -> bool:
    return type(value) not in _SCALARS and _has_identity(type(value)) and not isinstance(value, Enum)


def _has_identity(kind: Any) -> bool:
    return bool(kind.__eq__ is object.__eq__)


def _lacks_key(value: Any) -> bool:
    """Return whether it is a Django model that was never saved."""
    return hasattr(type(value), "_get_pk_val") and value.pk is None
